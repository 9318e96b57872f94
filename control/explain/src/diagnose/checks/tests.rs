mod sites;

use control_api::http::{Lead, LeadState, List, NodePath};
use netmanager_api::table::{PathCause, PathState};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::diagnose::{
    failure::{Failure, FailureKind},
    print,
    snapshot::{Certificate, Fetched, LocalCredentials, Origin, Probe, Reply},
};

/// 2027-01-15 08:00:00 UTC.
const NOW: u64 = 1_800_000_000_000;
const DAY: u64 = 86_400_000;
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

/// A sound mesh, which each case damages.
struct Mesh {
    local: LocalCredentials,
    status: Status,
    leads: Vec<Lead>,
    clusters: Vec<Cluster>,
    nodes: Vec<Node>,
    round_trip_ms: u64,
    /// Damage to the snapshot itself.
    last: fn(&mut Snapshot),
}

impl Mesh {
    /// Leads a, b and c, and the nodes named `cluster/node`.
    fn new(names: &[&str]) -> Self {
        let lead = |(id, name)| {
            json!({
                "name": name, "id": id, "address": format!("192.0.2.{id}:7000"), "role": "voter", "answers": true,
                "applied_index": 5_000, "version": VERSION, "authorities": ["c0ffee00"], "time_ms": NOW + 10,
                "disk": { "free_bytes": 1 << 30, "reserve_bytes": 1 << 28, "is_short": false },
                "certificate_ends_ms": NOW + 300 * DAY,
            })
        };
        let leads: Value = (1..).zip(["a", "b", "c"]).map(lead).collect();
        let node = |(number, name): (u32, &&str)| {
            let peers = names.iter().filter(|it| *it != name);
            let paths = peers.map(|it| json!({ "peer": it, "state": "direct", "rtt_us": 20_000 }));
            let (cluster, name) = name.split_once('/').unwrap();
            parse::<Node>(json!({
                "cluster": cluster, "name": name, "number": number, "ready": true, "cpu_milli": 1, "memory_bytes": 1,
                "gpus": 0, "underlay": ["198.51.100.1"], "applied": [1, 1], "rtt_us": {},
                "paths": paths.collect::<Value>(), "version": VERSION, "tunnel_mtu": 1420, "checks_callers": true,
            }))
        };
        let nodes: Vec<_> = (1..).zip(names).map(node).collect();
        let clusters = nodes.chunk_by(|a, b| a.cluster == b.cluster).map(|nodes| {
            parse(json!({
                "name": nodes[0].cluster, "state": "ready", "tier": "edge", "region": "de", "labels": {}, "session": 1,
                "nodes": nodes.len(), "ready": nodes.len(), "bindings": 0, "reported_ms": NOW,
                "certificate_ends_ms": NOW + 11 * DAY, "prefixes": ["10.244.0.0/16"],
            }))
        });
        let certificate = |days| Certificate {
            subject: String::new(),
            fingerprint: "c0ffee00".to_owned(),
            starts_ms: NOW - DAY,
            ends_ms: NOW + days * DAY,
        };
        Self {
            local: LocalCredentials {
                certificate: Some(certificate(300)),
                authorities: vec![certificate(3_000)],
                error: None,
            },
            status: parse(json!({
                "lead": "a", "leader": "a", "term": 2, "members": leads, "log_index": 5_000, "applied_index": 5_000,
                "log_time_ms": NOW, "failover": "run", "stale": false, "version": VERSION,
                "level": control_model::feature::LEVEL,
                "mesh": { "name": "m", "prefix6": "fd00:1::/48", "prefix4": "10.16.0.0/12", "incarnation": 1, "lease_ms": 1 },
            })),
            leads: parse(leads),
            clusters: clusters.collect(),
            nodes,
            round_trip_ms: 20,
            last: |_| {},
        }
    }

    fn list<T: Clone>(&self, items: &[T]) -> Fetched<T> {
        Ok(List {
            total: None,
            items: items.to_vec(),
            index: 1,
            revision: None,
            stale: self.status.stale,
            age_ms: None,
            warnings: Vec::new(),
        })
    }

    fn report(&self) -> Report {
        run(&self.snapshot(), None)
    }

