//! Packets that the nodes' data paths refuse. Nodes leave out the few that are normal.

use control_api::http::ObjectKind;
use control_model::usage::Reason;

use super::Findings;
use crate::diagnose::{
    report::Verdict::{self, Fault, Warning},
    snapshot::MeshView,
};

pub(super) fn check(mesh: &MeshView, found: &mut Findings) {
    for drops in mesh.drops.iter().flat_map(|it| &it.items) {
        let reason = Reason::ALL.iter().find(|it| it.name() == drops.reason);
        let unknown = (Warning, "this weft is older than the node", "upgrade it");
        let (verdict, cause, remedy) = reason.map_or(unknown, |it| explain(*it));
        let cause = Some(&*drops.example)
            .filter(|it| !it.is_empty())
            .unwrap_or(cause);
        let (node, rate) = (&drops.node, drops.milli_packets_s as f64 / 1e3);
        found.add(
            verdict,
            format!(
                "node {node} refuses {rate:.1} packets a second ({}): {cause}",
                drops.reason
            ),
            &format!("{remedy}; weft flows on that node shows the packets"),
        );
        found.about(ObjectKind::Node, node);
    }
}

/// The verdict, the cause and the remedy.
#[rustfmt::skip]
const fn explain(reason: Reason) -> (Verdict, &'static str, &'static str) {
    match reason {
        Reason::FlowQuota => (Fault, "an instance has as many flows as it may", "reuse connections, or raise the NetManager's --flows-per-endpoint"),
        Reason::FlowTableFull => (Fault, "its table of flows is full", "reuse connections, or raise the NetManager's --flows"),
        Reason::NoSourcePort => (Fault, "a caller has no port left for a backend", "reuse connections, or add replicas"),
        Reason::Internal => (Fault, "a map or a helper of the kernel fails", "check the node's memory, and report a bug"),
        Reason::NotLinked => (Warning, "a caller has no link or grant, or a NetworkPolicy denies it", "allow the call, or stop the caller"),
        Reason::NotAdmitted => (Warning, "a cluster calls a port to which it has no link or grant", "add the link, and check that this node's agent reaches a lead; if nobody there should call it, revoke that cluster"),
        Reason::UndeclaredPort => (Warning, "a service does not declare the called port", "declare it with its protocol, or set anyPort"),
        Reason::NoBackend => (Warning, "a called service has no ready and reachable instance", "see its findings, and those about paths"),
        Reason::BackendStarting => (Warning, "callers wait for an instance that is being replaced", "add a replica to avoid the gap"),
        Reason::BackendGone | Reason::NoEndpoint | Reason::TunnelDestination => (Warning, "they are for an instance that has ended", "let callers connect again, by the service's name"),
        Reason::NoFlow => (Warning, "they belong to no open connection", "let callers connect again"),
        Reason::Ipv4Only => (Warning, "a server that listens only on IPv4 is called over IPv6", "let it listen on ::"),
        Reason::DirectEndpoint => (Warning, "a caller uses an instance's own address", "call the service's name, or set anyPort"),
        Reason::SpoofedSource | Reason::TunnelSource => (Warning, "their source address is not their sender's", "route no other addresses into the mesh"),
        Reason::NotMesh => (Warning, "their destination is outside the mesh", "route only the mesh's prefixes through net1"),
        Reason::Protocol => (Warning, "they are not TCP, UDP or ICMP echo", "use one of those"),
        Reason::Malformed | Reason::HeaderChain => (Warning, "their headers are broken or unusual", "correct the sender"),
        Reason::Fragment => (Warning, "they are fragments without their first", "keep datagrams within the MTU"),
        Reason::TooBig => (Warning, "they exceed the path's MTU", "keep datagrams smaller"),
        Reason::HopLimit => (Warning, "their TTL has expired", "raise the sender's TTL, or look for a routing loop"),
        Reason::Held => (Warning, "new flows wait while a NetManager takes over", "if it lasts, read the NetManager's log"),
    }
}
