//! A small Knowledge Base for unit tests. The `clusters` crate includes this file too.

use std::net::{IpAddr, Ipv4Addr};

use control_model::{
    facts::ClusterFacts,
    goal::Tier,
    name::Name,
    report::{NodeReport, Report},
};
use control_state::{
    base::KnowledgeBase,
    command::{Batch, Command},
    meta::Mesh,
};

pub(crate) fn edge() -> Name {
    "edge".parse().unwrap()
}

pub(crate) fn apply(base: &mut KnowledgeBase, command: Command) {
    let batch = Batch {
        log_time_ms: 1_000,
        commands: vec![command],
    };
    let outcomes = base.apply(base.meta().index() + 1, &batch);
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

pub(crate) fn report(base: &mut KnowledgeBase, nodes: &[&str], rtt_us: u32) {
    let node = |name: &&str| {
        let node = NodeReport {
            ready: true,
            cpu_milli: 1_000,
            memory_bytes: 1 << 30,
            public_key: format!("key of {name}"),
            underlay: vec![IpAddr::V4(Ipv4Addr::LOCALHOST)],
            rtt_us: [(9, rtt_us)].into(),
            ..NodeReport::default()
        };
        ((*name).to_owned(), node)
    };
    let report = Report {
        nodes: nodes.iter().map(node).collect(),
        instances: Vec::new(),
    };
    let command = Command::Report {
        cluster: edge(),
        session: 1,
        report: Box::new(report),
    };
    apply(base, command);
}

pub(crate) fn base() -> KnowledgeBase {
    let mut base = KnowledgeBase::default();
    let mesh = Mesh {
        name: "demo".to_owned(),
        prefix6: "fd00:1:2::/48".parse().unwrap(),
        prefix4: None,
        seed: 1,
        incarnation: 0,
        lease_ms: 10_000,
    };
    apply(&mut base, Command::InitMesh(mesh));
    let level = control_model::feature::LEVEL;
    apply(&mut base, Command::RaiseLevel { level });
    let facts = ClusterFacts::new(Tier::Edge, "de");
    let command = Command::RegisterCluster {
        cluster: edge(),
        session: 1,
        facts: Box::new(facts),
        term: 0,
    };
    apply(&mut base, command);
    base
}
