//! Real NetManagers at the sites of an [`Internet`], with relays and without `--underlay`.
//!
//! A node follows a table in a file. The table names only the peers that a test pairs it with, each by the address of
//! its interface, which is all that a node knows by itself.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use netmanager_api::table::{BackendState, PathCause, PathState, Service};
use weft_testkit::authority::Authority;
use weft_tests::{
    Netns,
    mesh::{Node, service, watch::Watch},
    relay::Relay,
    topology, wait_for,
};
use wireguard_control::{Backend, Device};

use super::{
    internet::{Host, Internet, Network, Site},
    load::{Bulk, Pings},
};

/// Deadline of every wait. It outlasts the back-off between trials and asserts no speed: the tests print their times.
pub(crate) const DEADLINE: Duration = Duration::from_secs(90);
/// The only port that [`Network::Only443`] reaches.
pub(crate) const RELAY_PORT: u16 = 443;
const METRICS: &str = "127.0.0.1:9100";
/// Time between pings that only look for an answer.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// Time between scrapes.
const SCRAPE_INTERVAL: Duration = Duration::from_millis(50);

/// Two nodes, by name.
pub(crate) type Pair = [&'static str; 2];

pub(crate) struct Member {
    pub(crate) node: Node,
    name: &'static str,
    site: usize,
    address: IpAddr,
    pub(crate) credentials: PathBuf,
}

impl Member {
    /// The newest tunnel, which must be the kernel's where `cargo xtask vm` says so.
    fn device(&self) -> Option<Device> {
        let device = self.node.tunnel()?;
        let needs_kernel = std::env::var_os("WEFT_TEST_KERNEL_WIREGUARD").is_some();
        assert!(
            !needs_kernel || device.backend == Backend::Kernel,
            "a userspace tunnel"
        );
        Some(device)
    }

    /// The address to which the tunnel sends a peer's datagrams.
    pub(crate) fn endpoint_of(&self, peer: &Self) -> Option<SocketAddr> {
        let (key, peers) = (peer.node.public_key(), self.device()?.peers);
        let mut configs = peers.into_iter().map(|peer| peer.config);
        configs
            .find(|it| it.public_key.to_base64() == key)?
            .endpoint
    }

    pub(crate) const fn address(&self) -> IpAddr {
        self.address
    }

    /// The sample of `weft_peer_path` for a peer.
    fn path_metric(&self, peer: &Self) -> Option<String> {
        let label = format!("peer=\"{}/n{}\"", peer.name, peer.node.number);
        let mut samples = self.node.scrape(METRICS)?;
        samples.retain(|series, value| series.starts_with("weft_peer_path{") && *value == 1.0);
        samples.into_keys().find(|series| series.contains(&label))
    }

    /// Tells whether the metric and the tunnel's endpoint both show a direct path, or one relayed for `cause`.
    fn has_path(&self, peer: &Self, cause: Option<PathCause>) -> Option<bool> {
        let is_on_shim = self.endpoint_of(peer)?.ip().to_canonical().is_loopback();
        if is_on_shim != cause.is_some() {
            return Some(false);
        }
        let state = cause.map_or(PathState::Direct, PathCause::state);
        let mut labels = vec![format!("state=\"{state}\"")];
        labels.extend(cause.map(|it| format!("cause={}", serde_json::json!(it))));
        let sample = self.path_metric(peer)?;
        Some(labels.iter().all(|label| sample.contains(label)))
    }
}

pub(crate) struct RelayHost {
    pub(crate) relay: Option<Relay>,
    pub(crate) host: Host,
    pub(crate) credentials: PathBuf,
}

impl RelayHost {
    pub(crate) fn start(&mut self) {
        self.relay = Some(Relay::start(
            &self.host.netns,
            RELAY_PORT,
            &self.credentials,
        ));
    }

    /// The number of its open connections.
    pub(crate) fn connections(&self) -> usize {
        let listed = self
            .host
            .netns
            .succeed("ss", &["-Htn", "state", "established"]);
        listed.unwrap().lines().count()
    }
}

pub(crate) struct Mesh {
    members: Vec<Member>,
    pub(crate) relays: Vec<RelayHost>,
    sites: Vec<Site>,
    pub(crate) internet: Internet,
    authority: Authority,
    pairs: Vec<Pair>,
    services: Vec<Service>,
    index: u64,
    /// The start of the NetManagers.
    pub(crate) started: Instant,
}

impl Mesh {
    /// Makes a node for each name at each site, and hosts for `relays` relays. Nothing runs yet.
    pub(crate) fn prepare(
        label: &str,
        sites: &[(Network, &[&'static str])],
        pairs: &[Pair],
        relays: usize,
    ) -> Self {
        let mut mesh = Self {
            members: Vec::new(),
            relays: Vec::new(),
            sites: Vec::new(),
            internet: Internet::new(label),
            authority: Authority::new(),
            pairs: pairs.to_vec(),
            services: Vec::new(),
            index: 0,
            started: Instant::now(),
        };
        for number in 0..relays {
            mesh.relays.push(RelayHost {
                relay: None,
                host: mesh.internet.host(),
                credentials: mesh.authority.issue_files(&format!("relay/r{number}")),
            });
        }
        for (network, names) in sites {
            mesh.sites.push(mesh.internet.site(*network));
            for name in *names {
                mesh.add_member(topology::router(label).unwrap(), name);
            }
        }
        mesh.write_tables();
        mesh
    }

    /// Starts the relays and the nodes.
    pub(crate) fn run(mut self) -> Self {
        self.relays.iter_mut().for_each(RelayHost::start);
        self.run_nodes();
        self
    }

    pub(crate) fn run_nodes(&mut self) {
        self.started = Instant::now();
        for member in &mut self.members {
            member.node.run();
        }
    }

    /// Adds a node to the newest site.
    fn add_member(&mut self, netns: Netns, name: &'static str) {
        let (site, number) = (self.sites.len() - 1, self.members.len() as u8 + 1);
        let address = self.sites[site].connect(&netns, number);
        let credentials = self
            .authority
            .issue_files(&format!("node/{name}/n{number}"));
        let folder = credentials.display().to_string();
        let args = ["--credentials", &folder, "--metrics", METRICS];
        let mut args = args.map(str::to_owned).to_vec();
        for RelayHost { host, .. } in &self.relays {
            let relay = match address {
                IpAddr::V4(_) => SocketAddr::from((host.address4(), RELAY_PORT)),
                IpAddr::V6(_) => SocketAddr::from((host.address6(), RELAY_PORT)),
            };
            args.extend(["--relay".to_owned(), relay.to_string()]);
        }
        self.members.push(Member {
            node: Node::prepare(netns, number.into(), &args),
            name,
            site,
            address,
            credentials,
        });
    }

    /// Hands each node its peers' newest keys and ports, as the leads would.
    pub(crate) fn write_tables(&mut self) {
        self.index += 1;
        for own in &self.members {
            let is_peer = |it: &&Member| {
                let both = [[own.name, it.name], [it.name, own.name]];
                both.iter().any(|pair| self.pairs.contains(pair))
            };
            let peers = self.members.iter().filter(is_peer);
            let peers = peers.map(|it| it.node.peer(it.name, it.address)).collect();
            let table = service::table(own.node.number, self.index, peers, self.services.clone());
            own.node.write_table(&table);
        }
    }

    pub(crate) fn member(&self, name: &str) -> &Member {
        self.members.iter().find(|it| it.name == name).unwrap()
    }

    pub(crate) fn node(&self, name: &str) -> &Node {
        &self.member(name).node
    }

    pub(crate) fn node_mut(&mut self, name: &str) -> &mut Node {
        let member = self.members.iter_mut().find(|it| it.name == name);
        &mut member.unwrap().node
    }

    /// The site of a node.
    pub(crate) fn site(&self, name: &str) -> &Site {
        &self.sites[self.member(name).site]
    }

    pub(crate) fn pings(&self, [from, to]: Pair, interval: Duration) -> Pings {
        Pings::start(&self.node(from).netns, self.node(to).address6(), interval)
    }

    /// Starts a transfer from a pod of the first node to the VIP of a pod of the second.
    pub(crate) fn bulk(&mut self, pair: Pair) -> Bulk {
        let [client, server] = pair.map(|name| self.node(name).pod(name, ""));
        let backend = server.backend(0, BackendState::Ready);
        self.services = vec![service::service(1, vec![backend])];
        self.write_tables();
        for name in pair {
            self.node(name).wait_applied(self.index);
        }
        Bulk::start(client, server, service::balanced(1)[0])
    }

    /// Waits until each pair answers pings both ways; returns the times since `since` at which both nodes had a table, and
    /// at which the pings were answered.
    pub(crate) fn wait_flowing(&self, pairs: &[Pair], since: Instant) -> Vec<[Duration; 2]> {
        let wait = |[a, b]: Pair| {
            // Before its first table, a node does not know the mesh's prefix and routes it by default.
            for name in [a, b] {
                self.node(name).wait_applied(1);
            }
            let running = since.elapsed();
            let both = [[a, b], [b, a]].map(|way| self.pings(way, LOOK_INTERVAL));
            wait_for(&format!("{a} and {b} answer each other"), DEADLINE, || {
                let flows = both.iter().all(|pings| pings.is_answered_after(0));
                flows.then(|| [running, since.elapsed()])
            })
        };
        thread::scope(|scope| {
            let waits = pairs.iter().map(|pair| scope.spawn(move || wait(*pair)));
            let waits: Vec<_> = waits.collect();
            waits.into_iter().map(|it| it.join().unwrap()).collect()
        })
    }

    /// Tells whether both nodes show a direct path, or one relayed for `cause`.
    pub(crate) fn has_path(&self, pair: Pair, cause: Option<PathCause>) -> bool {
        let [a, b] = pair.map(|name| self.member(name));
        a.has_path(b, cause) == Some(true) && b.has_path(a, cause) == Some(true)
    }

    /// Waits for [`Mesh::has_path`].
    #[track_caller]
    pub(crate) fn wait_path(&self, pair: Pair, cause: Option<PathCause>) {
        let state = cause.map_or("direct".to_owned(), |it| format!("relayed: {it:?}"));
        wait_for(&format!("{pair:?} is {state}"), DEADLINE, || {
            if self.has_path(pair, cause) {
                return Some(());
            }
            thread::sleep(SCRAPE_INTERVAL);
            None
        });
    }

    fn watches(&mut self) -> impl Iterator<Item = &mut Watch> {
        let routers = self.sites.iter_mut().map(|it| &mut it.router.watch);
        let relays = self.relays.iter_mut().map(|it| &mut it.host.watch);
        routers.chain(relays).chain([&mut self.internet.watch])
    }

    /// Ends the captures and forgets what they saw, for a test that provoked it.
    pub(crate) fn forgive_leaks(&mut self) {
        for watch in self.watches() {
            watch.stop();
            watch.forgive();
        }
    }

    fn print_state(&self) {
        for own in &self.members {
            let paths = fs::read_to_string(own.node.path("state/paths.log")).unwrap_or_default();
            eprintln!("==== {}\n{}-- paths.log\n{paths}", own.name, own.node.log());
            for peer in &self.members {
                if let Some(sample) = own.path_metric(peer) {
                    eprintln!("{sample}");
                }
            }
        }
    }
}

impl Drop for Mesh {
    /// Fails the test if any capture saw an inner address or payload.
    fn drop(&mut self) {
        if thread::panicking() {
            return self.print_state();
        }
        let seen: Vec<_> = self.watches().flat_map(Watch::stop).collect();
        assert!(seen.is_empty(), "inner packets in clear: {seen:#?}");
    }
}
