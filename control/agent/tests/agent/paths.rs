//! Candidates, suspects and relays on their way between nodes and leads.

use std::{collections::BTreeMap, net::SocketAddr};

use control_api::stream::{FromAgent, ToAgent, Welcome};
use control_model::goal::Writers;
use netmanager_api::{
    conditions::{Conditions, NodeCandidates},
    stream::{FromNode, Measured, NodeTraffic},
    table::Peer,
};
use serde_json::{from_value, json};

use crate::{
    LEASE, Running, attached, bring_up, empty_service,
    fake::{AgentStream, FakeNode, soon, welcome},
    id, ready_node, revision, table,
};

/// The tables of n1 and n2; n1 has n2 and node 9 as peers.
fn tables() -> ToAgent {
    let mut first = table(12, 1);
    first.peers.extend([2, 9].map(|number| Peer {
        number,
        name: format!("any/n{number}"),
        public_key: "a2V5".to_owned(),
        ..Peer::default()
    }));
    let both = [("n1".to_owned(), first), ("n2".to_owned(), table(12, 2))];
    ToAgent::Tables(BTreeMap::from(both))
}

fn at(last: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, last], 51_900))
}

fn candidates(node: u32, addresses: &[SocketAddr]) -> NodeCandidates {
    NodeCandidates {
        node,
        public_key: "a2V5".to_owned(),
        addresses: addresses.to_vec(),
        silent_peers: Vec::new(),
        suspects: Vec::new(),
    }
}

async fn found(node: &FakeNode, address: SocketAddr) {
    let measured = Measured {
        candidates: vec![address],
        ..Measured::default()
    };
    node.say(FromNode::Measured(measured)).await;
}

async fn lead_hears(stream: &mut AgentStream, want: &[NodeCandidates]) {
    let has_them = |message| match message {
        FromAgent::Conditions(conditions) => (conditions.candidates == want).then_some(()),
        _ => None,
    };
    stream.next("the candidates", has_them).await;
}

#[tokio::test]
async fn a_node_reports_only_suspects_that_it_may_call() {
    let (authority, mut lead, agent) = Running::with_lead().await;
    let (mut stream, mut node) =
        bring_up(&authority, &agent, &mut lead, Writers::Many, LEASE).await;
    let backends = [0, 1, 2].map(|it| json!({ "instance": it, "epoch": 1, "node": 9, "addr6": format!("fd00::{it}"), "state": "ready" }));
    let mut callee = empty_service("a/b/linked".to_owned(), 5);
    callee.backends = from_value(json!(backends)).unwrap();
    let suspects = vec![callee.backends[0].addr6, callee.backends[1].addr6];
    let mut linked = table(12, 1);
    linked.services.push(callee);
    stream
        .say(ToAgent::Tables([("n1".to_owned(), linked)].into()))
        .await;
    assert_eq!(node.table().await, Some(revision(12)));
    let rows = [
        ("a/b/linked", 1, "ejection", "silent"),
        ("a/b/linked", 0, "spill", "suspect"),
        ("a/b/linked", 2, "spill", "slow"),
        ("a/b/other", 2, "ejection", "silent"),
    ];
    let rows = rows.map(|(service, instance, field, reason)| {
        let instance = json!({ "service": service, "instance": instance, "epoch": 1 });
        json!({ "instance": instance, "responses": {}, "milli_flows_s": 0, "waiting": 0, field: reason })
    });
    let measured = Measured {
        candidates: vec![at(1)],
        traffic: Some(NodeTraffic {
            backends: from_value(json!(rows)).unwrap(),
            ..NodeTraffic::default()
        }),
        ..Measured::default()
    };
    node.say(FromNode::Measured(measured)).await;
    let want = NodeCandidates {
        suspects,
        ..candidates(1, &[at(1)])
    };
    lead_hears(&mut stream, &[want]).await;
    agent.end().await;
}

#[tokio::test]
async fn an_instance_that_another_cluster_suspects_is_probed_once() {
    let (authority, mut lead, agent) = Running::with_lead().await;
    let (stream, _node) = bring_up(&authority, &agent, &mut lead, Writers::Many, LEASE).await;
    let FromNode::Endpoints { endpoints } = attached(1) else {
        unreachable!()
    };
    let mut mesh = Conditions::default();
    mesh.candidates.push(NodeCandidates {
        suspects: vec![endpoints[0].addr6],
        ..candidates(9, &[at(9)])
    });
    stream.say(ToAgent::Conditions(mesh)).await;
    let mut probed = agent.driver.probed_early.subscribe();
    soon("a probe", probed.wait_for(|it| !it.is_empty()))
        .await
        .unwrap();
    agent.end().await;
    assert_eq!(*probed.borrow(), [id(1)]);
}

#[tokio::test]
async fn candidates_and_relays_travel_to_the_leads_and_within_the_cluster_without_leads() {
    let (authority, mut lead, agent) = Running::with_lead().await;
    let mut stream = lead.stream().await;
    let welcome = Welcome {
        relays: true,
        ..welcome(7, LEASE)
    };
    stream.say(ToAgent::Welcome(welcome)).await;
    lead_hears(&mut stream, &[]).await;
    let mesh = Conditions {
        candidates: vec![candidates(8, &[at(8)]), candidates(9, &[at(9)])],
        relays: Some(vec!["relay.example.com:443".to_owned()]),
        ..Conditions::default()
    };
    stream.say(ToAgent::Conditions(mesh)).await;
    stream.say(tables()).await;
    let second = ready_node(&authority, agent.address, "n2", 12).await;
    let mut first = ready_node(&authority, agent.address, "n1", 12).await;

    let has_peers = |it: &Conditions| (!it.candidates.is_empty()).then(|| it.clone());
    let heard = first.conditions(has_peers).await;
    assert_eq!(heard.candidates, [candidates(9, &[at(9)])]);
    let relays = ["relay.example.com:443".to_owned(), lead.address.to_string()];
    assert_eq!(heard.relays.unwrap(), relays);

    for last in [2, 3] {
        found(&second, at(last)).await;
        lead_hears(&mut stream, &[candidates(2, &[at(last)])]).await;
    }
    let external = BTreeMap::from([("n2".to_owned(), vec![at(100).ip()])]);
    agent.driver.external_ips.send_replace(external);
    lead_hears(&mut stream, &[candidates(2, &[at(100), at(3)])]).await;

    lead.die(stream).await;
    found(&second, at(4)).await;
    let moved = candidates(2, &[at(100), at(4)]);
    let has_moved = |it: &Conditions| it.candidates.contains(&moved).then(|| it.relays.clone());
    assert_eq!(first.conditions(has_moved).await.unwrap(), relays);
    agent.end().await;
}
