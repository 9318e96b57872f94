//! Generated policies, pods and ports against the rules of the NetworkPolicy API, written out on the objects' JSON.

use std::{collections::BTreeMap, net::Ipv6Addr, sync::Arc};

use netmanager_api::table::Table;
use proptest::{collection, option, prelude::*, sample::select};
use serde_json::{Value, from_value};

use super::{super::cached, *};

/// The callers are in the first. Each has one service.
const NAMESPACES: [&str; 2] = ["shop", "bank"];
/// The services' ports, and those of their pods.
const PORTS: [(&str, u16, u16); 3] = [("TCP", 80, 8080), ("TCP", 81, 8082), ("UDP", 53, 8080)];

type Labels = BTreeMap<String, String>;

#[derive(Clone, Debug)]
struct Pod {
    labels: Labels,
    /// Its container's TCP port named `http`.
    http: Option<u16>,
}

fn labels() -> impl Strategy<Value = Labels> {
    let word = |words: &'static [&'static str]| select(words).prop_map(str::to_owned);
    collection::btree_map(word(&["app", "tier"]), word(&["a", "b"]), 0..=2)
}

fn selectors() -> impl Strategy<Value = Value> {
    let operator = select(&["In", "NotIn", "Exists", "DoesNotExist"][..]);
    let term = (
        select(&["app", "tier"][..]),
        operator,
        select(vec![vec!["a"], vec!["b"], vec!["a", "b"]]),
    );
    let term = term.prop_map(|(key, operator, values)| match operator.ends_with("In") {
        true => json!({ "key": key, "operator": operator, "values": values }),
        false => json!({ "key": key, "operator": operator }),
    });
    prop_oneof![
        Just(json!({})),
        labels().prop_map(|it| json!({ "matchLabels": it })),
        collection::vec(term, 1..=2).prop_map(|it| json!({ "matchExpressions": it })),
    ]
}

fn policies() -> impl Strategy<Value = Value> {
    let peer = prop_oneof![
        selectors().prop_map(|it| json!({ "podSelector": it })),
        selectors().prop_map(|it| json!({ "namespaceSelector": it })),
        (selectors(), selectors())
            .prop_map(|it| json!({ "namespaceSelector": it.0, "podSelector": it.1 })),
    ];
    let number = select(vec![
        json!({}),
        json!({ "port": 80 }),
        json!({ "port": 8080 }),
        json!({ "port": 8081, "endPort": 8082 }),
        json!({ "port": "http" }),
    ]);
    let port = (number, option::of(select(&["TCP", "UDP", "SCTP"][..]))).prop_map(
        |(mut port, protocol)| {
            port["protocol"] = json!(protocol);
            port
        },
    );
    let rule = (
        option::of(collection::vec(peer, 0..=2)),
        option::of(collection::vec(port, 0..=2)),
    );
    let rules = collection::vec(
        rule.prop_map(|it| json!({ "to": it.0, "ports": it.1 })),
        0..=2,
    );
    let types = select(vec![
        vec!["Egress"],
        vec!["Ingress", "Egress"],
        vec!["Ingress"],
    ]);
    (select(&NAMESPACES[..]), selectors(), types, rules).prop_map(|(namespace, pods, types, rules)| {
        json!({ "metadata": { "namespace": namespace, "name": "a" }, "spec": { "podSelector": pods, "policyTypes": types, "egress": rules } })
    })
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], |it| it)
}

fn selects(selector: &Value, labels: &Labels) -> bool {
    let mut wanted = selector["matchLabels"].as_object().into_iter().flatten();
    wanted.all(|(key, value)| labels.get(key).is_some_and(|it| value == it))
        && items(&selector["matchExpressions"]).iter().all(|term| {
            let value = labels.get(term["key"].as_str().unwrap());
            let is_listed = value.is_some_and(|it| items(&term["values"]).contains(&json!(it)));
            match term["operator"].as_str().unwrap() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => value.is_some(),
                _ => value.is_none(),
            }
        })
}

/// Kubernetes' verdict on a call from a pod of the first namespace to a pod's own port.
fn allows(
    policies: &[Value],
    from: &Labels,
    (namespace, namespace_labels, to): (&str, &Labels, &Pod),
    (protocol, port): (&str, u16),
) -> bool {
    let own = policies
        .iter()
        .filter(|it| it["metadata"]["namespace"] == NAMESPACES[0])
        .map(|it| &it["spec"]);
    let isolating = Vec::from_iter(own.filter(|it| {
        items(&it["policyTypes"]).contains(&json!("Egress")) && selects(&it["podSelector"], from)
    }));
    let is_peer = |peer: &Value| {
        selects(&peer["podSelector"], &to.labels)
            && match &peer["namespaceSelector"] {
                Value::Null => namespace == NAMESPACES[0],
                selector => selects(selector, namespace_labels),
            }
    };
    let is_port = |it: &Value| {
        it["protocol"].as_str().unwrap_or("TCP") == protocol
            && match it["port"].as_u64() {
                Some(first) => {
                    (first..=it["endPort"].as_u64().unwrap_or(first)).contains(&port.into())
                }
                None => it["port"].is_null() || protocol == "TCP" && to.http == Some(port),
            }
    };
    let mut rules = isolating.iter().flat_map(|it| items(&it["egress"]));
    isolating.is_empty()
        || rules.any(|rule| {
            let (peers, ports) = (items(&rule["to"]), items(&rule["ports"]));
            (peers.is_empty() || peers.iter().any(is_peer))
                && (ports.is_empty() || ports.iter().any(is_port))
        })
}

