//! Translates the NetworkPolicies of a Service's pods into rules for its VIPs: the cluster's network does not see `net1`.
//!
//! Namespaces and ports are resolved here, where the policy is. Pods' labels are compared on the callers' nodes.

use std::collections::BTreeSet;

use control_api::declared::{MAX_INGRESS_BYTES, limit_ingress};
use control_model::{declared::Export, goal::Port, table::ports::unnamed_ports, text::listed};
use futures::{StreamExt, stream::BoxStream};
use k8s_openapi::{
    api::networking::v1::{
        NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort,
    },
    apimachinery::pkg::{apis::meta::v1 as meta, util::intstr::IntOrString},
};
use kube::{Api, Client, runtime::watcher::Event};
use netmanager_api::table::{
    LabelSelector, Protocol,
    ingress::{IngressPolicy, IngressRule, Ports},
};
use serde_json::json;
use weft_agent_driver::{AttachedPods, kubernetes_config::NetworkPolicies};

use crate::{
    api::writes::{Kind, Object, Op, Write},
    cluster::{
        attach::{PodFacts, PodInventory},
        observed::{Mirror, follow},
    },
    manifest::EGRESS,
};

#[cfg(test)]
mod tests;

#[derive(Debug)]
struct CachedPolicy {
    object: Object,
    pods: LabelSelector,
    /// `None` if it says nothing of ingress.
    ingress: Option<Vec<NetworkPolicyIngressRule>>,
    limits_egress: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Policies {
    pub(crate) mode: NetworkPolicies,
    /// By `NAMESPACE/NAME`.
    all: Mirror<CachedPolicy>,
}

/// A pod with the Service's ports as it serves them.
pub(super) type ServingPod<'a> = (&'a PodFacts, Vec<Port>);

