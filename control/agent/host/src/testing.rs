//! The driver's volumes and backups without its threads and processes, for the simulation (feature `testing`).
//!
//! The copies are real directories. The caller plays the supervisors, the movers and restic.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{atomic::AtomicBool, mpsc::Receiver},
    time::Instant,
};

use control_model::{
    assignment::Run,
    copy::Mark,
    copy_order::Retirement,
    mover::{Mover, Role},
    name::InstanceId,
    secret::Value,
    volume::{BackupOrder, VolumeId},
};
use tokio::sync::watch;
use weft_agent_driver::{VolumeList, lifecycle::Event};

pub use crate::backup::restic::FakeRestic;
use crate::{
    backup::{Backup, Schedule, now_s, restic::Restic, restore::restore},
    error::{SpawnError, failed_to},
    storage::volumes::{Covered, RESTORED, VolumeStore, make_roots, read_mark, roots},
};

static NEVER: AtomicBool = AtomicBool::new(false);

/// The volumes below one data directory, as one run of an agent or worker has them.
#[derive(Debug)]
pub struct HostVolumes {
    store: VolumeStore,
    woken: Receiver<()>,
    scratch: PathBuf,
}

/// The backups of one instance.
#[derive(Debug, Default)]
pub struct BackupSchedule(Schedule);

impl HostVolumes {
    #[must_use]
    pub fn open(data: &Path) -> Self {
        let (store, woken) = VolumeStore::new(data);
        let scratch = data.join("scratch");
        Self {
            store,
            woken,
            scratch,
        }
    }

    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<VolumeList> {
        self.store.subscribe()
    }

    /// True once after each event that wakes the store's thread.
    #[must_use]
    pub fn take_wake_up(&self) -> bool {
        self.woken.try_recv().is_ok()
    }

    pub fn tidy(&self) {
        self.store.tidy_once();
    }

    pub fn set_unwanted(&self, volumes: &[VolumeId]) {
        self.store.set_unwanted(volumes);
    }

    pub fn set_retirements(&self, orders: &[Retirement]) {
        self.store.set_retirements(orders);
    }

    /// # Errors
    /// If the instance is refused.
    pub fn admit(&self, id: &InstanceId, run: &Run) -> io::Result<()> {
        self.store.place_copies(id, run)
    }

    pub fn adopt(&self, id: &InstanceId, run: &Run) {
        self.store.adopt(id, run);
    }

    pub fn restamp(&self, id: &InstanceId, run: &Run) {
        self.store.restamp(id, run);
    }

    pub fn release(&self, id: &InstanceId) {
        self.store.release(id);
    }

    /// Claims and creates the volumes of an instance that starts, and returns their directories.
    ///
    /// # Errors
    /// The failure of the start.
    pub fn mount(&self, id: &InstanceId, run: &Run) -> Result<Vec<(VolumeId, PathBuf)>, Event> {
        self.store.claim(id, run)?;
        if let Some(mover) = run.own_mover() {
            self.store.lend(mover, (id, run))?;
        }
        let own = run
            .runtime
            .local_volumes()
            .filter(|it| it.host_path.is_none());
        let prepared = own.map(|it| {
            let covered = Covered::Host(PathBuf::new());
            let dir = self
                .store
                .prepare((id, run, &it.name), &covered, None, None);
            Ok((
                run.volume_id(id, &it.name),
                dir.map_err(failed_to("make its volume"))?,
            ))
        });
        Ok(prepared.collect::<Result<_, SpawnError>>()?)
    }

    /// # Errors
    /// If the disk fails.
    pub fn lock_for(&self, sender: &Mover) -> io::Result<()> {
        self.store.lock_for(sender)
    }

    #[must_use]
    pub fn is_locked(&self, sender: &Mover) -> bool {
        let marks = sender
            .volumes
            .iter()
            .map(|it| read_mark(self.store.root(), &it.id));
        marks
            .into_iter()
            .all(|it| it == Some(Mark::Locked(sender.transfer)))
    }

    /// The directory in which a mover has its volumes.
    #[must_use]
    pub fn dir_of(&self, mover: &Mover) -> PathBuf {
        self.store
            .staging_dir(mover)
            .unwrap_or_else(|| self.store.root().to_owned())
    }

    /// Makes a backup if one is due.
    ///
    /// # Errors
    /// If its outcome cannot be recorded.
    pub fn back_up(
        &self,
        schedule: &mut BackupSchedule,
        order: &BackupOrder,
        fake: &dyn FakeRestic,
        now: Instant,
    ) -> io::Result<()> {
        let root = self.store.root();
        let Some((order, records)) = schedule.0.take_due(root, order, now) else {
            return Ok(());
        };
        let backup = Backup {
            root,
            order: &order,
            is_cancelled: &NEVER,
        };
        let staging = self.scratch.join("backup");
        let written = backup.secret().and_then(|secret| {
            let restic = self.restic(&order.policy.repository, secret, &staging, fake)?;
            backup.write(&restic, &records, || {
                copy_volumes(&order.volumes, root, &staging)?;
                Ok(now_s())
            })
        });
        backup.record_outcome(written.err().map(|it| it.to_string()).as_ref())
    }

    /// Does the work of a mover that restores, and returns the description of the backup.
    ///
    /// # Errors
    /// The mover's failure.
    pub fn restore(&self, mover: &Mover, fake: &dyn FakeRestic) -> io::Result<String> {
        let Role::Restore {
            repository,
            snapshot,
            context,
        } = &mover.role
        else {
            return Err(io::Error::other("it is not a restore"));
        };
        let (dir, context) = (self.dir_of(mover), context.clone().unwrap_or_default());
        fs::read_to_string(dir.join(RESTORED)).or_else(|_| {
            let restic = self.restic(repository, &mover.secret, &dir, fake)?;
            let volumes = Vec::from_iter(mover.volumes.iter().map(|it| it.id.clone()));
            let backup = restore(&restic, (snapshot, &context), &volumes, |_| {})?;
            fs::write(dir.join(RESTORED), &backup).map(|()| backup)
        })
    }

    fn restic<'a>(
        &self,
        repository: &'a str,
        secret: &Value,
        dir: &'a Path,
        fake: &'a dyn FakeRestic,
    ) -> io::Result<Restic<'a>> {
        let mut restic = Restic::new(repository, secret, (dir, &self.scratch), &NEVER)?;
        restic.fake = Some(fake);
        Ok(restic)
    }
}

/// One pass over volumes that hold only regular files, and over their records.
///
/// # Errors
/// If a volume is missing.
pub fn copy_volumes(volumes: &[VolumeId], from: &Path, to: &Path) -> io::Result<()> {
    for (from, to) in roots(from, volumes).iter().zip(make_roots(to, volumes)?) {
        let (from, to) = (from.path(), to.path());
        if to.is_dir() {
            for entry in fs::read_dir(from)? {
                let name = entry?.file_name();
                fs::copy(from.join(&name), to.join(name))?;
            }
        } else if from.exists() {
            // A record may be a hard link.
            let _ = fs::remove_file(to);
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

/// Follows the last pass into a staging directory.
///
/// # Errors
/// If the disk fails.
pub fn complete_staging(staging: &Path) -> io::Result<()> {
    crate::storage::volumes::complete_staging(staging)
}