fn address(service: usize, pod: usize) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 1, 2, 0, 0, 0, service as u16, pod as u16)
}

fn protocol(name: &str) -> Protocol {
    from_value(json!(name)).unwrap()
}

fn service_name(at: usize) -> String {
    format!("{}/web/web", NAMESPACES[at])
}

/// Each service has two pods.
fn table() -> Table {
    let services = [0, 1].map(|at| {
        let ports = PORTS.map(|it| json!({ "protocol": it.0, "port": it.1, "target_port": it.2 }));
        let backends = [0, 1].map(|it| json!({ "instance": it, "epoch": 1, "node": 1, "addr6": address(at, it), "addr4": null, "state": netmanager_api::table::BackendState::Ready }));
        json!({ "name": service_name(at), "number": at, "ports": ports, "vips": [], "backends": backends, "callers": { "namespaces": [NAMESPACES[0]] } })
    });
    let mesh = json!({ "prefix6": "fd00:1:2::/48", "prefix4": "10.16.0.0/12", "seed": 1 });
    let node = json!({ "number": 1, "blocks4": [], "carbon_g_kwh": null });
    from_value(json!({ "revision": { "incarnation": 0, "index": 1 }, "mesh": mesh, "node": node, "peers": [], "services": services })).unwrap()
}

fn read(policies: &[Value]) -> EgressPolicies {
    let mut read = EgressPolicies::default();
    for (_, it) in policies
        .iter()
        .map(|it| cached(&from_value(it.clone()).unwrap()))
    {
        let policy = it.egress.map(|rules| EgressPolicy {
            pods: it.pods,
            rules,
        });
        read.policies
            .entry(it.object.namespace)
            .or_default()
            .extend(policy);
    }
    read
}

/// Weft's verdict on a call from a pod with these labels to a VIP's port that leads to this pod.
fn passes(
    read: &EgressPolicies,
    from: &Labels,
    (service, pod): (usize, usize),
    (name, port): (&str, u16),
) -> bool {
    let residents = [(
        NAMESPACES[0].to_owned(),
        [("uid".to_owned(), Arc::new(from.clone()))].into(),
    )]
    .into();
    let verdicts = read
        .verdicts(&table(), Some(&residents))
        .unwrap_or_default();
    let ports = verdicts.ports(
        (NAMESPACES[0], "uid"),
        &service_name(service),
        address(service, pod),
    );
    ports
        .as_ref()
        .is_none_or(|it| it.contains(&(protocol(name), port)))
}

proptest! {
    #[test]
    fn a_local_pod_gets_the_verdicts_of_kubernetes_and_a_remote_one_no_more(
        policies in collection::vec(policies(), 0..=3),
        from in labels(),
        namespaces in [labels(), labels()],
        pods in collection::vec((labels(), option::of(select(&[8080_u16, 8082][..]))).prop_map(|(labels, http)| Pod { labels, http }), 4),
    ) {
        let mut remote = read(&policies);
        remote.namespaces = NAMESPACES.iter().zip(&namespaces).map(|it| (it.0.to_string(), Arc::new(it.1.clone()))).collect();
        let mut local = remote.clone();
        for (at, pod) in pods.iter().enumerate() {
            let named_ports = pod.http.iter().map(|it| ((Protocol::Tcp, "http".to_owned()), *it)).collect();
            local.pods.insert(address(at / 2, at % 2), LocalPod { labels: Arc::new(pod.labels.clone()), named_ports });
        }
        for (at, pod) in pods.iter().enumerate() {
            for (protocol, port, target) in PORTS {
                let wanted = allows(&policies, &from, (NAMESPACES[at / 2], &namespaces[at / 2], pod), (protocol, target));
                prop_assert_eq!(passes(&local, &from, (at / 2, at % 2), (protocol, port)), wanted, "pod {}, port {}", at, port);
                prop_assert!(wanted || !passes(&remote, &from, (at / 2, at % 2), (protocol, port)));
            }
        }
    }
}

#[test]
fn an_ip_block_admits_vips_only_if_it_holds_a_whole_range_of_the_mesh() {
    for (block, wanted) in [
        (json!({ "cidr": "0.0.0.0/0" }), true),
        (json!({ "cidr": "fd00::/8" }), true),
        (
            json!({ "cidr": "0.0.0.0/0", "except": ["192.168.0.0/16"] }),
            true,
        ),
        (
            json!({ "cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"] }),
            false,
        ),
        (json!({ "cidr": "10.24.0.0/16" }), false),
    ] {
        let spec = json!({ "podSelector": {}, "policyTypes": ["Egress"], "egress": [{ "to": [{ "ipBlock": block }] }] });
        let read = read(&[
            json!({ "metadata": { "namespace": NAMESPACES[0], "name": "a" }, "spec": spec }),
        ]);
        assert_eq!(
            passes(&read, &Labels::new(), (1, 0), ("TCP", 80)),
            wanted,
            "{block}"
        );
    }
}
