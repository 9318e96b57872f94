//! The commands on a repository, and the tags of its snapshots.
//!
//! | tag | says |
//! |---|---|
//! | `complete` | restic has read an unchanged staging copy without an error; it also saves the others |
//! | `sequence=N` | its place among the repository's snapshots |
//! | `after=TIME` | the last time among earlier snapshots without such a number |
//! | `volume=SLOT/NAME` | it holds this volume |
//! | `claim=NAME:SLOT/NAME` | that volume is this claim |

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use control_model::volume::VolumeId;
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::{
    history::{History, Snapshot},
    restic::Restic,
};
use crate::storage::volumes::volume_at;

const COMPLETE: &str = "complete";
/// restic itself retries an unreachable server for a quarter of an hour.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const DATA_TIMEOUT: Duration = Duration::from_hours(72);
/// The lock of a host that has died is stale after 30 minutes.
const LOCK_TIMEOUT: Duration = Duration::from_mins(45);
/// The next backup deletes what this one leaves.
const PRUNE_LOCK_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct Listed {
    id: String,
    time: String,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Vec<String>,
}

impl Listed {
    fn parse(self, repository: &str) -> Snapshot {
        let values = |key| self.tags.iter().filter_map(move |it| it.strip_prefix(key));
        let number = |key| values(key).find_map(|it| it.parse().ok());
        let claims = values("claim=").filter_map(|it| {
            let (name, path) = it.split_once(':')?;
            Some((name.parse().ok()?, volume_at(path)?))
        });
        let time = OffsetDateTime::parse(&self.time, &Rfc3339);
        Snapshot {
            repository: repository.to_owned(),
            taken_s: time.map_or(0, |it| it.unix_timestamp().try_into().unwrap_or(0)),
            sequence: number("sequence="),
            after_s: number("after="),
            is_complete: self.tags.iter().any(|it| it == COMPLETE),
            volumes: values("volume=").filter_map(volume_at).collect(),
            claims: claims.collect(),
            id: self.id,
            line: self.hostname,
        }
    }
}

/// The arguments of `restic backup` that label a snapshot.
fn labels(snapshot: &Snapshot) -> Vec<String> {
    let volumes = snapshot.volumes.iter();
    let claims = snapshot.claims.iter();
    let tags = (snapshot
        .sequence
        .map(|it| format!("sequence={it}"))
        .into_iter())
    .chain(snapshot.after_s.map(|it| format!("after={it}")))
    .chain(volumes.map(|it| format!("volume={}", it.path().display())))
    .chain(claims.map(|(name, it)| format!("claim={name}:{}", it.path().display())));
    tags.map(|it| format!("--tag={it}"))
        .chain([format!("--host={}", snapshot.line)])
        .collect()
}

#[derive(Deserialize)]
struct Found {
    snapshot: String,
    matches: Vec<FoundFile>,
}

#[derive(Deserialize)]
struct FoundFile {
    path: String,
}

impl FoundFile {
    fn volume(&self) -> Option<VolumeId> {
        let record = self.path.strip_prefix('/')?.strip_suffix(".backup")?;
        volume_at(&record.replace("/.", "/"))
    }
}

