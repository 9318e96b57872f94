//! Completes the report of a node that a new agent has not heard of, so that it stays its peers' peer.

use control_model::{name::Name, report::NodeReport};
use control_state::base::KnowledgeBase;
use netmanager_api::identity::{Identity, Role};

pub(super) fn complete(
    base: &KnowledgeBase,
    (cluster, name): (&Name, &str),
    node: &mut NodeReport,
) {
    let known = base.clusters.get(cluster).and_then(|it| it.nodes.get(name));
    if std::mem::take(&mut node.is_unheard)
        && let Some(known) = known.map(|it| &it.report)
        && !may_be_revoked(base, cluster, name)
    {
        node.public_key.clone_from(&known.public_key);
        node.underlay.clone_from(&known.underlay);
        node.used4.clone_from(&known.used4);
        node.version.clone_from(&known.version);
        (node.tunnel, node.tunnel_mtu, node.applied) =
            (known.tunnel, known.tunnel_mtu, known.applied);
    }
}

/// Only an agent that has seen the node's certificate can tell. A revoked agent may have made the key up.
fn may_be_revoked(base: &KnowledgeBase, cluster: &Name, node: &str) -> bool {
    let (cluster, node) = (cluster.to_string(), node.to_owned());
    let roles = [
        Role::Agent {
            cluster: cluster.clone(),
        },
        Role::Node { cluster, node },
    ];
    roles.into_iter().any(|role| {
        let mesh = base
            .mesh
            .as_ref()
            .map(|it| it.name.clone())
            .unwrap_or_default();
        let (holder, security) = (Identity { mesh, role }.holder(), &base.security);
        security.holders.contains_key(&holder)
            || security.certificates.values().any(|it| *it == holder)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::fixture::{base, edge, report};

    fn completed(base: &KnowledgeBase, is_unheard: bool) -> NodeReport {
        let mut node = NodeReport {
            is_unheard,
            ..NodeReport::default()
        };
        complete(base, (&edge(), "n1"), &mut node);
        node
    }

    #[test]
    fn an_unheard_node_keeps_its_tunnel_unless_it_is_revoked() {
        let mut base = base();
        report(&mut base, &["n1"], 100);
        let node = completed(&base, true);
        assert_eq!(
            (&*node.public_key, node.ready, node.is_unheard),
            ("key of n1", false, false)
        );
        assert_eq!(completed(&base, false), NodeReport::default());

        for holder in ["node/edge/n1", "agent/edge"] {
            let holder = format!("weft://{}/{holder}", base.mesh.as_ref().unwrap().name);
            base.security.holders = Arc::new([(holder, 1)].into());
            assert_eq!(completed(&base, true), NodeReport::default());
        }
    }
}
