use netmanager_api::table::ingress;
use serde_json::{Value, from_value};

use super::*;

/// Service shop/web, which allows namespace bank. Its ports 80 and 81 lead to `http` (8080) and 8081 of two pods.
fn exported(mode: NetworkPolicies, specs: &Value) -> (Export, String) {
    let mut policies = Policies {
        mode,
        ..Policies::default()
    };
    let specs = specs
        .as_array()
        .unwrap()
        .iter()
        .map(|it| ("shop", it.clone()));
    for (name, (namespace, spec)) in specs.chain([("shop2", json!({}))]).enumerate() {
        let policy = json!({ "metadata": { "namespace": namespace, "name": name.to_string() }, "spec": spec });
        policies.take(Event::Apply(from_value(policy).unwrap()));
    }
    let pods = ["stable", "canary"].map(|track| {
        let pod = json!({ "metadata": { "namespace": "shop", "labels": { "track": track } },
            "spec": { "containers": [{ "name": "web", "ports": [{ "name": "http", "containerPort": 8080 }] }] } });
        PodFacts::of(&from_value(pod).unwrap())
    });
    let port = |port: u16| {
        super::super::port(
            &from_value(json!({ "port": port, "targetPort": port + 8_000 })).unwrap(),
        )
        .unwrap()
        .1
    };
    let mut export = Export {
        ports: [80, 81].map(port).into(),
        namespaces: ["bank".parse().unwrap()].into(),
        ..Export::default()
    };
    let backends = [0, 1].map(|it| ServingPod {
        facts: &pods[it],
        address: Some(Ipv6Addr::from_bits(it as u128)),
        ports: export.ports.clone(),
    });
    let events = policies.apply(
        &pods[0].object,
        &mut export,
        &backends,
        &PodInventory::default(),
    );
    (export, format!("{events:?}"))
}

/// The stable pod's ports for: shop's pod with `app=front`, another of shop, bank's with `app=front`, and a host.
fn admitted(export: &Export) -> String {
    let policies = export.policies_of(Ipv6Addr::from_bits(0));
    let ports = [
        ("shop", "front"),
        ("shop", "other"),
        ("bank", "front"),
        ("", ""),
    ]
    .map(|(namespace, app)| {
        let labels = [("app".to_owned(), app.to_owned())].into();
        match ingress::admitted(&policies, namespace, Some(&labels)) {
            None => "all".to_owned(),
            Some(ports) if ports.is_empty() => "-".to_owned(),
            Some(ports) => Vec::from_iter(ports.iter().map(|it| it.1.to_string())).join(","),
        }
    });
    ports.join(" ")
}

#[test]
fn a_pod_admits_the_callers_that_its_own_policies_admit() {
    let front = json!({ "matchLabels": { "app": "front" } });
    let bank = json!({ "matchLabels": { "kubernetes.io/metadata.name": "bank" } });
    let trusted =
        json!({ "matchExpressions": [{ "key": "untrusted", "operator": "DoesNotExist" }] });
    let from = |peers: Value| json!([{ "ingress": [{ "from": peers }] }]);
    let on = |port: Value| json!([{ "ingress": [{ "ports": [port] }] }]);
    for (specs, wanted, event) in [
        (json!([]), "all all all all", "[]"),
        (
            json!([{ "policyTypes": ["Egress"] }]),
            "all all all all",
            "[]",
        ),
        (json!([{}, { "ingress": [{}] }]), "all all all all", "[]"),
        (json!([{ "podSelector": front }]), "all all all all", "[]"),
        (json!([{}]), "- - - -", "admit nobody"),
        (
            from(json!([{ "podSelector": front }])),
            "all - - -",
            "namespace shop with app=front",
        ),
        (
            from(json!([{ "namespaceSelector": bank }])),
            "- - all -",
            "namespace bank",
        ),
        (
            from(json!([{ "namespaceSelector": trusted }])),
            "- - - -",
            "nobody",
        ),
        (
            from(json!([{ "namespaceSelector": {}, "podSelector": front }])),
            "all - all -",
            "Enforced",
        ),
        (
            from(json!([{ "namespaceSelector": bank }, { "podSelector": {} }])),
            "all all all -",
            "Enforced",
        ),
        (
            from(json!([{ "ipBlock": { "cidr": "10.0.0.0/8" } }])),
            "- - - -",
            "an ipBlock of NetworkPolicy 0",
        ),
        (on(json!({ "port": 80 })), "- - - -", "nobody"),
        (
            on(json!({ "port": "http" })),
            "80 80 80 80",
            "on port 80/TCP",
        ),
        (
            on(json!({ "port": 8081, "endPort": 9000 })),
            "81 81 81 81",
            "81/TCP",
        ),
        (on(json!({ "protocol": "UDP" })), "- - - -", "nobody"),
        (
            json!([{ "podSelector": { "matchLabels": { "track": "canary" } } }]),
            "all all all all",
            "some of its pods in this cluster admit nobody",
        ),
        (
            from(
                (0..1_000)
                    .map(
                        |it| json!({ "podSelector": { "matchLabels": { "app": it.to_string() } } }),
                    )
                    .collect(),
            ),
            "- - - -",
            "exceed 64 KiB",
        ),
    ] {
        let (export, events) = exported(NetworkPolicies::Enforce, &specs);
        assert_eq!(admitted(&export), wanted, "{specs}");
        assert!(events.contains(event), "{specs}: {events}");
    }
}

#[test]
fn an_upgraded_installation_keeps_its_callers_and_warns() {
    let (export, events) = exported(NetworkPolicies::Warn, &json!([{}]));
    assert_eq!(admitted(&export), "all all all all");
    assert!(events.contains("NetworkPolicyBypassed"), "{events}");
}

#[test]
fn a_default_deny_closes_the_pods_of_a_goal_or_is_named() {
    let service: ServiceName = "shop/site/web".parse().unwrap();
    let object = json!({ "metadata": { "namespace": "shop", "name": "deny", "labels": crate::manifest::labels(&service) } });
    let mut residents = PodInventory::default();
    residents.pods.insert(
        String::new(),
        PodFacts::of(&from_value(object.clone()).unwrap()).into(),
    );
    for (mode, is_closed) in [
        (NetworkPolicies::Enforce, false),
        (NetworkPolicies::EnforceAll, true),
    ] {
        let (mut policies, mut writes) = (
            Policies {
                mode,
                ..Policies::default()
            },
            Vec::new(),
        );
        policies.take(Event::Apply(from_value(object.clone()).unwrap()));
        let enforced = policies.of_goals(
            &residents,
            &AttachedPods::new(),
            &Addresses::new(),
            &mut writes,
        );
        assert_eq!(enforced.contains_key(&service), is_closed);
        assert_eq!(
            format!("{writes:?}").contains("NetworkPolicyBypassed"),
            !is_closed
        );
    }
}
