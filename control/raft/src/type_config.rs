//! The types that openraft is configured with, and short names for its own.

use std::{future::Future, io::Cursor, net::SocketAddr, pin::Pin};

use control_state::outcome::Outcome;
use serde::{Deserialize, Serialize};

use crate::batch::SharedBatch;

/// A lead as the group knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The name in its certificate.
    pub name: String,
    /// The address at which its peers reach it.
    pub address: SocketAddr,
    /// The member that leaves once this one is a voter.
    #[serde(default)]
    pub replaces: Option<u64>,
}

impl Member {
    /// A member that replaces no other.
    pub fn new(name: &str, address: SocketAddr) -> Self {
        Self {
            name: name.to_owned(),
            address,
            replaces: None,
        }
    }
}

impl Default for Member {
    fn default() -> Self {
        Self::new("", SocketAddr::from(([0, 0, 0, 0], 0)))
    }
}

openraft::declare_raft_types!(
    pub(crate) Types:
        D = SharedBatch,
        R = Vec<Outcome>,
        NodeId = u64,
        Node = Member,
        SnapshotData = Cursor<Vec<u8>>,
);

pub(crate) type Raft = openraft::Raft<Types>;
pub(crate) type Entry = openraft::Entry<Types>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Membership = openraft::Membership<u64, Member>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, Member>;
pub(crate) type StoredMembership = openraft::StoredMembership<u64, Member>;
pub(crate) type Vote = openraft::Vote<u64>;

pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
