//! The host's part of a transfer: it stages arriving copies and locks departing ones, so that at most one can start.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use control_model::{
    assignment::Run,
    copy::{Aside, Mark, Stamp},
    mover::{Mover, RECORDS, Role, VOLUMES_DIR},
    name::{InstanceId, ServiceName},
    volume::VolumeId,
};

use super::{
    Usage, VolumeStore, copies::relocate, disk, facts, is_missing, lock, parse_slot, resolve,
};
use crate::{
    error::{SpawnError, failed_to, with_path},
    storage::mounts::Bind,
};

/// A transfer's number follows it in the name of its staging directory, which lies in that of its first volume's slot.
pub(super) const INCOMING: &str = ".incoming-";
/// Starts the name of a staging directory that has served. Its removal may take long, so no start waits for it.
const TRASH: &str = ".trash-";
/// A file in the staging directory of a restore that is complete.
pub(crate) const RESTORED: &str = ".restored";

/// A file in the staging directory of a move until its last pass. A disk that goes back brings it back.
const PARTIAL: &str = ".partial";

/// Notes that a staging directory has had its last pass.
pub(crate) fn complete_staging(staging: &Path) -> io::Result<()> {
    let mark = staging.join(PARTIAL);
    match mark.exists() {
        true => fs::remove_file(mark),
        false => Ok(()),
    }
}

pub(super) fn staging_name(transfer: u64) -> String {
    format!("{INCOMING}{transfer}")
}

/// True for a directory, and not for a link to one.
fn is_real_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|it| it.is_dir())
}

/// The volumes that a staging directory holds.
fn staged(staging: &Path) -> io::Result<Vec<VolumeId>> {
    let mut volumes = Vec::new();
    for dir in names(staging)? {
        if let Some(slot) = parse_slot(&dir).filter(|_| is_real_dir(&staging.join(&dir))) {
            let names = names(&staging.join(dir))?
                .into_iter()
                .filter_map(|it| it.parse().ok());
            let all = names.map(|it| VolumeId::of(&slot, &it));
            volumes.extend(all.filter(|it| is_real_dir(&staging.join(it.path()))));
        }
    }
    Ok(volumes)
}

fn is_same_application(a: &str, b: &str) -> bool {
    let application = |service: &str| service.parse::<ServiceName>().ok().map(|it| it.app());
    application(a).is_some_and(|it| Some(it) == application(b))
}

/// The names in a directory; none if it is missing.
fn names(dir: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(dir) {
        Err(error) if is_missing(&error) => Ok(Vec::new()),
        entries => entries?
            .map(|it| Ok(it?.file_name().to_string_lossy().into_owned()))
            .collect(),
    }
}

impl VolumeStore {
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Only the movers at the target have one.
    pub(crate) fn staging_dir(&self, mover: &Mover) -> Option<PathBuf> {
        let first = mover
            .volumes
            .first()
            .filter(|_| !matches!(mover.role, Role::Send { .. }))?;
        Some(
            self.root
                .join(first.id.slot_dir())
                .join(staging_name(mover.transfer)),
        )
    }

