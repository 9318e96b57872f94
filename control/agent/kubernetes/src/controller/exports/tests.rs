use std::sync::Arc;

use control_api::declared::Addresses;
use control_model::report::EndpointFact;
use serde_json::{Value, from_value};
use weft_agent_driver::NodePods;

use super::*;

/// Service shop/web with a named target port, and a slice that names four pods.
fn services() -> Services {
    let mut all = Services::default();
    add(
        &mut all,
        json!({ "name": "web", "annotations": { "weft.dev/policies": "closest" } }),
    );
    let endpoints = ["ready", "ending", "foreign", "claimed"].map(|uid| {
        json!({ "addresses": [], "targetRef": { "uid": uid }, "conditions": { "ready": uid != "ending" } })
    });
    let manifest = json!({
        "metadata": { "name": "web-x", "namespace": "shop", "labels": { SERVICE_NAME: "web" } },
        "addressType": "IPv4", "ports": [{ "name": "", "port": 8080 }], "endpoints": endpoints,
    });
    all.slices
        .known
        .extend([slice(&from_value(manifest).unwrap())]);
    all
}

fn add(all: &mut Services, mut metadata: Value) {
    metadata["namespace"] = json!("shop");
    let manifest = json!({ "metadata": metadata, "spec": { "ports": [{ "port": 80, "targetPort": "http" }] } });
    all.services
        .known
        .extend([service(&from_value(manifest).unwrap())]);
}

/// The exports where node n1 lists all four pods.
fn exports(all: &Services) -> BTreeMap<ServiceName, Export> {
    let (mut residents, mut listed) = (PodInventory::default(), NodePods::default());
    for (uid, namespace, node) in [
        ("ready", "shop", "n1"),
        ("ending", "shop", "n1"),
        ("foreign", "bank", "n1"),
        ("claimed", "shop", "n2"),
    ] {
        let pod = json!({ "metadata": { "uid": uid, "namespace": namespace, "labels": { "node": node } }, "spec": { "nodeName": node, "containers": [] } });
        residents.pods.insert(
            uid.to_owned(),
            Arc::new(PodFacts::of(&from_value(pod).unwrap())),
        );
        listed.endpoints.insert(
            uid.to_owned(),
            EndpointFact {
                addr6: "fd00::2".parse().unwrap(),
                addr4: None,
            },
        );
    }
    let (attached, open) = (
        [("n1".to_owned(), listed)].into(),
        ["shop".to_owned()].into(),
    );
    all.declare(
        &residents,
        &attached,
        Admission::new(&open),
        &mut Vec::new(),
    )
}

#[test]
fn backends_are_the_pods_of_the_own_namespace_that_their_own_node_lists() {
    let (_, export) = exports(&services()).pop_first().unwrap();
    let pods = export
        .pods
        .iter()
        .map(|it| (it.is_ready, it.ports.as_ref().unwrap()[0].target_port));
    assert_eq!(pods.collect::<Vec<_>>(), [(false, 8080), (true, 8080)]);
}

#[test]
fn a_service_whose_pods_node_has_never_reported_says_so() {
    let pod = json!({
        "metadata": { "uid": "ready", "namespace": "shop", "annotations": { "weft.dev/attach": "true" } },
        "spec": { "nodeName": "n1", "containers": [] },
    });
    let (mut residents, mut writes) = (PodInventory::default(), Vec::new());
    let facts = Arc::new(PodFacts::of(&from_value(pod).unwrap()));
    residents.pods.insert("ready".to_owned(), facts);
    residents.open = ["shop".to_owned()].into();
    services().declare(
        &residents,
        &AttachedPods::new(),
        Admission::new(&residents.open),
        &mut writes,
    );
    let is_event = |it: &Write| matches!(it.op, Op::Warn("NoNetManager", _));
    assert!(writes.iter().any(is_event), "{writes:?}");
}

