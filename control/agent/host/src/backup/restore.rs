//! Fetches a backup into a mover's staging directory. It writes nothing to the repository, and the copy starts a line of
//! its own.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use control_model::{
    mover::{RECORDS, RestoreContext},
    text::listed,
    volume::{BackupLine, BackupStatus, VolumeId},
};
use serde::Deserialize;
use time::OffsetDateTime;
use weft_volume::{Root, Size, Space, Survey, dig_holes, measure, survey};

use super::{
    history::{History, Snapshot},
    now_s, random,
    repository::{DATA_TIMEOUT, QUERY_TIMEOUT},
    restic::Restic,
};
use crate::storage::volumes::{BackupRecord, roots};

/// The file in a snapshot with the [`Survey`] of each volume.
pub(super) const MANIFEST: &str = "manifest.json";
/// The directory that restic writes to.
const UNCHECKED: &str = "unchecked";

/// The volumes that one snapshot brings, each after its directory there.
struct Part<'a> {
    snapshot: &'a Snapshot,
    volumes: Vec<(VolumeId, &'a VolumeId)>,
}

#[derive(Deserialize)]
struct Stats {
    total_size: u64,
    #[serde(default)]
    total_file_count: u64,
}

pub(super) fn describe(snapshot: &Snapshot) -> String {
    let minutes = now_s().abs_diff(snapshot.taken_s) / 60;
    let (span, id) = (
        format!("{} h {} min", minutes / 60, minutes % 60),
        &snapshot.id,
    );
    match snapshot.taken_s > now_s() && minutes > 0 {
        true => format!("backup {id:.8}, which is dated {span} ahead of this host's clock"),
        false => format!("backup {id:.8}, which is {span} old"),
    }
}

/// Leaves exactly these volumes in restic's directory. Passes the description of the backup to `announce`, and returns it.
pub(crate) fn restore(
    restic: &Restic<'_>,
    (wanted, context): (&str, &RestoreContext),
    volumes: &[VolumeId],
    announce: impl Fn(&str),
) -> io::Result<String> {
    let history = read_history(restic, context)?;
    let own = history.latest_for(&context.line);
    let chosen = match wanted {
        "latest" => own.or(history.complete().next()),
        _ => history.complete().find(|it| it.id.starts_with(wanted)),
    };
    let chosen = chosen.ok_or_else(|| unknown(restic.repository, wanted, &history))?;
    let (mut parts, mut summary) = (BTreeMap::new(), describe(chosen));
    for volume in volumes {
        let holds = |it: &Snapshot| {
            (wanted == "latest" || it.id == chosen.id)
                && it.source(volume, &context.claims).is_some()
        };
        let snapshot = history
            .last_with(chosen, holds)
            .ok_or_else(|| lacks(volume))?;
        if snapshot.id != chosen.id {
            summary += &format!("; for {}, {}", volume.path().display(), describe(snapshot));
        }
        let source = snapshot.source(volume, &context.claims).unwrap_or(volume);
        let part = parts.entry(&snapshot.id).or_insert_with(|| Part {
            snapshot,
            volumes: Vec::new(),
        });
        part.volumes.push((source.clone(), volume));
    }
    if wanted == "latest" {
        summary += &other_lines(&history, own);
    }
    announce(&summary);
    retain(restic.dir, &BTreeSet::new())?;
    for part in parts.values() {
        let fetched = fetch(&restic.at(&part.snapshot.repository), part);
        // The service that still runs may need the space.
        summary += &fetched.inspect_err(|_| drop(retain(restic.dir, &BTreeSet::new())))?;
    }
    let last = own.unwrap_or(chosen);
    let mut record = BackupRecord {
        lineage: last.lineage().to_owned(),
        generation: history.new_generation(0, random() as u64),
        sequence: history.last_sequence(),
        repository_id: restic.at(&last.repository).id()?,
        status: BackupStatus::default(),
    };
    record.status = BackupStatus {
        taken_s: Some(chosen.taken_s),
        failure: None,
        request: context.request,
        line: Some(Box::new(BackupLine {
            name: record.line_name(),
            repository: last.repository.clone(),
            former: context.line.former.clone(),
            previous: last.id.clone(),
            restored_s: Some(now_s()),
        })),
    };
    record.write(restic.dir, volumes)?;
    rustix::fs::syncfs(fs::File::open(restic.dir)?)?;
    Ok(summary)
}

