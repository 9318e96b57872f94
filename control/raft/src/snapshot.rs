//! The snapshot on disk. It is compressed ([`packed`]) and written in parts, so that a log write waits for at most one
//! part.
//!
//! ```text
//!  parts          | 3 4 5 6 |                  the snapshot: `snapshot_parts` says which, `snapshot_meta` of what
//!                 | 3 4 5 6 | 7 8              the next one is written, with a rest behind each part
//!                           | 7 8 9 10 |       it takes the place of the other in one write; then that one's parts go
//! ```
//!
//! Parts beyond `snapshot_parts` belong to a write that a crash interrupted, and are overwritten.

pub(crate) mod checkpoint;
pub(crate) mod packed;
pub(crate) mod transfer;

use std::{ops::Range, sync::Arc};

use tokio::{
    sync::{Mutex, watch},
    time::{Instant, sleep},
};

use crate::{
    disk::{Disk, DiskError, Write, failure::Flaw, put},
    snapshot::packed::{PackedSnapshot, unpack},
    type_config::{LogId, SnapshotMeta},
};

pub(crate) const META: &str = "snapshot_meta";
pub(crate) const PARTS: &str = "snapshot_parts";

/// Part size in bytes. With its key and checksum a part fills one redb page, whose size is a power of two.
pub(crate) const PART: usize = (512 << 10) - 64;

/// The status of the snapshot on disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StoredSnapshot {
    /// The last entry in it.
    pub(crate) last: Option<LogId>,
    /// Whether this lead has begun to receive any snapshot since startup.
    pub(crate) is_incoming: bool,
    /// Whether an installation has failed.
    pub(crate) has_failed: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct SnapshotStore {
    pub(crate) disk: Disk,
    pub(crate) stored: watch::Sender<StoredSnapshot>,
    /// Serializes snapshot writes.
    turn: Arc<Mutex<()>>,
}

impl SnapshotStore {
    pub(crate) fn new(disk: Disk) -> Self {
        Self {
            disk,
            stored: watch::Sender::default(),
            turn: Arc::default(),
        }
    }

    /// Stores a snapshot unless a later one is stored. A peer's snapshot may have arrived while this one was built, and
    /// the log then starts after the peer's.
    pub(crate) async fn put(
        &self,
        meta: &SnapshotMeta,
        data: &PackedSnapshot,
    ) -> Result<(), DiskError> {
        let _turn = self.turn.lock().await;
        if self.stored.borrow().last > meta.last_log_id {
            return Ok(());
        }
        let place = PartRange::next(&self.disk, data)?;
        for part in place.parts(data) {
            let began = Instant::now();
            self.disk.write(vec![part]).await?;
            // Leave the disk to the log for an equal time.
            sleep(began.elapsed()).await;
        }
        self.disk.write(place.take(meta)?).await?;
        self.stored.send_modify(|it| it.last = meta.last_log_id);
        self.disk.write(place.clear()).await
    }
}

/// Reads and decompresses the snapshot.
pub(crate) fn read(disk: &Disk) -> Result<Option<(SnapshotMeta, Vec<u8>)>, DiskError> {
    let stored = disk.at_once(|view| {
        let parts: Option<Range<u64>> = view.get(PARTS)?;
        match (view.get(META)?, parts) {
            (Some(meta), Some(parts)) => Ok(Some((meta, view.parts(parts)?))),
            (None, None) => Ok(None),
            (Some(_), None) => Err(Flaw::new(PARTS, "there", "missing").into()),
            (None, Some(_)) => Err(Flaw::new(META, "there", "missing").into()),
        }
    })?;
    let unpacked = |(meta, packed): (SnapshotMeta, Vec<u8>)| {
        let damaged = |error| Flaw::new(PARTS, "an LZ4 frame", error);
        Ok((meta, unpack(&packed).map_err(damaged)?))
    };
    stored.map(unpacked).transpose()
}

/// The writes that store a snapshot in one transaction, for offline use.
pub(crate) fn writes(
    disk: &Disk,
    meta: &SnapshotMeta,
    data: &PackedSnapshot,
) -> Result<Vec<Write>, DiskError> {
    let place = PartRange::next(disk, data)?;
    let mut writes: Vec<_> = place.parts(data).collect();
    writes.extend(place.take(meta)?);
    writes.extend(place.clear());
    Ok(writes)
}

/// The part numbers of a snapshot.
struct PartRange(Range<u64>);

impl PartRange {
    /// Allocates the numbers after those of the current snapshot.
    fn next(disk: &Disk, data: &PackedSnapshot) -> Result<Self, DiskError> {
        let there: Option<Range<u64>> = disk.get(PARTS)?;
        let from = there.map_or(0, |there| there.end);
        Ok(Self(from..from + data.bytes.len().div_ceil(PART) as u64))
    }

    fn parts<'a>(&self, data: &'a PackedSnapshot) -> impl Iterator<Item = Write> + use<'a> {
        let parts = self.0.clone().zip(data.bytes.chunks(PART));
        parts.map(|(number, part)| Write::Part(number, part.to_vec()))
    }

    fn take(&self, meta: &SnapshotMeta) -> Result<Vec<Write>, DiskError> {
        Ok(vec![put(META, meta)?, put(PARTS, &self.0)?])
    }

    fn clear(&self) -> Vec<Write> {
        vec![Write::KeepParts(self.0.clone())]
    }
}

#[cfg(test)]
mod tests;
