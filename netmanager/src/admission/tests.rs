use std::net::Ipv6Addr;

use ebpf_common::layout::PROTO_ICMP6;
use serde_json::json;

use super::*;

fn address(node: u32, endpoint: u32) -> Ipv6Addr {
    format!("fd00:1:2:0:0:{node}:0:{endpoint}").parse().unwrap()
}

fn table() -> Table {
    let peer = |number: u32, name: &str| json!({ "number": number, "name": name, "public_key": "", "blocks4": [format!("10.16.{number}.0/27")] });
    let table = json!({
        "revision": { "incarnation": 0, "index": 1 },
        "mesh": { "prefix6": "fd00:1:2::/48", "seed": 1 },
        "node": { "number": 1, "blocks4": [] },
        "peers": [peer(5, "shop/b"), peer(2, "shop/a"), peer(3, "gate/a"), peer(4, "other/a")],
        "services": [],
        "served": [
            { "name": "hr/payroll/db", "admits": [
                { "clusters": ["shop", "absent"], "ports": [["TCP", 5432], ["UDP", 53]] },
                { "clusters": ["shop", "gate"], "ports": [["TCP", 443]] },
            ] },
            { "name": "hr/kubernetes/all", "pods": [address(1, 3)], "admits": [{ "clusters": ["other"], "ports": null }] },
        ],
    });
    serde_json::from_str(&table.to_string()).unwrap()
}

fn pods() -> Vec<PodEndpoint> {
    let pod = |(number, service): (u32, Option<&str>)| PodEndpoint {
        number,
        ifindex: number,
        mac: [0; 6],
        host_mac: [0; 6],
        addr6: address(1, number),
        addr4: None,
        service: service.map(str::to_owned),
        namespace: String::new(),
        uid: String::new(),
    };
    let db = Some("hr/payroll/db");
    [(2, db), (3, db), (4, None), (5, db)].map(pod).into()
}

fn arrival(site: u32, endpoint: u32, proto: u8, port: u16) -> Arrival {
    Arrival {
        site,
        endpoint,
        port_be: port.to_be(),
        proto,
        pad: 0,
    }
}

#[test]
fn each_cluster_reaches_the_ports_of_its_links_and_nothing_else() {
    let rules = Rules::of(&table(), &pods()).unwrap();
    let calls = [
        (PROTO_TCP, 5432),
        (PROTO_UDP, 5432),
        (PROTO_UDP, 53),
        (PROTO_TCP, 443),
        (PROTO_ICMP6, 0),
    ];
    let (shop, gate) = (
        [true, false, true, true, true],
        [false, false, false, true, true],
    );
    for (node, endpoint, want) in [
        (2, 2, shop),
        (5, 5, shop),
        (5, 3, shop),
        (3, 2, gate),
        (4, 2, [false; 5]),
        (4, 3, [true; 5]),
        (2, 4, [false; 5]),
    ] {
        let from4 = Addr::from_v4(0x0a10_001f | node << 8);
        for from in [Addr::from_v6(address(node, 9).to_bits()), from4] {
            let site = rules.site(&from).unwrap();
            let got =
                calls.map(|(proto, port)| rules.admits(&arrival(site, endpoint, proto, port)));
            assert_eq!(got, want, "node {node} to endpoint {endpoint}");
        }
    }
    assert!(!rules.admits(&arrival(0, 2, PROTO_TCP, 443)));
}

#[test]
fn a_refusal_names_the_cluster_the_port_and_the_service() {
    assert_eq!(
        missing_link(&table(), &pods(), &arrival(3, 2, PROTO_TCP, 5432)),
        "cluster gate has no caller with a link or grant to TCP port 5432 of hr/payroll/db"
    );
}
