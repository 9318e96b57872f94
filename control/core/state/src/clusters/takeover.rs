//! A worker takes over as its cluster's agent.
//!
//! The successor starts without state, and so waits out every lease that its predecessor can have granted. The command
//! only has to make sure that the predecessor gets no further one: it ends the session and begins a term.

use std::net::SocketAddr;

use control_model::name::{Atom, Name};
use serde::{Deserialize, Serialize};

use super::{
    Clusters,
    cluster::{Cluster, Node},
};
use crate::{
    marks::ObjectKey,
    outcome::{Applied, Outcome, Refusal},
};

/// The time for which a successor may have no other node before the first host gets the role back.
const ALONE_MS: u64 = 30_000;

/// The host that has taken over as a cluster's agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    pub node: Atom,
    /// Identifies this take-over, and is its first session. The agent that has joined has term 0.
    pub term: u64,
    /// Its port for nodes.
    pub port: u16,
    /// The node of the agent that has joined.
    pub first: Option<Atom>,
}

impl Cluster {
    #[must_use]
    pub fn term(&self) -> u64 {
        self.successor.as_ref().map_or(0, |it| it.term)
    }

    /// The nodes on the agent's host, each with the agent's port.
    pub fn agent_nodes(&self) -> impl Iterator<Item = (&Atom, &Node, u16)> {
        let present = self
            .nodes
            .iter()
            .filter(|(_, it)| it.absent_since_ms.is_none());
        present.filter_map(|(name, node)| {
            let port = match &self.successor {
                Some(successor) => (successor.node == *name).then_some(successor.port),
                None => node.report.host.agent_port,
            };
            Some((name, node, port?))
        })
    }

    /// The addresses at which the cluster's hosts reach its agent.
    #[must_use]
    pub fn agent_addresses(&self) -> Vec<SocketAddr> {
        let on_port = |(_, node, port): (_, &Node, u16)| {
            Vec::from_iter(
                node.report
                    .underlay
                    .iter()
                    .map(|ip| SocketAddr::new(*ip, port)),
            )
        };
        self.agent_nodes().flat_map(on_port).collect()
    }

    #[must_use]
    pub fn is_standby(&self, node: &str) -> bool {
        let is_removed = self
            .drained_nodes
            .get(node)
            .is_some_and(|it| it.removal.is_some());
        let known = self
            .nodes
            .get(node)
            .filter(|it| it.absent_since_ms.is_none());
        known.is_some_and(|it| it.report.host.is_standby) && !is_removed
    }

    /// True if a successor may not know the volumes on `node`. The empty name stands for the first host.
    pub(crate) fn is_unheard(&self, node: &str) -> bool {
        self.successor.as_ref().is_some_and(|successor| {
            let node = successor
                .first
                .as_deref()
                .filter(|_| node.is_empty())
                .unwrap_or(node);
            self.nodes.get(node).is_some_and(|it| {
                it.absent_since_ms.is_none() && (self.reported_ms == 0 || !it.report.ready)
            })
        })
    }

    /// True if `node` is the first host, and no other reaches the successor. A firewall may admit them only to the first.
    #[must_use]
    pub fn hands_back_to(&self, node: &str, now_ms: u64) -> bool {
        self.successor.as_ref().is_some_and(|successor| {
            let mut others = self
                .nodes
                .iter()
                .filter(|(name, _)| **name != successor.node);
            successor.first.as_deref() == Some(node)
                && *successor.node != *node
                && others.all(|(_, it)| {
                    it.not_ready_since_ms
                        .is_some_and(|since_ms| since_ms + ALONE_MS <= now_ms)
                })
        })
    }
}

impl Clusters {
    /// Records the expiry of an agent's certificate.
    pub(crate) fn note_certificate(&mut self, cluster: &Name, ends_ms: u64) -> Outcome {
        let known = self
            .clusters
            .get_mut(cluster)
            .ok_or_else(|| Refusal::UnknownCluster(cluster.clone()))?;
        if known.certificate_ends_ms.replace(ends_ms) == Some(ends_ms) {
            return Ok(Applied::Unchanged);
        }
        self.marks.mark(ObjectKey::Cluster(cluster.clone()));
        Ok(Applied::Changed)
    }

    /// Refuses a new session to an agent of another term.
    pub(crate) fn check_term(&self, name: &Name, session: u64, term: u64) -> Result<(), Refusal> {
        match self.clusters.get(name) {
            Some(it) if it.term() != term && it.session != session => Err(stale(name, it, session)),
            _ => Ok(()),
        }
    }

    /// They stand by again once an agent reports so.
    pub(crate) fn dismiss_standbys(&mut self, name: &Name) {
        for node in self
            .clusters
            .get_mut(name)
            .into_iter()
            .flat_map(|it| it.nodes.values_mut())
        {
            node.report.host.is_standby = false;
        }
        self.marks.mark(ObjectKey::Cluster(name.clone()));
    }

    pub(crate) fn set_successor(&mut self, name: &Name, successor: Option<Successor>) {
        if let Some(cluster) = self.clusters.get_mut(name) {
            cluster.successor = successor;
            self.marks.mark(ObjectKey::Cluster(name.clone()));
        }
    }
}

pub(crate) fn stale(name: &Name, cluster: &Cluster, named: u64) -> Refusal {
    Refusal::StaleSession {
        cluster: name.clone(),
        current: cluster.session,
        named,
    }
}

#[cfg(test)]
mod tests;
