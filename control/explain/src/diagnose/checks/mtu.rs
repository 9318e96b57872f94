//! Tunnel MTUs that differ, and paths that are narrower than the tunnels at their ends.

use std::collections::BTreeMap;

use super::{
    Findings, Inventory, names, node_name,
    paths::{Route, reported, sorted, title},
};

pub(super) fn check(mesh: &Inventory<'_>, found: &mut Findings) {
    let (mut tunnels, mut unknown) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for node in &mesh.live {
        match node.tunnel_mtu {
            Some(mtu) => tunnels.entry(mtu).or_default().push(node_name(node)),
            None => unknown.push(node_name(node)),
        }
    }
    if tunnels.len() > 1 {
        let all = tunnels.iter();
        let all = all.map(|(mtu, nodes)| format!("{mtu} ({})", names(nodes)));
        found.warning(
            format!("the tunnels' MTUs differ: {}", all.collect::<Vec<_>>().join(" and ")),
            "large packets between these nodes depend on path MTU discovery; give the NetManagers the same --mtu",
        );
    }
    narrow_paths(mesh, found);
    if !unknown.is_empty() {
        let message = format!("no MTU is reported by: {}", names(&unknown));
        found.not_checked(message, "read these nodes' NetManagers' logs");
    }
    match tunnels.keys().next() {
        _ if !found.is_empty() => {}
        Some(mtu) => mesh.ok(
            format!("every tunnel has MTU {mtu}, and no measured path MTU is lower"),
            found,
        ),
        None => found.not_checked("no node is ready", "start the nodes of weft get nodes"),
    }
}

/// No sender can be told a smaller MTU (RFC 8200, section 5).
const IPV6_MINIMUM: u32 = 1_280;

/// Reports the narrowest path of each pair of clusters.
fn narrow_paths(mesh: &Inventory<'_>, found: &mut Findings) {
    let mut narrowest = BTreeMap::new();
    for Route { from, to, path } in reported(mesh) {
        let tunnel = from.tunnel_mtu.into_iter().chain(to.tunnel_mtu).min();
        let Some((mtu, tunnel)) = path.mtu.zip(tunnel).filter(|(mtu, tunnel)| mtu < tunnel) else {
            continue;
        };
        let this = (mtu, tunnel, node_name(from), &path.peer);
        let clusters = sorted([from.cluster.as_str(), to.cluster.as_str()]);
        if narrowest.get(&clusters).is_none_or(|known| this < *known) {
            narrowest.insert(clusters, this);
        }
    }
    for (clusters, (mtu, tunnel, from, to)) in narrowest {
        let title = title(clusters);
        if mtu < IPV6_MINIMUM {
            found.fault(
                format!("{title} drops packets over {mtu} bytes, and no relay takes them ({from} to {to})"),
                "let UDP packets of 1,360 bytes pass between the nodes, or give both a relay and the same release",
            );
            continue;
        }
        found.warning(
            format!("{title} carries {mtu} bytes, less than the tunnel's {tunnel} ({from} to {to})"),
            "TCP adapts by itself; for large UDP datagrams, raise the underlay's MTU or keep them below that size",
        );
    }
}
