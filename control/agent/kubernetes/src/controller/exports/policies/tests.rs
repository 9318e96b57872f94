use netmanager_api::table::Callers;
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
    let backends = pods.each_ref().map(|it| (it, export.ports.clone()));
    let events = policies.apply(
        &pods[0].object,
        &mut export,
        &backends,
        &PodInventory::default(),
    );
    (export, format!("{events:?}"))
}

/// The ports of: shop's pod with `app=front`, another of shop, bank's with `app=front`, and a host.
fn admitted(export: &Export) -> String {
    let isolation = Callers::default().isolated(&export.ingress).isolation;
    let ports = [
        ("shop", "front"),
        ("shop", "other"),
        ("bank", "front"),
        ("", ""),
    ]
    .map(|(namespace, app)| {
        let labels = [("app".to_owned(), app.to_owned())].into();
        match isolation
            .as_ref()
            .and_then(|it| it.ports(namespace, Some(&labels)))
        {
            None => "all".to_owned(),
            Some(ports) if ports.is_empty() => "-".to_owned(),
            Some(ports) => Vec::from_iter(ports.iter().map(|it| it.1.to_string())).join(","),
        }
    });
    ports.join(" ")
}

#[test]
fn vips_admit_the_callers_that_the_policies_of_all_pods_admit() {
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
            "- - - -",
            "different NetworkPolicies",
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
