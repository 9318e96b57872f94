//! The nftables table `inet weft`, which is replaced in one transaction.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
};

use control_model::goal::Protocol;
use ipnet::IpNet;
use netmanager_api::table::VISITOR_MARK;

use netmanager_api::cni::METADATA_SERVICES;

use super::{
    filter::REPLY_MARK,
    forwarding::{Forwarding, forced_ipv6_links},
    host::{Host, LINK_PREFIX, is_plain_name},
    program,
    relay::OPEN_PORTS,
    state::State,
    veth::{self, GATEWAY},
};

pub(super) const TABLE: &str = "weft";

/// Destination NAT of a local port, within the family of its target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Redirect {
    pub(super) protocol: Protocol,
    /// `None` stands for all of the node's addresses.
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
    pub(super) target: SocketAddr,
    /// True if the target is a `sticky` VIP, which must tell the visitors apart.
    pub(super) is_sticky: bool,
    /// The visitors that it takes; empty means all.
    pub(super) sources: BTreeSet<IpNet>,
    /// True if the target is an instance's egress address. It takes visitors from other machines, and keeps their addresses.
    pub(super) is_direct: bool,
}

impl Redirect {
    /// True if it applies to a new flow to this local address.
    pub(super) fn matches(&self, protocol: Protocol, to: SocketAddr) -> bool {
        let is_routable = match to.ip() {
            IpAddr::V4(_) => true,
            IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
        };
        (protocol, to.port(), to.is_ipv4()) == (self.protocol, self.port, self.target.is_ipv4())
            && self.address.map_or(is_routable, |own| own == to.ip())
    }

