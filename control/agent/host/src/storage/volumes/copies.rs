//! Puts the ordered copy of a volume in its place, and lets an instance start on no other.
//!
//! [`CopyOrder::judge`] decides. A copy that has to make room is set aside with its records, and only a user deletes it.
//! Each step can be repeated after a crash.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use control_model::{
    assignment::Run,
    copy::{Aside, Mark, Stamp},
    copy_order::{CopyOrder, Expected, Mismatch, Verdict},
    mover::{RECORDS, Role},
    name::InstanceId,
    volume::VolumeId,
};

use super::{
    Usage, VolumeStore,
    facts::{self, STAMP},
    listing::copies_in,
    lock, resolve,
};
use crate::error::{SpawnError, with_path};

/// A number follows it in the name of a directory of copies that are set aside.
pub(super) const BEFORE: &str = ".before-";

pub(super) fn aside_root(root: &Path, volume: &VolumeId, number: u64) -> PathBuf {
    root.join(volume.slot_dir())
        .join(format!("{BEFORE}{number}"))
}

/// Removes an [`aside_root`] unless it has other copies.
pub(super) fn remove_if_empty(aside: &Path, volume: &VolumeId) {
    let _ = fs::remove_dir(aside.join(volume.slot_dir())).and_then(|()| fs::remove_dir(aside));
}

/// Moves a copy with its records from below one root to a free place below another. `label` runs before it appears there.
pub(super) fn relocate(
    volume: &VolumeId,
    (from, to): (&Path, &Path),
    label: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let slot = to.join(volume.slot_dir());
    fs::create_dir_all(&slot)?;
    facts::forget(to, volume);
    for record in RECORDS
        .into_iter()
        .chain([STAMP])
        .map(|it| volume.record_path(it))
    {
        if from
            .join(&record)
            .symlink_metadata()
            .is_ok_and(|it| it.is_file())
        {
            fs::hard_link(from.join(&record), to.join(record))?;
        }
    }
    label()?;
    fs::rename(from.join(volume.path()), to.join(volume.path()))?;
    slot.ancestors()
        .take(3)
        .try_for_each(|it| File::open(it)?.sync_all())?;
    facts::forget(from, volume);
    Ok(())
}

fn slot_path(volume: &VolumeId) -> String {
    format!("{}/{}", volume.service, volume.instance)
}