    fn snapshot(&self) -> Snapshot {
        let probe = |lead: &Lead| Probe {
            address: lead.address.to_string(),
            origin: Origin::User,
            outcome: match lead.answers {
                true => Ok(Reply {
                    status: Status {
                        lead: lead.name.clone(),
                        ..self.status.clone()
                    },
                    leads: self.leads.clone(),
                    sent_ms: NOW,
                    received_ms: NOW + self.round_trip_ms,
                }),
                false => Err(refused()),
            },
        };
        let mut snapshot = Snapshot {
            now_ms: NOW,
            local: self.local.clone(),
            probes: self.leads.iter().map(probe).collect(),
            mesh: self.leads[0].answers.then(|| MeshView {
                status: self.status.clone(),
                leads: self.list(&self.leads),
                clusters: self.list(&self.clusters),
                nodes: self.list(&self.nodes),
                services: self.list(&[]),
                loads: self.list(&[]),
                problems: self.list(&[]),
                losses: self.list(&[]),
                drops: self.list(&[]),
                rollouts: Vec::new(),
                fleets: Vec::new(),
            }),
        };
        (self.last)(&mut snapshot);
        snapshot
    }

    fn path(&mut self, from: usize, to: &str) -> &mut NodePath {
        let mut paths = self.nodes[from].paths.iter_mut();
        paths.find(|it| it.peer == to).unwrap()
    }

    fn damage(&mut self, from: usize, to: &str, cause: PathCause) {
        let path = self.path(from, to);
        path.state = cause.state();
        path.reason = Some(cause.reason().to_owned());
        path.remedy = Some(cause.remedy().to_owned());
        match path.state {
            PathState::Relayed => path.relay = Some("lead/b".to_owned()),
            _ => path.rtt_us = None,
        }
    }

    fn stop(&mut self, lead: usize) {
        let lead = &mut self.leads[lead];
        (lead.answers, lead.applied_index, lead.version) = (false, None, None);
        (lead.disk, lead.time_ms, lead.certificate_ends_ms) = (None, None, None);
    }
}

fn refused() -> Failure {
    Failure::new(FailureKind::Refused, "")
}

fn reply(snapshot: &mut Snapshot, lead: usize) -> &mut Status {
    &mut snapshot.probes[lead].outcome.as_mut().unwrap().status
}

const NODES: [&str; 4] = ["cloud/n1", "cloud/n2", "edge/n1", "fog/n1"];

/// The damage, and the beginning of every finding that is not ok.
type Case = (fn(&mut Mesh), &'static [&'static str]);

fn assert_cases(cases: &[Case]) {
    for (damage, expected) in cases {
        let mut mesh = Mesh::new(&NODES);
        damage(&mut mesh);
        let findings = mesh.report().findings;
        for check in Check::ALL {
            assert!(
                findings.iter().any(|it| it.check == check),
                "{check:?} is silent: {expected:?}"
            );
        }
        let lacks_remedy = |it: &&Finding| it.verdict <= Verdict::Warning && it.remedy.is_empty();
        assert_eq!(findings.iter().find(lacks_remedy), None);
        let line =
            |it: &Finding| format!("{} {}: {}", it.check.name(), it.verdict.name(), it.message);
        let lines = findings.iter().filter(|it| it.verdict != Verdict::Ok);
        let lines: Vec<_> = lines.map(line).collect();
        let agree = lines
            .iter()
            .zip(*expected)
            .all(|(line, start)| line.starts_with(start));
        assert!(
            agree && lines.len() == expected.len(),
            "{lines:#?}\nis not {expected:#?}"
        );
    }
}

