//! The single-node cases: Weft, a direct route, and kube-proxy's modes. Each has two pods on its own node.

use std::{
    fmt::Debug,
    net::{IpAddr, Ipv4Addr},
    path,
    time::Duration,
};

use anyhow::{Context, Result};
use weft_tests::{
    Netns,
    topology::{self, router},
};

use crate::{
    load::{self, Family, Metric, Path},
    mesh::{self, Machine},
};

/// A service address that only the DNAT rules know.
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 1);

pub(crate) const DIRECT: &str = "direct route";
pub(crate) const VIP: &str = "same-node vip";
pub(crate) const IPTABLES: &str = "iptables dnat";
pub(crate) const NFTABLES: &str = "nftables dnat";

/// Two pods, and the addresses by which the one calls the other.
#[derive(Debug)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    // Drop order: processes end before their namespace.
    pub(crate) machines: Vec<Machine>,
    /// Tunnels and relays that live as long as the case.
    pub(crate) fixtures: Vec<Box<dyn Debug>>,
    /// The processes of its userspace tunnels, where their CPU time is measured.
    pub(crate) tunnels: Vec<u32>,
    pub(crate) client: Netns,
    pub(crate) server: Netns,
    pub(crate) nodes: Vec<Netns>,
    pub(crate) addresses: Vec<IpAddr>,
}

impl Case {
    /// `None` if the case lacks this family.
    pub(crate) fn path(&self, family: Family) -> Option<Path<'_>> {
        let wanted = |address: &&IpAddr| address.is_ipv4() == (family == Family::Ipv4);
        let address = *self.addresses.iter().find(wanted)?;
        let is_one_node = [DIRECT, VIP, IPTABLES, NFTABLES].contains(&self.name);
        Some(Path {
            client: &self.client,
            server: &self.server,
            address,
            tunnels: &self.tunnels,
            // Linux's default. BBR paces, so within one node its estimate sets the rate, and not the cost of a packet.
            congestion_control: is_one_node.then_some("cubic"),
        })
    }

    /// A node with its NetManager, and a VIP between two of its pods.
    pub(crate) fn vip(binaries: &path::Path) -> Result<Self> {
        let (node, [client, server]) = machines("vip")?;
        // The pods' MTU derives from an underlay link, so the node needs one.
        node.ip("link add up0 type veth peer name up1")?;
        node.ip("link set up1 up")?;
        let mut machine = Machine::start(node, 1, binaries, &[])?;
        machine.node.add(&client, &mesh::caller());
        let backend = machine.node.add(&server, &mesh::identity());
        machine.follow(&[backend], &[]);
        machine.wait_reached(&client, &server)?;
        Ok(Self {
            name: VIP,
            machines: vec![machine],
            fixtures: vec![],
            tunnels: vec![],
            client,
            server,
            nodes: vec![],
            addresses: mesh::vips(),
        })
    }

    /// Loads the case; `None` where it has no address of that family.
    pub(crate) fn measure(
        &self,
        metric: Metric,
        family: Family,
        time: Duration,
    ) -> Result<Option<f64>> {
        let Some(path) = self.path(family) else {
            return Ok(None);
        };
        load::measure(&path, metric, time)
            .map(Some)
            .with_context(|| self.name.to_owned())
    }

    /// Each pod on a veth pair of its own, the node routes between them, and nothing else is there.
    pub(crate) fn direct() -> Result<Self> {
        let (node, [client, server]) = machines("direct")?;
        for (number, pod) in [(1, &client), (2, &server)] {
            wire(&node, pod, number)?;
        }
        Ok(Self {
            name: DIRECT,
            machines: vec![],
            fixtures: vec![],
            tunnels: vec![],
            client,
            server,
            nodes: vec![node],
            addresses: pod_addresses(2),
        })
    }

    /// A bridge with both pods, and DNAT rules of iptables.
    pub(crate) fn iptables() -> Result<Self> {
        let case = Self::bridged(IPTABLES, "iptables")?;
        for protocol in ["tcp", "udp"] {
            let rule = format!(
                "-t nat -A PREROUTING -d {SERVICE} -p {protocol} -j DNAT --to-destination 192.0.2.2"
            );
            let words: Vec<_> = rule.split_whitespace().collect();
            case.nodes[0].succeed("iptables", &words)?;
        }
        Ok(case)
    }

    /// A bridge with both pods, and a DNAT rule of nftables.
    pub(crate) fn nftables() -> Result<Self> {
        let case = Self::bridged(NFTABLES, "nftables")?;
        let node = &case.nodes[0];
        node.succeed("nft", &["add table ip weft"])?;
        let chain = "add chain ip weft pre { type nat hook prerouting priority dstnat; }";
        node.succeed("nft", &[chain])?;
        let rule = format!("add rule ip weft pre ip daddr {SERVICE} dnat to 192.0.2.2");
        node.succeed("nft", &[&rule])?;
        Ok(case)
    }

    /// A bridge with both pods; `bridge-nf-call-iptables` sends their frames through netfilter, and back to the
    /// bridge, as on a node with kube-proxy.
    fn bridged(name: &'static str, label: &str) -> Result<Self> {
        let (node, [client, server]) = machines(label)?;
        node.ip("link add br0 type bridge")?;
        topology::address(&node, "br0", "192.0.2.254/24")?;
        node.ip("link set br0 up")?;
        for (number, pod) in [(1, &client), (2, &server)] {
            topology::veth(pod, "eth0", &node, &format!("pod{number}"))?;
            node.ip(&format!("link set pod{number} master br0"))?;
            topology::address(pod, "eth0", &format!("192.0.2.{number}/24"))?;
            pod.ip("route add default via 192.0.2.254")?;
        }
        node.filter_bridges()?;
        Ok(Self {
            name,
            machines: vec![],
            fixtures: vec![],
            tunnels: vec![],
            client,
            server,
            nodes: vec![node],
            addresses: vec![SERVICE.into()],
        })
    }
}

