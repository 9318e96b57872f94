use control_model::goal::Requests;
use netmanager_api::{
    stream::{CallerTraffic, FromNode, Hello, InstanceRef, Measured, PeerTraffic, RefusedTraffic},
    table::{self, Mesh, Revision, Service},
};

use super::*;
use crate::nodes::{DETACHED_GRACE, LastNodeState, SILENCE};

const WEB: &str = "shop/bookinfo/web";
const DETAILS: &str = "shop/bookinfo/details";

fn policy(name: &str) -> PolicyName {
    name.to_owned().try_into().unwrap()
}

fn rate(calls_s: u64) -> Rate {
    Rate {
        milli_calls_s: calls_s * 1_000,
        bytes_s: calls_s * 100,
    }
}

/// Traffic of (endpoint, service number, policy, calls per second).
fn traffic(rows: &[(u32, u32, &str, u64)]) -> NodeTraffic {
    let callers = rows
        .iter()
        .map(|&(endpoint, service, name, calls_s)| CallerTraffic {
            endpoint,
            service,
            policy: policy(name),
            milli_calls_s: rate(calls_s).milli_calls_s,
            bytes_s: rate(calls_s).bytes_s,
        });
    NodeTraffic {
        callers: callers.collect(),
        ..NodeTraffic::default()
    }
}

/// A ready node. Endpoints 2 and 3 are instances of [`WEB`], and 4 is a mere client.
fn node(traffic: Option<NodeTraffic>, now: Instant) -> Node {
    let mut node = Node::new(Requests::default(), LastNodeState::default(), now);
    let hello = Hello {
        node: String::new(),
        public_key: String::new(),
        tunnel_port: 1,
        underlay: Vec::new(),
        applied: Some(Revision::default()),
        version: String::new(),
    };
    node.connected(1, hello, now);
    let endpoints = [2, 3, 4].map(|number| Endpoint {
        number,
        addr6: format!("fd00::{number}").parse().unwrap(),
        addr4: None,
        instance: (number < 4).then(|| InstanceRef {
            service: WEB.to_owned(),
            instance: number,
            epoch: 1,
        }),
        pod: String::new(),
    });
    let endpoints = endpoints.to_vec();
    node.handle_message(1, FromNode::Endpoints { endpoints }, now);
    let measured = Measured {
        traffic,
        ..Measured::default()
    };
    node.handle_message(1, FromNode::Measured(measured), now);
    node
}

/// The usage of nodes whose tables have [`DETAILS`] as service 5.
fn usage_of(nodes: impl IntoIterator<Item = Node>, now: Instant) -> Usage {
    let table = Table {
        revision: Revision::default(),
        mesh: Mesh {
            prefix6: "fd00::/48".parse().unwrap(),
            prefix4: None,
            seed: 0,
        },
        node: table::Node {
            number: 1,
            blocks4: Vec::new(),
            carbon_g_kwh: None,
        },
        peers: [(7, "fog/a"), (8, "fog/b")]
            .map(|(number, name)| table::Peer {
                number,
                name: name.to_owned(),
                ..table::Peer::default()
            })
            .into(),
        services: vec![Service {
            name: DETAILS.to_owned(),
            number: 5,
            ..Service::default()
        }],
        egress: None,
        served: None,
    };
    let nodes: Vec<Node> = nodes.into_iter().collect();
    let nodes = nodes.iter().map(|node| (node, Some(&table)));
    usage(nodes, &CpuMeter::default(), now)
}

#[test]
fn responses_and_ejections_add_up_over_nodes_for_the_services_of_their_tables() {
    let responses = Responses {
        milli_calls_s: 2_000,
        milli_failures_s: 500,
        times: vec![(30, 1_500)],
        ..Responses::default()
    };
    let backend = |service: &str| BackendResponses {
        instance: InstanceRef {
            service: service.to_owned(),
            instance: 1,
            epoch: 9,
        },
        responses: responses.clone(),
        milli_flows_s: 0,
        waiting: 3,
        ejection: Some(table::Ejection::Silent),
        spill: Some(table::Spill::Slow),
    };
    let traffic = NodeTraffic {
        responses: vec![netmanager_api::stream::CallerResponses {
            endpoint: 2,
            service: 5,
            responses: responses.clone(),
        }],
        backends: vec![backend(DETAILS), backend("a/b/foreign")],
        ..NodeTraffic::default()
    };
    let now = Instant::now();
    let usage = usage_of([(); 2].map(|()| node(Some(traffic.clone()), now)), now);
    let ([link], [backend]) = (&usage.responses[..], &usage.backends[..]) else {
        panic!("{usage:?}");
    };
    assert_eq!(link.responses.milli_failures_s, 1_000);
    assert_eq!(backend.responses.times, [(30, 3_000)]);
    assert_eq!(backend.spills[&table::Spill::Slow], 2);
    assert_eq!(
        (backend.waiting, backend.ejections[&table::Ejection::Silent]),
        (6, 2)
    );
}

