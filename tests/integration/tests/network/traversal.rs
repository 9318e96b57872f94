//! Nodes find each other behind NATs and firewalls: directly where UDP can pass, else through a relay.
//!
//! Every test also fails if a capture on an underlay or at a relay shows an inner address or payload. Times are printed
//! and never asserted; `cargo xtask network` checks the limits. `cargo xtask vm` runs the same with kernel WireGuard.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

mod internet;
mod load;
mod mesh;
mod tap;

use std::{
    io::{self, Write},
    net::UdpSocket,
    time::{Duration, Instant},
};

use netmanager_api::table::PathCause;
use weft_tests::{mesh::service::prefix4, traffic::MARKER, wait_for};

use self::{
    internet::Network::{CloudVm, DualStack, Ipv6Only, Nat, Only443, Public, RandomNat},
    mesh::{DEADLINE, Mesh, Pair},
    tap::Tap,
};

const DIRECT: Option<PathCause> = None;
const RELAYED: Option<PathCause> = Some(PathCause::UdpBlocked);
const NO_COMMON_FAMILY: Option<PathCause> = Some(PathCause::NoCommonFamily);

/// Time between pings of which none may be lost.
const STEADY: Duration = Duration::from_millis(5);
/// Time between pings in the test that sends at least 10,000 of them.
const DENSE: Duration = Duration::from_micros(500);

