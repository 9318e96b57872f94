//! The state machine: applies the log to the [`Replica`] and keeps its snapshots on [`Disk`].
//!
//! A snapshot captures the latest [`checkpoint`](crate::snapshot::checkpoint) if one was passed since the previous
//! snapshot. Later state is not stored: a restart replays the log. Entries are purged only once a snapshot that covers
//! them is on disk ([`StoredSnapshot`]).

use std::{io::Cursor, sync::Arc};

use control_state::{base::KnowledgeBase, outcome::Outcome};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, StorageError, StorageIOError,
    storage::RaftStateMachine,
};
use tokio::sync::watch;

use crate::{
    codec::decode,
    disk::{Disk, DiskError},
    replica::Replica,
    snapshot::{
        self, SnapshotStore, StoredSnapshot, checkpoint::CheckpointLog, packed::PackedSnapshot,
        transfer,
    },
    type_config::{Entry, LogId, SnapshotMeta, StoredMembership, Types},
};

type Result<T> = std::result::Result<T, StorageError<u64>>;

/// Applies entries in log order.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    store: SnapshotStore,
    replica: Arc<Replica>,
    applied: Option<LogId>,
    membership: StoredMembership,
    checks: CheckpointLog,
    /// The state at the last checkpoint, until a snapshot is made of it.
    passed: Option<StateCopy>,
    /// The last entry that raised the feature level of an existing mesh.
    rise: watch::Sender<Option<u64>>,
}

/// The state at a checkpoint.
#[derive(Clone, Debug)]
struct StateCopy {
    base: KnowledgeBase,
    last: Option<LogId>,
    membership: StoredMembership,
}

impl Machine {
    /// Loads the last snapshot, with checkpoints disabled.
    pub(crate) fn load(disk: Disk, replica: Arc<Replica>) -> std::result::Result<Self, DiskError> {
        Self::checked(disk, replica, CheckpointLog::new(u64::MAX, ""))
    }

    /// Loads the last snapshot, and records checkpoints in `checks` for comparison with the peers.
    pub(crate) fn checked(
        disk: Disk,
        replica: Arc<Replica>,
        checks: CheckpointLog,
    ) -> std::result::Result<Self, DiskError> {
        let mut machine = Self {
            store: SnapshotStore::new(disk),
            replica,
            applied: None,
            membership: StoredMembership::default(),
            checks,
            passed: None,
            rise: watch::Sender::default(),
        };
        if let Some((meta, data)) = snapshot::read(&machine.store.disk)? {
            machine.become_snapshot(&meta, &data)?;
            let stored = &machine.store.stored;
            stored.send_modify(|it| it.last = meta.last_log_id);
        }
        Ok(machine)
    }

    /// Watches the snapshot on disk. The channel closes when the machine is dropped.
    pub(crate) fn watch_stored(&self) -> watch::Receiver<StoredSnapshot> {
        self.store.stored.subscribe()
    }

    pub(crate) fn watch_rise(&self) -> watch::Receiver<Option<u64>> {
        self.rise.subscribe()
    }