impl Policies {
    /// The changes, for ever. An older chart gives no right to them, which must not stop the agent.
    pub(crate) fn changes(client: Client) -> BoxStream<'static, Event<NetworkPolicy>> {
        let events = follow(Api::<NetworkPolicy>::all(client), "", |it| it).filter_map(|event| {
            let event = event
                .inspect_err(|error| tracing::warn!(%error, "failed to watch NetworkPolicies"));
            std::future::ready(event.ok())
        });
        events.boxed()
    }

    pub(crate) fn take(&mut self, event: Event<NetworkPolicy>) {
        self.all.take(event, cached);
    }

    pub(super) fn is_complete(&self) -> bool {
        self.all.is_complete || self.mode == NetworkPolicies::Warn
    }

    fn selecting(&self, pod: &PodFacts) -> impl Iterator<Item = &CachedPolicy> {
        let namespace = &pod.object.namespace;
        let own = self
            .all
            .known
            .range(format!("{namespace}/")..)
            .map(|(_, it)| it);
        own.take_while(move |it| it.object.namespace == *namespace)
            .filter(|it| it.pods.matches(&pod.labels))
    }

    /// Warns of policies that limit an attached pod's egress.
    pub(super) fn egress_warnings(
        &self,
        residents: &PodInventory,
        attached: &AttachedPods,
    ) -> Vec<Write> {
        let pods = residents
            .pods
            .values()
            .filter(|it| it.endpoint(attached).is_some());
        let limiting = pods
            .flat_map(|it| self.selecting(it))
            .filter(|it| it.limits_egress);
        let objects: BTreeSet<_> = limiting.map(|it| &it.object).collect();
        let note = "its egress rules do not apply to net1, so its attached pods can call every VIP that admits them: limit the callees' ingress instead";
        objects
            .into_iter()
            .map(|it| it.write(Op::Warn("NetworkPolicyBypassed", note.to_owned())))
            .collect()
    }

    /// Gives an export its pods' policies, if they are enforced. Returns the events that say who can call it.
    pub(super) fn apply(
        &self,
        service: &Object,
        export: &mut Export,
        backends: &[ServingPod<'_>],
        residents: &PodInventory,
    ) -> Vec<Op> {
        let allowed = export.namespaces.iter().map(ToString::to_string);
        let allowed: BTreeSet<_> = allowed.chain([service.namespace.clone()]).collect();
        let (mut names, mut unsupported, mut policies) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for backend in backends {
            let mut isolated: Option<IngressPolicy> = None;
            for policy in self.selecting(backend.0) {
                let Some(rules) = &policy.ingress else {
                    continue;
                };
                let (name, own) = (
                    policy.object.name.as_str(),
                    isolated.get_or_insert_default(),
                );
                names.insert(name);
                for rule in rules {
                    let ports = vip_ports(rule, backend, export);
                    let mut callers =
                        Vec::from_iter(is_open(rule.from.as_deref()).then(IngressRule::default));
                    for peer in rule.from.iter().flatten() {
                        match peer_rule(peer, &service.namespace, &allowed, residents) {
                            Some(caller) => callers.push(caller),
                            None => _ = unsupported.insert(name),
                        }
                    }
                    let rules = callers.into_iter().map(|it| IngressRule {
                        ports: ports.clone(),
                        ..it
                    });
                    own.extend(rules.filter(|it| {
                        it.ports != Some([].into()) && it.namespaces != Some([].into())
                    }));
                }
            }
            policies.insert(isolated.filter(|it| !it.contains(&IngressRule::default())));
        }
        let is_mixed = policies.len() > 1;
        let policies: BTreeSet<_> = policies.into_iter().flatten().collect();
        if policies.is_empty() {
            return Vec::new();
        }
        let names = listed(names.into_iter());
        let hosts = if export.hosts {
            " and this cluster's nodes"
        } else {
            ""
        };
        let all = format!(
            "all attached pods of namespace {}{hosts}",
            listed(allowed.iter().map(String::as_str))
        );
        if self.mode == NetworkPolicies::Warn {
            let note = format!(
                "NetworkPolicy {names} does not apply to its VIPs, which admit {all}, in every cluster: set the chart's networkPolicies=enforce"
            );
            export.any_port = false;
            return vec![Op::Warn("NetworkPolicyBypassed", note)];
        }
        export.ingress = policies;
        let mut limits = Vec::new();
        if limit_ingress(export) {
            limits.push(format!("the rules of NetworkPolicy {names} exceed {} KiB, so its VIPs admit nobody: use fewer rules", MAX_INGRESS_BYTES >> 10));
        }
        if !unsupported.is_empty() {
            limits.push(format!("an ipBlock of NetworkPolicy {} admits nobody to its VIPs, whose callers have addresses of the mesh: select them by namespace or labels", listed(unsupported.into_iter())));
        }
        if is_mixed {
            limits.push("its pods have different NetworkPolicies, and its VIPs admit only callers that all pods admit: give each kind of pod its own Service".to_owned());
        }
        let admitted: Vec<_> = export.ingress.iter().map(|it| describe(it, &all)).collect();
        let note = format!(
            "by NetworkPolicy {names}, in every cluster its VIPs admit {}",
            admitted.join(", and of those ")
        );
        let limits = limits
            .into_iter()
            .map(|it| Op::Warn("NetworkPolicyStricter", it));
        limits
            .chain([Op::Inform("NetworkPolicyEnforced", note)])
            .collect()
    }
}

/// An empty or missing list of peers or ports means all.
fn is_open<T>(list: Option<&[T]>) -> bool {
    list.is_none_or(<[T]>::is_empty)
}

/// `None` for an operator that is not known.
fn selector(said: Option<&meta::LabelSelector>) -> Option<LabelSelector> {
    said.map_or(Some(LabelSelector::default()), |it| {
        serde_json::from_value(json!(it)).ok()
    })
}

fn cached(policy: &NetworkPolicy) -> (String, CachedPolicy) {
    let spec = policy.spec.clone().unwrap_or_default();
    let has_type = |kind: &str| spec.policy_types.iter().flatten().any(|it| it == kind);
    let pods = selector(spec.pod_selector.as_ref());
    // One whose selector cannot be read isolates all pods, and admits nobody.
    let rules = spec.ingress.filter(|_| pods.is_some()).unwrap_or_default();
    let pods = pods.unwrap_or_default();
    let is_wefts = pods.keys().any(|it| it == EGRESS);
    let mut egress = spec.egress.iter().flatten();
    let cached = CachedPolicy {
        object: Object::of(Kind::NetworkPolicy, &policy.metadata),
        ingress: (spec.policy_types.is_none() || has_type("Ingress")).then_some(rules),
        limits_egress: has_type("Egress")
            && !is_wefts
            && !egress.any(|it| is_open(it.to.as_deref()) && is_open(it.ports.as_deref())),
        pods,
    };
    (cached.object.key(), cached)
}