/// Prints a figure, also where the harness captures a test's output.
fn figure(line: &str) {
    let line = format!("traversal: {line}\n");
    io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Checks that each pair carries traffic both ways and comes to its path; prints the times since `since`.
fn converge(mesh: &Mesh, event: &str, since: Instant, cases: &[(Pair, Option<PathCause>)]) {
    let pairs: Vec<_> = cases.iter().map(|(pair, _)| *pair).collect();
    let times = mesh.wait_flowing(&pairs, since);
    for ((pair, cause), [running, flowing]) in cases.iter().zip(times) {
        mesh.wait_path(*pair, *cause);
        let state = if cause.is_some() { "relayed" } else { "direct" };
        figure(&format!(
            "{event}, {}: nodes run after {running:.1?}, flows after {flowing:.1?}, {state} by {:.1?}",
            pair.join(" and "),
            since.elapsed()
        ));
    }
    // The first answers may have taken another path than the final one.
    mesh.wait_flowing(&pairs, since);
}

/// Breaks something, and then checks the pairs as [`converge`] does.
fn recover(mesh: &Mesh, event: &str, fault: impl FnOnce(), cases: &[(Pair, Option<PathCause>)]) {
    let since = Instant::now();
    fault();
    converge(mesh, event, since, cases);
}

fn start(
    label: &str,
    sites: &[(internet::Network, &[&'static str])],
    cases: &[(Pair, Option<PathCause>)],
) -> Mesh {
    let pairs: Vec<_> = cases.iter().map(|(pair, _)| *pair).collect();
    let mesh = Mesh::prepare(label, sites, &pairs, 1).run();
    converge(&mesh, "start", mesh.started, cases);
    mesh
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn nats_that_keep_ports_and_cloud_vms_connect_directly_and_recover() {
    let cases = [
        (["home", "public"], DIRECT),
        (["home", "shop"], DIRECT),
        (["home", "vm-a"], DIRECT),
        (["vm-a", "vm-b"], DIRECT),
    ];
    let mesh = start(
        "keep",
        &[
            (Public, &["public"]),
            (Nat, &["home"]),
            (Nat, &["shop"]),
            (CloudVm, &["vm-a"]),
            (CloudVm, &["vm-b"]),
        ],
        &cases,
    );
    let (home, of_home) = (mesh.site("home"), &cases[..3]);
    recover(&mesh, "flushed NAT", || home.flush(), of_home);
    let public = &mesh.node("public").netns;
    let renumber = || mesh.site("public").renumber_machine(public, 99);
    recover(&mesh, "new address of the dialled", renumber, &cases[..1]);
    recover(&mesh, "new address of a NAT", || home.renumber(), of_home);
    let cut: Vec<_> = of_home.iter().map(|(pair, _)| (*pair, RELAYED)).collect();
    recover(&mesh, "cut UDP", || home.cut_udp(), &cut);
    recover(&mesh, "healed UDP", || home.heal(), of_home);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn neighbours_behind_a_nat_use_their_lan_and_reach_a_second_nat() {
    let neighbours = ["left", "right"];
    let direct = [neighbours, ["left", "public"], ["right", "public"]];
    let far = neighbours.map(|name| [name, "far"]);
    let sites = [
        (Nat, &neighbours[..]),
        (Nat, &["far"]),
        (Public, &["public"]),
    ];
    let mesh = Mesh::prepare("lan", &sites, &[&direct[..], &far].concat(), 1).run();
    let cases = direct.map(|pair| (pair, DIRECT));
    converge(&mesh, "start", mesh.started, &cases);
    // For each destination, the NAT keeps the tunnels' port for only one neighbour. The other mostly gets the port that
    // the public peer saw, but at times a new one, and then stays relayed.
    wait_for("a neighbour reaches the second NAT", DEADLINE, || {
        let is_direct = far.iter().any(|pair| mesh.has_path(*pair, DIRECT));
        is_direct.then_some(())
    });
    mesh.wait_flowing(&far, mesh.started);
    let [left, right] = neighbours.map(|name| mesh.member(name));
    for (own, peer) in [(left, right), (right, left)] {
        let endpoint = own.endpoint_of(peer).unwrap();
        assert_eq!(endpoint.ip().to_canonical(), peer.address());
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn only_pairs_that_udp_cannot_join_are_relayed() {
    let relayed = [
        (["random", "dual"], RELAYED),
        (["random", "random-b"], RELAYED),
        (["only-443", "dual"], RELAYED),
        (["six", "random"], NO_COMMON_FAMILY),
    ];
    let mesh = start(
        "hard",
        &[
            (DualStack, &["dual"]),
            (Ipv6Only, &["six"]),
            (RandomNat, &["random"]),
            (RandomNat, &["random-b"]),
            (Only443, &["only-443"]),
        ],
        &[&[(["six", "dual"], DIRECT)], &relayed[..]].concat(),
    );
    let flush = || mesh.site("only-443").flush();
    recover(&mesh, "flushed NAT", flush, &relayed[2..3]);
    let renumber = || mesh.site("random").renumber();
    recover(&mesh, "new address of a NAT", renumber, &relayed);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn from_relay_to_direct_no_ping_is_lost_and_no_transfer_is_reset() {
    let pair = ["home", "shop"];
    let mut mesh = start(
        "rise",
        &[(Nat, &["home"]), (Nat, &["shop"])],
        &[(pair, DIRECT)],
    );
    let home = mesh.site("home");
    recover(&mesh, "cut UDP", || home.cut_udp(), &[(pair, RELAYED)]);
    let pings = mesh.pings(pair, DENSE);
    pings.wait_answered(1_000);
    let relayed = pings.sent();
    home.heal();
    mesh.wait_path(pair, DIRECT);
    pings.wait_answered(10_000_u64.saturating_sub(pings.sent()).max(1_000));
    let sent = pings.end_without_loss();
    figure(&format!(
        "relay to direct: none of {sent} pings lost, {relayed} of them before UDP returned"
    ));

    let bulk = mesh.bulk(pair);
    let home = mesh.site("home");
    bulk.wait_progress();
    home.cut_udp();
    mesh.wait_path(pair, RELAYED);
    bulk.wait_progress();
    home.heal();
    mesh.wait_path(pair, DIRECT);
    bulk.wait_progress();
    let megabytes = bulk.end().unwrap() >> 20;
    figure(&format!(
        "direct, relayed, direct: one connection echoed {megabytes} MiB"
    ));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_direct_path_that_loses_packets_or_drops_large_ones_one_way_is_relayed() {
    let (lossy, narrow) = (["home", "public"], ["shop", "dual"]);
    let sites = [
        (Nat, &lossy[..1]),
        (Public, &lossy[1..]),
        (Nat, &narrow[..1]),
        (DualStack, &narrow[1..]),
    ];
    let mut mesh = start("flaw", &sites, &[(lossy, DIRECT), (narrow, DIRECT)]);
    let impair = || {
        mesh.site("home")
            .drop("meta l4proto udp numgen random mod 100 < 20");
        mesh.site("shop").drop("iifname wan udp length > 1200");
    };
    recover(
        &mesh,
        "loss, narrowing",
        impair,
        &[(lossy, RELAYED), (narrow, RELAYED)],
    );
    let pings = mesh.pings(lossy, STEADY);
    let bulk = mesh.bulk(narrow);
    bulk.wait_progress();
    bulk.end().unwrap();
    pings.wait_answered(100);
}

/// A node with a punched peer and a relayed one.
const PUNCHED_AND_RELAYED: [(Pair, Option<PathCause>); 2] =
    [(["shop", "home"], DIRECT), (["office", "home"], RELAYED)];

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn punched_and_relayed_pairs_lose_nothing_without_a_netmanager_or_in_a_renewal() {
    let mut mesh = start(
        "renew",
        &[(Nat, &["home"]), (Nat, &["shop"]), (Only443, &["office"])],
        &PUNCHED_AND_RELAYED,
    );
    let streams = PUNCHED_AND_RELAYED.map(|(pair, _)| mesh.pings(pair, STEADY));
    mesh.node_mut("home").kill();
    // Longer than the three missed probes after which a path counts as dead.
    streams[1].wait_answered(1_000);

    let since = Instant::now();
    let home = mesh.node_mut("home");
    home.args.push("--renew-tunnel".to_owned());
    home.run();
    for names in [&["home"][..], &["shop", "office"]] {
        wait_for("a next generation begins", DEADLINE, || {
            let begun = |name: &&str| mesh.node(name).generations().is_moving;
            names.iter().all(begun).then_some(())
        });
        mesh.write_tables();
    }
    for name in ["home", "shop", "office"] {
        wait_for("the old tunnel is removed", DEADLINE, || {
            let now = mesh.node(name).generations();
            (now.current == 1 && !now.is_moving).then_some(())
        });
    }
    converge(&mesh, "renewal", since, &PUNCHED_AND_RELAYED);
    let [punched, relayed] = streams.map(load::Pings::end_without_loss);
    figure(&format!(
        "killed NetManager and renewal: none of {punched} punched and {relayed} relayed pings lost"
    ));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_relayed_pair_outlives_either_of_two_relays() {
    let pair = ["office", "home"];
    let sites = [(Only443, &pair[..1]), (Nat, &pair[1..])];
    let mut mesh = Mesh::prepare("two", &sites, &[pair], 2).run();
    converge(&mesh, "start", mesh.started, &[(pair, RELAYED)]);
    let in_use = |mesh: &Mesh| {
        let frames = |number: usize| mesh.relays[number].host.watch.frames();
        let before = [0, 1].map(frames);
        mesh.pings(pair, STEADY).wait_answered(100);
        usize::from(frames(1) - before[1] > frames(0) - before[0])
    };

    let (first, since) = (in_use(&mesh), Instant::now());
    mesh.relays[first].relay = None;
    converge(&mesh, "relay ended", since, &[(pair, RELAYED)]);

    mesh.relays[first].start();
    wait_for("the relay has both nodes again", DEADLINE, || {
        (mesh.relays[first].connections() >= 2).then_some(())
    });
    let silenced = &mesh.relays[in_use(&mesh)].host;
    let cases = [(pair, RELAYED)];
    recover(&mesh, "relay silent", || silenced.silence(), &cases);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn every_capture_sees_the_relayed_traffic_and_would_see_a_leak() {
    let pair = ["office", "home"];
    let sites = [(Only443, &pair[..1]), (Nat, &pair[1..])];
    let mut mesh = Mesh::prepare("leak", &sites, &[pair], 1);
    let (relay, nodes) = (
        &mesh.relays[0],
        pair.map(|it| &*mesh.member(it).credentials),
    );
    let tap = Tap::start(&relay.host.netns, &relay.credentials, &nodes);
    mesh.run_nodes();
    converge(&mesh, "start", mesh.started, &[(pair, RELAYED)]);
    let bulk = mesh.bulk(pair);
    bulk.wait_progress();
    let echoed = bulk.end().unwrap();
    assert!(tap.bytes() > 2 * echoed, "{} of {echoed}", tap.bytes());
    assert_eq!(tap.seen(), [""; 0]);
    figure(&format!("{} bytes at the relay show nothing", tap.bytes()));
    tap.send(MARKER.as_bytes());
    wait_for("the tap shows the leak", DEADLINE, || tap.seen().pop());

    let host = &mesh.relays[0].host;
    let home = &mesh.site("home").router;
    let watches = [&home.watch, &mesh.internet.watch, &host.watch];
    for watch in [&watches[..], &[&mesh.site("office").router.watch]].concat() {
        assert!(watch.frames() > 0 && watch.seen().is_empty(), "{watch:?}");
    }
    // A payload in clear from the node, and an inner address from its router, which has no rule against it.
    let socket = |netns: &weft_tests::Netns| netns.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    let payload = socket(&mesh.node("home").netns).send_to(MARKER.as_bytes(), (host.address4(), 9));
    payload.unwrap();
    let inner = prefix4().network();
    socket(&home.netns).send_to(&[], (inner, 9)).unwrap();
    for (watch, leaks) in [
        (watches[0], &["payload", &inner.to_string()][..]),
        (watches[1], &["payload", &inner.to_string()]),
        (watches[2], &["payload"]),
    ] {
        wait_for("the capture shows the leaks", DEADLINE, || {
            let seen = watch.seen().concat();
            leaks.iter().all(|it| seen.contains(it)).then_some(())
        });
    }
    mesh.forgive_leaks();
}
