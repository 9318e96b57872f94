use std::{fs, time::Duration};

use control_model::goal::{Cpu, Tier};

use super::*;
use crate::spec::Facts;

const EDGE_NAT: &str = include_str!("../../../../examples/topologies/edge-nat.yaml");
const EVERY_NETWORK: &str = include_str!("../../../../examples/topologies/every-network.yaml");

fn lead_addresses(spec: &Spec, site: &str) -> Vec<String> {
    let addresses = spec.lead_addresses(&spec.site(site).unwrap().families);
    addresses.iter().map(ToString::to_string).collect()
}

#[test]
fn the_demos_topology_is_the_default_lab_with_a_nat_at_the_edge() {
    let mut expected = Spec {
        layout: Layout::Internet,
        ..Spec::default()
    };
    expected.sites[2].network = Network::Nat;
    assert_eq!(parse(EDGE_NAT).unwrap(), expected);
}

#[test]
fn each_site_gets_the_leads_addresses_of_its_families() {
    let spec = parse(EVERY_NETWORK).unwrap();
    let (four, six) = ("100.64.1.3:443", "[2001:db8:0:1::3]:443");
    assert_eq!(lead_addresses(&spec, "hub"), [four, six]);
    assert_eq!(lead_addresses(&spec, "office"), [four]);
    assert_eq!(lead_addresses(&spec, "six"), [six]);
    assert_eq!(spec.delay(2, 9), Some(Duration::from_millis(2)));
}

#[test]
fn a_site_keeps_its_uplink_and_sources_for_its_agent() {
    let text = "clusters: [{name: x, facts: {uplink: 50Mbps, location: {latitude: -1.5, longitude: 2}}, sources: {carbon_g_kwh: {file: {path: /f}}}}]";
    let spec = parse(text).unwrap();
    let facts = &spec.site("x").unwrap().facts;
    assert_eq!(facts.uplink.unwrap().as_bps(), 50_000_000);
    assert_eq!(facts.location.unwrap().to_string(), "-1.5,2");
    let sources = facts.sources.as_ref().unwrap();
    assert_eq!(sources["carbon_g_kwh"]["file"]["path"], "/f");
}

#[test]
fn the_documented_example_overrides_the_defaults_of_its_tier() {
    let page = include_str!("../../../../docs/lab.md");
    let (_, example) = page.split_once("```yaml\n").unwrap();
    let spec = parse(example.split_once("```").unwrap().0).unwrap();
    let site = spec.site("shop-floor").unwrap();
    let facts = Facts {
        region: "DE".into(),
        labels: [("line".into(), "7".into())].into(),
        ..Facts::of(Tier::Edge)
    };
    assert_eq!(site.facts, facts);
    assert_eq!((site.cpu, &site.lead), (Some(Cpu::milli(2000)), &None));
    assert_eq!(spec.delay(2, 1), Some(Duration::from_millis(15)));
}

#[test]
fn a_line_is_a_name_or_fields_over_a_name() {
    for (written, expected) in [
        ("ideal", "ideal"),
        ("dsl", "up 1Mbps, down 16Mbps, buffer 500ms, delay 10ms"),
        (
            "{down: 256kbps, mtu: 1280}",
            "down 256kbps, buffer 100ms, mtu 1280",
        ),
        (
            "{like: lte, up: 2Mbps, loss: 2.5%, delay: 0ms}",
            "up 2Mbps, down 20Mbps, buffer 2000ms, loss 2.5%",
        ),
    ] {
        let spec = parse(&format!("clusters: [{{name: x, line: {written}}}]")).unwrap();
        assert_eq!(spec.sites[0].line.to_string(), expected);
    }
}

#[test]
fn a_wrong_line_is_refused_with_its_field_and_the_way_out() {
    for (written, field, way_out) in [
        ("isdn", "line", "satellite"),
        ("{rate: 1Mbps}", "line", "down"),
        ("{up: 5}", "line.up", "5Mbps"),
        ("{down: 0Mbps}", "line.down", "at least 1kbps"),
        ("{buffer: 11s}", "line.buffer", "at most"),
        ("{loss: 0.05}", "line.loss", "0% to 100%"),
        ("{loss: 101%}", "line.loss", "0% to 100%"),
        ("{loss: NaN%}", "line.loss", "0% to 100%"),
        ("{mtu: 9000}", "line.mtu", "576 to 1500"),
    ] {
        let error = parse(&format!("clusters: [{{name: x, line: {written}}}]"));
        let error = error.unwrap_err().to_string();
        let has_field = error.contains(&format!("clusters[0].{field}"));
        assert!(has_field && error.contains(way_out), "{error}");
    }
}

#[test]
fn a_node_may_differ_from_its_cluster_but_must_exist() {
    let text = "clusters: [{name: x, nodes: 2, hosts: {x-2: {gpus: 1, cpu: 3}}}]";
    let spec = parse(text).unwrap();
    let host = &spec.sites[0].hosts["x-2"];
    assert_eq!((host.gpus, host.cpu), (1, Some(Cpu::milli(3000))));
    let error = parse(&text.replace("x-2", "x-3")).unwrap_err().to_string();
    assert!(error.ends_with("use x-1 to x-2"), "{error}");
}

