//! Converts the parts of a table to map entries.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use ebpf_common::layout::{
    self, Addr, BACKEND_DRAINING, BACKEND_LIVE, CONFIG_KERNEL_TUNNEL, ENDPOINT_PLAIN_REDIRECT,
    PROTO_BACKEND, PROTO_ICMP, PROTO_ICMP6, PROTO_TCP, PROTO_UDP, VIP_FOLLOW, VIP_ITSELF_PORT,
    VipKey,
};
use netmanager_api::table::{self, BackendState, Protocol, Table};

use crate::policy::{self, Candidate, NetworkView, PolicyState, STANDBY_INSTANCE, View, VipPolicy};

#[derive(Clone, Copy, Debug)]
pub struct Inputs<'a> {
    pub table: &'a Arc<Table>,
    /// The node's own endpoint.
    pub node: &'a NodeEndpoint,
    pub pods: &'a [PodEndpoint],
    /// Reachability, distance and load as seen from this node.
    pub sight: &'a NetworkView,
    /// The tunnel device, while there is one.
    pub tunnel: Option<TunnelDevice>,
    /// Limit of TCP connections per pod; the UDP limit is half of it. 0 is unlimited.
    pub quota: u32,
}

/// The node endpoint as it stands on the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeEndpoint {
    /// The link on which its packets arrive, the far end of the pair.
    pub ifindex: u32,
    /// MAC address of the end that holds the addresses.
    pub mac: [u8; 6],
    /// MAC address of the end at `ifindex`.
    pub host_mac: [u8; 6],
    pub addr6: Ipv6Addr,
    pub addr4: Option<Ipv4Addr>,
}

/// An attached pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodEndpoint {
    /// The endpoint's number on this node.
    pub number: u32,
    /// The host-side link.
    pub ifindex: u32,
    /// The pod's end's MAC address.
    pub mac: [u8; 6],
    /// The host-side link's MAC address.
    pub host_mac: [u8; 6],
    pub addr6: Ipv6Addr,
    pub addr4: Option<Ipv4Addr>,
    /// The service that it is an instance of, if any.
    pub service: Option<String>,
    /// Its namespace; empty where the runtime said none.
    pub namespace: String,
    /// Empty outside Kubernetes.
    pub uid: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TunnelDevice {
    pub ifindex: u32,
    /// The largest inner packet it takes, bytes.
    pub mtu: u32,
    /// Whether it is the kernel's WireGuard.
    pub is_kernel: bool,
}

pub(super) fn addr(address: Ipv6Addr) -> Addr {
    Addr::from_v6(address.to_bits())
}

fn addr_v4(address: Option<Ipv4Addr>) -> Addr {
    address.map_or_else(Addr::default, |address| Addr::from_v4(address.to_bits()))
}

/// The value of `CONFIG`.
pub(super) fn config(inputs: &Inputs<'_>) -> layout::Config {
    let mesh = &inputs.table.mesh;
    layout::Config {
        seed: mesh.seed,
        mesh6: addr(mesh.prefix6.network()),
        mesh4: addr_v4(mesh.prefix4.map(|prefix| prefix.network())),
        node6: addr(inputs.node.addr6),
        node4: addr_v4(inputs.node.addr4),
        mesh4_len: mesh
            .prefix4
            .map_or(0, |prefix| u32::from(prefix.prefix_len())),
        node: inputs.table.node.number,
        tunnel_ifindex: inputs.tunnel.map_or(0, |tunnel| tunnel.ifindex),
        tunnel_mtu: inputs.tunnel.map_or(0, |tunnel| tunnel.mtu),
        flags: match inputs.tunnel {
            Some(tunnel) if tunnel.is_kernel => CONFIG_KERNEL_TUNNEL,
            _ => 0,
        } | (inputs.table.served.as_ref()).map_or(0, |_| layout::CONFIG_ADMISSION),
        hold_until_s: 0,
    }
}

/// The node's own endpoint, then the pods'.
pub(super) fn endpoints(inputs: &Inputs<'_>) -> impl Iterator<Item = layout::Endpoint> {
    let node = inputs.node;
    let own = layout::Endpoint {
        addr6: addr(node.addr6),
        addr4: addr_v4(node.addr4),
        number: ebpf_common::addr::NODE_ENDPOINT,
        ifindex: node.ifindex,
        flags: ENDPOINT_PLAIN_REDIRECT,
        quota: 0,
        mac: node.mac,
        host_mac: node.host_mac,
        pad: 0,
    };
    let pods = inputs.pods.iter().map(move |pod| layout::Endpoint {
        addr6: addr(pod.addr6),
        addr4: addr_v4(pod.addr4),
        number: pod.number,
        ifindex: pod.ifindex,
        flags: 0,
        quota: inputs.quota,
        mac: pod.mac,
        host_mac: pod.host_mac,
        pad: 0,
    });
    std::iter::once(own).chain(pods)
}

