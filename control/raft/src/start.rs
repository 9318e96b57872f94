//! Opens a lead's data and starts its member of the group.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use openraft::{Config, EntryPayload, SnapshotPolicy, storage::RaftLogStorage};

use crate::{
    audit::{LogSummary, audit},
    codec::decode,
    disk::{
        Disk, DiskError,
        failure::{Cause, Damaged, FailureSignal, Full, Quarantine},
        storage::Storage,
    },
    election::Election,
    group::Group,
    lease::{timers::Timers, voter::Voter},
    log::{
        LogOwner, LogStore,
        compact::{follow_rises, keep_small},
        writer::Quorums,
    },
    machine::Machine,
    net::Network,
    replica::Replica,
    server::Server,
    snapshot::{self, checkpoint::CheckpointLog, transfer::CHUNK},
    type_config::{Boxed, Entry, Member, Membership, Raft, SnapshotMeta},
};

/// Thresholds for log compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// Entries between two snapshots.
    pub every: u64,
    /// Entries kept in the log although a snapshot covers them, for followers that were briefly away.
    pub keep: u64,
    /// Size limit of the log, however few entries it has.
    pub bytes: u64,
}

impl Default for Compaction {
    fn default() -> Self {
        Self {
            every: 5_000,
            keep: 1_000,
            bytes: 256 << 20,
        }
    }
}

/// The members by id: a member's id is the rank of its name, from 1.
pub(crate) fn members(peers: &BTreeMap<String, SocketAddr>) -> BTreeMap<u64, Member> {
    peers
        .iter()
        .zip(1..)
        .map(|((name, address), id)| (id, Member::new(name, *address)))
        .collect()
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("failed to open the Raft log in {dir}")]
    Disk {
        dir: String,
        #[source]
        source: DiskError,
    },
    /// One lost heartbeat must not cost an election.
    #[error(
        "--election is {lease_ms} ms, less than three times --heartbeat ({heartbeat_ms} ms): raise it to {} ms or more",
        3 * heartbeat_ms
    )]
    Timers {
        /// `--heartbeat`.
        heartbeat_ms: u64,
        /// `--election`.
        lease_ms: u64,
    },
    /// The data belong to another lead.
    #[error(
        "{dir} holds the data of lead {found:?}, not of {name:?}: start with the right --data, or with --name {found}"
    )]
    OtherLead {
        dir: String,
        /// The name stored in the data.
        found: String,
        /// The name that this lead was started with.
        name: String,
    },
    /// A first start, with no group to form or join.
    #[error(
        "{dir} holds no data: to join a group, pass --join NAME=HOST:PORT of one of its leads; to form a new one, pass --mesh FILE and one --peer NAME=HOST:PORT per lead, including this one ({name})"
    )]
    NoGroup {
        dir: String,
        /// The name that this lead was started with.
        name: String,
    },
    /// The membership has a different address for this lead.
    #[error(
        "the group knows lead {name} at {known}, not at {advertised}: start it with --advertise {known}, or weft lead remove {name} and add it again"
    )]
    OtherSeat {
        name: String,
        /// The address in the membership.
        known: SocketAddr,
        advertised: SocketAddr,
    },
    #[error(transparent)]
    Full(Full),
    /// The data on disk are corrupt.
    #[error(transparent)]
    Damaged(Damaged),
    #[error("raft did not start: {0}")]
    Raft(String),
}

impl From<Cause> for StartError {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Full(full) => Self::Full(full),
            Cause::Damaged(damaged) => Self::Damaged(damaged),
        }
    }
}

/// The parameters of [`start()`].
pub struct Start<'a> {
    pub name: &'a str,
    pub storage: Arc<dyn Storage>,
    /// Identifies the state machine's source code; see [`Checkpoints::shape`](crate::Checkpoints::shape).
    pub shape: &'a str,
    pub compaction: Compaction,
    /// Every lead of the group; only read on a first start.
    pub peers: &'a BTreeMap<String, SocketAddr>,
    /// Asks an existing group for this lead's id; only awaited on a first start.
    pub join: Option<Boxed<'a, Result<u64, StartError>>>,
}

/// Handles on a running member.
pub struct Started {
    pub group: Group,
    pub id: u64,
    pub election: Election,
    pub server: Server,
    /// Signals a full or damaged disk.
    pub trouble: FailureSignal,
    /// State hashes to compare with the peers'.
    pub checks: CheckpointLog,
    /// Marks the data as unusable if the state diverges from the group's.
    pub condemned: Quarantine,
}