/// The snapshots of all repositories that exist. The slot's own must answer, or an older backup would pass for the latest.
fn read_history(restic: &Restic<'_>, context: &RestoreContext) -> io::Result<History> {
    let (mut snapshots, mut failure) = (Vec::new(), None);
    let others = context.other_repositories.iter().map(String::as_str);
    for path in std::iter::once(restic.repository).chain(others) {
        match restic.at(path).snapshots() {
            Ok(listed) => snapshots.extend(listed),
            Err(error) if path == context.line.repository => return Err(error),
            Err(error) => failure = failure.or((path == restic.repository).then_some(error)),
        }
    }
    match failure.filter(|_| snapshots.is_empty()) {
        Some(error) => Err(error),
        None => Ok(History::new(snapshots)),
    }
}

/// Tells of the lines that `latest` passes over, unless the slot's own backup is the last of all.
fn other_lines(history: &History, own: Option<&Snapshot>) -> String {
    let ends = history.ends();
    let names = Vec::from_iter(
        ends.iter()
            .map(|it| format!("{:.8} of line {}", it.id, it.line)),
    );
    match (own, names.as_slice()) {
        (Some(own), [last, ..]) if ends[0].id != own.id => {
            format!("; it is the slot's own last one, and another copy has since written {last}")
        }
        (None, [_, others @ ..]) if !others.is_empty() => format!(
            "; the slot has no backup of its own, so it is of line {}, which was written last; --snapshot takes another: {}",
            ends[0].line,
            listed(others.iter().map(String::as_str))
        ),
        _ => String::new(),
    }
}

fn unknown(repository: &str, wanted: &str, history: &History) -> io::Error {
    let known = Vec::from_iter(history.complete().map(|it| {
        let time = OffsetDateTime::from_unix_timestamp(it.taken_s as i64)
            .unwrap_or(OffsetDateTime::UNIX_EPOCH);
        format!(
            "{:.8} ({}T{:02}:{:02})",
            it.id,
            time.date(),
            time.hour(),
            time.minute()
        )
    }));
    io::Error::other(format!(
        "{repository} has no backup {wanted:?}; it has {}: {}",
        known.len(),
        listed(known.iter().map(String::as_str))
    ))
}

fn lacks(volume: &VolumeId) -> io::Error {
    io::Error::other(format!(
        "the backup has no volume {}: restore with the goal file that made it",
        volume.path().display()
    ))
}

