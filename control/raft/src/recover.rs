//! Recovery from the permanent loss of a majority: one lead's data become a group of their own.
//!
//! Recovery runs offline and cannot be undone. It treats this lead's whole log as committed, so an acknowledged change
//! survives if this lead was in the majority that acknowledged it. The lead becomes the only member. The incarnation is
//! raised, so that agents and nodes treat its state as newer than any before.

use std::{path::PathBuf, sync::Arc};

use crate::{
    audit::audit,
    disk::{
        Disk, DiskError, Write,
        failure::{Cause, Damaged},
        put,
        storage::FILE,
    },
    machine::Machine,
    replica::Replica,
    snapshot::{self, packed::PackedSnapshot},
    type_config::{Entry, LogId, Member, Membership, SnapshotMeta, StoredMembership, Vote},
    world::DataDir,
};

/// A summary of the surviving lead's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survivor {
    pub name: String,
    /// Its member id.
    pub id: u64,
    /// The term of the last entry in its log.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
    /// The mesh's incarnation.
    pub incarnation: u64,
    /// The leads that were members.
    pub members: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The database cannot be read or written.
    #[error("failed to open the data in {}: stop the lead first", dir.display())]
    Disk {
        dir: PathBuf,
        #[source]
        source: DiskError,
    },
    /// The data on disk are corrupt.
    #[error(transparent)]
    Damaged(Damaged),
    /// There is nothing to recover.
    #[error("{} holds no data of a Raft group member", dir.display())]
    Nothing { dir: PathBuf },
}

/// A stopped lead's data, read up to the end of its log.
pub struct Recovery {
    dir: PathBuf,
    disk: Disk,
    replica: Arc<Replica>,
    survivor: Survivor,
    last: LogId,
    own: Member,
}

impl std::fmt::Debug for Recovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.survivor.fmt(f)
    }
}

impl Recovery {
    /// Reads the data in `dir`. Changes nothing, except for migrating an older layout.
    ///
    /// # Errors
    /// The lead is running, or the data are damaged or not a lead's.
    pub fn open(dir: PathBuf) -> Result<Self, RecoverError> {
        Self::replay(dir, Arc::default())
    }

    /// As [`Recovery::open`], but into the caller's empty `replica`, whose observer sees the state after each entry.
    ///
    /// # Errors
    /// As [`Recovery::open`].
    pub fn replay(dir: PathBuf, replica: Arc<Replica>) -> Result<Self, RecoverError> {
        let nothing = || RecoverError::Nothing { dir: dir.clone() };
        if !dir.join(FILE).exists() {
            return Err(nothing());
        }
        let folder = DataDir(dir.clone());
        let failed = |source| match Cause::of(&source, &folder, 0) {
            Some(Cause::Damaged(damaged)) => RecoverError::Damaged(damaged),
            _ => RecoverError::Disk {
                dir: dir.clone(),
                source,
            },
        };
        let disk = Disk::open(Arc::new(folder.clone())).map_err(failed)?;
        audit(&disk).map_err(failed)?;
        let (id, name) = disk.read_identity().map_err(failed)?.ok_or_else(nothing)?;
        let mut machine = Machine::load(disk.clone(), replica.clone()).map_err(failed)?;
        let next = machine.applied().map_or(0, |applied| applied.index + 1);
        let entries: Vec<Entry> = disk.entries(next..).map_err(failed)?;
        for entry in entries {
            machine.apply_one(entry);
        }
        let last = machine.applied().ok_or_else(nothing)?;
        let membership = machine.membership().membership().clone();
        let own = membership.get_node(&id).cloned().ok_or_else(nothing)?;
        let incarnation = replica.read(|base| base.meta().incarnation());
        let members = membership.nodes().map(|(_, member)| member.name.clone());
        let survivor = Survivor {
            name,
            id,
            term: last.leader_id.term,
            index: last.index,
            incarnation,
            members: members.collect(),
        };
        Ok(Self {
            dir,
            disk,
            replica,
            survivor,
            last,
            own,
        })
    }

    #[must_use]
    pub fn survivor(&self) -> &Survivor {
        &self.survivor
    }

    /// Makes the lead a group of its own, in a higher incarnation.
    ///
    /// # Errors
    /// The disk fails. Nothing is changed in that case.
    pub fn run(self) -> Result<Survivor, RecoverError> {
        let name = &self.survivor.name;
        self.replica.write(|base| base.recover(name));
        let written = self
            .writes()
            .and_then(|writes| self.disk.write_once(writes));
        written.map_err(|source| RecoverError::Disk {
            dir: self.dir.clone(),
            source,
        })?;
        Ok(Survivor {
            incarnation: self.survivor.incarnation + 1,
            members: vec![self.survivor.name.clone()],
            ..self.survivor
        })
    }

    fn writes(&self) -> Result<Vec<Write>, DiskError> {
        let id = self.survivor.id;
        let nodes = std::collections::BTreeMap::from([(id, self.own.clone())]);
        let membership = Membership::new(vec![[id].into()], nodes);
        let meta = SnapshotMeta {
            last_log_id: Some(self.last),
            last_membership: StoredMembership::new(Some(self.last), membership),
            snapshot_id: format!("recovered-{}", self.last),
        };
        let data = self.replica.read(PackedSnapshot::of)?;
        // Start a new term. In the old one this lead may have sent entries that it never flushed, and their log ids
        // must not be reused.
        let voted: Option<Vote> = self.disk.get("vote")?;
        let term = voted.map_or(0, |vote| vote.leader_id().term);
        let vote = Vote::new(term.max(self.last.leader_id.term) + 1, id);
        let mut writes = snapshot::writes(&self.disk, &meta, &data)?;
        writes.extend([
            put("vote", &vote)?,
            put("purged", &self.last)?,
            put("committed", &Some(self.last))?,
            Write::PurgeTo(self.last.index),
        ]);
        Ok(writes)
    }
}