/// Starts this lead's member of the group. In a new group, the lead with the smallest name initializes it.
pub async fn start(
    start: Start<'_>,
    network: Network,
    replica: Arc<Replica>,
) -> Result<Started, StartError> {
    let dir = start.storage.to_string();
    let unusable = |source| match Cause::of(&source, &*start.storage, 0) {
        Some(cause) => cause.into(),
        None => StartError::Disk {
            dir: dir.clone(),
            source,
        },
    };
    let disk = Disk::open(start.storage.clone()).map_err(unusable)?;
    let LogSummary {
        memberships,
        weight,
    } = audit(&disk).map_err(unusable)?;
    let trouble = disk.trouble();
    let members = members(start.peers);
    let id = match (own_id(&disk, start.name, &members, &dir), start.join) {
        (Err(StartError::NoGroup { .. }), Some(join)) => {
            let id = join.await?;
            let written = disk.write_identity(id, start.name);
            written.map_err(|source| StartError::Disk {
                dir: dir.clone(),
                source,
            })?;
            id
        }
        (known, _) => known?,
    };
    let config = config(network.pace.base(), start.compaction)?;
    let failed = |error: &dyn std::fmt::Display| match trouble.cause() {
        Some(cause) => cause.into(),
        None => StartError::Raft(error.to_string()),
    };
    let checks = CheckpointLog::new(start.compaction.every, start.shape);
    let machine = Machine::checked(disk.clone(), replica, checks.clone());
    let machine = machine.map_err(|error| failed(&error))?;
    let condemned = Quarantine::new(disk.clone());
    let rises = machine.watch_rise();
    let mut quorums = Quorums::default();
    let stored = machine.membership();
    let first = stored.log_id().map_or(0, |id| id.index);
    quorums.note(first, stored.membership(), id);
    for (index, membership) in &memberships {
        quorums.note(*index, membership, id);
    }
    let owner = LogOwner {
        id,
        unflushed: network.unflushed.clone(),
        quorums,
        weight,
    };
    let mut log = LogStore::new(disk.clone(), &machine, owner);
    let state = log.get_log_state().await;
    let began_at = state.map_err(|error| failed(&error))?.last_log_id;
    let raft = Raft::new(id, Arc::new(config), network.clone(), log.clone(), machine)
        .await
        .map_err(|error| failed(&error))?;
    let weighed = log.watch_weight();
    let fresh = !raft
        .is_initialized()
        .await
        .map_err(|error| failed(&error))?;
    if fresh && members.keys().next() == Some(&id) {
        tracing::info!(members = members.len(), "forming a new Raft group");
        raft.initialize(members)
            .await
            .map_err(|error| failed(&error))?;
    }
    let least = network.pace.base().lease();
    let written = (disk, network.unflushed.clone());
    let voter = Voter::new(raft.clone(), written, least, fresh);
    let voter = voter.map_err(|source| StartError::Disk { dir, source })?;
    let election = Election {
        raft: raft.clone(),
        pace: network.pace.clone(),
        network,
        log,
        voter,
        id,
    };
    // The task ends when the log closes.
    tokio::spawn(keep_small(raft.clone(), weighed, start.compaction.bytes));
    tokio::spawn(follow_rises(raft.clone(), rises));
    let group = Group::new(raft, began_at);
    Ok(Started {
        server: Server::new(election.clone()),
        group,
        id,
        election,
        trouble,
        checks,
        condemned,
    })
}

/// Reads the last membership that is still readable in possibly damaged data.
pub fn members_in(storage: Arc<dyn Storage>) -> BTreeMap<String, SocketAddr> {
    let Ok(disk) = Disk::open(storage) else {
        return BTreeMap::new();
    };
    let meta: Option<SnapshotMeta> = disk.get(snapshot::META).ok().flatten();
    let mut last = meta.map(|meta| meta.last_membership.membership().clone());
    // Scan up to the first damaged entry.
    let _ = disk.each_entry(.., |_, entry| {
        let entry: Entry = decode(entry)?;
        if let EntryPayload::Membership(membership) = entry.payload {
            last = Some(membership);
        }
        Ok(true)
    });
    let nodes = last.iter().flat_map(Membership::nodes);
    nodes.map(|(_, it)| (it.name.clone(), it.address)).collect()
}

/// The id on disk, or on a first start the one that the list of peers gives.
pub(crate) fn own_id(
    disk: &Disk,
    name: &str,
    members: &BTreeMap<u64, Member>,
    dir: &str,
) -> Result<u64, StartError> {
    let failed = |source| StartError::Disk {
        dir: dir.to_owned(),
        source,
    };
    if let Some((id, found)) = disk.read_identity().map_err(failed)? {
        if found != name {
            return Err(StartError::OtherLead {
                dir: dir.to_owned(),
                found,
                name: name.to_owned(),
            });
        }
        return Ok(id);
    }
    let own = members.iter().find(|(_, member)| member.name == name);
    let (id, _) = own.ok_or_else(|| StartError::NoGroup {
        dir: dir.to_owned(),
        name: name.to_owned(),
    })?;
    disk.write_identity(*id, name).map_err(failed)?;
    Ok(*id)
}

fn config(timers: Timers, compaction: Compaction) -> Result<Config, StartError> {
    let Timers {
        heartbeat_ms,
        lease_ms,
    } = timers;
    if heartbeat_ms == 0 || lease_ms < 3 * heartbeat_ms {
        return Err(StartError::Timers {
            heartbeat_ms,
            lease_ms,
        });
    }
    let longest = timers.longest_heartbeat().as_millis();
    let config = Config {
        cluster_name: "weft".to_owned(),
        // openraft's heartbeats are off, so this is only the upper bound on a message's timeout. The link may set a
        // shorter one.
        heartbeat_interval: u64::try_from(longest).unwrap_or(u64::MAX),
        enable_heartbeat: false,
        // openraft's elections are off, but it uses the maximum as its vote lease: the least time that a voter waits.
        election_timeout_min: lease_ms - 1,
        election_timeout_max: lease_ms,
        enable_elect: false,
        snapshot_max_chunk_size: CHUNK,
        // The log reader limits messages by bytes, and needs the whole range for probing.
        max_payload_entries: u64::from(u32::MAX),
        install_snapshot_timeout: 10_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(compaction.every),
        max_in_snapshot_log_to_keep: compaction.keep,
        ..Config::default()
    };
    // Skip `validate`: it requires election timeouts above the heartbeat interval, but openraft runs neither timer
    // here.
    Ok(config)
}