/// Puts the volumes of one snapshot in their places. Returns warnings for the summary.
fn fetch(restic: &Restic<'_>, part: &Part<'_>) -> io::Result<String> {
    let sources = Vec::from_iter(part.volumes.iter().map(|it| it.0.clone()));
    let keeps_holes = restic
        .run(&["restore", "--help"], QUERY_TIMEOUT)?
        .contains("--sparse");
    let surveys = read_manifest(restic, part.snapshot, &sources)?;
    let needed = if surveys.is_empty() {
        // The unique data is a lower bound. A restic that fills holes needs the files' whole lengths.
        let mode = if keeps_holes {
            "--mode=raw-data"
        } else {
            "--mode=restore-size"
        };
        let args = ["stats", "--no-lock", "--json", mode, &part.snapshot.id];
        let stats: Stats = serde_json::from_str(&restic.run(&args, DATA_TIMEOUT)?)?;
        Size {
            bytes: stats.total_size,
            files: stats.total_file_count,
        }
    } else {
        surveys.values().fold(Size::default(), |sum, it| {
            let bytes = if keeps_holes {
                it.size.bytes
            } else {
                it.filled_bytes
            };
            sum.plus(Size { bytes, ..it.size })
        })
    };
    let space = Space::of(&[Root::Volume(restic.dir.to_owned())])?;
    space.admit(needed, Size::default()).map_err(|error| {
        let has_holes = surveys
            .values()
            .any(|it| it.filled_bytes / 2 > it.size.bytes);
        io::Error::other(match has_holes && !keeps_holes {
            true => format!(
                "{error}, or install restic 0.15 or later, which keeps the holes of sparse files"
            ),
            false => error.to_string(),
        })
    })?;
    let included = Vec::from_iter(
        roots(Path::new("/"), &sources)
            .iter()
            .map(|it| format!("--include={}", it.path().display())),
    );
    let mut args = vec![
        "restore",
        "--no-lock",
        "--quiet",
        "--target",
        UNCHECKED,
        &part.snapshot.id,
    ];
    args.extend(
        included
            .iter()
            .map(String::as_str)
            .chain(keeps_holes.then_some("--sparse")),
    );
    let unchecked = restic.dir.join(UNCHECKED);
    fs::create_dir(&unchecked)?;
    let mut guarded = restic.clone();
    (guarded.space, guarded.target) = (Some(&space), Some(unchecked.as_path()));
    guarded.run(&args, DATA_TIMEOUT)?;
    keep_only(&unchecked, &sources)?;
    let mut warnings = String::new();
    for (source, volume) in &part.volumes {
        let dir = restic.dir.join(volume.path());
        fs::create_dir_all(restic.dir.join(volume.slot_dir()))?;
        fs::rename(unchecked.join(source.path()), &dir)?;
        for kind in RECORDS
            .into_iter()
            .filter(|it| unchecked.join(source.record_path(it)).exists())
        {
            fs::rename(
                unchecked.join(source.record_path(kind)),
                restic.dir.join(volume.record_path(kind)),
            )?;
        }
        if !keeps_holes {
            dig_holes(&dir)?;
        }
        if let Some(saved) = surveys.get(source)
            && saved.digest != survey(&dir)?.digest
        {
            warnings += &format!(
                "; warning: modes, owners, attributes or link targets in volume {} differ from the original: restic keeps them from 0.17.1 on",
                volume.name
            );
        }
    }
    fs::remove_dir_all(unchecked)?;
    Ok(warnings)
}

/// The surveys of these volumes; none in a snapshot of 0.3.0.
fn read_manifest(
    restic: &Restic<'_>,
    snapshot: &Snapshot,
    volumes: &[VolumeId],
) -> io::Result<BTreeMap<VolumeId, Survey>> {
    if snapshot.sequence.is_none() {
        return Ok(BTreeMap::new());
    }
    let args = [
        "dump",
        "--no-lock",
        "--quiet",
        &snapshot.id,
        &format!("/{MANIFEST}"),
    ];
    let all: Vec<(VolumeId, Survey)> = serde_json::from_str(&restic.run(&args, DATA_TIMEOUT)?)?;
    Ok(all
        .into_iter()
        .filter(|it| volumes.contains(&it.0))
        .collect())
}

/// A snapshot may hold anything, such as a link in place of a volume, or another slot's volume.
fn keep_only(dir: &Path, volumes: &[VolumeId]) -> io::Result<()> {
    retain_volumes(dir, volumes)?;
    match volumes.iter().find(|it| !dir.join(it.path()).is_dir()) {
        Some(it) => Err(lacks(it)),
        None => measure(&roots(dir, volumes))
            .map(drop)
            .map_err(io::Error::other),
    }
}

/// Removes all of a directory but these volumes and their records.
pub(super) fn retain_volumes(dir: &Path, volumes: &[VolumeId]) -> io::Result<()> {
    let slots = BTreeSet::from_iter(volumes.iter().map(|it| (dir.join(it.slot_dir()), true)));
    let entries = roots(dir, volumes)
        .iter()
        .map(|it| (it.path().to_owned(), matches!(it, Root::Volume(_))))
        .collect();
    retain(dir, &slots)?;
    slots
        .iter()
        .filter(|it| it.0.exists())
        .try_for_each(|it| retain(&it.0, &entries))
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
