//! Candidates and relays on their way between nodes and leads.

use std::{collections::BTreeMap, net::SocketAddr};

use control_api::stream::{FromAgent, ToAgent, Welcome};
use netmanager_api::{
    conditions::{Conditions, NodeCandidates},
    stream::{FromNode, Measured},
    table::Peer,
};

use crate::{
    LEASE, Running,
    fake::{AgentStream, FakeNode, welcome},
    ready_node, table,
};

/// The tables of n1 and n2; n1 has n2 and node 9 as peers.
fn tables() -> ToAgent {
    let mut first = table(12, 1);
    first.peers.extend([2, 9].map(|number| Peer {
        number,
        name: format!("any/n{number}"),
        public_key: "a2V5".to_owned(),
        endpoint: None,
        blocks4: Vec::new(),
        carbon_g_kwh: None,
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
        FromAgent::Conditions(told) => (told.candidates == want).then_some(()),
        _ => None,
    };
    stream.next("the candidates", has_them).await;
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
    let second = ready_node(&authority, agent.door, "n2", 12).await;
    let mut first = ready_node(&authority, agent.door, "n1", 12).await;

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
