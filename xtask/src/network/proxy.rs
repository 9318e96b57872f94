//! A site that reaches the lead only through an HTTP proxy, which runs on a machine of a third site.

use std::{
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weft_rig::{command::output, wait::wait};

use super::{DEADLINE, LEASE, Lab, calls::Servers, on_machine, paths::Paths};
use crate::demo::{
    mesh::{Mesh, find},
    report::{Report, seconds},
};

const TOPOLOGY: &str = "
clusters:
  - { name: hub, lead: true }
  - { name: office, network: tcp-443 }
  - { name: gate }
default_delay: 2ms
";
/// The address of `gate-1`, on the only port that the office reaches.
const PROXY: &str = "100.64.3.11:443";
const ACCEPT_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn run(lab: Lab<'_>) -> Result<()> {
    lab.run(TOPOLOGY, &LEASE, |mesh, report| {
        let listener = on_machine(mesh, "gate-1", || Ok(TcpListener::bind(PROXY)?))?;
        listener.set_nonblocking(true)?;
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| on_machine(mesh, "gate-1", || serve(&listener, &is_over)));
            let result = steps(mesh, report, lab.binaries);
            is_over.store(true, Ordering::Relaxed);
            result
        })
    })
}

fn steps(mesh: &Mesh, report: &Report, binaries: &Path) -> Result<()> {
    report.step("the office loses its way to the lead");
    let is_office = |state: &str| {
        wait(&format!("the office is {state}"), DEADLINE, || {
            let clusters = mesh.get("clusters")?;
            let office = find(&clusters, "name", "office")?;
            ensure!(office["state"] == state, "{office}");
            Ok(())
        })
    };
    mesh.lab("cut", &["office", "hub"])?;
    report.check("without a proxy it is lost", || {
        is_office("lost").map(seconds)
    });

    report.step("its agent and node start with HTTPS_PROXY");
    let machines = ["agent-office", "office-1"];
    mesh.lab("kill", &machines)?;
    let mut start = Command::new(binaries.join("weft"));
    start
        .args(["lab", "start", "--lab", mesh.id()])
        .args(machines);
    output(start.env("WEFT_LAB_PROXY", format!("http://{PROXY}")))?;
    report.check("the agent reaches the lead", || {
        is_office("ready").map(seconds)
    });
    mesh.nodes_ready(DEADLINE)?;
    report.check("the node calls and is called through the relay", || {
        let pairs = [["office-1", "hub-1"], ["office-1", "gate-1"]];
        Paths::wait(mesh, &pairs, |_| "relayed")?;
        Servers::start(mesh)?.flow(&pairs)
    });
    Ok(())
}

/// Accepts until the story is over. The connections' threads are in the caller's namespace, and end with the lab.
fn serve(listener: &TcpListener, is_over: &AtomicBool) -> Result<()> {
    while !is_over.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((client, _)) => drop(thread::spawn(move || tunnel(&client))),
            Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(ACCEPT_INTERVAL),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Answers one `CONNECT` (RFC 9110 section 9.3.6).
fn tunnel(mut client: &TcpStream) -> Result<()> {
    let mut reader = BufReader::new(client);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let target = head.first().and_then(|it| it.strip_prefix("CONNECT "));
    let target = target.and_then(|rest| rest.split(' ').next());
    let target: SocketAddr = target.context("no CONNECT")?.parse()?;
    let server = TcpStream::connect(target)?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    // Either direction's end, by error or not, ends both.
    let copy = |from: &mut dyn Read, mut to: &TcpStream| {
        let _ = to.set_nodelay(true).and_then(|()| io::copy(from, &mut to));
        let _ = to.shutdown(Shutdown::Both);
    };
    thread::scope(|scope| {
        scope.spawn(|| copy(&mut &server, client));
        copy(&mut reader, &server);
    });
    Ok(())
}
