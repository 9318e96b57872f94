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

use control_model::{feature::Feature, name::Name};

use crate::{base::KnowledgeBase, command::Outcome};

impl KnowledgeBase {
    /// The cluster of a node's identity.
    fn cluster_of_node(&self, holder: &str) -> Option<Name> {
        let prefix = format!("weft://{}/node/", self.mesh.as_ref()?.name);
        holder
            .strip_prefix(&prefix)?
            .split_once('/')?
            .0
            .parse()
            .ok()
    }

    /// The other identities that a revocation of `holder` by name revokes.
    #[must_use]
    pub fn revoked_with(&self, holder: &str) -> BTreeSet<String> {
        let signed_by = |agent: &str| self.security.agent_nodes.get(agent).cloned();
        let Some(cluster) = self.cluster_of_node(holder) else {
            return signed_by(holder).unwrap_or_default();
        };
        let agent = self.agent(&cluster);
        let identity = |node: &str| Some(self.node_identity(&cluster, &node.parse().ok()?));
        let known = self.clusters.get(&cluster);
        let successor = known.and_then(|it| it.successor.as_ref());
        let first = successor.and_then(|it| identity(it.first.as_deref()?));
        let signed = signed_by(&agent).filter(|_| self.supports(Feature::StolenHosts));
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

    /// Carries out an admin's revocation. The limit on revocations holds up only that of `holder` itself.
    pub(crate) fn revoke_host(&mut self, holder: &str, certificate: Option<&String>) -> Outcome {
        if certificate.is_some() || !self.supports(Feature::StolenHosts) {
            return self.revoke_certificate(holder, certificate);
        }
        let others = self.revoked_with(holder).into_iter();
        let others = Vec::from_iter(others.map(|it| (self.revoked_until(&it), it)));
        let applied = self.revoke_certificate(holder, None)?;
        if let Some(cluster) = self.cluster_of_node(holder) {
            let agent = self.agent(&cluster);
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
                self.revoke_signed(other);
            }
        }
        Ok(applied)
    }
}

#[cfg(test)]
mod tests;
