//! Pod to pod between two nodes: by a VIP, over the same kind of tunnel without Weft's programs, and over wireguard-go.
//!
//! ```text
//!  vip    pod - net1 - weft_pod ----redirect---> tunnel ~~ underlay ~~ tunnel - weft_tunnel -redirect_peer-> pod
//!  plain  pod - eth0 - kernel's forwarding ----> tunnel ~~ underlay ~~ tunnel - kernel's forwarding -------> pod
//! ```
//!
//! Both tunnels are the product's own, of one kind, with one MTU, on underlay links of their own. wireguard-go is wired as
//! the plain one is.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU8, Ordering::Relaxed},
    time::Duration,
};

use anyhow::{Context, Result};
use weft_netmanager::{
    key::PublicKey,
    tunnel::mtu_over,
    wireguard::{Config, Device, Kind, Tunnels, WireGuard, peers::WantedPeer},
};
use weft_tests::{Netns, topology, wait_for};
use wireguard_control::{DeviceUpdate, PeerConfigBuilder};

use self::process::TunnelProcess;
use crate::{
    case::{Case, pod, pod_addresses, wire},
    load::{Family, Metric},
    mesh::{self, Machine, underlay},
};

pub(crate) mod idle;
mod process;
pub(crate) mod published;
pub(crate) mod relayed;
pub(crate) mod star;

pub(crate) const VIP_USERSPACE: &str = "vip, userspace tunnel";
pub(crate) const VIP_KERNEL: &str = "vip, kernel tunnel";
pub(crate) const PLAIN_USERSPACE: &str = "plain, userspace tunnel";
pub(crate) const PLAIN_KERNEL: &str = "plain, kernel tunnel";
pub(crate) const PLAIN_OLDER: &str = "plain, older tunnel";
pub(crate) const VIP_RELAYED: &str = "vip, relayed";
pub(crate) const WIREGUARD_GO: &str = "wireguard-go";

const UNDERLAY_MTU: u32 = 1500;
/// Timeout for the first packet through a tunnel.
const PATIENCE: Duration = Duration::from_secs(10);

/// Two nodes with a NetManager each, a client on the one and a backend on the other.
pub(crate) fn vip(binaries: &Path) -> Result<Case> {
    let [a, b] = joined("tunnel-vip")?;
    let start = |netns, number| Machine::start(netns, number, binaries, &[]);
    vip_between([start(a, 1)?, start(b, 2)?])
}

fn vip_between([mut a, mut b]: [Machine; 2]) -> Result<Case> {
    let (client, server) = (pod("tunnel-vip")?, pod("tunnel-vip")?);
    a.node.add(&client, &mesh::caller());
    let backend = [b.node.add(&server, &mesh::identity())];
    let peers = [a.peer(), b.peer()];
    a.follow(&backend, &peers[1..]);
    b.follow(&backend, &peers[..1]);
    a.wait_reached(&client, &server)?;
    let tunnels: Vec<_> = [&a, &b]
        .into_iter()
        .filter_map(|it| it.node.tunnel_pid())
        .collect();
    Ok(Case {
        name: if tunnels.is_empty() {
            VIP_KERNEL
        } else {
            VIP_USERSPACE
        },
        machines: vec![a, b],
        fixtures: vec![],
        tunnels,
        client,
        server,
        nodes: vec![],
        addresses: mesh::vips(),
    })
}

/// Two nodes that route into such a tunnel, and a pod on each.
pub(crate) fn plain(binaries: &Path) -> Result<Case> {
    let (nodes, [client, server]) = routed("tunnel-plain")?;
    let mut plains = Vec::new();
    for (netns, number) in nodes.into_iter().zip([1, 2]) {
        plains.push(PlainTunnel::start(netns, number, binaries)?);
    }
    let peers: Vec<_> = plains.iter().map(PlainTunnel::peer).collect();
    for (plain, peer) in plains.iter_mut().zip(peers.into_iter().rev()) {
        plain.know(peer)?;
    }
    reached(Case {
        name: match plains[0].device.kind {
            Kind::Kernel => PLAIN_KERNEL,
            Kind::Userspace => PLAIN_USERSPACE,
        },
        machines: vec![],
        fixtures: vec![Box::new(plains)],
        tunnels: vec![],
        client,
        server,
        nodes: vec![],
        addresses: pod_addresses(2),
    })
}

/// The [`plain`] case with an older version's program.
pub(crate) fn older(binaries: &Path) -> Result<Case> {
    let mut case = plain(binaries)?;
    case.name = PLAIN_OLDER;
    Ok(case)
}

/// Two nodes that route into wireguard-go, and a pod on each.
pub(crate) fn wireguard_go(program: &Path) -> Result<Case> {
    let (nodes, [client, server]) = routed("tunnel-go")?;
    let ends = join_by_wireguard_go(&nodes, program)?;
    reached(Case {
        name: WIREGUARD_GO,
        machines: vec![],
        tunnels: ends.iter().map(TunnelProcess::pid).collect(),
        fixtures: vec![Box::new(ends)],
        client,
        server,
        nodes: nodes.into(),
        addresses: pod_addresses(2),
    })
}

