//! Reads the egress rules of NetworkPolicies. [`control_model::table::egress`] applies them.

use std::collections::BTreeSet;

use control_model::{
    mover::is_reserved,
    table::egress::{Destination, EgressPolicies, EgressPolicy, EgressRule, LocalPod, PolicyPort},
};
use k8s_openapi::{
    api::networking::v1::{NetworkPolicyEgressRule, NetworkPolicyPeer, NetworkPolicyPort},
    apimachinery::pkg::util::intstr::IntOrString,
};
use netmanager_api::table::Protocol;
use serde_json::json;
use weft_agent_driver::{AttachedPods, kubernetes_config::NetworkPolicies};

use super::{Policies, selector};
use crate::{
    api::writes::{Op, Write},
    cluster::attach::PodInventory,
};

impl Policies {
    /// The egress policies, if they are enforced. Each that limits an attached pod gets an event.
    pub(crate) fn egress(
        &self,
        residents: &PodInventory,
        attached: &AttachedPods,
        writes: &mut Vec<Write>,
    ) -> EgressPolicies {
        let mut egress = EgressPolicies::default();
        for policy in self.all.known.values() {
            if let Some(rules) = policy.egress.clone() {
                let (namespace, pods) = (policy.object.namespace.clone(), policy.pods.clone());
                (egress.policies.entry(namespace).or_default()).push(EgressPolicy { pods, rules });
            }
        }
        if egress.policies.is_empty() {
            return egress;
        }
        let is_limit = |rules: &Vec<EgressRule>| {
            (rules.iter()).all(|it| it.to.is_some() || it.ports.is_some())
        };
        let mut limiting = BTreeSet::new();
        for (uid, pod) in &residents.pods {
            if pod.service.as_ref().is_some_and(is_reserved) {
                egress.movers.insert(uid.clone());
            } else if let Some(endpoint) = pod.endpoint(attached) {
                let selecting = self.selecting(pod);
                let selecting = selecting.filter(|it| it.egress.as_ref().is_some_and(is_limit));
                limiting.extend(selecting.map(|it| &it.object));
                let (labels, named_ports) = (pod.labels.clone(), pod.named_ports.clone());
                egress.pods.insert(
                    endpoint.addr6,
                    LocalPod {
                        labels,
                        named_ports,
                    },
                );
            }
        }
        let is_enforced = self.mode != NetworkPolicies::Warn;
        let event = match is_enforced {
            true => Op::Inform(
                "EgressEnforced",
                "its egress rules also bind calls to VIPs, by the labels and ports of the pods behind them".to_owned(),
            ),
            false => Op::Warn(
                "NetworkPolicyBypassed",
                "its egress rules do not apply to net1, so its attached pods can call every VIP that admits them: set the chart's networkPolicies=enforce".to_owned(),
            ),
        };
        writes.extend(limiting.into_iter().map(|it| it.write(event.clone())));
        let namespaces = residents.namespaces.iter();
        egress.namespaces = namespaces
            .map(|(name, it)| (name.clone(), it.labels.clone()))
            .collect();
        Some(egress).filter(|_| is_enforced).unwrap_or_default()
    }
}

/// A peer or port that cannot be read allows nothing.
pub(super) fn rule(rule: &NetworkPolicyEgressRule) -> EgressRule {
    let to = rule.to.as_ref().filter(|it| !it.is_empty());
    let ports = rule.ports.as_ref().filter(|it| !it.is_empty());
    EgressRule {
        to: to.map(|it| it.iter().filter_map(destination).collect()),
        ports: ports.map(|it| it.iter().filter_map(port).collect()),
    }
}

fn destination(peer: &NetworkPolicyPeer) -> Option<Destination> {
    if let Some(block) = &peer.ip_block {
        let except = block.except.iter().flatten().map(|it| it.parse().ok());
        return Some(Destination::Block {
            cidr: block.cidr.parse().ok()?,
            except: except.collect::<Option<_>>()?,
        });
    }
    Some(Destination::Pods {
        namespaces: match &peer.namespace_selector {
            Some(namespaces) => Some(selector(Some(namespaces))?),
            None => None,
        },
        pods: selector(peer.pod_selector.as_ref())?,
    })
}

/// `None` for SCTP, which VIPs do not carry.
pub(super) fn port(policy_port: &NetworkPolicyPort) -> Option<(Protocol, PolicyPort)> {
    let protocol = policy_port.protocol.as_deref().unwrap_or("TCP");
    let port = match &policy_port.port {
        None => PolicyPort::Range(1, u16::MAX),
        Some(IntOrString::Int(first)) => PolicyPort::Range(
            u16::try_from(*first).ok()?,
            u16::try_from(policy_port.end_port.unwrap_or(*first)).ok()?,
        ),
        Some(IntOrString::String(name)) => PolicyPort::Name(name.clone()),
    };
    Some((serde_json::from_value(json!(protocol)).ok()?, port))
}

#[cfg(test)]
mod tests;