#[test]
fn a_name_that_is_somebody_elses_is_left_alone() {
    let mut all = services();
    add(&mut all, json!({ "name": "web-closest" }));
    let addresses =
        json!({ "shop/kubernetes/web": { "Ok": [{ "policy": "closest", "addr6": "fd00::1" }] } });
    let mut writes = Vec::new();
    all.publish(&exports(&all), &from_value(addresses).unwrap(), &mut writes);
    let ops: Vec<_> = writes.into_iter().map(|it| it.op).collect();
    assert!(
        matches!(ops[..], [Op::Metadata(_), Op::Warn("NoName", _)]),
        "{ops:?}"
    );
}

#[test]
fn a_name_outlives_the_leads_and_goes_with_its_export() {
    let mut all = services();
    add(
        &mut all,
        json!({ "name": "web-closest", "labels": { NAME_OF: "web" } }),
    );
    let mut writes = Vec::new();
    all.publish(&exports(&all), &Addresses::new(), &mut writes);
    // It has no VIP yet, and says why.
    let warning = writes.pop().unwrap();
    assert!(matches!(warning.op, Op::Warn("NoLead", _)), "{warning:?}");
    assert_eq!(writes, []);
    all.publish(&BTreeMap::new(), &Addresses::new(), &mut writes);
    assert_eq!(
        writes,
        [all.services.known["shop/web-closest"]
            .object
            .write(Op::Delete)]
    );
}

/// The policies and the warnings of a Service with this annotation, these fields and one slice.
fn declared(policies: &str, mut spec: Value, endpoints: Value) -> (String, Vec<&'static str>) {
    spec["ports"] = json!([{ "port": 80 }]);
    let mut all = Services::default();
    let manifest = json!({ "spec": spec, "metadata": {
        "name": "web", "namespace": "shop", "annotations": { "weft.dev/policies": policies },
    }});
    all.services
        .known
        .extend([service(&from_value(manifest).unwrap())]);
    let manifest = json!({
        "metadata": { "name": "web-x", "namespace": "shop", "labels": { SERVICE_NAME: "web" } },
        "addressType": "IPv4", "endpoints": endpoints,
    });
    all.slices
        .known
        .extend([slice(&from_value(manifest).unwrap())]);
    let (_, export) = exports(&all).pop_first().unwrap();
    let mut names: Vec<_> = export.policies.iter().map(ToString::to_string).collect();
    names.sort();
    let (open, mut writes) = (["shop".to_owned()].into(), Vec::new());
    all.declare(
        &PodInventory::default(),
        &AttachedPods::new(),
        Admission::new(&open),
        &mut writes,
    );
    let reasons = writes.iter().filter_map(|it| match it.op {
        Op::Warn(reason, _) => Some(reason),
        _ => None,
    });
    (names.join(","), reasons.collect())
}

#[test]
fn kubernetes_own_fields_count_only_where_the_annotation_names_no_policy() {
    let both = json!({ "sessionAffinity": "ClientIP", "trafficDistribution": "PreferClose" });
    let zone = json!({ "trafficDistribution": "PreferSameZone" });
    for (annotated, spec, wanted) in [
        ("", json!({ "sessionAffinity": "None" }), ""),
        ("", json!({ "sessionAffinity": "ClientIP" }), "sticky"),
        ("", zone, "closest"),
        ("", both.clone(), "closest,sticky"),
        ("greenest", both.clone(), "greenest"),
        // Without policies, the export keeps the VIPs that it has.
        ("closet", both, ""),
    ] {
        assert_eq!(declared(annotated, spec, json!([])).0, wanted);
    }
}

#[test]
fn a_service_whose_backends_are_no_pods_says_so() {
    let address = json!({ "addresses": ["192.0.2.1"] });
    let pod = json!({ "addresses": ["192.0.2.2"], "targetRef": { "uid": "ready" } });
    let alias = json!({ "type": "ExternalName", "externalName": "db.example" });
    for (spec, endpoints, wanted) in [
        (json!({ "selector": { "app": "web" } }), json!([]), &[][..]),
        (alias, json!([]), &["NoForwarder"][..]),
        (json!({}), json!([]), &["NoSelector"][..]),
        (json!({}), json!([address]), &["NoSelector"][..]),
        (json!({}), json!([pod]), &["NotAttached"][..]),
    ] {
        assert_eq!(declared("balanced", spec, endpoints).1, wanted);
    }
}

