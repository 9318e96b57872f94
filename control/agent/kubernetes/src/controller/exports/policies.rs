//! Translates the NetworkPolicies of a Service's pods into rules for its VIPs: the cluster's network does not see `net1`.
//!
//! Namespaces and ports are resolved here, where the policy is. Pods' labels are compared on the callers' nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use control_api::declared::{Addresses, limit_ingress};
use control_model::{
    declared::Export,
    goal::Port,
    mover::is_reserved,
    name::ServiceName,
    table::{
        egress::{EgressRule, NAMESPACE_NAME, PolicyPort},
        ports::unnamed_ports,
    },
    text::listed,
};
use k8s_openapi::{
    api::networking::v1::{
        NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort,
    },
    apimachinery::pkg::apis::meta::v1 as meta,
};
use kube::runtime::watcher::Event;
use netmanager_api::table::{
    LabelSelector,
    ingress::{Ingress, IngressRule},
};
use serde_json::json;
use weft_agent_driver::{AttachedPods, kubernetes_config::NetworkPolicies};

use self::events::Translation;
use crate::{
    api::writes::{Kind, Object, Op, Write},
    cluster::{
        attach::{PodFacts, PodInventory, SETTLE},
        observed::Mirror,
    },
    manifest::EGRESS,
};

mod egress;
mod events;
#[cfg(test)]
mod tests;

#[derive(Debug)]
struct CachedPolicy {
    object: Object,
    pods: LabelSelector,
    /// `None` if it says nothing of ingress.
    ingress: Option<Vec<NetworkPolicyIngressRule>>,
    /// `None` if it says nothing of egress, or is Weft's own for `egress: none`.
    egress: Option<Vec<EgressRule>>,
}

#[derive(Debug, Default)]
pub(crate) struct Policies {
    pub(crate) mode: NetworkPolicies,
    /// By `NAMESPACE/NAME`.
    all: Mirror<CachedPolicy>,
}

pub(super) struct ServingPod<'a> {
    pub(super) facts: &'a PodFacts,
    /// `None` until its node has listed it.
    pub(super) address: Option<Ipv6Addr>,
    /// The Service's ports as it serves them.
    pub(super) ports: Vec<Port>,
}

impl<'a> ServingPod<'a> {
    pub(super) fn of(facts: &'a PodFacts, ports: Vec<Port>, attached: &AttachedPods) -> Self {
        Self {
            facts,
            address: facts.endpoint(attached).map(|it| it.addr6),
            ports,
        }
    }
}

impl Policies {
    pub(crate) fn take(&mut self, event: Event<NetworkPolicy>) {
        self.all.take(event, cached);
    }

    pub(crate) fn is_complete(&self) -> bool {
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
        let declared = export.is_headless().then(|| unnamed_ports(&export.ports));
        let on_vips = |rule: IngressRule, pod: &ServingPod<'_>| {
            rule.on_vips(&unnamed_ports(&pod.ports), declared.as_deref())
        };
        let Some(found) = self.translate(backends, Some(&allowed), residents, on_vips) else {
            return Vec::new();
        };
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
                "NetworkPolicy {} does not apply to its VIPs, which admit {all}, in every cluster: set the chart's networkPolicies=enforce",
                found.names()
            );
            export.any_port = false;
            return vec![Op::Warn("NetworkPolicyBypassed", note)];
        }
        let events = found.events("its pods in this cluster", &all, "");
        (export.ingress, export.selection) = (found.ingress.policies, found.ingress.selection);
        events
    }

    /// The policies of the pods of goal files, if they are enforced. Their events go to the policies. `answers` are the leads'.
    pub(crate) fn of_goals(
        &self,
        residents: &PodInventory,
        attached: &AttachedPods,
        answers: &Addresses,
        writes: &mut Vec<Write>,
    ) -> BTreeMap<ServiceName, Ingress> {
        let mut services: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pod in residents.pods.values() {
            if let Some(service) = pod.service.as_ref().filter(|it| !is_reserved(it)) {
                services.entry(service).or_default().push(ServingPod::of(
                    pod,
                    Vec::new(),
                    attached,
                ));
            }
        }
        let mut enforced = BTreeMap::new();
        for (service, pods) in services {
            let Some(found) = self.translate(&pods, None, residents, |rule, _| rule) else {
                continue;
            };
            let policy = *found.policies.first().expect("some policy isolates a pod");
            if self.mode != NetworkPolicies::EnforceAll {
                let note = format!(
                    "NetworkPolicy {} does not apply to the VIPs of {service}, which admit every caller with a link or grant: set the chart's networkPolicies=enforce-all",
                    found.names()
                );
                writes.push(policy.write(Op::Warn("NetworkPolicyBypassed", note)));
                continue;
            }
            let events = found.events(
                &format!("the pods of {service} in this cluster"),
                "all callers with a link or grant",
                ", besides the links within its application",
            );
            writes.extend(events.into_iter().map(|it| policy.write(it)));
            if !answers.contains_key(service) {
                let note = format!(
                    "no lead of Weft 0.4 or later confirms it for {service}, so it may not hold for callers in other clusters"
                );
                writes.push(policy.write(Op::Warn("NotConfirmed", note)).after(SETTLE));
            }
            enforced.insert(service.clone(), found.ingress);
        }
        enforced
    }

    /// `None` if no pod is isolated. `allowed` holds the callers' namespaces, if they are known.
    fn translate(
        &self,
        pods: &[ServingPod<'_>],
        allowed: Option<&BTreeSet<String>>,
        residents: &PodInventory,
        finish: impl Fn(IngressRule, &ServingPod<'_>) -> IngressRule,
    ) -> Option<Translation<'_>> {
        let (mut found, mut each) = (Translation::default(), Vec::new());
        for pod in pods {
            let mut isolated = None::<BTreeSet<_>>;
            for policy in self.selecting(pod.facts) {
                let Some(rules) = &policy.ingress else {
                    continue;
                };
                found.policies.insert(&policy.object);
                let own = isolated.get_or_insert_default();
                for rule in rules {
                    let mut callers =
                        Vec::from_iter(is_open(rule.from.as_deref()).then(IngressRule::default));
                    for peer in rule.from.iter().flatten() {
                        match peer_rule(peer, &policy.object.namespace, allowed, residents) {
                            Some(caller) => callers.push(caller),
                            None => _ = found.with_ip_blocks.insert(&policy.object.name),
                        }
                    }
                    let rules = callers
                        .into_iter()
                        .map(|it| finish(with_ports(it, rule, pod.facts), pod));
                    own.extend(rules.filter(|it| {
                        (it.ports != Some([].into()) || !it.pod_ports.is_empty())
                            && it.namespaces != Some([].into())
                    }));
                }
            }
            let isolated = isolated.filter(|it| !it.contains(&IngressRule::default()));
            found.has_open_pods |= isolated.is_none();
            each.push((pod.address, Vec::from_iter(isolated)));
        }
        found.ingress = Ingress::of(each.into_iter());
        found.is_too_large =
            limit_ingress(&mut found.ingress.policies, &mut found.ingress.selection);
        (!found.ingress.policies.is_empty()).then_some(found)
    }
}