/// Starts wireguard-go on each node, and makes the first a peer of all others.
fn join_by_wireguard_go(nodes: &[Netns], program: &Path) -> Result<Vec<TunnelProcess>> {
    let start = |netns| TunnelProcess::wireguard_go(netns, program);
    let ends = nodes.iter().map(start).collect::<Result<Vec<_>>>()?;
    for (here, there) in (1..nodes.len()).flat_map(|it| [(0, it), (it, 0)]) {
        let (device, number) = (ends[there].get()?, there as u8 + 1);
        let key = device.public_key.context("wireguard-go has no key")?;
        let port = device.listen_port.context("wireguard-go has no port")?;
        let mut peer = PeerConfigBuilder::new(&key).set_endpoint((underlay(number), port).into());
        for net in pod_addresses(number).into_iter().map(ipnet::IpNet::from) {
            peer = peer.add_allowed_ip(net.addr(), net.prefix_len());
            nodes[here].ip(&format!("route add {net} dev {}", ends[here].device))?;
        }
        ends[here].apply(DeviceUpdate::new().add_peer(peer))?;
    }
    Ok(ends)
}

/// Two joined nodes without Weft, and their pods.
fn routed(label: &str) -> Result<([Netns; 2], [Netns; 2])> {
    let (nodes, pods) = (joined(label)?, [pod(label)?, pod(label)?]);
    route(&nodes, &pods)?;
    Ok((nodes, pods))
}

/// Gives each node its underlay address and its pod, which has the tunnel's MTU.
fn route(nodes: &[Netns], pods: &[Netns]) -> Result<()> {
    for ((netns, pod), number) in nodes.iter().zip(pods).zip(1..) {
        wire(netns, pod, number)?;
        let mtu = mtu_over(UNDERLAY_MTU);
        pod.ip(&format!("link set eth0 mtu {mtu}"))?;
        netns.ip(&format!("link set pod{number} mtu {mtu}"))?;
        topology::address(netns, "up0", &format!("{}/24", underlay(number)))?;
    }
    Ok(())
}

/// Waits until the case carries both families.
fn reached(case: Case) -> Result<Case> {
    for family in Family::ALL {
        wait_for(case.name, PATIENCE, || {
            case.measure(Metric::Latency, family, Duration::from_millis(1))
                .ok()
                .flatten()
        });
    }
    Ok(case)
}

/// Two nodes joined by their underlay links.
fn joined(label: &str) -> Result<[Netns; 2]> {
    let nodes = [topology::router(label)?, topology::router(label)?];
    topology::veth(&nodes[0], "up0", &nodes[1], "up0")?;
    Ok(nodes)
}

/// A node's end of a tunnel that no program of Weft's sees.
struct PlainTunnel {
    wireguard: WireGuard,
    device: Device,
    number: u8,
    state: PathBuf,
    netns: Netns,
}

impl std::fmt::Debug for PlainTunnel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PlainTunnel")
            .field("device", &self.device)
            .finish_non_exhaustive()
    }
}

impl PlainTunnel {
    fn start(netns: Netns, number: u8, binaries: &Path) -> Result<Self> {
        static STARTED: AtomicU8 = AtomicU8::new(0);
        let state = std::env::temp_dir().join(netns.name());
        fs::create_dir_all(&state)
            .with_context(|| format!("failed to make {}", state.display()))?;
        let config = Config {
            // The tunnels of all namespaces share one folder of sockets.
            name: format!("wp{}-{}", std::process::id(), STARTED.fetch_add(1, Relaxed)),
            state: state.clone(),
            port: 0,
            mtu: mtu_over(UNDERLAY_MTU),
            is_eager: false,
            kind: None,
            keeper: None,
            program: fs::canonicalize(binaries)
                .with_context(|| format!("failed to find {}", binaries.display()))?
                .join("weft-netmanager"),
        };
        // Open it in the namespace: probing for kernel support creates a link.
        let mut wireguard = netns.run(|| WireGuard::open(config))?;
        let device = netns.block_on(wireguard.ensure())?;
        Ok(Self {
            wireguard,
            device,
            number,
            state,
            netns,
        })
    }

    /// This end, as the other must know it.
    fn peer(&self) -> (PublicKey, WantedPeer) {
        let host = |address: std::net::IpAddr| ipnet::IpNet::from(address);
        let peer = WantedPeer {
            endpoint: Some(SocketAddr::new(underlay(self.number), self.device.port)),
            allowed: pod_addresses(self.number).into_iter().map(host).collect(),
        };
        (self.wireguard.public_key(), peer)
    }

    /// Takes the other end as a peer and routes to its pod.
    fn know(&mut self, (key, peer): (PublicKey, WantedPeer)) -> Result<()> {
        for net in &peer.allowed {
            self.netns
                .ip(&format!("route add {net} dev {}", self.device.name))?;
        }
        let want = BTreeMap::from([(key, peer)]);
        self.netns.block_on(self.wireguard.apply(&want))?;
        Ok(())
    }
}

impl Drop for PlainTunnel {
    fn drop(&mut self) {
        if let Err(error) = self.netns.block_on(self.wireguard.remove()) {
            eprintln!("failed to end the tunnel {}: {error}", self.device.name);
        }
        if let Err(error) = fs::remove_dir_all(&self.state) {
            eprintln!("failed to remove {}: {error}", self.state.display());
        }
    }
}
