//! Collisions with the mesh's prefixes. The leads compare the prefixes that clusters declare; the addresses of
//! nodes and leads are compared here.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;

use super::{Findings, Inventory, names, node_name};

pub(super) fn check(mesh: &Inventory<'_>, found: &mut Findings) {
    let own = mesh.status.mesh.iter();
    let own = own.flat_map(|it| [Some(&it.prefix6), it.prefix4.as_ref()]);
    let own: Vec<IpNet> = own.filter_map(|it| it?.parse().ok()).collect();
    if own.is_empty() {
        return found.not_checked(
            "the lead does not know the mesh's prefixes yet",
            "wait, or start the leads with --mesh",
        );
    }
    let mut without_ipv4 = BTreeSet::new();
    for cluster in mesh.clusters {
        if let Some(reason) = &cluster.without_ipv4 {
            without_ipv4.insert(&cluster.name);
            found.warning(
                format!("cluster {} runs without the mesh's IPv4: {reason}", cluster.name),
                "call its services by IPv6, or renumber the cluster; only weft init sets the mesh's prefix",
            );
        }
    }
    let lacking = mesh.live.iter().filter(|it| it.lacks_ipv4);
    let lacking = Vec::from_iter(lacking.map(|it| node_name(it)));
    if !lacking.is_empty() {
        found.warning(
            format!(
                "these nodes got no IPv4 block, so their instances use IPv6 alone: {}",
                names(&lacking)
            ),
            "remove nodes that are gone; a cluster with stated namespaces and 16 blocks gets none of the mesh's last quarter",
        );
    }
    for node in mesh.nodes {
        let tunnel = node.tunnel.map(|it| it.ip());
        let addresses: BTreeSet<_> = node.underlay.iter().copied().chain(tunnel).collect();
        // A cluster without IPv4 does not route the mesh's IPv4 prefix.
        let is_routed = |it: &IpAddr| it.is_ipv6() || !without_ipv4.contains(&node.cluster);
        for address in addresses.into_iter().filter(is_routed) {
            if let Some(prefix) = own.iter().find(|it| it.contains(&address)) {
                found.fault(
                    format!("node {} has the address {address}, inside the mesh's {prefix}", node_name(node)),
                    "renumber the node's network; or, for IPv4, list it in the cluster's facts.prefixes, which turns the mesh's IPv4 off there",
                );
            }
        }
    }
    // A lead within a cluster's declared prefix is covered by that cluster's warning.
    let declared = mesh.clusters.iter().flat_map(|it| &it.prefixes);
    let declared: Vec<IpNet> = declared.filter_map(|it| it.parse().ok()).collect();
    for lead in &mesh.status.members {
        let address = lead.address.ip();
        if let Some(prefix) = own.iter().find(|it| it.contains(&address))
            && !declared.iter().any(|it| it.contains(&address))
        {
            found.fault(
                format!(
                    "lead {} has the address {address}, inside the mesh's {prefix}",
                    lead.name
                ),
                "give the lead an address outside it: nodes route that prefix into the mesh",
            );
        }
    }
    let undeclared = mesh.clusters.iter();
    let undeclared = undeclared.filter(|it| it.prefixes.is_empty() && it.without_ipv4.is_none());
    let undeclared: Vec<_> = undeclared.map(|it| &it.name).collect();
    let is_sound = found.is_empty();
    if !undeclared.is_empty() {
        found.not_checked(
            format!(
                "the pod and service prefixes of these clusters are not known: {}",
                names(&undeclared)
            ),
            "list them under facts.prefixes in the agent's file",
        );
    }
    if is_sound {
        let own: Vec<_> = own.iter().map(ToString::to_string).collect();
        let own = own.join(" or ");
        mesh.ok(
            format!("no address of a node or lead and no declared prefix collides with {own}"),
            found,
        );
    }
}