/// A peer's pods among the `allowed` namespaces, on all ports; `None` if it selects no pods.
fn peer_rule(
    peer: &NetworkPolicyPeer,
    own: &str,
    allowed: &BTreeSet<String>,
    residents: &PodInventory,
) -> Option<IngressRule> {
    peer.pod_selector
        .as_ref()
        .or(peer.namespace_selector.as_ref())?;
    let wanted = selector(peer.namespace_selector.as_ref())?;
    let is_selected = |name: &&String| match residents.namespaces.get(*name) {
        _ if peer.namespace_selector.is_none() => *name == own,
        Some(namespace) => wanted.matches(&namespace.labels),
        // Only other clusters have it, so only its name is known.
        None => {
            let key = "kubernetes.io/metadata.name";
            wanted.keys().all(|it| it == key)
                && wanted.matches(&[(key.to_owned(), (*name).clone())].into())
        }
    };
    Some(IngressRule {
        namespaces: Some(allowed.iter().filter(is_selected).cloned().collect()),
        pods: selector(peer.pod_selector.as_ref())?,
        ports: None,
    })
}

/// The VIPs' ports that lead to a rule's ports of the pod.
fn vip_ports(
    rule: &NetworkPolicyIngressRule,
    (pod, served): &ServingPod<'_>,
    export: &Export,
) -> Ports {
    let range = |it: &NetworkPolicyPort| {
        let protocol = it.protocol.as_deref().unwrap_or("TCP");
        let (first, last) = match &it.port {
            None => (1, u16::MAX.into()),
            Some(IntOrString::Int(first)) => (*first, it.end_port.unwrap_or(*first)),
            Some(IntOrString::String(name)) => pod
                .named_ports
                .get(&(name.clone(), protocol.to_owned()))
                .map(|it| (*it, *it))?,
        };
        let protocol: Protocol = serde_json::from_value(json!(protocol)).ok()?;
        Some((
            protocol,
            u16::try_from(first).ok()?..=u16::try_from(last).ok()?,
        ))
    };
    let (served, declared, mut ports) = (
        unnamed_ports(served),
        unnamed_ports(&export.ports),
        BTreeSet::new(),
    );
    for (protocol, range) in rule
        .ports
        .as_ref()
        .filter(|it| !it.is_empty())?
        .iter()
        .filter_map(range)
    {
        let within = served
            .iter()
            .filter(|it| it.protocol == protocol && range.contains(&it.target_port));
        ports.extend(within.map(|it| (protocol, it.port)));
        let single = (protocol, *range.start());
        if export.is_headless()
            && range.len() == 1
            && declared.iter().all(|it| (it.protocol, it.port) != single)
        {
            ports.insert(single);
        }
    }
    Some(ports)
}

fn describe(policy: &IngressPolicy, all: &str) -> String {
    let rule = |rule: &IngressRule| {
        let mut text = rule.namespaces.as_ref().map_or(all.to_owned(), |names| {
            format!(
                "pods of namespace {}",
                listed(names.iter().map(String::as_str))
            )
        });
        if !rule.pods.selects_all() {
            text += &format!(" with {}", rule.pods);
        }
        if let Some(ports) = &rule.ports {
            let ports = ports
                .iter()
                .map(|(protocol, port)| format!("{port}/{protocol:?}").to_uppercase());
            text += &format!(" on port {}", Vec::from_iter(ports).join(", "));
        }
        text
    };
    match policy.is_empty() {
        true => "nobody".to_owned(),
        false => format!(
            "only {}",
            Vec::from_iter(policy.iter().map(rule)).join("; ")
        ),
    }
}