#[test]
#[rustfmt::skip]
fn the_leads_are_checked() {
    assert_cases(&[
        (|_| {}, &[]),
        (|m| m.stop(2), &[
            "leads FAULT: lead c at 192.0.2.3:7000 does not answer lead a, nor this machine: connection refused",
            "leads not checked: these leads did not report their free disk space: c",
            "certificates not checked: these leads did not report their certificate's expiry: c",
            "clocks not checked: these leads did not report their time: c",
            "versions not checked: these leads did not report their version: c",
        ]),
        (|m| m.last = |it| it.probes[1].outcome = Err(refused()), &["leads warning: lead b is reachable from the other leads, but not from this machine"]),
        (|m| m.last = |it| (it.probes[1].outcome, it.probes[1].origin) = (Err(refused()), Origin::Membership), &["leads not checked: lead b is reachable from the other leads"]),
        (|m| m.last = |it| (it.probes[1].outcome, it.probes[1].address) = (Err(refused()), "typo:1".to_owned()), &["leads warning: no lead answers at typo:1"]),
        (|m| m.last = |it| reply(it, 1).stale = true, &["leads FAULT: lead b does not reach the majority"]),
        (|m| m.last = |it| reply(it, 1).mesh.as_mut().unwrap().incarnation = 2, &["leads FAULT: the leads form separate groups"]),
        (|m| m.leads[1].applied_index = Some(4_000), &[]),
        (|m| m.leads[1].applied_index = Some(3_999), &["leads warning: lead b is 1001 entries behind"]),
        (|m| m.leads[2].role = "learner".to_owned(), &["leads warning: lead c is a learner", "leads warning: 2 leads tolerate no more failures than 1 lead"]),
        (|m| m.leads[0].state = Some(LeadState { index: 1, hash: String::new(), differs: true }), &["leads FAULT: the leads' states differ"]),
        (|m| m.leads[1].disk.as_mut().unwrap().free_bytes = 300 << 20, &["leads warning: lead b has 300Mi of disk left"]),
        (|m| m.leads[1].disk.as_mut().unwrap().is_short = true, &["leads FAULT: lead b has"]),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_cluster_with_a_majority_of_the_leads_is_named() {
    fn place(mesh: &mut Mesh, clusters: [&str; 3]) {
        mesh.leads.iter_mut().zip(clusters).for_each(|(lead, it)| lead.cluster = Some(it.to_owned()));
    }
    assert_cases(&[
        (|m| place(m, ["cloud", "edge", "fog"]), &[]),
        (|m| place(m, ["cloud", "edge", "cloud"]), &["leads warning: cluster cloud holds a majority of the leads (a, c)"]),
        // Lead b is on a host.
        (|m| (m.leads[0].cluster, m.nodes[1].name) = (Some("cloud".to_owned()), "b".to_owned()), &["leads warning: cluster cloud holds a majority of the leads (a, b)"]),
    ]);
}

#[test]
#[rustfmt::skip]
fn missing_or_stale_data_is_never_ok() {
    assert_cases(&[
        (|m| (0..3).for_each(|it| m.stop(it)), &[
            "leads FAULT: no lead answers at 192.0.2.1:7000: connection refused", "leads FAULT", "leads FAULT",
            "certificates not checked", "clocks not checked", "versions not checked", "clusters not checked",
            "paths not checked", "mtu not checked", "prefixes not checked: no lead answers", "services not checked", "calls not checked",
        ]),
        (|m| m.status.stale = true, &[
            "leads FAULT: no quorum", "certificates not checked: in the stale view of lead a", "versions not checked",
            "clusters not checked", "paths not checked", "mtu not checked", "prefixes not checked", "services not checked", "calls not checked",
        ]),
        (|m| m.last = |it| it.mesh.as_mut().unwrap().nodes = Err(refused()), &[
            "leads FAULT: lead a failed to list the nodes", "certificates not checked", "versions not checked",
            "clusters not checked", "paths not checked", "mtu not checked", "prefixes not checked", "services not checked", "calls not checked",
        ]),
        ]);
}

#[test]
#[rustfmt::skip]
fn certificates_and_clocks_are_checked() {
    assert_cases(&[
        (|m| m.local.certificate = None, &[]),
        (|m| m.local.certificate.as_mut().unwrap().ends_ms = NOW, &["certificates FAULT: your certificate expired at 2027-01-15 08:00:00 UTC"]),
        (|m| m.local.certificate.as_mut().unwrap().starts_ms = NOW + 1, &["certificates FAULT: your certificate is not valid before"]),
        (|m| m.local.authorities[0].ends_ms = NOW + 89 * DAY, &["certificates warning: the CA c0ffee00 expires"]),
        (|m| m.leads[1].certificate_ends_ms = Some(NOW + 29 * DAY), &["certificates warning: the certificate of lead b expires"]),
        (|m| m.leads[1].issuer_ends_ms = Some(NOW - 1), &["leads warning: lead b is a single point of failure", "certificates FAULT: the issuer of lead b expired"]),
        (|m| m.leads[2].authorities.push("next".to_owned()), &["certificates warning: these leads trust other CAs than your ca.crt: c"]),
        (|m| m.clusters[1].certificate_ends_ms = Some(NOW + 6 * DAY), &["certificates warning: the certificate of agent edge expires"]),
        (|m| m.clusters[1].certificate_ends_ms = None, &["certificates not checked: the certificate expiry is unknown for the agents of: edge"]),
        (|m| m.leads[1].time_ms = Some(NOW + 5_020), &[
            "clocks warning: the clock of lead b is at least 5.0 s ahead of this machine's",
            "clocks warning: the clock of lead b is at least 4.9 s ahead of lead a's",
        ]),
        (|m| m.leads[0].time_ms = Some(NOW - 90_000), &["clocks FAULT: the clock of lead c is at least 89.9 s ahead of lead a's", "clocks warning: the clock of lead a is at least 90.0 s behind"]),
        // This machine's clock is the wrong one.
        (|m| m.leads.iter_mut().for_each(|it| it.time_ms = Some(NOW - 301_000)), &["clocks FAULT: the clock of lead a", "clocks FAULT: the clock of lead b", "clocks FAULT: the clock of lead c"]),
        // A slow answer explains the same difference.
        (|m| (m.leads[1].time_ms, m.round_trip_ms) = (Some(NOW + 5_020), 6_000), &["clocks not checked: the clock of lead a could only be checked to within 6.0 s", "clocks not checked", "clocks not checked"]),
    ]);
}

#[test]
#[rustfmt::skip]
fn versions_clusters_and_prefixes_are_checked() {
    assert_cases(&[
        (|m| m.leads[1].version = Some("0.1.0".to_owned()), &["versions warning: the leads run 0.1.0 (b) and "]),
        (|m| m.nodes[2].version = Some("0.100.0".to_owned()), &["versions warning: the leads run"]),
        (|m| m.status.failover = "paused".to_owned(), &["clusters FAULT: failover is paused"]),
        (|m| (m.clusters, m.nodes) = (vec![], vec![]), &["clusters warning: the mesh has no cluster", "paths not checked", "mtu not checked"]),
        // Paths to a dead peer are not a second fault.
        (|m| { m.nodes[1].ready = false; m.damage(2, "cloud/n2", PathCause::NoAnswer); }, &["clusters FAULT: cluster cloud has nodes that are not ready: n2"]),
        (|m| (m.nodes[1].ready, m.nodes[1].table_failure) = (false, Some("a map is full".to_owned())), &["clusters FAULT: node cloud/n2 is not ready: it fails to apply its table: a map is full"]),
        (|m| { m.clusters[1].lost_since_ms = Some(NOW); m.damage(0, "edge/n1", PathCause::NoAnswer); }, &["clusters FAULT: cluster edge is lost since 2027", "paths not checked: not measured, for lack of a ready node: edge"]),
        (|m| (m.clusters[1].lost_since_ms, m.clusters[1].drained_since_ms) = (Some(NOW), Some(NOW)), &["clusters warning: cluster edge (drained) is lost", "paths not checked"]),
        (|m| m.nodes[2].underlay.push([10, 31, 0, 1].into()), &["prefixes FAULT: node edge/n1 has the address 10.31.0.1, inside the mesh's 10.16.0.0/12"]),
        (|m| m.status.members[0].address.set_ip([10, 20, 0, 5].into()), &["prefixes FAULT: lead a has the address 10.20.0.5, inside the mesh's 10.16.0.0/12"]),
        (|m| m.nodes[2].underlay.push([10, 32, 0, 1].into()), &[]),
        (|m| m.nodes[2].tunnel = "[fd00:1::5]:27460".parse().ok(), &["prefixes FAULT: node edge/n1 has the address fd00:1::5"]),
        (|m| m.nodes[2].lacks_ipv4 = true, &["prefixes warning: these nodes got no IPv4 block, so their instances use IPv6 alone: edge/n1"]),
        (|m| { m.nodes[2].underlay.push([10, 31, 0, 1].into()); m.clusters[1].without_ipv4 = Some("why".to_owned()); }, &["prefixes warning: cluster edge runs without the mesh's IPv4: why"]),
        (|m| m.clusters[2].prefixes.clear(), &["prefixes not checked: the pod and service prefixes of these clusters are not known: fog"]),
    ]);
}

#[test]
#[rustfmt::skip]
fn paths_and_their_mtus_are_checked() {
    assert_cases(&[
        (|m| m.damage(2, "fog/n1", PathCause::UdpBlocked), &["paths warning: edge <-> fog is relayed by lead/b in 20.0 ms (edge/n1 to fog/n1): UDP does not pass"]),
        (|m| { m.damage(0, "edge/n1", PathCause::UdpBlocked); m.damage(2, "cloud/n2", PathCause::NoRelay); }, &["paths FAULT: cloud <-> edge is unreachable (edge/n1 to cloud/n2; 1 of 2 pairs of nodes): UDP"]),
        (|m| m.path(2, "fog/n1").queue_ms = Some(900), &["paths warning: edge <-> fog is congested: round trips take 900 ms longer than at best"]),
        (|m| { m.path(2, "fog/n1").queue_ms = Some(900); m.path(0, "edge/n1").queue_ms = Some(800); }, &["paths warning: the line of edge is congested: round trips take 800 ms longer than at best"]),
        (|m| m.path(2, "fog/n1").mtu = Some(1_216), &["mtu FAULT: edge <-> fog drops packets over 1216 bytes, and no relay takes them (edge/n1 to fog/n1)"]),
        (|m| m.damage(1, "cloud/n1", PathCause::NoAnswer), &["paths FAULT: inside cloud is unreachable (cloud/n2 to cloud/n1)"]),
        (|m| { m.damage(2, "fog/n1", PathCause::UdpBlocked); m.path(2, "fog/n1").is_between_nats = true; }, &[]),
        // The other end knows a cause that has a remedy.
        (|m| { m.damage(2, "fog/n1", PathCause::UdpBlocked); m.damage(3, "edge/n1", PathCause::UdpBlocked); m.path(2, "fog/n1").is_between_nats = true; }, &["paths warning: edge <-> fog is relayed"]),
        // One end's report is enough.
        (|m| m.nodes[3].paths.clear(), &[]),
        (|m| m.nodes.iter_mut().for_each(|it| it.paths.retain(|it| it.peer == "edge/n1")), &["paths not checked: not measured yet: inside cloud, cloud <-> fog"]),
        (|m| { m.path(0, "fog/n1").mtu = Some(1_300); m.path(3, "cloud/n2").mtu = Some(1_280); }, &["mtu warning: cloud <-> fog carries 1280 bytes, less than the tunnel's 1420 (fog/n1 to cloud/n2)"]),
        // The peer's smaller tunnel is not a narrow path as well.
        (|m| (m.nodes[3].tunnel_mtu, m.path(0, "fog/n1").mtu) = (Some(1_280), Some(1_280)), &["mtu warning: the tunnels' MTUs differ: 1280 (fog/n1) and 1420 (cloud/n1, cloud/n2, edge/n1)"]),
        (|m| m.nodes[3].tunnel_mtu = None, &["mtu not checked: no MTU is reported by: fog/n1"]),
    ]);
}

#[test]
fn a_small_mesh_is_shown_as_a_matrix() {
    let mut mesh = Mesh::new(&NODES);
    mesh.damage(2, "fog/n1", PathCause::NoRelay);
    mesh.damage(0, "fog/n1", PathCause::UdpBlocked);
    let text = print::text(&mesh.report(), &mesh.snapshot().folding());
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let lines: Vec<_> = text.lines().map(words).collect();
    for line in [
        "cloud edge fog",
        "cloud direct 20.0 ms direct 20.0 ms relayed 20.0 ms",
        "edge direct 20.0 ms - UNREACHABLE",
        &format!("-> {}", PathCause::NoRelay.remedy()),
        "1 fault, 1 warning, 0 not checked",
    ] {
        assert!(lines.iter().any(|it| it == line), "{line}\n{text}");
    }
}

#[test]
fn many_problems_of_a_small_mesh_are_shown_by_the_first() {
    let names: Vec<_> = (10..40).map(|it| format!("c{it}/n")).collect();
    let mut mesh = Mesh::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
    (1..30).for_each(|from| mesh.damage(from, "c10/n", PathCause::NoRelay));
    let report = mesh.report();
    assert_eq!(
        (report.count(Verdict::Fault), report.pairs.len()),
        (29, 435)
    );
    let text = print::text(&report, &mesh.snapshot().folding());
    assert!(
        text.contains("and 14 more") && !text.contains("c39"),
        "{text}"
    );
    assert_eq!(
        text.matches(PathCause::NoRelay.remedy()).count(),
        1,
        "{text}"
    );
}

fn add_waiting_slot(snapshot: &mut Snapshot) {
    let reason = "edge: image: no node that fits has a container runtime";
    let slot = json!({ "slot": "a/b/c#0", "state": "pending", "reason": reason, "is_stuck": true });
    snapshot.mesh.as_mut().unwrap().rollouts.push(parse(json!({
        "name": "a/b", "generation": 1, "wanted": 1, "updated": 0, "waiting": [slot], "index": 1,
    })));
}

fn add_closed_port(snapshot: &mut Snapshot) {
    let port = json!({
        "protocol": "TCP", "port": 443, "vip_port": 80, "cluster": "edge", "addresses": [], "errors": ["node n1: taken"],
    });
    let services = snapshot.mesh.as_mut().unwrap().services.as_mut().unwrap();
    services.items.push(parse(json!({
        "name": "a/b/c", "number": 1, "wanted": 1, "ready": 1, "clusters": [], "ports": [], "vips": [], "published": [port],
    })));
}

fn add_sticky_port(snapshot: &mut Snapshot) {
    add_closed_port(snapshot);
    let services = snapshot.mesh.as_mut().unwrap().services.as_mut().unwrap();
    let service = services.items.last_mut().unwrap();
    service.published[0].errors.clear();
    service.vips = vec![parse(json!({ "policy": "sticky", "addr6": "fd00::1" }))];
}

#[test]
#[rustfmt::skip]
fn a_sticky_port_on_kubernetes_is_named() {
    assert_cases(&[
        (|m| m.last = add_sticky_port, &["clusters warning: port 443 of a/b/c sticks by node, not by visitor"]),
        (|m| { m.nodes[2].managed_by = parse(json!("agent")); m.last = add_sticky_port; }, &[]),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_awaited_runtime_and_a_closed_port_are_named() {
    assert_cases(&[
        (|m| m.nodes[2].arch = Some("arm64".to_owned()), &[]),
        (|m| { m.nodes[2].arch = Some("arm64".to_owned()); m.last = add_waiting_slot; }, &["clusters warning: these nodes have no container runtime: edge/n1; waiting for one: a/b/c#0"]),
        (|m| m.last = add_closed_port, &["clusters warning: port 443/TCP of a/b/c is not open in edge: node n1: taken"]),
    ]);
}

fn add_replicas(snapshot: &mut Snapshot, nodes: &[&str]) {
    let services = snapshot.mesh.as_mut().unwrap().services.as_mut().unwrap();
    services.items.push(parse(json!({
        "name": "a/b/c", "number": 1, "wanted": 3, "ready": 3, "clusters": [], "ports": [], "vips": [], "nodes": nodes,
    })));
}

#[test]
#[rustfmt::skip]
fn replicas_that_share_a_node_are_named_while_another_is_free() {
    assert_cases(&[
        (|m| m.last = |it| add_replicas(it, &["cloud/n1", "cloud/n2", "cloud/n2"]), &[]),
        (|m| m.last = |it| add_replicas(it, &["cloud/n1", "cloud/n1", "edge/n1"]), &["clusters warning: 2 of the 3 ready replicas of a/b/c run on node cloud/n1, and none on cloud/n2"]),
        (|m| m.last = |it| add_replicas(it, &["edge/n1"; 3]), &[]),
    ]);
}

#[test]
fn a_stale_source_gives_a_warning() {
    assert_cases(&[(
        |mesh| {
            mesh.clusters[1].figures = parse(json!([
                { "name": "cpu_power_mw", "value": 6000, "source": "rapl", "read_ms": NOW },
                { "name": "carbon_g_kwh", "value": 300, "source": "file", "read_ms": 1, "problem": "stale: old" },
            ]));
        },
        &[
            "clusters warning: cluster edge uses its declared carbon_g_kwh of 300 instead of source file: stale: old",
        ],
    )]);
}

#[test]
fn degraded_services_lossy_paths_and_full_uplinks_are_named() {
    let mut mesh = Mesh::new(&["edge/a", "fog/b"]);
    mesh.last = |snapshot| {
        let view = snapshot.mesh.as_mut().unwrap();
        let load = |code: &str, is_failing: bool| {
            let responses =
                json!({ "milli_calls_s": 1, "milli_failures_s": 1, "is_failing": is_failing });
            json!({ "service": "a/b/c", "degraded": { "code": code, "text": "why" }, "responses": responses })
        };
        let loads = json!([load("failing_calls", true), load("kept_connections", false)]);
        view.loads.as_mut().unwrap().items = parse(loads);
        view.clusters.as_mut().unwrap().items[0].measured_uplink = parse(json!([
            { "direction": "outbound", "capacity_bps": 2_000_000, "is_full": true },
            { "direction": "inbound", "capacity_bps": 16_000_000, "is_full": false },
        ]));
        view.losses.as_mut().unwrap().items = parse(json!([
            { "from": "edge/a", "to": "fog/b", "percent": 40 },
            { "from": "fog/b", "to": "edge/a", "percent": 50 },
        ]));
    };
    let findings = mesh.report().findings;
    let found = findings.iter().filter(|it| it.verdict != Verdict::Ok);
    let loss = "edge <-> fog loses packets: 50% of round trips fail (fog/b to edge/a)";
    assert_eq!(
        Vec::from_iter(found.map(|it| (it.verdict, it.message.as_str()))),
        [
            (
                Verdict::Warning,
                "the uplink of edge is full: its outbound traffic needs more than 2Mbps"
            ),
            (Verdict::Warning, loss),
            (Verdict::Fault, "a/b/c is degraded: why"),
            (Verdict::Warning, "a/b/c is degraded: why"),
        ]
    );
}

#[test]
fn every_reason_for_dropping_packets_has_a_finding() {
    use control_model::usage::Reason;
    let mut mesh = Mesh::new(&["edge/a"]);
    mesh.last = |snapshot| {
        let row = |it: &Reason| json!({ "node": "edge/a", "reason": it.name(), "milli_packets_s": 2_500 });
        let view = snapshot.mesh.as_mut().unwrap();
        view.drops.as_mut().unwrap().items = parse(Reason::ALL.iter().map(row).collect());
    };
    let mut found = mesh.report().findings;
    found.retain(|it| it.verdict != Verdict::Ok && !it.remedy.is_empty());
    assert_eq!(found.len(), Reason::ALL.len());
    let quota = "node edge/a refuses 2.5 packets a second (flow_quota): an instance has as many flows as it may";
    let quota = found.iter().find(|it| it.message == quota).unwrap();
    assert_eq!(quota.verdict, Verdict::Fault);
}

#[test]
fn a_service_whose_calls_fail_because_it_crashes_is_listed_once() {
    let mut mesh = Mesh::new(&["edge/a"]);
    mesh.last = |snapshot| {
        let view = snapshot.mesh.as_mut().unwrap();
        let effect = json!({ "code": "failing_calls", "text": "its calls fail" });
        view.loads.as_mut().unwrap().items =
            parse(json!([{ "service": "a/b/c", "degraded": effect }]));
        view.problems.as_mut().unwrap().items = parse(json!([{
            "name": "a/b/c#0", "code": "crash_loop", "is_fault": true, "message": "it keeps crashing", "cause": "", "effect": effect,
        }]));
    };
    let findings = mesh.report().findings;
    let faults = findings.iter().filter(|it| it.verdict == Verdict::Fault);
    assert_eq!(
        Vec::from_iter(faults.map(|it| &*it.message)),
        ["it keeps crashing, so its calls fail"]
    );
}

#[test]
fn lost_history_is_reported_with_what_may_be_back() {
    assert_cases(&[
        (
            |it| {
                it.status.lost_history = parse(json!({
                    "at_ms": NOW, "cause": "rollback", "credentials": ["token ci"], "applications": ["default/old"],
                }));
            },
            &[
                "leads FAULT: the leads have lost history (a cluster had seen more",
                "leads warning: lost history: these are valid, and may have been revoked: token ci",
                "leads warning: lost history: no cluster ran these applications, which may have been deleted: default/old",
            ],
        ),
        (
            |it| it.status.lost_history = parse(json!({ "at_ms": NOW, "cause": "restore" })),
            &["leads warning: the leads have lost history (a backup was restored"],
        ),
    ]);
}