    fn rule(&self) -> String {
        let Self { port, target, .. } = self;
        let family = family(target.ip());
        let to = match (self.address, target) {
            (Some(address), _) => format!("{family} daddr {address}"),
            (None, SocketAddr::V4(_)) => "meta nfproto ipv4".to_owned(),
            // The kernel routes no packet from these scopes into the mesh. The port's relay takes them.
            (None, SocketAddr::V6(_)) => "ip6 daddr != { ::1, fe80::/10 }".to_owned(),
        };
        let port = match self.protocol {
            // Conntrack also takes a connection in mid-stream for new, such as one that the relay accepted.
            Protocol::Tcp => format!("tcp dport {port} tcp flags & (syn | ack) == syn"),
            Protocol::Udp => format!("udp dport {port}"),
        };
        let sources = IpNet::aggregate(&self.sources.iter().copied().collect());
        let from = match Vec::from_iter(sources.iter().map(IpNet::to_string)).join(", ") {
            all if all.is_empty() => all,
            ranges => format!("{family} saddr {{ {ranges} }} "),
        };
        format!("{from}{to} {port} dnat {family} to {target}")
    }
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// Rejects the instances' connections to metadata services.
fn metadata_guard(state: &State) -> [String; 2] {
    let open = state.instances.iter().filter(|it| !it.1.blocks_metadata);
    let open = open.filter_map(|(pod, _)| state.addresses.get(pod));
    let others: String = open
        .map(|it| format!("iifname != \"{}\" ", veth::name(*it)))
        .collect();
    ["ip", "ip6"].map(|kind| {
        let to = METADATA_SERVICES.iter().filter(|it| family(**it) == kind);
        let to = Vec::from_iter(to.map(IpAddr::to_string)).join(", ");
        format!("{kind} daddr {{ {to} }} iifname \"{LINK_PREFIX}*\" {others}tcp dport != 53 reject with tcp reset")
    })
}

/// The table's chains.
pub(super) fn render(host: &Host, state: &State, redirects: &[Redirect]) -> String {
    let (mesh, forwarding) = (&state.mesh, &state.forwarding);
    let own = format!("\"{LINK_PREFIX}*\"");
    let mut forward = Vec::from(metadata_guard(state));
    forward.extend([
        // NAT skips invalid packets, which would leave with the instance's address.
        format!("iifname {own} ct state invalid drop"),
        format!("iifname {own} tcp flags syn tcp option maxseg size set rt mtu"),
        format!("oifname {own} tcp flags syn tcp option maxseg size set rt mtu"),
        format!("oifname {own} ct direction reply accept"),
        format!("iifname {own} oifname {own} reject with icmpx type admin-prohibited"),
        format!("oifname {own} ct status dnat accept"),
        format!("oifname {own} drop"),
    ]);
    let mut masquerade = Vec::new();
    if let Some(link) = &mesh.link {
        forward.extend([
            format!("oifname \"{link}\" ct status dnat accept"),
            format!("iifname \"{link}\" ct status dnat accept"),
            format!("iifname {own} oifname \"{link}\" drop"),
        ]);
        masquerade.push(format!("oifname \"{link}\" ct status dnat masquerade"));
    }
    forward.push(format!("iifname {own} accept"));
    forward.extend(router_guard(host, forwarding));
    masquerade.push(format!("iifname {own} masquerade"));

    let mut leave = vec![format!(
        "oifname {own} ct direction reply meta mark set {REPLY_MARK:#x}"
    )];
    let (direct, to_vips): (Vec<_>, Vec<_>) = redirects.iter().partition(|it| it.is_direct);
    // The visitors of earlier targets stay connected, so this names none.
    leave.push(format!(
        "oifname {own} ct status dnat meta mark set {REPLY_MARK:#x}"
    ));
    let sticky = redirects.iter().filter(|it| it.is_sticky);
    leave.extend(sticky.map(|it| {
        let (family, vip) = (family(it.target.ip()), it.target.ip());
        // A fixed seed makes all nodes agree.
        let visitor =
            format!("jhash ct original {family} saddr mod 65536 seed 0x1 offset {VISITOR_MARK}");
        format!("{family} daddr {vip} ct status dnat ct direction original meta mark set {visitor}")
    }));
    // If the mesh's routes are gone, a published port must not lead to the default route.
    leave.extend(mesh.link.iter().flat_map(|link| {
        mesh.prefixes.iter().map(move |prefix| {
            let to = format!("{} daddr {prefix}", family(prefix.addr()));
            format!("{to} oifname != \"{link}\" ct status dnat ct direction original drop")
        })
    }));

    let to_ports = "fib daddr type local jump ports".to_owned();
    // A neighbour could send to the loopback's address through this node's link.
    let mut arriving = vec!["ip daddr 127.0.0.0/8 return".to_owned()];
    arriving.extend(
        direct
            .iter()
            .map(|it| format!("iifname != {own} fib daddr type local {}", it.rule())),
    );
    arriving.push(to_ports.clone());
    let mut input = Vec::from(metadata_guard(state));
    input.push(format!(
        "ip daddr {GATEWAY} iifname != {own} iifname != \"lo\" drop"
    ));
    // NAT comes after that of others (-100), whose ports may have no socket, like Kubernetes' node ports.
    let chains = [
        (
            "ports",
            "",
            to_vips.into_iter().map(Redirect::rule).collect(),
        ),
        (
            "prerouting",
            "type nat hook prerouting priority -50;",
            arriving,
        ),
        (
            "output",
            "type nat hook output priority -50;",
            vec![to_ports],
        ),
        ("input", "type filter hook input priority 0;", input),
        ("forward", "type filter hook forward priority 0;", forward),
        (
            "postrouting",
            "type nat hook postrouting priority 100;",
            masquerade,
        ),
        (
            "leave",
            "type filter hook postrouting priority 1000;",
            leave,
        ),
    ];
    let chain = |(name, hook, rules): (&str, &str, Vec<String>)| {
        format!("chain {name} {{\n{hook}\n{}\n}}\n", rules.join("\n"))
    };
    chains.map(chain).concat()
}

/// Lets a forwarder's target answer UDP from any of its ports, which conntrack would take for a new flow.
/// It covers IPv4 only, because such rules for IPv6 crash nft 1.0.6.
fn other_ports() -> String {
    let (own, first, last) = (
        format!("\"{LINK_PREFIX}*\""),
        OPEN_PORTS.start(),
        OPEN_PORTS.end(),
    );
    format!(
        "table inet {TABLE} {{
        map asked {{ type ipv4_addr . inet_service : ipv4_addr; flags dynamic, timeout; timeout 2m; size 65535; }}
        chain questions {{
            type filter hook forward priority 1;
            iifname {own} ct direction original udp sport {first}-{last} update @asked {{ ip daddr . udp sport : ip saddr }}
        }}
        chain answers {{
            type nat hook prerouting priority -49;
            iifname != {own} udp dport {first}-{last} fib daddr type local dnat ip to ip saddr . udp dport map @asked
        }}
        }}\n"
    )
}