    fn become_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: &[u8],
    ) -> std::result::Result<(), DiskError> {
        let base: KnowledgeBase = decode(data)?;
        if let Some(last) = meta
            .last_log_id
            .filter(|last| self.checks.is_at(last.index))
        {
            // Encode it again for the hash: `data` may come from another version.
            self.checks.note(last, &PackedSnapshot::of(&base)?.hash);
        }
        self.passed = None;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.replica.write(|current| *current = base);
        self.replica
            .advance(meta.last_log_id.map_or(0, |id| id.index));
        Ok(())
    }

    async fn install(
        &mut self,
        meta: &SnapshotMeta,
        data: Vec<u8>,
    ) -> std::result::Result<(), DiskError> {
        self.become_snapshot(meta, &data)?;
        let pack = move || PackedSnapshot::of_bytes(&data);
        let packed = self.store.disk.beside(pack).await?;
        self.store.put(meta, &packed).await
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// The membership as of the last applied entry.
    pub(crate) fn membership(&self) -> &StoredMembership {
        &self.membership
    }

    /// Copies the state. That takes long in a large mesh, and so does freeing the old copy.
    async fn pass_checkpoint(&mut self) -> std::result::Result<(), DiskError> {
        let (old, replica) = (self.passed.take(), self.replica.clone());
        let copied = self.store.disk.beside(move || {
            drop(old);
            Ok(replica.read_long(Clone::clone))
        });
        self.passed = Some(self.copy(copied.await?));
        Ok(())
    }

    fn copy(&self, base: KnowledgeBase) -> StateCopy {
        StateCopy {
            base,
            last: self.applied,
            membership: self.membership.clone(),
        }
    }

    pub(crate) fn apply_one(&mut self, entry: Entry) -> Vec<Outcome> {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Vec::new(),
            EntryPayload::Normal(batch) => {
                // Unpack before taking the write lock, so that readers can continue.
                let batch = batch.unpacked();
                self.replica.write(|base| {
                    let before = base.meta().mesh().map(|_| base.meta().level());
                    let outcomes = base.apply(entry.log_id.index, &batch);
                    if before.is_some_and(|it| it < base.meta().level()) {
                        self.rise.send_replace(Some(entry.log_id.index));
                    }
                    outcomes
                })
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Vec::new()
            }
        }
    }
}

/// Holds the state at the last checkpoint or, without one, at the time of the snapshot request.
#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    store: SnapshotStore,
    base: Arc<KnowledgeBase>,
    meta: SnapshotMeta,
    checks: CheckpointLog,
}

fn snapshot(meta: SnapshotMeta, data: Vec<u8>) -> Snapshot<Types> {
    Snapshot {
        meta,
        snapshot: Box::new(Cursor::new(data)),
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>> {
        let failed =
            |error: DiskError| StorageIOError::write_snapshot(Some(self.meta.signature()), &error);
        // Encoding is slow in a large mesh.
        let (base, checks) = (self.base.clone(), self.checks.clone());
        let last = self.meta.last_log_id;
        let encoded = self.store.disk.beside(move || {
            let packed = PackedSnapshot::of(&*base)?;
            if let Some(last) = last {
                checks.note(last, &packed.hash);
            }
            Ok(packed)
        });
        let packed = encoded.await.map_err(failed)?;
        let meta = SnapshotMeta {
            snapshot_id: transfer::id(&self.meta.snapshot_id, &packed.hash),
            ..self.meta.clone()
        };
        self.store.put(&meta, &packed).await.map_err(failed)?;
        // openraft uses only the metadata, and calls `get_current_snapshot` when it needs the data.
        Ok(snapshot(meta, Vec::new()))
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Vec<Outcome>>>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut outcomes = Vec::new();
        for entry in entries {
            let id = entry.log_id;
            self.replica.await_long_reads().await;
            outcomes.push(self.apply_one(entry));
            if self.checks.is_at(id.index) {
                let passed = self.pass_checkpoint().await;
                passed.map_err(|error| StorageIOError::apply(id, &error))?;
            }
        }
        self.replica.advance(self.applied.map_or(0, |id| id.index));
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let passed = self.passed.take();
        let StateCopy {
            base,
            last,
            membership,
        } = passed.unwrap_or_else(|| self.copy(self.replica.read(Clone::clone)));
        SnapshotBuilder {
            store: self.store.clone(),
            checks: self.checks.clone(),
            base: Arc::new(base),
            meta: SnapshotMeta {
                last_log_id: last,
                last_membership: membership,
                snapshot_id: last.map_or_else(|| "empty".to_owned(), |id| id.to_string()),
            },
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>> {
        self.store.stored.send_modify(|it| it.is_incoming = true);
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: Box<Cursor<Vec<u8>>>,
    ) -> Result<()> {
        let data = data.into_inner();
        self.install(meta, data).await.map_err(|error| {
            self.store.stored.send_modify(|it| it.has_failed = true);
            StorageIOError::write_snapshot(Some(meta.signature()), &error).into()
        })
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>> {
        let stored = snapshot::read(&self.store.disk);
        let stored = stored.map_err(|error| StorageIOError::read_snapshot(None, &error))?;
        Ok(stored.map(|(meta, data)| snapshot(meta, data)))
    }
}