/// A backend as the kernel has it, but for its generation; `None` where it takes no traffic yet.
pub(super) fn backend(backend: &table::Backend) -> Option<layout::Backend> {
    let flags = match backend.state {
        BackendState::Ready => BACKEND_LIVE,
        BackendState::Draining => BACKEND_DRAINING,
        BackendState::Probing => return None,
    };
    Some(layout::Backend {
        addr6: addr(backend.addr6),
        addr4: addr_v4(backend.addr4),
        node: backend.node,
        generation: 0,
        flags,
        pad: 0,
    })
}

/// The carbon intensity of each node's power, where the table says it.
pub(super) fn carbon(table: &Table) -> BTreeMap<u32, u32> {
    let own = (table.node.number, table.node.carbon_g_kwh);
    let peers = table.peers.iter();
    peers
        .map(|peer| (peer.number, peer.carbon_g_kwh))
        .chain([own])
        .filter_map(|(number, carbon)| Some((number, carbon?)))
        .collect()
}

/// The backend indexes of a run, which ends with the spares.
#[derive(Clone, Debug)]
pub(super) struct Run {
    pub(super) slots: Vec<u32>,
    pub(super) spares: u8,
}

/// The addresses of a VIP, each with its run. `chosen` is what the policies remember.
pub(super) fn families(
    vip: &table::Vip,
    candidates: &[(Candidate, bool)],
    inputs: &Inputs<'_>,
    chosen: &mut PolicyState,
) -> Vec<(Addr, Run)> {
    let wanted = VipPolicy {
        policy: vip.policy.0,
        instance: vip.instance,
    };
    let view = View {
        here: inputs.table.node.number,
        sight: inputs.sight,
    };
    let slots = |choose: &dyn Fn(bool) -> bool, chosen: &mut PolicyState| {
        let candidates: Vec<Candidate> = candidates
            .iter()
            .filter(|(_, has4)| choose(*has4))
            .map(|(candidate, _)| *candidate)
            .collect();
        let mut slots = policy::slots(wanted, &candidates, view, chosen);
        let others = policy::spares(wanted.policy, &candidates, view, &slots);
        let spares = others.len() as u8;
        slots.extend(others);
        Run { slots, spares }
    };
    let slots6 = slots(&|_| true, chosen);
    let Some(address) = vip.addr4 else {
        return vec![(addr(vip.addr6), slots6)];
    };
    let slots4 = if candidates.iter().all(|(_, has4)| *has4) {
        slots6.clone()
    } else {
        // IPv4 follows what IPv6 chose and changes nothing of it.
        slots(&|has4| has4, &mut chosen.clone())
    };
    vec![
        (addr(vip.addr6), slots6),
        (Addr::from_v4(address.to_bits()), slots4),
    ]
}

/// The key of a VIP address itself, for echoes and undeclared ports.
pub(super) fn itself(address: Addr) -> VipKey {
    VipKey {
        addr: address,
        port_be: VIP_ITSELF_PORT,
        proto: if address.is_v4() {
            PROTO_ICMP
        } else {
            PROTO_ICMP6
        },
        view: 0,
    }
}

/// The entries that let a service's callers reach its backends at their own addresses, which programs announce to their peers.
pub(super) fn backend_entries<'a>(
    service: &table::Service,
    backends: impl Iterator<Item = &'a table::Backend>,
    view: u8,
) -> impl Iterator<Item = (VipKey, layout::Vip)> {
    let is_open = service.any_port && service.members.is_empty();
    let backends = backends.filter(move |it| is_open && it.instance != STANDBY_INSTANCE);
    let addresses = backends.flat_map(|it| [addr(it.addr6), addr_v4(it.addr4)]);
    let entry = layout::Vip {
        slot_base: 0,
        slot_count: 0,
        service: service.number,
        target_port_be: 0,
        policy: 0,
        flags: if service.callers.is_some() {
            layout::VIP_CALLERS
        } else {
            0
        },
        counter: 0,
    };
    let keys = addresses.filter(|it| *it != Addr::default());
    keys.map(move |it| {
        (
            VipKey {
                proto: PROTO_BACKEND,
                view,
                ..itself(it)
            },
            entry,
        )
    })
}

/// The entry of a port that a VIP address declares; `itself` is the address's own.
pub(super) fn declared(
    address: Addr,
    itself: layout::Vip,
    port: &table::Port,
) -> (VipKey, layout::Vip) {
    let follows = port.follow && port.protocol == Protocol::Udp;
    let key = VipKey {
        addr: address,
        port_be: port.port.to_be(),
        proto: proto(port),
        view: 0,
    };
    let vip = layout::Vip {
        target_port_be: port.target_port.to_be(),
        flags: itself.flags | if follows { VIP_FOLLOW } else { 0 },
        ..itself
    };
    (key, vip)
}

/// The IANA number of a port's protocol.
pub(super) const fn proto(port: &table::Port) -> u8 {
    match port.protocol {
        Protocol::Tcp => PROTO_TCP,
        Protocol::Udp => PROTO_UDP,
    }
}
