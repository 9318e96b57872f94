//! Calls between nodes: each node runs one instance of a server, and its host calls the others' instance VIPs.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::wait::wait;

use super::{
    DEADLINE, in_netns, on_machine,
    paths::{Pair, all_pairs},
};
use crate::{
    demo::{
        mesh::{Mesh, PORT, find, text},
        report::seconds,
    },
    software::app::App,
};

/// A lost SYN is sent again only after a second, so a new attempt finds a recovery sooner.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// A second port of the servers, at which [`Servers::connect`] listens itself.
const BULK_PORT: u16 = 9081;
const SERVICE: &str = "default/everywhere/server";

/// The servers; they are deleted when this is dropped.
#[derive(Debug)]
pub(super) struct Servers<'a> {
    mesh: &'a Mesh,
    /// The IPv4 and IPv6 VIP of each node's instance.
    vips: BTreeMap<String, [IpAddr; 2]>,
    _app: App<'a>,
}

impl<'a> Servers<'a> {
    /// Runs a server on every node, and lets every host call it.
    pub(super) fn start(mesh: &'a Mesh) -> Result<Self> {
        let replicas = mesh.get("nodes")?.len();
        let clusters = mesh.get("clusters")?;
        let grant = |cluster| format!("{{ toHostsOf: {} }}", text(cluster, "name"));
        let grants = clusters.iter().map(grant).collect::<Vec<_>>().join(", ");
        let spec = format!(
            "
  services:
    - name: server
      command: [bookinfo, details]
      ports: [{{ name: http, port: {PORT} }}, {{ name: bulk, port: {BULK_PORT} }}]
      readiness: {{ tcpSocket: {{ port: http }} }}
      replicas: {replicas}
      spread: node
      policies: [instance]
  grants: [{grants}]
"
        );
        let app = App::new(mesh, "everywhere", &spec);
        app.apply()?;
        let services = mesh.get("services")?;
        let all = find(&services, "name", SERVICE)?["vips"].as_array();
        let mut vips = BTreeMap::new();
        let bindings = mesh.get("bindings")?;
        for vip in all.into_iter().flatten() {
            let Some(instance) = vip["instance"].as_u64() else {
                continue;
            };
            let binding = find(&bindings, "slot", &format!("{SERVICE}#{instance}"))?;
            let address = |field: &str| text(vip, field).parse::<IpAddr>();
            let addresses = [address("addr4")?, address("addr6")?];
            vips.insert(text(binding, "node").to_owned(), addresses);
        }
        ensure!(vips.len() == replicas, "servers run only on {vips:?}");
        Ok(Self {
            mesh,
            vips,
            _app: app,
        })
    }

    pub(super) fn pairs(&self) -> Vec<Pair<'_>> {
        all_pairs(&self.vips)
    }

    /// The IPv4 VIP of a node's server.
    pub(super) fn address(&self, node: &str) -> SocketAddr {
        SocketAddr::new(self.vips[node][0], PORT)
    }

    /// Opens a connection from the first node's host into the second's pod; returns both ends.
    pub(super) fn connect(&self, [from, to]: Pair<'_>) -> Result<(TcpStream, TcpStream)> {
        let bindings = self.mesh.get("bindings")?;
        let is_server = |it: &&Value| it["node"] == to && text(it, "slot").starts_with(SERVICE);
        let binding = bindings.iter().find(is_server).context("no server")?;
        let slot = text(binding, "slot").replace(['/', '#'], ".");
        let processes = self.mesh.processes()?;
        let server = find(
            &processes,
            "machine",
            &format!("{slot}.{}", binding["epoch"]),
        )?;
        let listen = || Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, BULK_PORT))?);
        let listener = in_netns(&format!("/proc/{}/ns/net", server["pid"]), listen)?;
        let address = SocketAddr::new(self.vips[to][0], BULK_PORT);
        let dial = || Ok(TcpStream::connect_timeout(&address, DEADLINE)?);
        let caller = on_machine(self.mesh, from, dial)?;
        Ok((caller, listener.accept()?.0))
    }

    /// Calls once from `from`'s host: by IPv4 one way and by IPv6 the other.
    pub(super) fn call(&self, [from, to]: Pair<'_>) -> Result<()> {
        let address = SocketAddr::new(self.vips[to][usize::from(from > to)], PORT);
        let answer = on_machine(self.mesh, from, || request(address))
            .with_context(|| format!("{from} calls {to} at {address}"))?;
        let server = &answer["server"]["node"];
        ensure!(server == to, "{server} answers in place of {to}");
        Ok(())
    }

    /// Waits until each pair has called both ways, and checks that each did within `limit` of its `since`.
    pub(super) fn flow_within(
        &self,
        limit: Duration,
        pairs: &[Pair<'_>],
        since: impl Fn(Pair<'_>) -> Instant + Sync,
    ) -> Result<String> {
        let since = &since;
        let ways = pairs.iter().flat_map(|&[a, b]| [[a, b], [b, a]]);
        let mut times = thread::scope(|scope| {
            let first_answer = |way| {
                scope.spawn(move || {
                    wait("a call is answered", DEADLINE, || self.call(way))?;
                    Ok((since(way).elapsed(), way))
                })
            };
            let threads: Vec<_> = ways.map(first_answer).collect();
            let ended = threads.into_iter().map(|thread| thread.join());
            ended
                .map(|it| it.expect("the thread returns its errors"))
                .collect::<Result<Vec<_>>>()
        })?;
        times.sort();
        let (slowest, [from, to]) = *times.last().context("there is no pair")?;
        let figures = format!(
            "{} pairs, median {}, slowest {} ({from} to {to})",
            pairs.len(),
            seconds(times[times.len() / 2].0),
            seconds(slowest)
        );
        ensure!(slowest <= limit, "{figures}");
        Ok(figures)
    }

    /// Waits until calls flow between the pairs, timed from now and without a promised limit.
    pub(super) fn flow(&self, pairs: &[Pair<'_>]) -> Result<String> {
        let now = Instant::now();
        self.flow_within(DEADLINE, pairs, |_| now)
    }
}

fn request(address: SocketAddr) -> Result<Value> {
    let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    stream.write_all(b"GET /details HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response.split_once("\r\n\r\n").context("no response")?;
    Ok(serde_json::from_str(body)?)
}
