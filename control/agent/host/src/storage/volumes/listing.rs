//! Lists and measures the copies of volumes on this host.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use control_model::{
    copy::{Aside, CopyFacts},
    name::{Name, Slot},
    volume::{VolumeId, VolumeReport},
};
use weft_agent_driver::update;

use super::{
    BackupRecord, VolumeStore,
    copies::{BEFORE, aside_root},
    facts, is_missing, lock, parse_slot, resolve,
    transfer::{INCOMING, staging_name},
    tree,
};
use crate::error::with_path;

/// The size of a volume that holds something and is not measured yet: one block.
pub(super) const LEAST_BYTES: u64 = 4 << 10;
/// A size is reported anew when it has changed by this, and by a sixteenth. Each report is a log entry.
const NOISE_BYTES: u64 = 64 << 10;

/// A copy of a volume, or a whole staging directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Copy {
    /// A staging directory has the slot that it lies in, and its alias.
    pub(super) volume: VolumeId,
    pub(super) aside: Option<Aside>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Measured {
    bytes: u64,
    /// Its last start or write, Unix time; `None` since an instance has had it.
    used_s: Option<u64>,
}

impl Copy {
    pub(super) fn in_place(volume: &VolumeId) -> Self {
        Self {
            volume: volume.clone(),
            aside: None,
        }
    }

    pub(super) fn of(report: &VolumeReport) -> Self {
        let (mut volume, aside) = (report.id.clone(), report.copy.aside.clone());
        if let Some(Aside::Before { name, .. }) = &aside {
            volume.name = name.clone();
        }
        Self { volume, aside }
    }

    pub(super) fn listed_id(&self) -> VolumeId {
        let name = self
            .aside
            .as_ref()
            .map_or_else(|| self.volume.name.clone(), Aside::alias);
        VolumeId {
            name,
            ..self.volume.clone()
        }
    }

    /// The directory below which it has the path of its volume.
    pub(super) fn root(&self, root: &Path) -> PathBuf {
        match self.aside {
            Some(Aside::Before { number, .. }) => aside_root(root, &self.volume, number),
            Some(Aside::Incoming(_)) | None => root.to_owned(),
        }
    }

    pub(super) fn dir(&self, root: &Path) -> PathBuf {
        match self.aside {
            Some(Aside::Incoming(number)) => {
                root.join(self.volume.slot_dir()).join(staging_name(number))
            }
            _ => self.root(root).join(self.volume.path()),
        }
    }
}