#[test]
fn diagnose_names_a_service_whose_pods_were_annotated_after_their_start() {
    let pod = json!({ "spec": { "nodeName": "n1", "containers": [] }, "status": { "phase": "Running" },
        "metadata": { "uid": "ready", "namespace": "shop", "annotations": { "weft.dev/attach": "true" } } });
    let mut residents = PodInventory::default();
    let facts = PodFacts::of(&from_value(pod).unwrap());
    residents.pods.insert("ready".to_owned(), Arc::new(facts));
    let remedies = |node: &str| {
        let listed = NodePods {
            is_current: true,
            ..NodePods::default()
        };
        let attached = [(node.to_owned(), listed)].into();
        let (open, mut writes) = (["shop".to_owned()].into(), Vec::new());
        residents.review(&attached, "weft-system", &mut writes);
        services().declare(&residents, &attached, Admission::new(&open), &mut writes);
        let notices = writes.iter().filter_map(crate::controller::notice);
        Vec::from_iter(notices.map(|it| it.remedy))
    };
    assert_eq!(
        remedies("n1"),
        ["a pod gets one only at its start, so restart them"]
    );
    assert!(remedies("n2").is_empty(), "its own node has listed nothing");
}

#[test]
fn a_name_gets_endpoints_that_are_not_mirrored() {
    use kube::runtime::watcher::Event;

    let mut all = services();
    add(
        &mut all,
        json!({ "name": "web-closest", "labels": { NAME_OF: "web" } }),
    );
    let written = |all: &Services| {
        let addresses = json!({ "shop/kubernetes/web": { "Ok": [{ "policy": "closest", "addr6": "fd00::1" }] } });
        let mut writes = Vec::new();
        all.publish(&exports(all), &from_value(addresses).unwrap(), &mut writes);
        let write = writes
            .into_iter()
            .find(|it| it.object.kind == Kind::Endpoints);
        write.map(|it| it.op)
    };
    assert_eq!(written(&all), None, "the API may not be served");
    all.endpoints.take(Event::InitDone);
    let Some(Op::Apply(mut object)) = written(&all) else {
        panic!("no Endpoints are written");
    };
    assert_eq!(object["metadata"]["labels"][endpoints::SKIP_MIRROR], "true");
    assert_eq!(
        object["subsets"],
        json!([{ "addresses": [{ "ip": "fd00::1" }], "ports": [{ "name": "", "protocol": "TCP", "port": 80 }] }])
    );
    assert_eq!(Kind::Endpoints.resource().plural, "endpoints");
    object["metadata"]["namespace"] = json!("shop");
    all.endpoints
        .take(Event::Apply(from_value(object).unwrap()));
    assert_eq!(written(&all), None);
}

#[test]
fn a_policy_holds_for_a_pod_whose_node_has_not_spoken_to_this_agent() {
    let mut all = services();
    all.policies.mode = weft_agent_driver::kubernetes_config::NetworkPolicies::Enforce;
    let deny = json!({ "metadata": { "namespace": "shop" }, "spec": { "podSelector": { "matchLabels": { "node": "n2" } } } });
    all.policies.take(kube::runtime::watcher::Event::Apply(
        from_value(deny).unwrap(),
    ));
    assert_eq!(
        exports(&all).pop_first().unwrap().1.ingress,
        [[].into()].into()
    );
}

#[test]
fn a_renamed_port_keeps_its_backends_until_the_slice_follows() {
    let mut all = services();
    let web = all.services.known.get_mut("shop/web").unwrap();
    (web.backends, web.ports[0].0) = (Backends::Selector, "renamed".to_owned());
    let (_, export) = exports(&all).pop_first().unwrap();
    assert_eq!(export.pods[0].ports.as_ref().unwrap()[0].target_port, 8080);
}
