//! Warns of a Service whose pods a NetworkPolicy isolates: the cluster's network does not see `net1`.

use control_model::declared::Export;
use futures::{StreamExt, stream::BoxStream};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyIngressRule};
use kube::{
    Api, Client, ResourceExt,
    core::{Selector, SelectorExt},
    runtime::watcher::Event,
};

use crate::{
    api::writes::{Object, Op, Write},
    cluster::{
        attach::PodFacts,
        observed::{Mirror, follow},
    },
};

/// The namespaces that one event names; its note holds 1 KB.
const MAX_NAMESPACES: usize = 8;

#[derive(Debug)]
struct IngressPolicy {
    pods: Selector,
    admits_all: bool,
}

/// The NetworkPolicies by `NAMESPACE/NAME`; `None` for one that says nothing of ingress.
#[derive(Debug, Default)]
pub(crate) struct Policies(Mirror<Option<IngressPolicy>>);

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
        self.0.take(event, |it| {
            let key = format!("{}/{}", it.namespace().unwrap_or_default(), it.name_any());
            (key, ingress(it))
        });
    }

    pub(super) fn warning<'a>(
        &self,
        service: &Object,
        export: &Export,
        mut backends: impl Iterator<Item = &'a PodFacts>,
    ) -> Option<Write> {
        let prefix = format!("{}/", service.namespace);
        let own = self.0.known.range(prefix.clone()..);
        let own = own.map_while(|(key, it)| Some((key.strip_prefix(&prefix)?, it)));
        let own: Vec<_> = own
            .filter_map(|(name, it)| Some((name, it.as_ref()?)))
            .collect();
        let policy = backends.find_map(|pod| {
            let mut selecting = own.iter().filter(|(_, it)| it.pods.matches(&pod.labels));
            let is_open = selecting.clone().any(|(_, it)| it.admits_all);
            selecting.next().filter(|_| !is_open).map(|(name, _)| name)
        })?;
        let others = export.namespaces.iter().map(|it| it.as_str());
        let mut namespaces = vec![service.namespace.as_str()];
        namespaces.extend(others.filter(|it| *it != service.namespace));
        if namespaces.len() > MAX_NAMESPACES {
            namespaces.truncate(MAX_NAMESPACES);
            namespaces.push("and more");
        }
        let hosts = if export.hosts {
            ", and so can this cluster's nodes"
        } else {
            ""
        };
        let note = format!(
            "NetworkPolicy {policy} does not apply to its VIPs: in every cluster of the mesh, all attached pods of namespace {} can call them{hosts}",
            namespaces.join(", ")
        );
        Some(service.write(Op::Warn("NetworkPolicyBypassed", note)))
    }
}

fn ingress(policy: &NetworkPolicy) -> Option<IngressPolicy> {
    let spec = policy.spec.clone().unwrap_or_default();
    let is_for_ingress = spec
        .policy_types
        .is_none_or(|all| all.iter().any(|it| it == "Ingress"));
    let is_open = |it: &NetworkPolicyIngressRule| {
        it.from.as_ref().is_none_or(Vec::is_empty) && it.ports.as_ref().is_none_or(Vec::is_empty)
    };
    is_for_ingress.then(|| IngressPolicy {
        // One that cannot be read selects all.
        pods: spec
            .pod_selector
            .and_then(|it| it.try_into().ok())
            .unwrap_or_default(),
        admits_all: spec.ingress.iter().flatten().any(is_open),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn is_warned(namespace: &str, specs: &[&Value]) -> bool {
        let mut policies = Policies::default();
        for (name, spec) in specs.iter().enumerate() {
            let policy = json!({ "metadata": { "namespace": namespace, "name": name.to_string() }, "spec": spec });
            policies.take(Event::Apply(from_value(policy).unwrap()));
        }
        let pod = json!({ "metadata": { "namespace": "shop", "labels": { "app": "web" } } });
        let pod = PodFacts::of(&from_value(pod).unwrap());
        policies
            .warning(&pod.object, &Export::default(), [&pod].into_iter())
            .is_some()
    }

    #[test]
    fn only_a_policy_that_limits_a_backends_ingress_is_warned_of() {
        let deny = json!({ "podSelector": {}, "policyTypes": ["Ingress"] });
        let of = |app| json!({ "podSelector": { "matchLabels": { "app": app } }, "ingress": [{ "ports": [{ "port": 80 }] }] });
        assert!(is_warned("shop", &[&deny]) && is_warned("shop", &[&of("web")]));
        assert!(!is_warned("shop2", &[&deny]) && !is_warned("shop", &[&of("db")]));
        assert!(!is_warned(
            "shop",
            &[&deny, &json!({ "podSelector": {}, "ingress": [{}] })]
        ));
        assert!(!is_warned(
            "shop",
            &[&json!({ "podSelector": {}, "policyTypes": ["Egress"] })]
        ));
    }
}
