//! Bulk transfers saturate the relays of three leads for a minute, and the control plane does not notice.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind, Write},
    net::TcpStream,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    Lab,
    calls::Servers,
    paths::{Pair, Paths},
};
use crate::{
    demo::{
        mesh::{Mesh, text},
        report::Report,
    },
    software::app::App,
};

/// Each office is nearest to one lead, so that every relay has a pair. Its agent shares its router with the bulk.
const TOPOLOGY: &str = "
clusters:
  - { name: a, lead: true }
  - { name: b, lead: true }
  - { name: c, lead: true }
  - { name: office-a, network: tcp-443, facts: { tier: edge } }
  - { name: office-b, network: tcp-443, facts: { tier: edge } }
  - { name: office-c, network: tcp-443, facts: { tier: edge } }
default_delay: 15ms
delays:
  - { between: [a, office-a], delay: 1ms }
  - { between: [b, office-b], delay: 1ms }
  - { between: [c, office-c], delay: 1ms }
";
const PAIRS: [Pair<'static>; 3] = [
    ["office-a-1", "a-1"],
    ["office-b-1", "b-1"],
    ["office-c-1", "c-1"],
];
/// Its node ends it as soon as its cluster's lease runs out, however briefly.
const WRITER: &str = "
  services:
    - { name: writer, command: [bookinfo, idle], writers: one, constraints: { tier: [edge] } }
";
const DURATION: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Connections in each direction of each pair.
const STREAMS: usize = 4;
/// Longest time that a connection's thread takes to notice the end.
const STOP_INTERVAL: Duration = Duration::from_millis(200);

/// Runs with the lab's lease of 3 s, which is stricter than the default.
pub(super) fn run(lab: Lab<'_>) -> Result<()> {
    lab.run(TOPOLOGY, &[], steps)
}

fn steps(mesh: &Mesh, report: &Report) -> Result<()> {
    report.step("three relayed pairs");
    let writer = App::new(mesh, "single", WRITER);
    writer.apply()?;
    let servers = Servers::start(mesh)?;
    Paths::wait(mesh, &PAIRS, |_| "relayed")?;
    let ways = PAIRS.iter().flat_map(|&[a, b]| [[a, b], [b, a]]);
    let ways = ways.flat_map(|way| [way; STREAMS]);
    let connections: Result<Vec<_>> = ways.map(|way| servers.connect(way)).collect();
    let connections = connections?;
    for (sender, receiver) in &connections {
        sender.set_write_timeout(Some(STOP_INTERVAL))?;
        receiver.set_read_timeout(Some(STOP_INTERVAL))?;
    }
    let (before, pids) = (control_plane(mesh)?, writer_pids(mesh)?);

    report.step("bulk in both directions for a minute");
    let (is_over, bytes) = (AtomicBool::new(false), PAIRS.map(|_| AtomicU64::new(0)));
    let mut relays = BTreeSet::new();
    let start = Instant::now();
    let undisturbed = thread::scope(|scope| {
        for (number, (sender, receiver)) in connections.iter().enumerate() {
            let (is_over, bytes) = (&is_over, &bytes[number / (2 * STREAMS)]);
            scope.spawn(move || repeat(is_over, || send(sender)));
            scope.spawn(move || repeat(is_over, || receive(receiver, bytes)));
        }
        let mut watch = || {
            while start.elapsed() < DURATION {
                thread::sleep(POLL_INTERVAL);
                let now = control_plane(mesh)?;
                ensure!(now == before, "{before}, and then {now}");
                let paths = Paths::read(mesh)?;
                relays.extend(PAIRS.map(|pair| paths.field(pair, "relay").to_owned()));
            }
            Ok(format!("term {}", before["term"]))
        };
        let result = watch();
        is_over.store(true, Relaxed);
        result
    });
    let elapsed = start.elapsed().as_secs_f64();
    report.check("every lead relays as much as it can", || {
        let rates = bytes.map(|it| it.into_inner() as f64 * 8e-6 / elapsed);
        relays.remove("");
        let figures = format!("{rates:.0?} Mbit/s through {relays:?}");
        let is_busy = rates.iter().all(|rate| *rate >= 1.0);
        ensure!(is_busy && relays.len() == PAIRS.len(), "{figures}");
        Ok(figures)
    });
    report.check("no election is held and no cluster is lost", || undisturbed);
    report.check("the single writer is never fenced", || {
        let now = writer_pids(mesh)?;
        ensure!(!now.is_empty() && now == pids, "{pids:?}, and then {now:?}");
        Ok("")
    });
    Ok(())
}

/// The term, the leader, and each cluster's state and session.
fn control_plane(mesh: &Mesh) -> Result<Value> {
    let (status, clusters) = (mesh.cli(&["status"])?, mesh.get("clusters")?);
    let lease = |it: &Value| json!([it["name"], it["state"], it["session"]]);
    let clusters: Vec<_> = clusters.iter().map(lease).collect();
    Ok(json!({ "term": status["term"], "leader": status["leader"], "clusters": clusters }))
}

fn writer_pids(mesh: &Mesh) -> Result<Vec<u64>> {
    let mut processes = mesh.processes()?;
    processes.retain(|it| text(it, "machine").starts_with("default.single."));
    Ok(processes
        .iter()
        .filter_map(|it| it["pid"].as_u64())
        .collect())
}

fn send(mut stream: &TcpStream) -> io::Result<()> {
    stream.write(&[0; 16 << 10]).map(drop)
}

fn receive(mut stream: &TcpStream, bytes: &AtomicU64) -> io::Result<()> {
    let length = io::Read::read(&mut stream, &mut [0; 16 << 10])?;
    bytes.fetch_add(length as u64, Relaxed);
    Ok(())
}

/// Repeats `step` until the end, or until it fails other than by its timeout.
fn repeat(is_over: &AtomicBool, step: impl Fn() -> io::Result<()>) {
    let is_fatal =
        |error: io::Error| !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted);
    while !is_over.load(Relaxed) && !step().is_err_and(is_fatal) {}
}