/// An empty or missing list of peers or ports means all.
fn is_open<T>(list: Option<&[T]>) -> bool {
    list.is_none_or(<[T]>::is_empty)
}

/// `None` for an operator that is not known.
fn selector(label_selector: Option<&meta::LabelSelector>) -> Option<LabelSelector> {
    label_selector.map_or(Some(LabelSelector::default()), |it| {
        serde_json::from_value(json!(it)).ok()
    })
}

fn cached(policy: &NetworkPolicy) -> (String, CachedPolicy) {
    let spec = policy.spec.clone().unwrap_or_default();
    let has_type = |kind: &str| spec.policy_types.iter().flatten().any(|it| it == kind);
    let pods = selector(spec.pod_selector.as_ref());
    // One whose selector cannot be read isolates all pods, and admits nobody.
    let egress = spec.egress.iter().flatten().filter(|_| pods.is_some());
    let egress = egress.map(egress::rule).collect();
    let rules = spec.ingress.filter(|_| pods.is_some()).unwrap_or_default();
    let pods = pods.unwrap_or_default();
    let is_wefts = pods.keys().any(|it| it == EGRESS);
    let cached = CachedPolicy {
        object: Object::of(Kind::NetworkPolicy, &policy.metadata),
        ingress: (spec.policy_types.is_none() || has_type("Ingress")).then_some(rules),
        egress: (has_type("Egress") && !is_wefts).then_some(egress),
        pods,
    };
    (cached.object.key(), cached)
}

/// A peer's pods among the `allowed` namespaces, on all ports; `None` if it selects no pods.
fn peer_rule(
    peer: &NetworkPolicyPeer,
    own: &str,
    allowed: Option<&BTreeSet<String>>,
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
            wanted.keys().all(|it| it == NAMESPACE_NAME)
                && wanted.matches(&[(NAMESPACE_NAME.to_owned(), (*name).clone())].into())
        }
    };
    let namespaces = match allowed {
        Some(allowed) => allowed.iter().filter(is_selected).cloned().collect(),
        None if peer.namespace_selector.is_none() => [own.to_owned()].into(),
        None => residents
            .namespaces
            .keys()
            .chain(wanted.values(NAMESPACE_NAME))
            .filter(is_selected)
            .cloned()
            .collect(),
    };
    Some(IngressRule {
        namespaces: Some(namespaces),
        pods: selector(peer.pod_selector.as_ref())?,
        ..IngressRule::default()
    })
}

/// Narrows `callers` to a rule's ports of the pod.
fn with_ports(
    callers: IngressRule,
    rule: &NetworkPolicyIngressRule,
    pod: &PodFacts,
) -> IngressRule {
    let range = |it: &NetworkPolicyPort| match egress::port(it)? {
        (protocol, PolicyPort::Range(first, last)) => Some((protocol, first, last)),
        (protocol, PolicyPort::Name(name)) => {
            let port = *pod.named_ports.get(&(protocol, name))?;
            Some((protocol, port, port))
        }
    };
    IngressRule {
        ports: (!is_open(rule.ports.as_deref())).then(BTreeSet::new),
        pod_ports: rule.ports.iter().flatten().filter_map(range).collect(),
        ..callers
    }
}
