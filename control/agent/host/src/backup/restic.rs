//! Runs the restic program on one slot's repository.

use std::{
    collections::BTreeSet,
    env,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread::sleep,
    time::{Duration, Instant},
};

use control_model::{
    secret::Value,
    text::listed,
    volume::{BackupStatus, VolumeId},
};
use serde::Deserialize;
use time::OffsetDateTime;
use weft_volume::{Root, measure};

use crate::storage::volumes::{BackupRecord, roots};

/// restic runs as root, and other variables would let a secret name a command for it.
const SECRET_VARIABLES: [&str; 5] = [
    "RESTIC_PASSWORD",
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_DEFAULT_REGION",
];
/// Tags a snapshot after restic has read an unchanged staging copy without an error. It also saves the others.
const COMPLETE: &str = "complete";
/// restic itself retries an unreachable server for a quarter of an hour.
const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
const DATA_TIMEOUT: Duration = Duration::from_hours(72);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The agent's variables that restic gets.
pub(crate) fn host_variables() -> impl Iterator<Item = (String, String)> {
    let names = [
        "PATH",
        "SSL_CERT_FILE",
        "HTTP_PROXY",
        "HTTPS_PROXY",
        "NO_PROXY",
        "http_proxy",
        "https_proxy",
        "no_proxy",
    ];
    names
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), env::var(name).ok()?)))
}

/// Reads a secret as an environment file. No error quotes it.
fn secret_variables(secret: &Value) -> io::Result<Vec<(String, String)>> {
    let (text, mut variables) = (String::from_utf8_lossy(secret.reveal()), Vec::new());
    let lines = text
        .trim_start_matches('\u{feff}')
        .lines()
        .map(str::trim)
        .zip(1..);
    for (line, number) in lines.filter(|(it, _)| !it.is_empty() && !it.starts_with('#')) {
        let pair = line
            .trim_start_matches("export ")
            .split_once('=')
            .map(|(name, value)| (name.trim(), value.trim()));
        let Some((name, value)) = pair.filter(|it| SECRET_VARIABLES.contains(&it.0)) else {
            return Err(io::Error::other(format!(
                "backup.secret: line {number} is not NAME=VALUE with one of {}",
                SECRET_VARIABLES.join(", ")
            )));
        };
        let unquoted = ['"', '\'']
            .into_iter()
            .find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        variables.push((name.to_owned(), unquoted.unwrap_or(value).to_owned()));
    }
    match variables
        .iter()
        .any(|it| it.0 == SECRET_VARIABLES[0] && !it.1.is_empty())
    {
        true => Ok(variables),
        false => Err(io::Error::other(
            "backup.secret: add the line RESTIC_PASSWORD=...",
        )),
    }
}

#[derive(Debug, Deserialize)]
struct Snapshot {
    id: String,
    time: String,
    /// `LINEAGE.GENERATION` of its [`BackupRecord`].
    hostname: String,
}

impl Snapshot {
    fn origin(&self) -> (&str, u64) {
        let (lineage, generation) = self.hostname.rsplit_once('.').unwrap_or_default();
        (lineage, generation.parse().unwrap_or(0))
    }

    fn time(&self) -> OffsetDateTime {
        OffsetDateTime::parse(&self.time, &time::format_description::well_known::Rfc3339)
            .unwrap_or(OffsetDateTime::UNIX_EPOCH)
    }

    fn describe(&self) -> String {
        let minutes = (OffsetDateTime::now_utc() - self.time()).whole_minutes();
        format!(
            "backup {:.8}, which is {} h {} min old",
            self.id,
            minutes / 60,
            minutes % 60
        )
    }
}

pub(crate) struct Restic<'a> {
    repository: &'a str,
    variables: Vec<(String, String)>,
    /// Holds the volumes.
    dir: &'a Path,
    /// Holds its cache and output.
    scratch: PathBuf,
    is_cancelled: &'a AtomicBool,
}

