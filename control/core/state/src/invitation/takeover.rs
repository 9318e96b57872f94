//! A worker takes over as its cluster's agent.
//!
//! The successor starts without state, and so waits out every lease that its predecessor can have granted. The command
//! only has to make sure that the predecessor gets no further one: it ends the session and begins a term.

use std::net::SocketAddr;

use control_model::name::{Atom, Name};
use serde::{Deserialize, Serialize};

use super::NodeSigning;
use crate::{
    base::{Cluster, KnowledgeBase, Node},
    command::{Outcome, Refusal},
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeOver {
    /// The node with the certificate that it has shown, and the issue time of its certificate as the agent.
    pub signing: NodeSigning,
    /// The session that was found silent.
    pub replaces: u64,
    pub term: u64,
    pub port: u16,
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

impl KnowledgeBase {
    /// Refuses a new session to an agent of another term.
    pub(crate) fn check_term(&self, name: &Name, session: u64, term: u64) -> Result<(), Refusal> {
        match self.clusters.get(name) {
            Some(it) if it.term() != term && it.session != session => Err(stale(name, it, session)),
            _ => Ok(()),
        }
    }

    pub(crate) fn take_over(&mut self, command: &TakeOver) -> Outcome {
        let NodeSigning { request, issued_ms } = &command.signing;
        let (name, node) = (&request.cluster, request.node.as_str());
        let cluster = self
            .clusters
            .get(name)
            .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
        if cluster.session != command.replaces {
            return Err(stale(name, cluster, command.replaces));
        }
        if !cluster.is_standby(node) {
            return Err(Refusal::Invalid {
                path: format!("node {name}/{node}"),
                problem: "it is not a standby for the agent".to_owned(),
            });
        }
        self.check_not_revoked(
            self.node_identity(name, &request.node),
            &request.shown,
            request.shown_issued_ms,
        )?;
        let agent = self.agent(name);
        if self.revoked_until(&agent) >= *issued_ms {
            return Err(Refusal::Revoked { holder: agent });
        }
        let first = match &cluster.successor {
            Some(successor) => successor.first.clone(),
            None => cluster.agent_nodes().next().map(|(name, ..)| name.clone()),
        };
        let facts = cluster.facts.clone();
        self.revoke_until(&agent, issued_ms - 1)?;
        let applied = self.register_cluster(name, command.term, &facts)?;
        if let Some(cluster) = self.clusters.get_mut(name) {
            cluster.successor = Some(Successor {
                node: node.into(),
                term: command.term,
                port: command.port,
                first,
            });
        }
        Ok(applied)
    }

    /// Keeps a revocation from being bypassed: no worker replaces a revoked agent, and a revoked node is the agent no more.
    pub(crate) fn end_succession(&mut self, holder: &str) {
        let mut deposed = Vec::new();
        for name in Vec::from_iter(self.clusters.keys().cloned()) {
            let agent = self.agent(&name);
            let node = self.clusters[&name]
                .successor
                .as_ref()
                .and_then(|it| it.node.parse().ok());
            if node.is_some_and(|node| self.node_identity(&name, &node) == holder) {
                deposed.push(agent);
            } else if agent == holder {
                self.dismiss_standbys(&name);
            }
        }
        for agent in deposed {
            let until_ms = self.log_time_ms.max(self.revoked_until(&agent) + 1);
            // The take-over has made its entry, so the limit on revocations cannot refuse this.
            let _ = self.revoke_until(&agent, until_ms);
        }
    }

    /// They stand by again once an agent reports so.
    pub(super) fn dismiss_standbys(&mut self, name: &Name) {
        for node in self
            .clusters
            .get_mut(name)
            .into_iter()
            .flat_map(|it| it.nodes.values_mut())
        {
            node.report.host.is_standby = false;
        }
        self.mark(crate::index::ObjectKey::Cluster(name.clone()));
    }
}

fn stale(name: &Name, cluster: &Cluster, named: u64) -> Refusal {
    Refusal::StaleSession {
        cluster: name.clone(),
        current: cluster.session,
        named,
    }
}

#[cfg(test)]
mod tests;
