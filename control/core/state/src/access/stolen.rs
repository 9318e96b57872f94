//! Revocation of a stolen host together with all identities that it obtained.
//!
//! ```text
//!  node --TakeOver--> agent, which gets no node certificates
//!  agent that has joined --SignNode--> the nodes on its host --TakeOver--> agent
//! ```
//!
//! A thief writes the cluster's reports, so a host's own identities follow from the leads' records. Removing a node
//! revokes less: its name may be an earlier one of the agent's host.

use std::collections::BTreeSet;

use control_model::feature::Feature;

use super::Access;
use crate::{clusters::Clusters, meta::Meta};

impl Access {
    /// The other identities that a revocation of `holder` by name revokes.
    #[must_use]
    pub fn revoked_with(&self, meta: &Meta, clusters: &Clusters, holder: &str) -> BTreeSet<String> {
        let signed_by = |agent: &str| self.security.agent_nodes.get(agent).cloned();
        let Some(cluster) = meta.cluster_of_node(holder) else {
            return signed_by(holder).unwrap_or_default();
        };
        let agent = meta.agent(&cluster);
        let identity = |node: &str| Some(meta.node_identity(&cluster, &node.parse().ok()?));
        let known = clusters.get(&cluster);
        let successor = known.and_then(|it| it.successor.as_ref());
        let first = successor.and_then(|it| identity(it.first.as_deref()?));
        let signed = signed_by(&agent).filter(|_| meta.supports(Feature::StolenHosts));
        let mut holders = match (signed, first) {
            (Some(signed), _) if signed.contains(holder) => signed,
            // A successor could add names before the feature, and no record says which one did. The honest ones among
            // them are earlier names of the first host, which nobody uses.
            (Some(mut signed), Some(first)) => {
                signed.remove(&first);
                signed
            }
            _ => BTreeSet::new(),
        };
        let has_agent = match successor {
            Some(successor) => {
                identity(&successor.node).is_some_and(|it| it == holder || holders.contains(&it))
            }
            None => holders.contains(holder),
        };
        holders.remove(holder);
        holders.extend(has_agent.then_some(agent));
        holders
    }

    /// Revokes the identities that a stolen host has obtained, unless their revocation has moved on from the given time.
    pub(crate) fn revoke_others(&mut self, meta: &Meta, holder: &str, others: Vec<(u64, String)>) {
        if let Some(cluster) = meta.cluster_of_node(holder) {
            let agent = meta.agent(&cluster);
            if let Some(nodes) = self.security.agent_nodes.get_mut(&agent) {
                nodes.retain(|it| it != holder && others.iter().all(|(_, other)| other != it));
                if nodes.is_empty() {
                    self.security.agent_nodes.remove(&agent);
                }
            }
        }
        for (until_ms, other) in others {
            // A second revocation would date the holder's next certificate further ahead.
            if self.revoked_until(&other) == until_ms {
                self.revoke_signed(meta, other);
            }
        }
    }
}

#[cfg(test)]
mod tests;
