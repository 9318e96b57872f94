//! The check of new flows from the tunnel, with the rules that the daemon makes of a table.

use std::net::IpAddr;

use ebpf_common::{
    addr::{NODE_ENDPOINT, Policy},
    reason::Reason,
};
use netmanager_api::table::{Admitted, Peer, Protocol, Served};
use weft_netmanager::{admission::Rules, plan::PodEndpoint};
use weft_tests::{
    mesh::service::table,
    program::{
        DROPPED,
        packet::{ACK, FIN, PSH, Packet, RST, SYN},
        stage::{
            CLIENT, Family, NODE, PORT, REMOTE_BACKEND, REMOTE_NODE, Stage, TARGET,
            endpoint_address, vip_address,
        },
    },
};

use crate::error::error;

const SERVICE: &str = "default/shop/orders";
/// The local endpoint that is the service's instance.
const BACKEND: u32 = 3;
/// A local endpoint that belongs to no service.
const BYSTANDER: u32 = 4;
const UDP_TARGET: u16 = 5353;
/// Another node in the cluster of [`REMOTE_NODE`].
const SIBLING: u32 = 8;
/// A peer in another cluster.
const STRANGER: u32 = 9;
/// A node that the table lacks.
const UNKNOWN: u32 = 10;

/// The service, which these clusters may call at TCP [`TARGET`] and [`UDP_TARGET`].
fn served(clusters: &[&str]) -> Served {
    Served {
        name: SERVICE.to_owned(),
        pods: [].into(),
        admits: vec![Admitted {
            clusters: clusters.iter().map(ToString::to_string).collect(),
            ports: Some([(Protocol::Tcp, TARGET), (Protocol::Udp, UDP_TARGET)].into()),
        }],
    }
}

fn follow(stage: &mut Stage, served: Option<Served>) {
    let peer = |(number, cluster): (u32, &str)| Peer {
        number,
        name: format!("{cluster}/n{number}"),
        blocks4: Vec::from_iter(format!("{}/27", endpoint_address(Family::V4, number, 0)).parse()),
        ..Peer::default()
    };
    let pod = |number| PodEndpoint {
        number,
        ifindex: number,
        mac: [0; 6],
        host_mac: [0; 6],
        addr6: Stage::endpoint(number).addr6.to_bits().into(),
        addr4: None,
        service: (number == BACKEND).then(|| SERVICE.to_owned()),
        namespace: String::new(),
        uid: String::new(),
    };
    let peers = [
        (REMOTE_NODE, "shop"),
        (SIBLING, "shop"),
        (STRANGER, "depot"),
    ];
    let mut table = table(NODE, 1, peers.map(peer).into(), Vec::new());
    table.served = served.map(|it| vec![it]);
    if let Some(rules) = Rules::of(&table, &[CLIENT, BACKEND, BYSTANDER].map(pod)) {
        stage.node.enforce(&rules);
    }
}

fn admitting(clusters: &[&str]) -> Stage {
    let mut stage = Stage::serving(&[REMOTE_BACKEND]);
    follow(&mut stage, Some(served(clusters)));
    stage
}

fn caller(family: Family, node: u32) -> (IpAddr, u16) {
    (endpoint_address(family, node, 9), 40_000)
}

fn local(family: Family, endpoint: u32, port: u16) -> (IpAddr, u16) {
    (endpoint_address(family, NODE, endpoint), port)
}

fn assert_passes(stage: &mut Stage, packet: &Packet, to: u32) {
    assert_eq!(stage.arrive(packet), (to, packet.clone()));
}

