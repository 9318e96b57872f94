//! `examples/topologies/every-network.yaml`: every pair connects, recovers, and tells its path.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::wait::{wait, wait_every};

use super::{
    DEADLINE, LEASE, Lab,
    calls::Servers,
    paths::{POLL_INTERVAL, Pair, Paths, all_pairs, site},
};
use crate::demo::{
    self,
    mesh::{Mesh, text, topology},
    report::{Report, seconds},
};

/// The longest times until calls flow.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    start: Duration,
    recovery: Duration,
}

pub(super) const PROMISED: Limits = Limits {
    start: Duration::from_secs(10),
    recovery: Duration::from_secs(5),
};
pub(super) const UNTIMED: Limits = Limits {
    start: DEADLINE,
    recovery: DEADLINE,
};
/// The sites that reach the two nodes of `home` only by punching through both routers.
const CONTESTED: [&str; 2] = ["shop", "four"];
/// Clock ticks per second in `/proc`: `USER_HZ` (times(2)).
const TICKS_PER_SECOND: f64 = 100.0;

pub(super) fn run(lab: Lab<'_>, limits: Limits) -> Result<()> {
    let file = topology("every-network");
    let options = [["-f", &file], LEASE].concat();
    demo::in_a_lab(lab.args, lab.binaries, &options, |mesh, report| {
        steps(mesh, report, limits)
    })
}

/// The state that a pair of the topology must settle in.
fn wanted(pair: Pair<'_>) -> &'static str {
    let has = |sites: &[&str]| pair.iter().any(|node| sites.contains(&site(node)));
    let is_dialled = has(&["hub", "open", "vm-a", "vm-b"]);
    if has(&["office"]) || (has(&["six"]) && !has(&["hub"])) || (has(&["mobile"]) && !is_dialled) {
        "relayed"
    } else {
        "direct"
    }
}

fn steps(mesh: &Mesh, report: &Report, limits: Limits) -> Result<()> {
    report.step("the start");
    let starts = starts(mesh)?;
    let pairs = all_pairs(&starts);
    report.check("pairs are direct where UDP can pass, else relayed", || {
        settled(mesh, &pairs)
    });
    // The servers' own start does not count. It hides no time of the paths, which have settled before it.
    let applied = Instant::now();
    let servers = Servers::start(mesh)?;
    let pause = applied.elapsed();
    report.say(&format!("servers started in {}", seconds(pause)));
    report.check("calls flow after both nodes' start", || {
        let since = |[a, b]: Pair<'_>| starts[a].max(starts[b]) + pause;
        servers.flow_within(limits.start, &pairs, since)
    });
    check_relayed_pairs(mesh, report, &servers);

    report.step("faults");
    let of = |name: &str| -> Vec<Pair<'_>> {
        let is_across = |pair: &Pair<'_>| pair.iter().filter(|it| site(it) == name).count() == 1;
        pairs.iter().copied().filter(is_across).collect()
    };
    for (fault, args) in [
        ("a flushed NAT", &["flush", "shop"][..]),
        ("a node's new address", &["renumber", "open"]),
        ("a NAT's new address", &["renumber", "shop"]),
        ("cut UDP", &["cut", "vm-a", "--udp"]),
    ] {
        report.check(&format!("calls flow after {fault}"), || {
            mesh.lab(args[0], &args[1..])?;
            let since = Instant::now();
            servers.flow_within(limits.recovery, &of(args[1]), |_| since)
        });
    }
    report.check("the site without UDP is told as relayed", || {
        Paths::wait(mesh, &of("vm-a"), |_| "relayed").map(|(_, took)| seconds(took))
    });
    mesh.lab("heal", &[])?;
    report.check("all paths are as before once UDP is back", || {
        let figures = settled(mesh, &pairs)?;
        servers.flow(&pairs).map(|_| figures)
    });

    report.step("a node is revoked");
    report.check("it is cut off from the relay", || revoked(mesh, &servers));
    Ok(())
}

/// The start of each node's NetManager.
fn starts(mesh: &Mesh) -> Result<BTreeMap<String, Instant>> {
    let number = |path: &str, field: usize| -> Result<f64> {
        let line = fs::read_to_string(path).with_context(|| format!("failed to read {path}"))?;
        let word = line.split_whitespace().nth(field);
        Ok(word.with_context(|| format!("{path} is short"))?.parse()?)
    };
    let mut starts = BTreeMap::new();
    for process in mesh.processes()? {
        if process["kind"] == "netmanager" {
            // `starttime` in proc_pid_stat(5).
            let ticks = number(&format!("/proc/{}/stat", process["pid"]), 21)?;
            let age = number("/proc/uptime", 0)? - ticks / TICKS_PER_SECOND;
            let start = Instant::now() - Duration::from_secs_f64(age.max(0.0));
            let known = starts.entry(text(&process, "machine").to_owned());
            let known = known.or_insert(start);
            *known = start.min(*known);
        }
    }
    Ok(starts)
}