impl Restic<'_> {
    /// The repository's random ID.
    pub(super) fn id(&self) -> io::Result<String> {
        let config = self.run(&["cat", "config", "--no-lock"], QUERY_TIMEOUT)?;
        member(&config, "id").ok_or_else(|| io::Error::other("restic cat config named no ID"))
    }

    /// Creates the repository, which `error` has kept from being read.
    pub(super) fn init(&self, error: io::Error) -> io::Result<()> {
        match self.run(&["init"], QUERY_TIMEOUT) {
            // restic initialises none that exists.
            Err(second) if second.to_string().contains("already") => Err(error),
            made => made.map(drop),
        }
    }

    pub(super) fn snapshots(&self) -> io::Result<Vec<Snapshot>> {
        let list = self.run(&["snapshots", "--no-lock", "--json"], QUERY_TIMEOUT)?;
        let listed = serde_json::from_str::<Option<Vec<Listed>>>(&list)?.unwrap_or_default();
        let mut snapshots = Vec::from_iter(listed.into_iter().map(|it| it.parse(self.repository)));
        // Snapshots whose volumes stay unknown are kept, and can be restored.
        if let Err(error) = self.find_volumes(&mut snapshots) {
            tracing::warn!(repository = self.repository, %error, "failed to list the volumes of older backups");
        }
        Ok(snapshots)
    }

    /// Snapshots of 0.3.0 have no tags for their volumes, but a record beside each.
    fn find_volumes(&self, snapshots: &mut [Snapshot]) -> io::Result<()> {
        let untagged = snapshots
            .iter_mut()
            .filter(|it| it.is_complete && it.volumes.is_empty());
        let mut untagged = BTreeMap::from_iter(untagged.map(|it| (it.id.clone(), it)));
        if untagged.is_empty() {
            return Ok(());
        }
        let mut args = vec!["find", "--no-lock", "--json", "/*/.*.backup"];
        args.extend(untagged.keys().flat_map(|it| ["--snapshot", it]));
        for found in serde_json::from_str::<Vec<Found>>(&self.run(&args, QUERY_TIMEOUT)?)? {
            if let Some(snapshot) = untagged.get_mut(&found.snapshot) {
                snapshot.volumes =
                    BTreeSet::from_iter(found.matches.iter().filter_map(FoundFile::volume));
            }
        }
        Ok(())
    }

    /// Saves its directory with the labels of `new`. Returns the history in which that is the latest of its line.
    pub(super) fn save(&self, new: &Snapshot) -> io::Result<History> {
        let labels = labels(new);
        let mut args = vec!["backup", "--json", "--quiet", "."];
        args.extend(labels.iter().map(String::as_str));
        let output = self.run_locking(&args, DATA_TIMEOUT, LOCK_TIMEOUT)?;
        let id = output
            .lines()
            .rev()
            .find_map(|it| member(it, "snapshot_id"));
        let id = id.ok_or_else(|| {
            io::Error::other("restic backup named no snapshot: install restic 0.14 or later")
        })?;
        // A snapshot shares the data of earlier ones, which the repository may have lost.
        self.run_locking(
            &["check", "--quiet", "--with-cache"],
            DATA_TIMEOUT,
            LOCK_TIMEOUT,
        )?;
        self.run_locking(
            &["tag", "--add", COMPLETE, &id],
            QUERY_TIMEOUT,
            LOCK_TIMEOUT,
        )?;
        self.confirm(new)
    }

    /// `tag` and `forget` exit with 0 when they cannot write.
    fn confirm(&self, new: &Snapshot) -> io::Result<History> {
        let history = History::new(self.snapshots()?);
        match history
            .latest_of(&new.line)
            .is_some_and(|it| it.sequence == new.sequence)
        {
            true => Ok(history),
            false => Err(io::Error::other(format!(
                "{} does not list the new backup as the latest of line {}: check that it may be written to",
                self.repository, new.line
            ))),
        }
    }

    /// Deletes snapshots that `new` has displaced.
    pub(super) fn forget(&self, ids: &[&str], new: &Snapshot) -> io::Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let args = [&["forget", "--quiet", "--prune"], ids].concat();
        match self.run_locking(&args, DATA_TIMEOUT, PRUNE_LOCK_TIMEOUT) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            outcome => outcome?,
        };
        match self
            .confirm(new)?
            .complete()
            .find(|it| ids.contains(&it.id.as_str()))
        {
            Some(left) => Err(io::Error::other(format!(
                "restic forget has left backup {:.8} in {}: check that it may be deleted from",
                left.id, self.repository
            ))),
            None => Ok(()),
        }
    }
}

/// A string in a JSON object.
fn member(object: &str, key: &str) -> Option<String> {
    let object = serde_json::from_str::<serde_json::Value>(object).ok()?;
    Some(object[key].as_str()?.to_owned())
}