fn assert_refused(stage: &mut Stage, packet: &Packet) {
    stage.node.take_counts();
    let outcome = stage.node.from_tunnel(&packet.bytes());
    assert_eq!(outcome.action, DROPPED, "{packet:?}");
    assert_eq!(stage.node.counts(), [(Reason::NotAdmitted.name(), 1)]);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_syn_passes_only_from_a_linked_cluster_to_a_port_of_its_service() {
    let mut stage = admitting(&["shop"]);
    for family in Family::BOTH {
        let segment = |node, endpoint, port, flags| {
            let to = local(family, endpoint, port);
            Packet::tcp(caller(family, node), to, flags, 1, 0)
        };
        for node in [REMOTE_NODE, SIBLING] {
            assert_passes(&mut stage, &segment(node, BACKEND, TARGET, SYN), BACKEND);
        }
        for (node, endpoint, port) in [
            (STRANGER, BACKEND, TARGET),
            (UNKNOWN, BACKEND, TARGET),
            (REMOTE_NODE, BACKEND, PORT),
            (REMOTE_NODE, BACKEND, UDP_TARGET),
            (REMOTE_NODE, BYSTANDER, TARGET),
        ] {
            for flags in [SYN, SYN | PSH] {
                assert_refused(&mut stage, &segment(node, endpoint, port, flags));
            }
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn other_tcp_segments_are_not_checked() {
    let mut stage = admitting(&[]);
    for family in Family::BOTH {
        let (from, to) = (caller(family, STRANGER), local(family, BACKEND, TARGET));
        for flags in [SYN | ACK, ACK, ACK | PSH, FIN | ACK, RST] {
            assert_passes(&mut stage, &Packet::tcp(from, to, flags, 1, 2), BACKEND);
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn only_the_first_datagram_of_a_flow_is_checked() {
    let mut stage = admitting(&[]);
    for family in Family::BOTH {
        follow(&mut stage, Some(served(&["shop"])));
        let (from, to) = (caller(family, SIBLING), local(family, BACKEND, UDP_TARGET));
        let question = Packet::udp(from, to, b"question");
        assert_passes(&mut stage, &question, BACKEND);
        let answer = question.mirrored();
        assert_eq!(stage.deliver(BACKEND, &answer), (0, answer));

        follow(&mut stage, Some(served(&[])));
        assert_passes(&mut stage, &question, BACKEND);
        assert_refused(&mut stage, &Packet::udp((from.0, 40_001), to, b"question"));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_refused_datagram_opens_no_flow() {
    let mut stage = admitting(&["shop"]);
    for family in Family::BOTH {
        for (node, endpoint, port) in [
            (STRANGER, BACKEND, UDP_TARGET),
            (REMOTE_NODE, BACKEND, TARGET),
            (REMOTE_NODE, BYSTANDER, UDP_TARGET),
        ] {
            let to = local(family, endpoint, port);
            let question = Packet::udp(caller(family, node), to, b"question");
            assert_refused(&mut stage, &question);
            assert_refused(&mut stage, &question);
            let before = stage.node.count(Reason::DirectEndpoint);
            stage.send(endpoint, &question.mirrored());
            assert_eq!(stage.node.count(Reason::DirectEndpoint), before + 1);
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_echo_reaches_the_node_and_the_backends_that_its_cluster_may_call() {
    let mut stage = admitting(&["shop"]);
    for family in Family::BOTH {
        let echo = |node, to| Packet::echo(caller(family, node).0, local(family, to, 0).0, 7);
        assert_passes(&mut stage, &echo(REMOTE_NODE, BACKEND), BACKEND);
        assert_passes(&mut stage, &echo(STRANGER, NODE_ENDPOINT), NODE_ENDPOINT);
        assert_refused(&mut stage, &echo(STRANGER, BACKEND));
        assert_refused(&mut stage, &echo(REMOTE_NODE, BYSTANDER));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn replies_and_errors_reach_a_caller_only_from_the_site_that_it_called() {
    let mut stage = admitting(&[]);
    for family in Family::BOTH {
        let vip = (vip_address(family, Policy::Balanced, 5), PORT);
        let sent = Packet::udp(local(family, CLIENT, 40_000), vip, b"question");
        let (_, seen) = stage.deliver(CLIENT, &sent);
        assert_eq!(stage.arrive(&seen.mirrored()), (CLIENT, sent.mirrored()));
        let node = |number| endpoint_address(family, number, NODE_ENDPOINT);
        for from in [seen.dst, node(REMOTE_NODE)] {
            assert_eq!(stage.arrive(&error(from, &seen, 0)).0, CLIENT);
        }
        for from in [node(STRANGER), node(UNKNOWN)] {
            assert_refused(&mut stage, &error(from, &seen, 0));
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_error_reaches_a_backend_only_from_the_site_that_it_answered() {
    let mut stage = admitting(&["shop", "depot"]);
    for family in Family::BOTH {
        let client = caller(family, REMOTE_NODE);
        let answer = Packet::udp(local(family, BACKEND, UDP_TARGET), client, b"answer");
        assert_passes(&mut stage, &error(client.0, &answer, 0), BACKEND);
        assert_refused(&mut stage, &error(caller(family, STRANGER).0, &answer, 0));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_table_without_served_admits_every_peer() {
    let mut stage = Stage::default();
    follow(&mut stage, None);
    for family in Family::BOTH {
        let (from, to) = (caller(family, STRANGER), local(family, BYSTANDER, 22));
        let answer = Packet::udp(to, caller(family, REMOTE_NODE), b"answer");
        for packet in [
            Packet::tcp(from, to, SYN, 1, 0),
            Packet::udp(from, to, b"question"),
            Packet::echo(from.0, to.0, 7),
            error(from.0, &answer, 0),
        ] {
            assert_passes(&mut stage, &packet, BYSTANDER);
        }
    }
}
