//! One machine of the tunnel's tests: a namespace, its tunnel, and TCP through it.

use std::{
    collections::BTreeMap,
    fs,
    future::Future,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use ebpf_common::addr::{Mesh6, NODE_ENDPOINT, Name6};
use netmanager_api::stream::InstanceRef;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use weft_netmanager::{
    key::PublicKey,
    tunnel::{pid_path, socket_path},
    wireguard::{
        Config, Device, Kind, Report, Tunnels, TunnelsError, WireGuard,
        peers::{PeerOp, WantedPeer},
    },
};
use weft_rig::command::Process;
use weft_tests::{
    Netns, binary,
    mesh::service::prefix6,
    relay::runtime_in,
    topology::pair,
    traffic::{HTTP, Server, call_from, echo},
    wait_for,
};

static NEXT: AtomicU32 = AtomicU32::new(0);

pub(crate) fn mesh() -> Mesh6 {
    Mesh6::new(prefix6().network().to_bits()).unwrap()
}

pub(crate) fn instance(number: u32) -> InstanceRef {
    InstanceRef {
        service: "shop/web/front".to_owned(),
        instance: number,
        epoch: 1,
    }
}

/// A device name that no other test has: sockets are per file system, not per namespace.
pub(crate) fn unique() -> String {
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("wt{:x}-{number}", std::process::id())
}

pub(crate) struct Machine {
    pub(crate) netns: Netns,
    pub(crate) device: String,
    number: u32,
    underlay: IpAddr,
    config: Config,
    wireguard: WireGuard,
    port: u16,
    runtimes: Vec<Runtime>,
    _state: TempDir,
}

/// Two machines whose tunnels know each other, with addresses and routes for both families.
pub(crate) fn connected(label: &str) -> (Machine, Machine) {
    connected_by(label, Some(Kind::Userspace))
}

/// As [`connected`], carried by `kind`.
pub(crate) fn connected_by(label: &str, kind: Option<Kind>) -> (Machine, Machine) {
    let (here, there) = pair(label).unwrap();
    let [mut a, mut b] =
        [(here, 1, "192.0.2.1"), (there, 2, "192.0.2.2")].map(|(netns, number, underlay)| {
            let mut machine = Machine::prepare(netns, number, underlay, &unique());
            machine.set_kind(kind);
            machine.start();
            machine
        });
    introduce(&mut a, &mut b);
    (a, b)
}

/// Makes two running machines each other's peers.
pub(crate) fn introduce(a: &mut Machine, b: &mut Machine) {
    a.apply_peer(b).unwrap();
    b.apply_peer(a).unwrap();
    a.routes_to(b);
    b.routes_to(a);
}

impl Machine {
    /// A machine with a running tunnel without peers.
    pub(crate) fn new(netns: Netns, number: u32, underlay: &str) -> Self {
        let mut machine = Self::prepare(netns, number, underlay, &unique());
        machine.start();
        machine
    }

    fn start(&mut self) {
        self.port = self.ensure().unwrap().port;
    }

    /// Starts the tunnel as the test's child, with more `flags`; the daemon finds it running.
    pub(crate) fn start_with(&mut self, flags: &[&str]) -> Process {
        let mut command = Command::new(&self.config.program);
        command.args(["tunnel", "--port", "0", "--name", &self.device]);
        command.args(flags).arg("--state").arg(&self.config.state);
        let process = self.netns.spawn(&mut command).unwrap();
        wait_for("the tunnel's socket", super::SOON, || {
            socket_path(&self.device).exists().then_some(())
        });
        self.start();
        process
    }

    /// A machine whose tunnel is not started yet.
    pub(crate) fn prepare(netns: Netns, number: u32, underlay: &str, device: &str) -> Self {
        let state = tempfile::tempdir().unwrap();
        let config = Config {
            name: device.to_owned(),
            state: state.path().to_owned(),
            port: 0,
            mtu: 1420,
            is_eager: false,
            kind: Some(Kind::Userspace),
            program: binary("weft-netmanager"),
            keeper: None,
        };
        let machine = Self {
            device: device.to_owned(),
            number,
            underlay: underlay.parse().unwrap(),
            wireguard: WireGuard::open(config.clone()).unwrap(),
            config,
            port: 0,
            runtimes: Vec::new(),
            _state: state,
            netns,
        };
        for address in [machine.addr4(), machine.addr6()] {
            machine
                .netns
                .ip(&format!("address add {address} dev lo"))
                .unwrap();
        }
        machine
    }

    pub(crate) fn set_port(&mut self, port: u16) {
        self.config.port = port;
        self.restart_daemon();
    }

    pub(crate) fn set_mtu(&mut self, mtu: u16) {
        self.config.mtu = mtu;
        self.restart_daemon();
    }

    fn set_kind(&mut self, kind: Option<Kind>) {
        self.config.kind = kind;
        // Open it in the namespace: probing for kernel support creates a link.
        self.wireguard = self
            .netns
            .run(|| WireGuard::open(self.config.clone()))
            .unwrap();
    }

    pub(crate) fn port(&mut self) -> u16 {
        self.port
    }

    /// Simulates a daemon crash and restart; the tunnel is no longer its child.
    pub(crate) fn restart_daemon(&mut self) {
        self.wireguard = WireGuard::open(self.config.clone()).unwrap();
    }

    pub(crate) fn key(&self) -> PublicKey {
        self.wireguard.public_key()
    }

    pub(crate) fn addr4(&self) -> IpAddr {
        Ipv4Addr::new(10, 16, 0, u8::try_from(32 * self.number + 1).unwrap()).into()
    }

    pub(crate) fn addr6(&self) -> IpAddr {
        Ipv6Addr::from_bits(mesh().encode(Name6::Endpoint {
            node: self.number,
            endpoint: NODE_ENDPOINT,
        }))
        .into()
    }

    /// This machine as a peer of others.
    pub(crate) fn peer(&self) -> (PublicKey, WantedPeer) {
        let block = Ipv4Addr::new(10, 16, 0, u8::try_from(32 * self.number).unwrap());
        let prefix = Ipv6Addr::from_bits(mesh().node_base(self.number));
        let peer = WantedPeer {
            endpoint: Some(SocketAddr::new(self.underlay, self.port)),
            allowed: [format!("{block}/27"), format!("{prefix}/96")]
                .iter()
                .map(|net| net.parse().unwrap())
                .collect(),
        };
        (self.key(), peer)
    }

    pub(crate) fn routes_to(&self, peer: &Self) {
        let own = [self.addr4(), self.addr6()];
        for (net, own) in peer.peer().1.allowed.iter().zip(own) {
            let (device, family) = (&self.device, if own.is_ipv4() { "-4" } else { "-6" });
            self.netns
                .ip(&format!(
                    "{family} route replace {net} dev {device} src {own}"
                ))
                .unwrap();
        }
    }

    /// The process that carries the tunnel.
    pub(crate) fn pid(&self) -> i32 {
        let path = pid_path(&self.config.state, &self.device);
        fs::read_to_string(path).unwrap().trim().parse().unwrap()
    }

    /// Runs `work` inside the namespace; what it spawned runs on until the machine goes.
    pub(crate) fn keep_running<T: Send, F: Future<Output = T> + Send>(
        &mut self,
        work: impl FnOnce() -> F + Send,
    ) -> T {
        let runtime = runtime_in(&self.netns);
        let result = self.netns.run(|| runtime.block_on(work()));
        self.runtimes.push(runtime);
        result
    }

    pub(crate) fn ensure(&mut self) -> Result<Device, TunnelsError> {
        self.netns.block_on(self.wireguard.ensure())
    }

    pub(crate) fn apply(
        &mut self,
        peers: &[(PublicKey, WantedPeer)],
    ) -> Result<Vec<PeerOp>, TunnelsError> {
        let want: BTreeMap<_, _> = peers.iter().cloned().collect();
        self.netns.block_on(self.wireguard.apply(&want))
    }

    pub(crate) fn apply_peer(&mut self, peer: &Self) -> Result<Vec<PeerOp>, TunnelsError> {
        self.apply(&[peer.peer()])
    }

    pub(crate) fn report(&mut self) -> Result<Report, TunnelsError> {
        self.netns.block_on(self.wireguard.report())
    }

    pub(crate) fn remove(&mut self) -> Result<(), TunnelsError> {
        self.netns.block_on(self.wireguard.remove())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for runtime in self.runtimes.drain(..) {
            runtime.shutdown_background();
        }
        if let Err(error) = self.remove() {
            eprintln!("{error}");
        }
    }
}

/// Starts an echo server on a machine, and connects to it from an address of another.
pub(crate) fn connect(
    from: (&Machine, IpAddr),
    to: (&Machine, IpAddr),
) -> io::Result<(TcpStream, Server)> {
    let server = Server::start(&to.0.netns, "far", &[HTTP], &[]).unwrap();
    let (stream, _) = call_from(&from.0.netns, (from.1, 0).into(), (to.1, HTTP).into())?;
    Ok((stream, server))
}

/// One connection from `from` to `to` that gives `bytes` back.
pub(crate) fn exchange(
    from: (&Machine, IpAddr),
    to: (&Machine, IpAddr),
    bytes: &[u8],
) -> io::Result<()> {
    let (mut stream, _server) = connect(from, to)?;
    echo(&mut stream, bytes)
}

/// Sends as fast as it goes for `time`, and returns how many bytes came back unchanged.
pub(crate) fn bulk(from: (&Machine, IpAddr), to: (&Machine, IpAddr), time: Duration) -> usize {
    let (mut stream, _server) = connect(from, to).unwrap();
    let chunk =
        Vec::from_iter((0u32..1 << 20).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8));
    let (start, mut bytes) = (Instant::now(), 0);
    while start.elapsed() < time {
        echo(&mut stream, &chunk).unwrap();
        bytes += chunk.len();
    }
    bytes
}
