use ebpf_common::{
    layout::{Count, RefusedKey},
    reason::Reason,
};
use weft_testkit::metrics::{check_page, parse};

use super::*;
use crate::{
    datapath::LogCounts,
    observe::{BackendName, VipName},
};

const NOW: Duration = Duration::from_secs(100);

fn names() -> Names {
    Names {
        node: "n1".into(),
        vips: BTreeMap::from([
            (
                1,
                VipName {
                    service: "shop/web/front".into(),
                    policy: "closest",
                    instance: None,
                },
            ),
            (
                2,
                VipName {
                    service: "shop/web/\"odd\\\n".into(),
                    policy: "instance",
                    instance: Some(3),
                },
            ),
        ]),
        backends: BTreeMap::from([(
            7,
            BackendName {
                service: "shop/web/front".into(),
                instance: 0,
                epoch: 4,
                node: 2,
            },
        )]),
        peers: BTreeMap::from([(2, "edge/n2".into()), (3, "edge/n3".into())]),
        ..Names::default()
    }
}

fn reading() -> Reading {
    let count = Count {
        packets: [10, 9],
        bytes: [1_000, 90_000],
        flows: 2,
    };
    let key = |counter, reason: Reason| RefusedKey {
        counter,
        reason: reason as u32,
    };
    Reading {
        log: LogCounts {
            full: 4,
            ..LogCounts::default()
        },
        reasons: vec![(Reason::NotLinked, 3)],
        // Counters that no longer have a name are not exported.
        vips: vec![(1, count), (2, count), (9, count)],
        backends: vec![(7, count), (8, count)],
        refused: vec![
            (key(1, Reason::NoBackend), 5),
            (key(9, Reason::NoBackend), 5),
            (
                RefusedKey {
                    counter: 1,
                    reason: 999,
                },
                5,
            ),
        ],
    }
}

fn gauges() -> Gauges {
    Gauges {
        endpoints: 2,
        table_since: Some(Duration::from_secs(40)),
        unreachable: 1,
        rtt_us: BTreeMap::from([(2, 1_500), (99, 1)]),
        tunnel_mtu: 1_420,
        flows: BTreeMap::from([("FLOWS", 7)]),
        map_sizes: BTreeMap::from([("VIPS", 9)]),
        map_entries: BTreeMap::from([("VIPS", 4)]),
        ..Gauges::default()
    }
}

#[test]
fn backends_with_the_same_labels_make_one_series() {
    let mut names = names();
    let twin = names.backends[&7].clone();
    names.backends.insert(8, twin);
    let text = render(&names, &gauges(), &reading(), NOW);
    let flows = text
        .lines()
        .filter(|it| it.starts_with("weft_backend_flows"));
    let values: Vec<_> = flows.filter_map(|it| it.rsplit(' ').next()).collect();
    assert_eq!(values, ["4"], "{text}");
}

#[test]
fn exported_metrics_read_back_with_the_counted_values() {
    let text = render(&names(), &gauges(), &reading(), NOW);
    let families = parse(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    let front = "node=\"n1\",service=\"shop/web/front\"";
    for (series, value) in [
        ("weft_refused_packets_total{node=\"n1\",reason=\"not_linked\"}".to_owned(), 3.0),
        (
            format!("weft_vip_packets_total{{{front},policy=\"closest\",instance=\"\",direction=\"request\"}}"),
            10.0,
        ),
        (
            "weft_vip_bytes_total{node=\"n1\",service=\"shop/web/\\\"odd\\\\\\n\",policy=\"instance\",instance=\"3\",direction=\"answer\"}".to_owned(),
            90_000.0,
        ),
        (
            format!("weft_vip_refused_packets_total{{{front},policy=\"closest\",instance=\"\",reason=\"no_backend\"}}"),
            5.0,
        ),
        (
            format!("weft_backend_flows_opened_total{{{front},instance=\"0\",epoch=\"4\",at=\"2\"}}"),
            2.0,
        ),
        ("weft_flows{node=\"n1\",map=\"FLOWS\"}".to_owned(), 7.0),
        ("weft_map_entries{node=\"n1\",map=\"VIPS\"}".to_owned(), 4.0),
        ("weft_map_entries_limit{node=\"n1\",map=\"VIPS\"}".to_owned(), 9.0),
        ("weft_endpoints{node=\"n1\"}".to_owned(), 2.0),
        ("weft_flow_log_events_total{node=\"n1\",fate=\"full\"}".to_owned(), 4.0),
        ("weft_table_age_seconds{node=\"n1\"}".to_owned(), 60.0),
        ("weft_peers{node=\"n1\",state=\"silent\"}".to_owned(), 1.0),
        ("weft_peer_rtt_seconds{node=\"n1\",peer=\"edge/n2\"}".to_owned(), 0.0015),
        ("weft_tunnel_mtu_bytes{node=\"n1\"}".to_owned(), 1_420.0),
    ] {
        let family = &families[series.split('{').next().unwrap()];
        let found = family.iter().find(|(name, _)| *name == series);
        assert_eq!(found.map(|(_, value)| *value), Some(value), "{series}\n{text}");
    }
    assert_eq!(
        families["weft_vip_flows_opened_total"].len(),
        2,
        "the nameless one is left out"
    );
    assert_eq!(families["weft_vip_refused_packets_total"].len(), 1);
    assert_eq!(families["weft_backend_packets_total"].len(), 2);
}

#[test]
fn the_metrics_page_names_every_family_and_no_other() {
    let text = render(&names(), &gauges(), &reading(), NOW);
    check_page("Nodes", families::ALL, &text);
}
