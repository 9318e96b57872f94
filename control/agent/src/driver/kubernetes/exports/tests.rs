use std::sync::Arc;

use control_core::report::EndpointFact;
use serde_json::from_value;

use super::{super::attach::PodFacts, *};
use crate::driver::NodePods;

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
    let said = json!({
        "metadata": { "name": "web-x", "namespace": "shop", "labels": { SERVICE_NAME: "web" } },
        "addressType": "IPv4", "ports": [{ "name": "", "port": 8080 }], "endpoints": endpoints,
    });
    all.slices.known.extend([slice(&from_value(said).unwrap())]);
    all
}

fn add(all: &mut Services, mut metadata: Value) {
    metadata["namespace"] = json!("shop");
    let said = json!({ "metadata": metadata, "spec": { "ports": [{ "port": 80, "targetPort": "http" }] } });
    all.services
        .known
        .extend([service(&from_value(said).unwrap())]);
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
        let pod = json!({ "metadata": { "uid": uid, "namespace": namespace }, "spec": { "nodeName": node, "containers": [] } });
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
    assert_eq!(writes, []);
    all.publish(&BTreeMap::new(), &Addresses::new(), &mut writes);
    assert_eq!(
        writes,
        [all.services.known["shop/web-closest"]
            .object
            .write(Op::Delete)]
    );
}