#[test]
fn the_first_willing_site_has_the_lead_unless_one_asks_for_it() {
    let spec = parse("clusters: [{name: x, lead: false}, {name: y}, {name: z}]").unwrap();
    let leads: Vec<_> = spec.sites.iter().map(|site| site.lead.as_deref()).collect();
    assert_eq!(leads, [None, Some("a"), None]);
}

#[test]
fn the_largest_lab_has_distinct_addresses_and_short_interface_names() {
    let cluster = |number| format!("  - {{ name: {number:x>32}, nodes: 200 }}\n");
    let text: String = (0..MAX_SITES).map(cluster).collect();
    let spec = parse(&format!("clusters:\n{text}")).unwrap();
    let machines = spec.machines();
    let by_address: BTreeMap<_, _> = machines.iter().map(|it| (it.address(), it)).collect();
    assert_eq!(by_address.len(), 250 * 201 + 1);
    assert!(spec.sites.iter().all(|it| spec.line_name(it).len() <= 15));
    let error = parse(&format!("clusters:\n{text}{}", cluster(MAX_SITES))).unwrap_err();
    assert!(error.to_string().contains("there are 251: use 1 to 250"));
}

#[test]
fn a_file_from_windows_is_read_and_an_endless_one_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("topology.yaml");
    let text = format!("\u{feff}{}", EDGE_NAT.replace('\n', "\r\n"));
    let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(&path, bytes).unwrap();
    assert_eq!(load(&path).unwrap(), parse(EDGE_NAT).unwrap());
    let error = load(Path::new("/dev/zero")).unwrap_err().to_string();
    assert!(error.contains("has more than"), "{error}");
}

#[test]
fn a_mistake_is_refused_with_its_line_its_field_and_the_way_out() {
    let ten_leads: Vec<_> = (0..10)
        .map(|n| format!("{{name: s{n}, lead: true}}"))
        .collect();
    let long = format!("{{name: {}}}", "x".repeat(33));
    let pair = "{name: x}, {name: y}";
    for (clusters, rest, field, way_out) in [
        ("", "", "clusters", "use 1 to 250"),
        ("{name: X_1}", "", "clusters[0].name", "a-z"),
        (long.as_str(), "", "clusters[0].name", "at most 32"),
        (
            "{name: x}, {name: x}",
            "",
            "clusters[1].name",
            "is used twice",
        ),
        (
            "{name: agent}, {name: '1'}",
            "",
            "clusters[1].name",
            "machine agent-1",
        ),
        ("{name: x, node: 2}", "", "clusters[0]", "nodes"),
        ("{name: x, nodes: 0}", "", "clusters[0].nodes", "1 to 200"),
        ("{name: x, nodes: 300}", "", "clusters[0].nodes", "1 to 200"),
        (
            "{name: x, network: cgnat}",
            "",
            "clusters[0].network",
            "random-nat",
        ),
        (
            "{name: x, families: both}",
            "",
            "clusters[0].families",
            "[ipv4, ipv6]",
        ),
        (
            "{name: x, families: []}",
            "",
            "clusters[0].families",
            "[ipv4, ipv6]",
        ),
        (
            "{name: x, network: nat, families: ipv6}",
            "",
            "clusters[0].network",
            "firewalled",
        ),
        ("{name: x, memory: lots}", "", "clusters[0].memory", "1Gi"),
        (
            "{name: x, facts: {carbon_g_kwh: -1}}",
            "",
            "clusters[0].facts",
            "212.5",
        ),
        (
            "{name: x, facts: {uplink: 1000Gbps}}",
            "",
            "clusters[0].facts",
            "more than 800Gbps",
        ),
        ("{name: x, lead: false}", "", "clusters", "lead: true"),
        (
            ten_leads.join(", ").as_str(),
            "",
            "clusters[9].lead",
            "at most 9",
        ),
        (
            "{name: x, families: ipv6}, {name: y}",
            "",
            "clusters[1].families",
            "which no lead has",
        ),
        (
            "{name: x, lead: true}, {name: y, lead: true, families: ipv6}",
            "",
            "clusters[1].families",
            "cannot reach each other",
        ),
        (
            pair,
            "default_delay: 11s",
            "default_delay",
            "at most 10000ms",
        ),
        (
            pair,
            "delays: [{between: [x, y], delay: 5}]",
            "delays[0].delay",
            "20ms",
        ),
        (
            pair,
            "delays: [{between: [x, z], delay: 5ms}]",
            "delays[0].between",
            "x, y",
        ),
        (
            pair,
            "delays: [{between: [x, x], delay: 5ms}]",
            "delays[0].between",
            "two different",
        ),
        (
            pair,
            "delays: [{between: [x, y], delay: 5ms}, {between: [y, x], delay: 6ms}]",
            "delays[1].between",
            "once",
        ),
    ] {
        let text = format!("# a lab\nclusters: [{clusters}]\n{rest}");
        let GoalErrors(errors) = parse(&text).unwrap_err();
        let [error] = &errors[..] else {
            panic!("{text}: {errors:?}");
        };
        assert_eq!(error.line, if rest.is_empty() { 2 } else { 3 }, "{error}");
        assert!(error.path.starts_with(field), "{text}: {error}");
        assert!(error.message.contains(way_out), "{text}: {error}");
    }
}