/// Drops the packets that the host would not forward without Weft.
fn router_guard(host: &Host, forwarding: &Forwarding) -> Vec<String> {
    let mut rules = Vec::new();
    let links = forwarding.ipv4_links.iter();
    rules.extend(links.map(|link| format!("meta nfproto ipv4 iifname \"{link}\" drop")));
    if forwarding.has_ipv6 {
        let forced = forced_ipv6_links(host).into_iter();
        let others: String = forced
            .map(|link| format!("iifname != \"{link}\" "))
            .collect();
        rules.push(format!("meta nfproto ipv6 {others}drop"));
    }
    if rules.is_empty() {
        return rules;
    }
    // With br_netfilter, bridged frames pass this hook too. Only routed ones are addressed to the bridge itself.
    let bridges = host.links.iter().filter(|(name, _)| is_plain_name(name));
    let bridged = bridges.filter_map(|(name, link)| {
        let mac = link.bridge_mac.as_ref()?.iter();
        let mac: Vec<_> = mac.map(|byte| format!("{byte:02x}")).collect();
        Some(format!(
            "iifname \"{name}\" ether daddr != {} accept",
            mac.join(":")
        ))
    });
    // Docker may start while no agent runs that would lift the guard. Replies and others' NAT open no way by themselves.
    let foreign = ["ct direction reply accept", "ct status dnat accept"].map(str::to_owned);
    bridged.chain(foreign).chain(rules).collect()
}

/// The table as it was last written.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// Our chains, and nft's listing of them.
    written: Option<(String, String)>,
}

impl Table {
    /// Forgets the last write if somebody has changed the table since.
    pub(super) async fn verify(&mut self) {
        if let Some((_, listing)) = &self.written
            && list().await.ok().as_ref() != Some(listing)
        {
            tracing::warn!(
                help = "other software did that: keep flush ruleset out of your firewall's reload",
                "the nftables table inet {TABLE} was changed or removed: restoring it"
            );
            self.written = None;
        }
    }

    /// Writes the table unless it has these chains; true if it wrote.
    pub(super) async fn ensure(&mut self, chains: String) -> io::Result<bool> {
        if self
            .written
            .as_ref()
            .is_some_and(|(written, _)| *written == chains)
        {
            return Ok(false);
        }
        if program::find("nft").is_none() {
            return Err(io::Error::other(
                "the program nft is missing: install the package nftables",
            ));
        }
        self.written = None;
        delete_and(&format!("table inet {TABLE} {{\n{chains}}}\n")).await?;
        // Apart from the rest, which must not depend on a recent nft.
        if let Err(error) = program::run("nft", &["-f", "-"], &other_ports()).await {
            tracing::warn!(
                %error,
                help = "upgrade nftables if a forwarder's target needs that, as TFTP does",
                "failed to admit UDP answers from other ports"
            );
        }
        self.written = Some((chains, list().await?));
        Ok(true)
    }

    pub(super) async fn remove(&mut self) -> io::Result<()> {
        self.written = None;
        // Without nft, or a kernel that has nftables, there is no table.
        match list().await {
            Ok(_) => delete_and("").await,
            Err(_) => Ok(()),
        }
    }
}

async fn list() -> io::Result<String> {
    // Without the elements of maps, which come and go.
    program::run("nft", &["--terse", "list", "table", "inet", TABLE], "").await
}

async fn delete_and(script: &str) -> io::Result<()> {
    // Adding it first makes the deletion succeed if there is none.
    let script = format!("add table inet {TABLE}\ndelete table inet {TABLE}\n{script}");
    program::run("nft", &["-f", "-"], &script).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_takes_only_its_sources_at_its_address() {
        let redirect = Redirect {
            protocol: Protocol::Udp,
            address: "192.0.2.1".parse().ok(),
            port: 53,
            target: "10.24.0.7:53".parse().unwrap(),
            is_sticky: false,
            sources: ["198.51.100.0/24".parse().unwrap()].into(),
            is_direct: false,
        };
        assert_eq!(
            redirect.rule(),
            "ip saddr { 198.51.100.0/24 } ip daddr 192.0.2.1 udp dport 53 dnat ip to 10.24.0.7:53"
        );
    }
}