#[test]
fn instances_calls_add_up_by_link_and_policy_and_all_others_enter() {
    let now = Instant::now();
    let first = traffic(&[
        (2, 5, "closest", 10),
        (3, 5, "closest", 20),
        (3, 5, "balanced", 1),
        (NODE_ENDPOINT, 5, "closest", 100),
        (4, 5, "balanced", 200),
    ]);
    let (gone_endpoint, unknown_service) = ((9, 5, "closest", 7), (2, 6, "closest", 7));
    let second = traffic(&[(2, 5, "closest", 40), gone_endpoint, unknown_service]);
    let link = |name, calls_s| LinkUsage {
        from: WEB.parse().unwrap(),
        to: DETAILS.parse().unwrap(),
        policy: policy(name),
        rate: rate(calls_s),
    };
    let entering = |name, calls_s| EnteringUsage {
        service: DETAILS.parse().unwrap(),
        policy: policy(name),
        rate: rate(calls_s),
    };
    let want = Usage {
        links: vec![link("balanced", 1), link("closest", 70)],
        entering: vec![entering("balanced", 200), entering("closest", 100)],
        counts_traffic: true,
        ..Usage::default()
    };
    let nodes = [first, second].map(|it| node(Some(it), now));
    assert_eq!(usage_of(nodes, now), want);
}

#[test]
fn a_node_that_cannot_count_makes_the_rates_lower_bounds() {
    let now = Instant::now();
    let partial = NodeTraffic {
        is_partial: true,
        ..NodeTraffic::default()
    };
    for other in [None, Some(partial)] {
        let counting = node(Some(traffic(&[(2, 5, "closest", 10)])), now);
        let usage = usage_of([counting, node(other, now)], now);
        assert_eq!((usage.links.len(), usage.counts_traffic), (1, false));
    }
}

#[test]
fn a_silent_nodes_rates_are_dropped_and_it_is_missed_only_while_its_instances_may_run() {
    let start = Instant::now();
    let silent = node(Some(traffic(&[(2, 5, "closest", 10)])), start);
    for (after, counts_traffic) in [(SILENCE, false), (SILENCE + DETACHED_GRACE, true)] {
        let usage = usage_of([silent.clone()], start + after);
        assert_eq!(
            (usage.links.len(), usage.counts_traffic),
            (0, counts_traffic)
        );
    }
    let unused = Node::new(Requests::default(), LastNodeState::default(), start);
    assert!(usage_of([unused], start).counts_traffic);
}

#[test]
fn cpu_use_follows_within_two_samples_and_a_restart_is_no_reading() {
    let start = Instant::now();
    let id = InstanceId {
        service: WEB.to_owned(),
        instance: 0,
        epoch: 1,
    };
    let mut meter = CpuMeter::default();
    // (CPU time in ms at samples 2 s apart, thousandths of a vCPU)
    let samples = [
        (5_000, None),
        (5_200, Some(100)),
        (5_400, Some(100)),
        (6_200, Some(250)),
        (7_000, Some(400)),
        (10, None),
        (10, Some(0)),
    ];
    for (number, (used_ms, want)) in (0..).zip(samples) {
        let used = BTreeMap::from([(id.clone(), Duration::from_millis(used_ms))]);
        meter.record(&used, start + Duration::from_secs(2 * number));
        let cpu_milli = meter.instances().first().map(|it| it.cpu_milli);
        assert_eq!(cpu_milli, want, "sample {number}");
    }
    meter.record(&BTreeMap::new(), start + Duration::from_secs(20));
    assert_eq!(meter.instances(), []);
}

#[test]
fn refusals_add_up_by_callee_and_bytes_by_the_peer_s_cluster() {
    let now = Instant::now();
    let refused = [(5, "not_linked"), (5, "too_big"), (6, "not_linked")];
    let refused = refused.map(|(service, reason)| RefusedTraffic {
        service,
        reason: reason.to_owned(),
        milli_packets_s: 400,
    });
    let traffic = NodeTraffic {
        refused: refused.into(),
        peers: [7, 8, 9]
            .map(|node| PeerTraffic { node, bytes_s: 10 })
            .into(),
        loss: [(7, 10)].into(),
        tunnels: Vec::from([(7, 900, 30), (8, 100, 70)].map(|(node, sent, queue_us)| {
            TunnelTraffic {
                node,
                bytes_s: [sent, 1],
                queue_us: Some(queue_us),
            }
        })),
        ..NodeTraffic::default()
    };
    let usage = usage_of(vec![node(Some(traffic), now); 2], now);
    let want = TunnelUsage {
        cluster: "fog".parse().unwrap(),
        bytes_s: [2_000, 4],
        queue_us: Some(30),
        loss_percent: 10,
    };
    assert_eq!(usage.tunnels, [want]);
    let want = RefusedUsage {
        service: DETAILS.parse().unwrap(),
        cause: RefusalCause::NotLinked,
        milli_packets_s: 800,
    };
    assert_eq!(usage.refused, [want]);
    let want = PeerUsage {
        cluster: "fog".parse().unwrap(),
        bytes_s: 40,
        loss: Some(Loss::permille(50)),
    };
    assert_eq!(usage.peers, [want]);
}