impl<'a> Restic<'a> {
    pub(crate) fn new(
        repository: &'a str,
        secret: &Value,
        (dir, scratch): (&'a Path, &Path),
        is_cancelled: &'a AtomicBool,
    ) -> io::Result<Self> {
        // The slot's own part has four components.
        let base = Path::new(repository)
            .ancestors()
            .nth(4)
            .unwrap_or(Path::new(""));
        if !(repository.starts_with("s3:") || base.is_absolute() && base.is_dir()) {
            return Err(io::Error::other(format!(
                "backup.repository: this host has no directory {base:?}: make or mount it"
            )));
        }
        let variables = secret_variables(secret)?;
        // Without keys, restic would use the host's own role.
        if let Some(name) = SECRET_VARIABLES[1..3].iter().find(|name| {
            repository.starts_with("s3:")
                && variables.iter().all(|it| it.0 != **name || it.1.is_empty())
        }) {
            return Err(io::Error::other(format!(
                "backup.secret: add the line {name}=..."
            )));
        }
        fs::create_dir_all(scratch)?;
        Ok(Self {
            repository,
            variables,
            dir,
            scratch: scratch.to_owned(),
            is_cancelled,
        })
    }

    pub(super) fn check_cancelled(&self) -> io::Result<()> {
        if self.is_cancelled.load(Relaxed) {
            Err(io::ErrorKind::Interrupted.into())
        } else {
            Ok(())
        }
    }

    /// Returns its standard output.
    fn run(&self, args: &[&str], timeout: Duration) -> io::Result<String> {
        self.check_cancelled()?;
        let (output, errors, deadline) = (
            self.scratch.join("output"),
            self.scratch.join("errors"),
            Instant::now() + timeout,
        );
        // A restic that has outlived its agent may still have the old files open.
        let fresh = |path| {
            let _ = fs::remove_file(path);
            File::create(path)
        };
        let child = Command::new("restic")
            .args(args)
            .current_dir(self.dir)
            .env_clear()
            .envs(host_variables())
            .envs(self.variables.clone())
            .env("RESTIC_REPOSITORY", self.repository)
            .env("RESTIC_CACHE_DIR", self.scratch.join("cache"))
            .env("TMPDIR", &self.scratch)
            .stdin(Stdio::null())
            .stdout(fresh(&output)?)
            .stderr(fresh(&errors)?)
            .spawn();
        let mut child = child.map_err(|error| {
            io::Error::other(format!(
                "failed to start restic: {error}: install it on this host"
            ))
        })?;
        while child.try_wait()?.is_none() {
            if self.check_cancelled().is_err() || Instant::now() >= deadline {
                // It removes its lock then.
                let _ = rustix::process::kill_process(
                    rustix::process::Pid::from_child(&child),
                    rustix::process::Signal::INT,
                );
                sleep(30 * POLL_INTERVAL);
                child.kill()?;
            }
            sleep(POLL_INTERVAL);
        }
        if child.wait()?.success() && Instant::now() < deadline {
            return fs::read_to_string(output);
        }
        let errors = String::from_utf8_lossy(&fs::read(errors)?).into_owned();
        let verb = if Instant::now() < deadline {
            "failed"
        } else {
            "timed out"
        };
        Err(io::Error::other(format!(
            "restic {} {verb}: {:.400}",
            args[0],
            Vec::from_iter(errors.split_whitespace()).join(" ")
        )))
    }

    /// The complete ones, oldest first.
    fn snapshots(&self) -> io::Result<Vec<Snapshot>> {
        let list = self.run(
            &["snapshots", "--no-lock", "--json", "--tag", COMPLETE],
            QUERY_TIMEOUT,
        )?;
        let mut snapshots =
            serde_json::from_str::<Option<Vec<Snapshot>>>(&list)?.unwrap_or_default();
        snapshots.sort_by_key(|it| (it.origin().1, it.time()));
        Ok(snapshots)
    }

    /// Creates the repository, or checks that it is this data's and removes its stale locks.
    pub(super) fn prepare(&self, own: &BackupRecord) -> io::Result<()> {
        match self.snapshots().map(|mut it| it.pop()) {
            // restic initialises none that exists.
            Err(error) => self
                .run(&["init"], QUERY_TIMEOUT)
                .map(drop)
                .map_err(|second| {
                    if second.to_string().contains("already") {
                        error
                    } else {
                        second
                    }
                }),
            Ok(Some(last))
                if last.origin().0 != own.lineage || last.origin().1 > own.generation =>
            {
                Err(io::Error::other(format!(
                    "{} holds other data, last {}: get that back with weft volume restore, or choose another backup.repository",
                    self.repository,
                    last.describe()
                )))
            }
            Ok(_) => self.run(&["unlock"], QUERY_TIMEOUT).map(drop),
        }
    }

    pub(super) fn back_up(&self, own: &BackupRecord) -> io::Result<()> {
        let host = format!("--host={}.{}", own.lineage, own.generation);
        let output = self.run(&["backup", "--json", "--quiet", &host, "."], DATA_TIMEOUT)?;
        let id = output.lines().rev().find_map(|it| {
            Some(
                serde_json::from_str::<serde_json::Value>(it).ok()?["snapshot_id"]
                    .as_str()?
                    .to_owned(),
            )
        });
        let id = id.ok_or_else(|| {
            io::Error::other("restic backup named no snapshot: install restic 0.14 or later")
        })?;
        // A snapshot shares the data of earlier ones, which the repository may have lost.
        self.run(&["check", "--quiet", "--with-cache"], DATA_TIMEOUT)?;
        self.run(&["tag", "--add", COMPLETE, &id], QUERY_TIMEOUT)
            .map(drop)
    }

    pub(super) fn keep_last(&self, count: u32) -> io::Result<()> {
        self.run(
            &[
                "forget",
                "--quiet",
                "--prune",
                "--group-by=tags",
                &format!("--keep-last={count}"),
            ],
            DATA_TIMEOUT,
        )
        .map(drop)
    }

    /// Leaves exactly these volumes in its directory. Passes the description of the backup to `announce`, and returns it.
    pub(crate) fn restore(
        &self,
        wanted: &str,
        volumes: &[VolumeId],
        announce: impl Fn(&str),
    ) -> io::Result<String> {
        let snapshots = self.snapshots()?;
        let Some(snapshot) = snapshots
            .iter()
            .rfind(|it| wanted == "latest" || it.id.starts_with(wanted))
        else {
            let known = Vec::from_iter(
                snapshots
                    .iter()
                    .rev()
                    .map(|it| format!("{:.8} ({:.16})", it.id, it.time)),
            );
            return Err(io::Error::other(format!(
                "{} has no backup {wanted:?}; it has {}: {}",
                self.repository,
                known.len(),
                listed(known.iter().map(String::as_str))
            )));
        };
        announce(&snapshot.describe());
        retain(self.dir, &BTreeSet::new())?;
        let mut args = vec![
            "restore",
            "--no-lock",
            "--quiet",
            "--target=unchecked",
            &snapshot.id,
        ];
        args.extend(
            self.run(&["restore", "--help"], QUERY_TIMEOUT)?
                .contains("--sparse")
                .then_some("--sparse"),
        );
        self.run(&args, DATA_TIMEOUT)?;
        let unchecked = self.dir.join("unchecked");
        keep_only(&unchecked, volumes)?;
        for slot in BTreeSet::from_iter(volumes.iter().map(VolumeId::slot_dir)) {
            fs::rename(unchecked.join(&slot), self.dir.join(slot))?;
        }
        let (lineage, generation) = snapshots.last().unwrap_or(snapshot).origin();
        let status = BackupStatus {
            taken_s: snapshot.time().unix_timestamp().try_into().ok(),
            ..BackupStatus::default()
        };
        BackupRecord {
            lineage: lineage.to_owned(),
            generation: generation.saturating_add(1),
            status,
        }
        .write(self.dir, volumes)?;
        rustix::fs::syncfs(File::open(self.dir)?)?;
        Ok(snapshot.describe())
    }
}

/// A snapshot may hold anything, such as a link in place of a volume, or another slot's volume.
fn keep_only(dir: &Path, volumes: &[VolumeId]) -> io::Result<()> {
    let roots = roots(dir, volumes);
    let slots = BTreeSet::from_iter(volumes.iter().map(|it| (dir.join(it.slot_dir()), true)));
    let entries = roots
        .iter()
        .map(|it| (it.path().to_owned(), matches!(it, Root::Volume(_))))
        .collect();
    retain(dir, &slots)?;
    slots
        .iter()
        .filter(|it| it.0.exists())
        .try_for_each(|it| retain(&it.0, &entries))?;
    match volumes.iter().find(|it| !dir.join(it.path()).is_dir()) {
        Some(it) => Err(io::Error::other(format!(
            "the backup has no volume {}: restore with the goal file that made it",
            it.path().display()
        ))),
        None => measure(&roots).map(drop).map_err(io::Error::other),
    }
}

/// Removes all of a directory but these entries, each of which is a directory (true) or a regular file.
fn retain(dir: &Path, kept: &BTreeSet<(PathBuf, bool)>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let (path, kind) = entry.and_then(|it| Ok((it.path(), it.file_type()?)))?;
        match kind.is_dir() {
            is_dir if (is_dir || kind.is_file()) && kept.contains(&(path.clone(), is_dir)) => {}
            true => fs::remove_dir_all(path)?,
            false => fs::remove_file(path)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_read_as_people_save_it_and_names_no_command() {
        let read = |text: &str| secret_variables(&Value::new(text.as_bytes()));
        assert_eq!(
            read("\u{feff}# note\r\nexport RESTIC_PASSWORD='a=b'\r\n").unwrap()[0].1,
            "a=b"
        );
        for text in [
            "hunter2",
            "",
            "RESTIC_PASSWORD=a\nRESTIC_PASSWORD_COMMAND=hunter2",
        ] {
            assert!(!read(text).unwrap_err().to_string().contains("hunter2"));
        }
    }

    #[test]
    fn a_snapshot_brings_no_link_for_a_volume_and_no_other_slot() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = ["a/b/c#0", "x/y/z#0"]
            .map(|it| VolumeId::of(&it.parse().unwrap(), &"data".parse().unwrap()));
        fs::create_dir_all(dir.path().join(other.path()))
            .and_then(|()| fs::create_dir(dir.path().join(own.slot_dir())))
            .unwrap();
        std::os::unix::fs::symlink(".", dir.path().join(own.path())).unwrap();
        assert!(
            keep_only(dir.path(), &[own])
                .unwrap_err()
                .to_string()
                .contains("has no volume")
        );
        assert!(!dir.path().join(other.slot_dir()).exists());
    }
}