/// The names of the volumes in a slot's directory, and of its other directories.
fn subdirectories(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(with_path("list", dir))? {
        let entry = entry?;
        if !entry.file_type()?.is_file() {
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

/// The copies in the directory of one slot.
pub(super) fn copies_in(dir: &Path, slot: &Slot) -> io::Result<Vec<Copy>> {
    let mut copies = Vec::new();
    for entry in subdirectories(dir)? {
        let number = |prefix| entry.strip_prefix(prefix)?.parse().ok();
        if let Ok(name) = entry.parse() {
            copies.push(Copy::in_place(&VolumeId::of(slot, &name)));
        } else if let Some(aside) = number(INCOMING).map(Aside::Incoming) {
            copies.push(Copy {
                volume: VolumeId::of(slot, &aside.alias()),
                aside: Some(aside),
            });
        } else if let Some(number) = number(BEFORE) {
            let own = dir.join(&entry).join(dir.file_name().unwrap_or_default());
            let names = if own.is_dir() {
                subdirectories(&own)?
            } else {
                Vec::new()
            };
            copies.extend(
                names
                    .iter()
                    .filter_map(|it| it.parse::<Name>().ok())
                    .map(|name| Copy {
                        volume: VolumeId::of(slot, &name),
                        aside: Some(Aside::Before { name, number }),
                    }),
            );
        }
    }
    Ok(copies)
}

impl VolumeStore {
    pub(super) fn find(&self) -> io::Result<Vec<Copy>> {
        if self
            .root
            .symlink_metadata()
            .is_err_and(|it| is_missing(&it))
        {
            // No volume was ever made, unless the data directory itself is gone.
            return fs::metadata(self.root.with_file_name("")).map(|_| Vec::new());
        }
        let mut found = Vec::new();
        for name in subdirectories(&self.root)? {
            if let Some(slot) = parse_slot(&name) {
                found.extend(copies_in(&self.root.join(name), &slot)?);
            }
        }
        found.sort();
        Ok(found)
    }

    /// Publishes the current list with the last measurements. Returns the copies that lack one.
    pub(super) fn publish(&self) -> Vec<Copy> {
        let mut sizes = lock(&self.sizes);
        // No copy changes its place meanwhile.
        let usage = lock(&self.usage);
        let found = match self.find() {
            Ok(found) => found,
            Err(error) => {
                if self.list.send_replace(None).is_some() {
                    tracing::warn!(%error, "failed to list the volumes in this host's data directory");
                }
                return Vec::new();
            }
        };
        let (mut unmeasured, mut list, mut kept) = (Vec::new(), Vec::new(), BTreeMap::new());
        for copy in found {
            let (root, dir) = (copy.root(&self.root), copy.dir(&self.root));
            // One that cannot be read counts as holding something.
            let is_empty = fs::read_dir(&dir).is_ok_and(|mut it| it.next().is_none());
            let is_claimed = usage.is_claimed(&resolve(&dir));
            let mut measured = sizes.remove(&copy).filter(|_| !is_empty);
            if let Some(measured) = measured.as_mut().filter(|_| is_claimed) {
                measured.used_s = None;
            }
            if !is_empty && measured.is_none_or(|it| it.used_s.is_none() && !is_claimed) {
                unmeasured.push(copy.clone());
            }
            let is_staging = matches!(copy.aside, Some(Aside::Incoming(_)));
            let facts = facts::read(&root, &copy.volume).filter(|_| !is_staging);
            let bytes = measured.map_or(if is_empty { 0 } else { LEAST_BYTES }, |it| it.bytes);
            list.push(VolumeReport {
                backup: BackupRecord::read(&root, &copy.volume)
                    .filter(|_| !is_staging)
                    .map(|it| it.status),
                copy: CopyFacts {
                    aside: copy.aside.clone(),
                    used_s: measured.and_then(|it| it.used_s).filter(|it| *it > 0),
                    ..facts.unwrap_or_default()
                },
                ..VolumeReport::new(copy.listed_id(), bytes)
            });
            kept.extend(measured.map(|it| (copy, it)));
        }
        *sizes = kept;
        update(&self.list, Some(list.into()));
        unmeasured
    }

    pub(super) fn measure(&self, copies: Vec<Copy>) {
        for copy in copies {
            let dir = copy.dir(&self.root);
            let was_claimed = lock(&self.usage).is_claimed(&resolve(&dir));
            // A time in the future would be a new one in each report.
            let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let survey = tree::survey(&dir, now_s).inspect_err(|error| {
                tracing::debug!(dir = %dir.display(), %error, "failed to measure a volume");
            });
            let stamp = copy
                .root(&self.root)
                .join(copy.volume.record_path(facts::STAMP));
            let stamp = stamp.metadata().ok().filter(|_| copy.aside.is_none());
            let started_s = stamp
                .and_then(|it| u64::try_from(it.mtime()).ok())
                .unwrap_or(0);
            let mut sizes = lock(&self.sizes);
            let known = sizes.entry(copy).or_default();
            let (bytes, written_s) = survey.unwrap_or((known.bytes, 0));
            known.bytes = steady(known.bytes, bytes.max(LEAST_BYTES));
            known.used_s = (!was_claimed).then_some(written_s.max(started_s));
        }
        self.publish();
    }
}

/// The size to report, given the one reported before (0 if none).
pub(super) fn steady(reported: u64, measured: u64) -> u64 {
    let is_noise = reported > 0 && reported.abs_diff(measured) < NOISE_BYTES.max(reported / 16);
    if is_noise { reported } else { measured }
}
