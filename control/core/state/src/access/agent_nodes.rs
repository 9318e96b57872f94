//! The node certificates that an agent asks for its own host.
//!
//! They renew themselves and admit a worker, and whoever has the agent's certificate chooses their names. So the names
//! are recorded, and revoked with the agent. A revocation goes by name, so an agent gets no name of another host.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{feature::Feature, name::Name};
use serde::{Deserialize, Serialize};

use super::{
    Access,
    node_invitations::{NodeRenewal, refused},
};
use crate::{
    clusters::Clusters,
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
};

/// The most names per agent. Its host needs one, and another each time that it is renamed.
const NAMES: usize = 16;

/// The nodes by the holder of their agent's certificates.
pub type AgentNodes = BTreeMap<String, BTreeSet<String>>;

/// A certificate that a lead signed for the node on an agent's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSigning {
    /// The node, with the certificate that the agent has shown.
    pub request: NodeRenewal,
    /// The issue time in the new certificate, Unix time.
    pub issued_ms: u64,
}

impl Access {
    pub(crate) fn sign_node(
        &mut self,
        meta: &Meta,
        clusters: &Clusters,
        signing: &NodeSigning,
    ) -> Outcome {
        let NodeSigning { request, issued_ms } = signing;
        let agent = meta.agent(&request.cluster);
        self.check_not_revoked(agent.clone(), &request.shown, request.shown_issued_ms)?;
        let holder = meta.node_identity(&request.cluster, &request.node);
        if self.revoked_until(&holder) >= *issued_ms {
            return Err(Refusal::Revoked { holder });
        }
        if meta.supports(Feature::StolenHosts) {
            self.check_own_name(meta, clusters, &request.cluster, &request.node)?;
        }
        let nodes = self.security.agent_nodes.entry(agent).or_default();
        if nodes.len() >= NAMES && !nodes.contains(&holder) {
            let why = format!(
                "its agent has had certificates under {NAMES} node names; use an earlier --name, or revoke the agent and join again"
            );
            return Err(refused(&request.cluster, why));
        }
        nodes.insert(holder);
        Ok(Applied::Changed)
    }

    /// Refuses a name that cannot be that of the agent's host.
    fn check_own_name(
        &self,
        meta: &Meta,
        clusters: &Clusters,
        cluster: &Name,
        node: &Name,
    ) -> Result<(), Refusal> {
        let known = clusters.get(cluster);
        if known.is_some_and(|it| it.successor.is_some()) {
            let why = format!(
                "an agent that has taken over gets no node certificates; use weft node join-string {cluster}"
            );
            return Err(refused(cluster, why));
        }
        let holder = meta.node_identity(cluster, node);
        // The first name is free: a worker that joins as the agent keeps its own.
        let names = self.security.agent_nodes.get(&meta.agent(cluster));
        let is_further = names.is_some_and(|it| !it.contains(&holder));
        // A host from before the feature has no record until it renews.
        let listed = known.and_then(|it| it.nodes.get(node.as_str()));
        let is_taken = self.security.renewals.contains_key(&holder)
            || listed.is_some_and(|it| it.is_worker() && it.absent_since_ms.is_none());
        if is_further && is_taken {
            let why = format!(
                "the name {node} belongs to another host; use another --name, or run weft node remove {cluster}/{node} first"
            );
            return Err(refused(cluster, why));
        }
        Ok(())
    }

    /// True if even those node certificates of the cluster that do not renew go through the log: its agent runs on a
    /// plain host. Kubernetes' nodes enrol without a majority of leads, and in any number.
    #[must_use]
    pub fn records_all_nodes(&self, meta: &Meta, clusters: &Clusters, cluster: &Name) -> bool {
        // Standbys count, since a lead may lag behind the take-over.
        let has_take_over = clusters.get(cluster).is_some_and(|it| {
            it.successor.is_some() || it.nodes.values().any(|it| it.report.host.is_standby)
        });
        meta.supports(Feature::StolenHosts)
            && (has_take_over || self.security.agent_nodes.contains_key(&meta.agent(cluster)))
    }

    /// Revokes the nodes that `agent` had certificates signed for. The limit on revocations does not hold this up.
    pub(crate) fn revoke_nodes_of(&mut self, meta: &Meta, agent: &str) {
        for node in self.security.agent_nodes.remove(agent).unwrap_or_default() {
            self.revoke_signed(meta, node);
        }
    }

    /// Revokes a cluster's nodes, also those that once joined by a join string and are no longer listed.
    pub(crate) fn revoke_hosts_of(&mut self, meta: &Meta, clusters: &Clusters, cluster: &Name) {
        let mesh = meta.mesh().map_or("", |it| &it.name);
        let prefix = format!("weft://{mesh}/node/{cluster}/");
        let listed = clusters
            .get(cluster)
            .into_iter()
            .flat_map(|it| it.nodes.keys());
        let joined = self
            .security
            .holders
            .keys()
            .filter(|it| it.starts_with(&prefix));
        let holders = listed
            .map(|it| format!("{prefix}{it}"))
            .chain(joined.cloned());
        for holder in holders.collect::<BTreeSet<_>>() {
            self.revoke_signed(meta, holder);
        }
    }

    pub(super) fn revoke_signed(&mut self, meta: &Meta, node: String) {
        self.forget_renewals(&node);
        // A certificate that follows a revocation is dated to the next second, which may be ahead of the log.
        let signed_until_ms = self.revoked_until(&node).saturating_add(1_000);
        let until_ms = meta.log_time_ms().max(signed_until_ms);
        Arc::make_mut(&mut self.security.holders).insert(node, until_ms);
    }

    /// Detaches a node from its agent: a host with a join string of its own has taken the name.
    pub(crate) fn release_node(&mut self, meta: &Meta, cluster: &Name, node: &Name) {
        let (agent, node) = (meta.agent(cluster), meta.node_identity(cluster, node));
        if let Some(nodes) = self.security.agent_nodes.get_mut(&agent) {
            nodes.remove(&node);
        }
    }
}