impl VolumeStore {
    /// Puts the copies of an order in their places, as far as no instance has those.
    pub(crate) fn place_copies(&self, id: &InstanceId, run: &Run) -> io::Result<()> {
        if run.is_check() {
            return Ok(());
        }
        let usage = lock(&self.usage);
        if let Some(number) = run.transfer.filter(|_| run.copies.is_empty()) {
            let sent = run.own_mover().and_then(|it| it.volumes.first());
            self.unstage_all(
                &usage,
                sent.map_or(&id.service, |it| &it.id.service),
                number,
            )?;
        }
        for order in run.copies.iter().filter(|it| it.volume.slot().is_some()) {
            match self.place(&usage, order) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
                placed => placed?,
            }
        }
        self.wake();
        Ok(())
    }

    /// Checks the copy that an instance is about to mount.
    pub(super) fn open_copy(
        &self,
        usage: &Usage,
        volume: &VolumeId,
        (id, run): (&InstanceId, &Run),
    ) -> Result<(), SpawnError> {
        let (dir, name) = (self.dir(volume), &volume.name);
        let failed = |error: io::Error| SpawnError::Transient(format!("volumes[{name}]: {error}"));
        let is_sender = run
            .own_mover()
            .is_some_and(|it| matches!(it.role, Role::Send { .. }));
        let slot = match is_sender {
            true => slot_path(volume),
            false => format!("{}/{}", id.service, id.instance),
        };
        let refuse = |why: Mismatch| {
            SpawnError::Permanent(format!(
                "volumes[{name}]: {} {}",
                dir.display(),
                why.advice(&slot)
            ))
        };
        let found = || facts::read(&self.root, volume);
        let Some(order) = run.copy_order(volume) else {
            // Leads below feature level 14 name no copy.
            let mark = facts::read_mark(&self.root, volume);
            let mut existing = run.existing_volumes.iter();
            return match (found(), mark) {
                (None, _) if existing.any(|it| run.volume_id(id, it) == *volume) => {
                    Err(refuse(Mismatch::Missing))
                }
                _ if run.is_check() => Ok(()),
                (Some(_), Some(mark)) if mark.bars(run.transfer) => {
                    Err(SpawnError::Permanent(format!(
                        "volumes[{name}]: it has moved away, and this copy may be old: see weft get volumes, or remove {} to use it anyway",
                        self.root.join(volume.record_path(facts::MARK)).display()
                    )))
                }
                (_, Some(Mark::Locked(number) | Mark::Replaced(number))) => {
                    facts::write_mark(&self.root, volume, Mark::Open(number)).map_err(failed)
                }
                _ => Ok(()),
            };
        };
        if run.is_check() {
            // A start would first put such a copy in place.
            let is_waiting = order.expected == Expected::Staged || self.find_aside(order).is_some();
            return match order.judge(found().as_ref()) {
                Err(why) if !is_waiting => Err(refuse(why)),
                _ => Ok(()),
            };
        }
        self.place(usage, order).map_err(failed)?;
        let verdict = order.judge(found().as_ref()).map_err(refuse)?;
        if verdict == Verdict::Replace {
            self.vacate(usage, volume, order.stamp.generation)
                .map_err(failed)?;
        }
        let own = facts::read_stamp(&self.root, volume);
        // An instance that shares it may have begun to create it.
        if verdict != Verdict::Use && own.is_none_or(|it| it.id != order.stamp.id) {
            facts::forget(&self.root, volume);
            fs::create_dir_all(self.root.join(volume.slot_dir())).map_err(failed)?;
        }
        self.stamp(order).map_err(failed)
    }

    /// Stamps the copies of a started instance's order that need no change of place.
    pub(crate) fn restamp(&self, id: &InstanceId, run: &Run) {
        let usage = lock(&self.usage);
        let Some(claimed) = usage.claims.get(id) else {
            return;
        };
        for order in run.copies.iter().filter(|it| it.volume.slot().is_some()) {
            let found = facts::read(&self.root, &order.volume);
            let is_own = match order.judge(found.as_ref()) {
                Ok(Verdict::Use) => true,
                // It has made the directory before the leads knew of stamps.
                Ok(Verdict::Replace) => {
                    found.is_some_and(|it| it.stamp.is_none())
                        && claimed.contains(&resolve(&self.dir(&order.volume)))
                }
                Ok(Verdict::Create) | Err(_) => false,
            };
            if is_own && let Err(error) = self.stamp(order) {
                tracing::warn!(service = id.service, %error, "failed to stamp a volume");
            }
        }
        self.wake();
    }

    fn stamp(&self, order: &CopyOrder) -> io::Result<()> {
        let (root, volume) = (&self.root, &order.volume);
        let own = facts::read_stamp(root, volume);
        match order
            .restamp(own.as_ref())
            .map(|it| facts::write_stamp(root, volume, &it))
        {
            // The service may have to start in order to free the space.
            Some(Err(error))
                if error.kind() == io::ErrorKind::StorageFull && self.dir(volume).is_dir() =>
            {
                tracing::warn!(%error, "failed to stamp a volume");
            }
            written => written.unwrap_or(Ok(()))?,
        }
        let mark = Mark::opened(facts::read_mark(root, volume), order.transfer);
        mark.map_or(Ok(()), |it| facts::write_mark(root, volume, it))
    }

    /// Brings the ordered copy from a staging directory, or from where it was set aside.
    fn place(&self, usage: &Usage, order: &CopyOrder) -> io::Result<()> {
        let volume = &order.volume;
        let current = facts::read(&self.root, volume).map(|it| it.stamp_or_default());
        if current.as_ref().is_some_and(|it| it.id == order.stamp.id) {
            return Ok(());
        }
        let dir = self.dir(volume);
        let failed = || with_path("replace", &dir);
        if let Some(number) = order.transfer
            && self
                .unstage(usage, volume, (number, Some(&order.stamp)))
                .map_err(failed())?
        {
            return Ok(());
        }
        // Leads with older records must not undo what later ones have ordered.
        let Some(aside) = self
            .find_aside(order)
            .filter(|_| current.is_none_or(|it| order.stamp.covers(&it)))
        else {
            return Ok(());
        };
        self.vacate(
            usage,
            volume,
            order.transfer.unwrap_or(order.stamp.generation),
        )
        .map_err(failed())?;
        relocate(volume, (&aside, &self.root), || Ok(())).map_err(failed())?;
        remove_if_empty(&aside, volume);
        Ok(())
    }

    /// The root below which the ordered copy is set aside.
    fn find_aside(&self, order: &CopyOrder) -> Option<PathBuf> {
        let volume = &order.volume;
        let copies = copies_in(&self.root.join(volume.slot_dir()), &volume.slot()?).ok()?;
        let copies = copies
            .iter()
            .filter(|it| it.volume == *volume && matches!(it.aside, Some(Aside::Before { .. })));
        let mut roots = copies.map(|it| it.root(&self.root));
        roots.find(|it| facts::read_stamp(it, volume).is_some_and(|it| it.id == order.stamp.id))
    }

    /// Frees the volume's place. The copy there is set aside under `number`, or the next that is free.
    pub(super) fn vacate(&self, usage: &Usage, volume: &VolumeId, number: u64) -> io::Result<()> {
        let dir = self.dir(volume);
        self.check_unclaimed(usage, volume)?;
        if dir.is_symlink() {
            return Err(io::Error::other(
                "a symbolic link cannot be set aside: remove it",
            ));
        }
        // An empty one belongs to the state that a user may go back to, unless it never was the slot's.
        let is_stamped = facts::read_stamp(&self.root, volume).is_some();
        if !dir.exists() || !is_stamped && fs::remove_dir(&dir).is_ok() {
            return Ok(());
        }
        let mut roots = (number..).map(|it| aside_root(&self.root, volume, it));
        let aside = roots
            .find(|it| !it.join(volume.path()).exists())
            .expect("numbers do not end");
        relocate(volume, (&self.root, &aside), || {
            match facts::read_stamp(&aside, volume) {
                Some(_) => Ok(()),
                None => facts::write_stamp(&aside, volume, &new_stamp()?),
            }
        })
    }

    pub(super) fn check_unclaimed(&self, usage: &Usage, volume: &VolumeId) -> io::Result<()> {
        match usage.is_claimed(&resolve(&self.dir(volume))) {
            true => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "an instance still has the copy that is there",
            )),
            false => Ok(()),
        }
    }

    /// Marks the copies that the leads have given up, each once no instance has it.
    pub(super) fn mark_replaced(&self) {
        let usage = lock(&self.usage);
        let find = |volume: &VolumeId| {
            let is_free = volume.slot().is_some() && self.check_unclaimed(&usage, volume).is_ok();
            is_free.then(|| facts::read(&self.root, volume)).flatten()
        };
        for (volume, mark) in usage.retirements.iter().filter_map(|it| it.mark(find)) {
            if let Err(error) = facts::write_mark(&self.root, volume, mark) {
                tracing::warn!(dir = %self.dir(volume).display(), %error, "failed to mark an old copy of a volume");
            }
        }
    }
}

/// An identity for a copy of 0.3.0, by which an order can name it.
fn new_stamp() -> io::Result<Stamp> {
    let mut bytes = [0; 8];
    // Six bytes, which a JSON number holds exactly.
    io::Read::read_exact(&mut File::open("/dev/urandom")?, &mut bytes[..6])?;
    Ok(Stamp {
        id: u64::from_le_bytes(bytes) + 1,
        ..Stamp::default()
    })
}
