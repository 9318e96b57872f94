//! The host's part of a transfer: it stages arriving copies and locks departing ones, so that at most one can start.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, symlink},
    path::{Path, PathBuf},
};

use control_model::{
    assignment::Run,
    mover::{Mover, RECORDS, Role, VOLUMES_DIR, staging_name},
    name::{InstanceId, Name},
    volume::VolumeId,
};

use super::{VolumeStore, disk, is_missing, lock, parse_slot, resolve};
use crate::{
    error::{SpawnError, failed_to, with_path},
    storage::mounts::Bind,
};

/// Starts the name of a staging directory that has served. Its removal may take long, so no start waits for it.
const TRASH: &str = ".trash-";
/// A file in the staging directory of a restore that is complete.
pub(crate) const RESTORED: &str = ".restored";

/// The last transfer that has touched a volume. It is kept in a symbolic link, which a full disk still takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// Another host may have newer data.
    Locked(u64),
    Open(u64),
}

impl Mark {
    const RECORD: &str = "move";

    pub(crate) fn read(root: &Path, volume: &VolumeId) -> Option<Self> {
        let text = fs::read_link(root.join(volume.record_path(Self::RECORD))).ok()?;
        let (state, number) = text.to_str()?.split_once('-')?;
        number.parse().ok().map(if state == "open" {
            Self::Open
        } else {
            Self::Locked
        })
    }

    fn write(self, root: &Path, volume: &VolumeId) -> io::Result<()> {
        let path = root.join(volume.record_path(Self::RECORD));
        let new = path.with_added_extension("new");
        let _ = fs::remove_file(&new);
        symlink(
            match self {
                Self::Locked(number) => format!("locked-{number}"),
                Self::Open(number) => format!("open-{number}"),
            },
            &new,
        )?;
        fs::rename(new, path)?;
        File::open(root.join(volume.slot_dir()))?.sync_all()
    }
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
    pub(super) fn staging_dir(&self, mover: &Mover) -> Option<PathBuf> {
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
    pub(crate) fn lend(&self, mover: &Mover, run: &Run) -> Result<Vec<Bind>, SpawnError> {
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
                if Mark::read(&self.root, volume) != Some(Mark::Locked(mover.transfer)) {
                    self.unlock(volume, run)?;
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
            fs::create_dir_all(staging.join(volume.slot_dir()))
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
        binds.dedup_by(|a, b| a.to == b.to);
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

    pub(super) fn forget_records(&self, volume: &VolumeId) {
        disk::forget(&self.dir(volume));
        for kind in RECORDS.into_iter().chain([Mark::RECORD]) {
            let _ = fs::remove_file(self.root.join(volume.record_path(kind)));
        }
    }

    /// Locks a sender's volumes unless an instance has them, or a rollback has opened them again.
    pub(crate) fn lock_for(&self, mover: &Mover) -> io::Result<()> {
        let (usage, number) = (lock(&self.usage), mover.transfer);
        for volume in mover.volumes.iter().map(|it| &it.id) {
            let is_marked = matches!(Mark::read(&self.root, volume), Some(Mark::Locked(it) | Mark::Open(it)) if it == number);
            if !is_marked && !usage.is_claimed(&resolve(&self.dir(volume))) {
                Mark::Locked(number).write(&self.root, volume)?;
            }
        }
        Ok(())
    }

    /// Refuses a locked copy, unless the order shows that the leads have chosen it since.
    pub(super) fn unlock(&self, volume: &VolumeId, run: &Run) -> Result<(), SpawnError> {
        match Mark::read(&self.root, volume) {
            Some(Mark::Locked(number))
                if run.transfer >= Some(number) || !self.dir(volume).exists() =>
            {
                Mark::Open(number)
                    .write(&self.root, volume)
                    .map_err(failed_to("unlock its volume"))
            }
            Some(Mark::Locked(_)) => Err(SpawnError::Permanent(format!(
                "volumes[{}]: it has moved away, and this copy may be old: see weft get volumes, or remove {} to use it anyway",
                volume.name,
                self.root.join(volume.record_path(Mark::RECORD)).display()
            ))),
            _ => Ok(()),
        }
    }

    /// Puts the copies of a committed transfer in their places. A second call finishes an interrupted one.
    pub(crate) fn unstage(&self, transfer: u64) -> io::Result<()> {
        let _alone = lock(&self.usage);
        for holder in names(&self.root)?
            .into_iter()
            .filter(|it| parse_slot(it).is_some())
        {
            let staging = self.root.join(holder).join(staging_name(transfer));
            if !staging.is_dir() {
                continue;
            }
            for (slot, dir) in names(&staging)?
                .into_iter()
                .filter_map(|it| Some((parse_slot(&it)?, it)))
            {
                for name in names(&staging.join(dir))?
                    .iter()
                    .filter_map(|it| it.parse::<Name>().ok())
                {
                    let volume = VolumeId::of(&slot, &name);
                    self.replace(&volume, &staging, transfer)
                        .map_err(with_path("replace", &self.dir(&volume)))?;
                }
            }
            fs::rename(&staging, self.root.join(format!("{TRASH}{transfer}")))?;
        }
        self.wake();
        Ok(())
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

    fn replace(&self, volume: &VolumeId, staging: &Path, transfer: u64) -> io::Result<()> {
        let (dir, mark) = (self.dir(volume), Mark::Open(transfer));
        // A mover with an outdated order has staged it once more.
        if Mark::read(&self.root, volume) == Some(mark) && dir.exists() {
            return Ok(());
        }
        let slot = self.root.join(volume.slot_dir());
        fs::create_dir_all(&slot)?;
        if matches!(Mark::read(&self.root, volume), Some(Mark::Locked(_)))
            && dir.exists()
            && !staging.join(RESTORED).exists()
        {
            // It has come back. The copy that it left goes with the staging directory.
            fs::rename(&dir, staging.join(volume.record_path("old")))?;
        } else if fs::remove_dir(&dir).is_err_and(|it| !is_missing(&it)) {
            // It is listed as a volume of its own, for the user to delete.
            fs::rename(
                &dir,
                slot.join(format!("{:.38}-before-{transfer}", volume.name.as_str())),
            )?;
        }
        self.forget_records(volume);
        for record in RECORDS
            .map(|it| volume.record_path(it))
            .into_iter()
            .filter(|it| staging.join(it).exists())
        {
            fs::hard_link(staging.join(&record), self.root.join(record))?;
        }
        mark.write(&self.root, volume)?;
        fs::rename(staging.join(volume.path()), dir)?;
        File::open(slot)?.sync_all()
    }
}