    /// The instances that have one of these volumes mounted. A sender does not count.
    pub(crate) fn users<'a>(&self, volumes: impl Iterator<Item = &'a VolumeId>) -> Vec<InstanceId> {
        let dirs = Vec::from_iter(volumes.map(|it| resolve(&self.dir(it))));
        let usage = lock(&self.usage);
        let users = usage.claims.iter().filter(|(_, mounted)| {
            mounted
                .iter()
                .any(|it| dirs.iter().any(|dir| it.starts_with(dir)))
        });
        users.map(|(id, _)| id.clone()).collect()
    }

    /// The mounts of a mover.
    pub(crate) fn lend(
        &self,
        mover: &Mover,
        (id, run): (&InstanceId, &Run),
    ) -> Result<Vec<Bind>, SpawnError> {
        let (staging, mut binds) = (self.staging_dir(mover), Vec::<Bind>::new());
        for volume in mover.volumes.iter().map(|it| &it.id) {
            let dir = self.dir(volume);
            let refuse = |problem: &str| {
                SpawnError::Permanent(format!(
                    "volumes[{}]: {}: {problem}",
                    volume.name,
                    dir.display()
                ))
            };
            volume.slot().ok_or_else(|| refuse("it names no slot"))?;
            let from = self.root.join(volume.slot_dir());
            let Some(staging) = &staging else {
                fs::metadata(&dir).map_err(|it| refuse(&it.to_string()))?;
                if facts::read_mark(&self.root, volume) != Some(Mark::Locked(mover.transfer)) {
                    self.open_copy(&lock(&self.usage), volume, (id, run))?;
                }
                disk::check(&dir, &dir).map_err(|it| refuse(&it.to_string()))?;
                binds.push(Bind {
                    from,
                    to: Path::new(VOLUMES_DIR).join(volume.slot_dir()),
                    read_only: true,
                    ..Bind::default()
                });
                continue;
            };
            let is_partial = mover.role == Role::Receive && !staging.exists();
            fs::create_dir_all(staging.join(volume.slot_dir()))
                .and_then(|()| match is_partial {
                    true => fs::write(staging.join(PARTIAL), ""),
                    false => Ok(()),
                })
                .map_err(failed_to("make its staging directory"))?;
            let disk = staging
                .metadata()
                .map_err(failed_to("find its staging directory"))?
                .dev();
            if dir.is_symlink()
                || [&dir, &from]
                    .into_iter()
                    .flat_map(fs::metadata)
                    .any(|it| it.dev() != disk)
            {
                return Err(refuse(
                    "a mount point or symbolic link cannot be replaced by the copy: unmount or remove it",
                ));
            }
        }
        binds.sort_by(|a, b| a.to.cmp(&b.to));
        binds.dedup_by(|a, b| a.to == b.to);
        // The leads wait for the staging directory to be listed.
        self.wake();
        // Its private /tmp or /run may hide the folder.
        let repositories = mover.role.repositories().map(Path::new);
        for folder in repositories.filter(|it| it.is_absolute() && it.is_dir()) {
            binds.push(Bind {
                from: folder.into(),
                to: folder.into(),
                read_only: true,
                ..Bind::default()
            });
        }
        binds.extend(staging.map(|from| Bind {
            from,
            to: VOLUMES_DIR.into(),
            ..Bind::default()
        }));
        Ok(binds)
    }

    /// Locks a sender's volumes unless an instance has them, or a rollback has opened them again.
    pub(crate) fn lock_for(&self, mover: &Mover) -> io::Result<()> {
        let (usage, number) = (lock(&self.usage), mover.transfer);
        for volume in mover.volumes.iter().map(|it| &it.id) {
            let is_marked =
                facts::read_mark(&self.root, volume).is_some_and(|it| it.number() == number);
            if !is_marked && self.check_unclaimed(&usage, volume).is_ok() {
                facts::write_mark(&self.root, volume, Mark::Locked(number))?;
            }
        }
        Ok(())
    }

    /// The staging directories of a transfer of this service's application. There is one, unless it is used up.
    fn stagings(&self, service: &str, transfer: u64) -> io::Result<Vec<PathBuf>> {
        let mut holders = names(&self.root)?;
        holders.retain(|it| {
            parse_slot(it).is_some_and(|it| is_same_application(&it.service.to_string(), service))
        });
        let all = holders
            .iter()
            .map(|it| self.root.join(it).join(staging_name(transfer)));
        Ok(all.filter(|it| is_real_dir(it)).collect())
    }

    /// Puts all copies of a committed transfer in their places, for leads that name none.
    pub(super) fn unstage_all(
        &self,
        usage: &Usage,
        service: &str,
        transfer: u64,
    ) -> io::Result<()> {
        for staging in self.stagings(service, transfer)? {
            for volume in staged(&staging)?
                .iter()
                .filter(|it| is_same_application(&it.service, service))
            {
                self.unstage(usage, volume, (transfer, None))
                    .map_err(with_path("replace", &self.dir(volume)))?;
            }
        }
        Ok(())
    }

    /// Puts a volume's copy of a committed transfer in its place. Returns false if that has none.
    pub(super) fn unstage(
        &self,
        usage: &Usage,
        volume: &VolumeId,
        (transfer, stamp): (u64, Option<&Stamp>),
    ) -> io::Result<bool> {
        let mut stagings = self.stagings(&volume.service, transfer)?.into_iter();
        let Some(staging) = stagings.find(|it| staged(it).is_ok_and(|it| it.contains(volume)))
        else {
            return Ok(false);
        };
        let trash = self.root.join(format!("{TRASH}{transfer}"));
        if staging.join(PARTIAL).exists() {
            // The start then fails for the missing volume. The source still has its copy.
            return fs::rename(&staging, trash).map(|()| false);
        }
        let (dir, discarded) = (self.dir(volume), staging.join(volume.record_path("old")));
        match facts::read(&self.root, volume).and_then(|it| it.mark) {
            // A mover with an outdated order has staged it once more.
            Some(Mark::Open(number)) if number == transfer => {
                fs::rename(staging.join(volume.path()), discarded)?
            }
            mark => {
                if matches!(mark, Some(Mark::Locked(_))) && !staging.join(RESTORED).exists() {
                    // It has come back. The copy that it left goes with the staging directory.
                    self.check_unclaimed(usage, volume)?;
                    fs::rename(&dir, discarded)?;
                }
                self.vacate(usage, volume, transfer)?;
                // Only an order gives a copy its identity.
                let _ = fs::remove_file(staging.join(volume.record_path(facts::STAMP)));
                relocate(volume, (&staging, &self.root), || {
                    facts::write_mark(&self.root, volume, Mark::Open(transfer))?;
                    stamp.map_or(Ok(()), |it| facts::write_stamp(&self.root, volume, it))
                })?;
            }
        }
        if staged(&staging)?.is_empty() {
            fs::rename(&staging, trash)?;
        }
        Ok(true)
    }

    pub(super) fn empty_trash(&self) {
        for name in names(&self.root)
            .into_iter()
            .flatten()
            .filter(|it| it.starts_with(TRASH))
        {
            // The next turn tries again.
            let _ = super::tree::remove(&self.root, ".", &name);
        }
    }

    /// Renames the staging directory of a mover that 0.3.0 has started. Its mount follows.
    pub(super) fn take_over_staging(&self, mover: &Mover) {
        if let Some(staging) = self.staging_dir(mover).filter(|it| !it.exists()) {
            let old = staging.with_file_name(Aside::Incoming(mover.transfer).alias().as_str());
            rename_staging(&old, &staging);
        }
    }

    /// Renames the staging directories whose movers are gone. They have the name of a volume, but none of its records.
    pub(super) fn take_over_stagings(&self) {
        for copy in self
            .find()
            .into_iter()
            .flatten()
            .filter(|it| it.aside.is_none())
        {
            let (volume, old) = (&copy.volume, self.dir(&copy.volume));
            let number = volume
                .name
                .as_str()
                .strip_prefix("incoming-")
                .and_then(|it| it.parse().ok());
            let Some(number) = number.filter(|it| Aside::Incoming(*it).alias() == volume.name)
            else {
                continue;
            };
            let mut records = RECORDS.into_iter().chain([facts::MARK, facts::STAMP]);
            let held = staged(&old).unwrap_or_default();
            if records.all(|it| {
                self.root
                    .join(volume.record_path(it))
                    .symlink_metadata()
                    .is_err()
            }) && held.iter().any(|it| it.slot() == volume.slot())
                && held
                    .iter()
                    .all(|it| is_same_application(&it.service, &volume.service))
            {
                rename_staging(&old, &old.with_file_name(staging_name(number)));
            }
        }
    }
}

fn rename_staging(old: &Path, new: &Path) {
    if is_real_dir(old)
        && let Err(error) = fs::rename(old, new)
    {
        tracing::warn!(dir = %old.display(), %error, "failed to rename the staging directory of a move");
    }
}
