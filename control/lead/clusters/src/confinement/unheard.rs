//! Completes the report of a node that a new agent has not heard of, so that it stays its peers' peer and its instances
//! stay in service.

use control_model::{
    name::{Name, ServiceName},
    report::{ENDPOINT_UNKNOWN, EndpointFact, InstanceReport, NodeReport, Phase, Report},
};
use control_state::base::KnowledgeBase;
use weft_identity::{Identity, Role};

/// Gives the running instances on such nodes the endpoints that they had. Call it before [`complete`].
pub(super) fn complete_instances(base: &KnowledgeBase, cluster: &Name, report: &mut Report) {
    for instance in &mut report.instances {
        let node = report.nodes.get(&instance.node);
        if node.is_some_and(|it| it.is_unheard)
            && !may_be_revoked(base, cluster, &instance.node)
            && let Ok(service) = instance.id.service.parse::<ServiceName>()
            && let slot = service.slot(instance.id.instance)
            && let Some(binding) = base.bindings().binding(&slot, instance.id.epoch)
            && (&binding.cluster, &*binding.node) == (cluster, &*instance.node)
            && let Some(endpoint) = &binding.endpoint
        {
            keep_endpoint(instance, endpoint);
        }
    }
}

fn keep_endpoint(instance: &mut InstanceReport, endpoint: &EndpointFact) {
    if instance.phase == Phase::Starting && instance.reason == ENDPOINT_UNKNOWN {
        instance.phase = Phase::Ready;
        instance.reason.clear();
    }
    if matches!(instance.phase, Phase::Ready | Phase::NotReady) {
        instance.endpoint.get_or_insert_with(|| endpoint.clone());
    }
}

pub(super) fn complete(
    base: &KnowledgeBase,
    (cluster, name): (&Name, &str),
    node: &mut NodeReport,
) {
    let known = base
        .clusters()
        .get(cluster)
        .and_then(|it| it.nodes.get(name));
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
///
/// Every join revokes its predecessors, but does not mean a node that has been ready since. An admin's revocation by name
/// removes the key from the Knowledge Base at once.
fn may_be_revoked(base: &KnowledgeBase, cluster: &Name, node: &str) -> bool {
    let (Some(mesh), Some(known)) = (base.meta().mesh(), base.clusters().get(cluster)) else {
        return true;
    };
    let ready_until_ms = known
        .nodes
        .get(node)
        .and_then(|it| it.not_ready_since_ms)
        .unwrap_or(base.meta().log_time_ms());
    let is_later = |revoked_ms: &u64| *revoked_ms >= ready_until_ms;
    let (cluster, node) = (cluster.to_string(), node.to_owned());
    // A take-over revokes an agent that has only failed.
    let agent = known.successor.is_none().then(|| Role::Agent {
        cluster: cluster.clone(),
    });
    agent
        .into_iter()
        .chain([Role::Node { cluster, node }])
        .any(|role| {
            let mesh = mesh.name.clone();
            let (holder, security) = (Identity { mesh, role }.holder(), base.access().security());
            security.holders.get(&holder).is_some_and(is_later)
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
    fn an_instance_on_an_unheard_node_stays_as_ready_as_its_driver_says() {
        let service: ServiceName = "shop/web/front".parse().unwrap();
        let endpoint = EndpointFact {
            addr6: "fd00::2".parse().unwrap(),
            addr4: None,
        };
        for (phase, reason, wanted) in [
            (Phase::Starting, ENDPOINT_UNKNOWN, (Phase::Ready, true)),
            (Phase::NotReady, "its probe fails", (Phase::NotReady, true)),
            (Phase::Starting, "it pulls", (Phase::Starting, false)),
        ] {
            let mut instance = InstanceReport::new(service.slot(0).at(1), "n1", phase, reason);
            keep_endpoint(&mut instance, &endpoint);
            assert_eq!((instance.phase, instance.endpoint.is_some()), wanted);
        }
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
            let holder = format!("weft://{}/{holder}", base.meta().mesh().unwrap().name);
            base.raw().security.holders = Arc::new([(holder, base.meta().log_time_ms())].into());
            assert_eq!(completed(&base, true), NodeReport::default());
            *base.raw().log_time_ms += 1;
            assert_eq!(completed(&base, true), node, "it has been ready since");
        }
    }
}
