use std::time::Duration;

use control_model::{goal::Protocol, publish::PortStatus};
use serde_json::{Value, json};

use super::{objects::LINGER, *};
use crate::cluster::{hosts::Machine, namespaces::Scope};

fn publication(port: u16) -> Publication {
    Publication {
        reach: Default::default(),
        restricted_vips: Vec::new(),
        service: "shop/site/web".to_owned(),
        protocol: Protocol::Tcp,
        port,
        vips: vec!["fd00::7".parse().unwrap(), "10.25.0.7".parse().unwrap()],
        vip_port: 80,
    }
}

/// An API server with IPv4 Services, and the objects that the agent sees of it.
#[derive(Default)]
struct FakeCluster(PortObjects);

impl FakeCluster {
    fn writes(&mut self, wanted: &[Publication]) -> Vec<Write> {
        self.0.writes(wanted, &["shop".to_owned()].into())
    }

    fn store(&mut self, mut object: Value) {
        object["metadata"]["namespace"] = json!("shop");
        object["metadata"]["uid"] = json!("uid");
        if object["kind"] == "EndpointSlice" {
            let event = Event::Apply(serde_json::from_value(object).unwrap());
            return self.0.slices.take(event, objects::slice);
        }
        object["spec"]["ipFamilies"] = json!(["IPv4"]);
        for port in object["spec"]["ports"].as_array_mut().unwrap() {
            port["nodePort"] = json!(port["nodePort"].as_u64().unwrap_or(31_111));
        }
        let event = Event::Apply(serde_json::from_value(object).unwrap());
        self.0.services.take(event, objects::service);
    }

    /// Applies one round of writes, and returns the objects.
    fn apply(&mut self, wanted: &[Publication]) -> Vec<Value> {
        let applied = self.writes(wanted).into_iter().map(|write| match write.op {
            Op::Apply(object) => object,
            other => panic!("{other:?}"),
        });
        let applied: Vec<_> = applied.collect();
        applied.iter().for_each(|it| self.store(it.clone()));
        applied
    }

    fn statuses(&self, wanted: &[Publication]) -> Vec<PortStatus> {
        let machine = Machine {
            addresses: vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()],
            ..Machine::default()
        };
        let machines = [("n1".to_owned(), machine)].into();
        let mut hosts = self.0.hosts(wanted, &["shop".to_owned()].into(), machines);
        hosts.remove("n1").unwrap().ports
    }
}

#[test]
fn a_port_is_open_once_its_service_leads_to_the_vip() {
    let (mut cluster, wanted) = (
        FakeCluster::default(),
        [publication(443), publication(30_080)],
    );
    let services = cluster.apply(&wanted);
    assert_eq!(cluster.statuses(&wanted), []);
    let slices = cluster.apply(&wanted);
    insta::assert_json_snapshot!([&services, &slices]);
    assert_eq!(cluster.writes(&wanted), []);
    assert_eq!(cluster.statuses(&wanted), []);
    for result in [Err("no answer".to_owned()), Ok(())] {
        let due = cluster
            .0
            .due_probes(&wanted, &["shop".to_owned()].into(), &Machines::new());
        cluster
            .0
            .probes
            .extend(due.into_keys().map(|it| (it, result.clone())));
        assert_eq!(
            cluster.statuses(&wanted)[0].error,
            result.err().unwrap_or_default()
        );
    }
    let addresses = |cluster: &FakeCluster| {
        let statuses = cluster.statuses(&wanted).into_iter();
        statuses.flat_map(|it| it.addresses).collect::<Vec<_>>()
    };
    assert_eq!(addresses(&cluster), ["192.0.2.1:31111", "192.0.2.1:30080"]);

    let mut balanced = services[0].clone();
    balanced["status"] = json!({ "loadBalancer": { "ingress": [{ "hostname": "lb.example" }] } });
    cluster.store(balanced.clone());
    assert_eq!(addresses(&cluster), ["lb.example:443", "192.0.2.1:30080"]);

    // Without masquerading, the datapath would drop every packet.
    balanced["spec"]["externalTrafficPolicy"] = json!("Local");
    cluster.store(balanced);
    assert_eq!(addresses(&cluster), ["192.0.2.1:30080"]);
    assert_eq!(cluster.apply(&wanted), services[..1]);
}

#[test]
fn a_closed_port_loses_its_endpoint_at_once_and_its_address_only_later() {
    let (mut cluster, wanted) = (FakeCluster::default(), [publication(30_080)]);
    cluster.apply(&wanted);
    cluster.apply(&wanted);
    let mut deletions = |wanted: &[Publication]| {
        let writes = cluster.writes(wanted).into_iter();
        let deletions = writes.filter(|it| it.op == Op::Delete);
        deletions
            .map(|it| (it.object.kind, it.delay))
            .collect::<Vec<_>>()
    };
    let slice = (Kind::EndpointSlice, Duration::ZERO);
    assert_eq!(deletions(&[]), [slice, (Kind::Service, LINGER)]);
    let successor = Publication {
        service: "shop/site/other".to_owned(),
        ..publication(30_080)
    };
    assert_eq!(
        deletions(&[successor]),
        [slice, (Kind::Service, Duration::ZERO)]
    );
}

#[test]
fn the_ports_of_a_namespace_that_closes_are_removed_where_the_agent_may() {
    let (mut cluster, wanted) = (FakeCluster::default(), [publication(30_080)]);
    cluster.apply(&wanted);
    cluster.apply(&wanted);
    for (scope, deletions) in [(Scope::List, 0), (Scope::Selector, 2)] {
        let none = OpenNamespaces {
            scope,
            ..OpenNamespaces::default()
        };
        let writes = cluster.0.writes(&wanted, &none).into_iter();
        assert_eq!(writes.filter(|it| it.op == Op::Delete).count(), deletions);
    }
}

#[test]
fn a_port_that_cannot_open_has_the_reason() {
    let (mut cluster, wanted) = (FakeCluster::default(), [publication(30_080)]);
    let refused = cluster.writes(&wanted).remove(0).object;
    let taken = "provided port is already allocated";
    let error = crate::api::writes::WriteError::Other(taken.to_owned());
    cluster.0.note(vec![(refused, Err(error))]);
    assert_eq!(cluster.statuses(&wanted)[0].error, taken);

    let mut only6 = wanted.clone();
    only6[0].vips.truncate(1);
    cluster.apply(&only6);
    assert!(cluster.statuses(&only6)[0].error.contains("only IPv4"));

    let mut closed = wanted;
    closed[0].service = "bank/site/web".to_owned();
    assert!(cluster.writes(&closed).iter().all(|it| it.op == Op::Delete));
    assert!(
        cluster.statuses(&closed)[0]
            .error
            .contains("value namespaces")
    );
}