/// The addresses of a pod that is wired without Weft.
pub(crate) fn pod_addresses(number: u8) -> Vec<IpAddr> {
    vec![
        IpAddr::from([192, 0, 2, number]),
        IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(number)]),
    ]
}

/// Wires a pod to its node by a veth pair and routes of both families, without Weft.
pub(crate) fn wire(node: &Netns, pod: &Netns, number: u8) -> Result<()> {
    let device = format!("pod{number}");
    topology::veth(pod, "eth0", node, &device)?;
    for (gateway, length) in [("169.254.1.1", 32), ("fe80::1", 64)] {
        topology::address(node, &device, &format!("{gateway}/{length}"))?;
    }
    for address in pod_addresses(number) {
        let length = if address.is_ipv4() { 32 } else { 128 };
        topology::address(pod, "eth0", &format!("{address}/{length}"))?;
        node.ip(&format!("route add {address}/{length} dev {device}"))?;
    }
    pod.ip("route add 169.254.1.1 dev eth0 scope link")?;
    pod.ip("route add default via 169.254.1.1 dev eth0")?;
    pod.ip("-6 route add default via fe80::1 dev eth0")?;
    Ok(())
}

/// A node that forwards, and two pods whose clients do not run out of ports.
pub(crate) fn machines(label: &str) -> Result<(Netns, [Netns; 2])> {
    let make =
        || -> Result<(Netns, [Netns; 2])> { Ok((router(label)?, [pod(label)?, pod(label)?])) };
    make().with_context(|| format!("failed to make the machines of {label}"))
}

/// A namespace whose clients do not run out of ports.
pub(crate) fn pod(label: &str) -> Result<Netns> {
    let pod = Netns::new(label)?;
    pod.sysctl("ipv4.ip_local_port_range", "1024 65535")?;
    pod.sysctl("ipv4.tcp_tw_reuse", "1")?;
    let own = Metric::ALL
        .map(|metric| metric.port().to_string())
        .join(",");
    pod.sysctl("ipv4.ip_local_reserved_ports", &own)?;
    Ok(pod)
}
