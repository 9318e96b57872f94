//! The leads' Raft group. No other crate names openraft.
//!
//! ```text
//!  Proposer --Batch--> openraft --> log       entries and the vote, in redb (disk)
//!                        |  |  '--> net       messages to and from peers, over a Wire
//!                        |  '-----> lease     timers, elections and the leader's lease
//!                        '--------> Machine --> Replica (the Knowledge Base), snapshot
//! ```
//!
//! A lead acknowledges entries, votes and snapshots only after the fsync. This crate orders commands; `control-state`
//! gives them their meaning. It opens no socket: the caller supplies a [`Wire`] and passes requests to the [`Server`].
#![forbid(unsafe_code)]

mod audit;
mod batch;
mod codec;
mod commit_notice;
mod disk;
mod election;
#[cfg(feature = "fuzzed")]
pub mod fuzzed;
mod gather;
mod group;
mod handover;
mod lease;
mod log;
mod log_time;
mod machine;
mod members;
mod net;
mod propose;
mod recover;
mod replica;
mod server;
mod snapshot;
mod start;
#[cfg(test)]
mod tests;
mod type_config;
mod world;

pub use crate::{
    codec::{decode, encode, size},
    commit_notice::CommitNotice,
    disk::{
        DiskError,
        failure::{Cause, Damaged, FailureSignal, Flaw, Full, Quarantine},
        header::examine,
        space::{DiskReserve, Space, rounded},
        storage::{FILE, Storage},
    },
    election::{Election, PRE_VOTE},
    gather::{BatchSize, Done, QUEUE, gather, pieces, share},
    group::{Change, Ended, Group, GroupStatus, StatusWatch, Unchanged},
    handover::{HandOver, STAND},
    lease::{
        Grants,
        pace::{PULSE, Pace, PaceReport, Pulse},
        timers::Timers,
    },
    members::{About, MemberError, PodSite, Roster, Seat, Step, agreed_level},
    net::{
        Network, PostError,
        link::APPEND,
        moves::{Hosts, Moves},
    },
    propose::{Log, ProposeError, Proposer},
    recover::{RecoverError, Recovery, Survivor},
    replica::Replica,
    server::Server,
    snapshot::checkpoint::{Checkpoint, CheckpointLog, Checkpoints},
    start::{Compaction, Start, StartError, Started, members_in, start},
    type_config::{Boxed, Member},
    world::{Clock, DataDir, DialError, Wire, Work, WorkerPool, World},
};
