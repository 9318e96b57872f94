//! `weft node`: joins, drains and removes the hosts of a cluster.

use clap::Subcommand;

use self::drain::{Drain, Remove, Undrain};
use crate::host::join::{InviteNode, JoinNode};

mod drain;

/// The nodes of the clusters.
#[derive(Debug, Subcommand)]
pub(crate) enum Nodes {
    /// Prints a single-use string with which an additional host joins this cluster (weft node join).
    JoinString(InviteNode),
    /// Makes this host a node of a cluster, and waits until it is ready.
    Join(JoinNode),
    /// Drains a node: it gets no new instances, and its instances are replaced elsewhere, except those with volumes there.
    Drain(Drain),
    /// Returns a drained node to service.
    Undrain(Undrain),
    /// Removes a joined host from its cluster: drains it, revokes its certificates and deletes its record.
    Remove(Remove),
}

impl Nodes {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::JoinString(invite) => invite.run(),
            Self::Join(join) => join.run(),
            Self::Drain(drain) => drain.run(),
            Self::Undrain(undrain) => undrain.run(),
            Self::Remove(remove) => remove.run(),
        }
    }
}