fn settled(mesh: &Mesh, pairs: &[Pair<'_>]) -> Result<String> {
    // The router keeps the tunnels' port for one of its two neighbours. The other may get a port that nobody has seen.
    let firm = |pair: &Pair<'_>| {
        let sites = pair.map(site);
        !sites.contains(&"home") || !sites.iter().any(|it| CONTESTED.contains(it))
    };
    let firm: Vec<_> = pairs.iter().copied().filter(firm).collect();
    let mut paths = Paths::read(mesh)?;
    let took = wait_every(POLL_INTERVAL, "the paths settle", DEADLINE, || {
        paths = Paths::read(mesh)?;
        paths.are(&firm, wanted)?;
        CONTESTED.iter().try_for_each(|site| {
            let far = format!("{site}-1");
            let is_direct = |near| paths.are(&[[near, far.as_str()]], wanted);
            is_direct("home-1").or_else(|_| is_direct("home-2"))
        })
    })?;
    let [direct, relayed] = ["direct", "relayed"].map(|state| paths.count(pairs, state));
    let took = seconds(took);
    Ok(format!("{direct} direct, {relayed} relayed, after {took}"))
}

/// Checks that each command shows the relayed pairs.
fn check_relayed_pairs(mesh: &Mesh, report: &Report, servers: &Servers<'_>) {
    report.check("get nodes gives reasons, ways out and the relay", || {
        let paths = Paths::read(mesh)?;
        for (pair, cause) in [
            (["office-1", "open-1"], "udp_blocked"),
            (["mobile-1", "shop-1"], "udp_blocked"),
            (["six-1", "four-1"], "no_common_family"),
        ] {
            let [seen, reason, remedy, relay] =
                ["cause", "reason", "remedy", "relay"].map(|it| paths.field(pair, it));
            ensure!(
                seen == cause && !reason.is_empty() && !remedy.is_empty() && !relay.is_empty(),
                "{pair:?}: {seen:?}, {reason:?}, {remedy:?}, {relay:?}"
            );
        }
        let table = mesh.attempt(&["get", "nodes"])?.succeeded()?;
        table.says("relayed").map(|_| "")
    });
    report.check("status counts the same pairs", || {
        let (pairs, mut summary) = (servers.pairs(), Value::Null);
        wait("the counts agree", DEADLINE, || {
            summary = mesh.cli(&["status"])?["paths"].take();
            let paths = Paths::read(mesh)?;
            for state in ["direct", "relayed", "unreachable"] {
                let count = paths.count(&pairs, state);
                ensure!(summary[state] == count, "{count} are {state}: {summary}");
            }
            Ok(())
        })?;
        let status = mesh.attempt(&["status"])?.succeeded()?;
        status.says("relayed").map(|_| summary)
    });
    report.check("trace names the path", || {
        for (from, to, state) in [
            ("office-1", "open-1", "relayed"),
            ("vm-a-1", "vm-b-1", "direct"),
        ] {
            let socket = mesh.dir().join(format!("node/{from}/observe.sock"));
            let (socket, to) = (socket.display(), servers.address(to));
            let line = format!("weft trace --from node --to {to} --socket {socket}");
            let output = mesh.say(from, &line.split(' ').collect::<Vec<_>>())?;
            ensure!(output.contains(state), "not {state}: {output}");
        }
        Ok("")
    });
    report.check("diagnose lists relayed pairs and finds no fault", || {
        let outcome = mesh.attempt(&["diagnose"])?.succeeded()?;
        outcome.says("relayed")?.says("office").map(|_| "")
    });
}

/// The local addresses of a machine's connections to the lead's port.
fn connections(mesh: &Mesh, machine: &str) -> Result<BTreeSet<String>> {
    let filter = ["ss", "-Htn", "state", "established", "dport", "=", ":443"];
    let listed = mesh.say(machine, &filter)?;
    let local = |line: &str| Some(line.split_whitespace().nth(2)?.to_owned());
    Ok(listed.lines().filter_map(local).collect())
}

/// Peers drop a revoked node's key too, so the proof is its connections to the relay and not its calls alone.
fn revoked(mesh: &Mesh, servers: &Servers<'_>) -> Result<String> {
    const NODE: &str = "office-1";
    let before = connections(mesh, NODE)?;
    ensure!(!before.is_empty(), "{NODE} was not at the relay");
    let holder = format!("weft://lab-{}/node/office/{NODE}", mesh.id());
    let revoke = mesh.attempt(&["cert", "revoke", &holder])?;
    revoke.succeeded()?;
    let took = wait("the relay closes its connections", DEADLINE, || {
        let now = connections(mesh, NODE)?;
        ensure!(now.is_disjoint(&before), "{now:?} are open");
        Ok(())
    })?;
    // The node dials again, and a refused handshake does not last from one look to the next.
    let mut looks = Vec::new();
    wait_every(Duration::from_secs(1), "four looks", DEADLINE, || {
        looks.push(connections(mesh, NODE)?);
        ensure!(looks.len() >= 4);
        Ok(())
    })?;
    let lasts = looks.windows(2).any(|two| !two[0].is_disjoint(&two[1]));
    ensure!(!lasts, "it is connected again: {looks:?}");
    ensure!(servers.call([NODE, "hub-1"]).is_err(), "it still calls");
    servers.flow(&[["four-1", "six-1"]])?;
    Ok(format!("after {}; others stay relayed", seconds(took)))
}
