//! The nftables rules of the routers and of the WAN's cuts.
//!
//! Each namespace has one table `inet lab`, which is replaced in one transaction. Filters run before conntrack confirms
//! a connection, so an unsolicited packet never takes the port that a node's own packet will need.

use crate::{
    error::LabError,
    folder::{Cut, Traffic},
    gateway::OUTBOUND_PROXY,
    spec::{Family, Kind, Network, PUBLIC_IPV4, Site, Spec},
    tool::Tool,
};

/// A NAT with random ports maps UDP to the upper half of the ports, above those of the tunnels.
const FIRST_RANDOM_PORT: usize = 1 << 15;

/// Replaces the lab's table in a namespace by these chains.
pub(crate) fn apply(netns: &str, chains: &str) -> Result<(), LabError> {
    let script = format!("table inet lab\ndelete table inet lab\ntable inet lab {{\n{chains}}}\n");
    Tool::NFT.run_in(netns, &["-f", "-"], &script)
}

/// Marks TCP and UDP to addresses outside the lab and hands them to the gateway, in a table that cuts leave alone.
pub(crate) fn divert_outbound(netns: &str, spec: &Spec, mark: u8) -> Result<(), LabError> {
    // Nodes try each other's private addresses, which the host's LAN may have too.
    let lans = spec.sites.iter().filter(|it| it.translates(Family::Ipv4));
    let lans = lans.map(|site| format!("ip daddr {} accept", site.gateway(Family::Ipv4).trunc()));
    let divert = format!(
        "iifname != lo ip daddr != {PUBLIC_IPV4} meta l4proto {{ tcp, udp }} tproxy to {OUTBOUND_PROXY} meta mark set {mark}"
    );
    let chain = chain(
        "filter",
        "prerouting",
        &Vec::from_iter(lans.chain([divert])),
    );
    Tool::NFT.run_in(
        netns,
        &["-f", "-"],
        &format!("table ip outbound {{\n{chain}}}\n"),
    )
}

/// A base chain; `kind` is `filter` or `nat`.
fn chain(kind: &str, hook: &str, rules: &[String]) -> String {
    let rules = rules.join("\n");
    format!("chain {hook} {{\ntype {kind} hook {hook} priority 0\n{rules}\n}}\n")
}

/// The chains of a site's router.
pub(crate) fn router(spec: &Spec, site: &Site) -> String {
    let input = [
        "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
        "ct state established,related accept",
        "iifname wan drop",
    ];
    let mut chains = chain("filter", "input", &input.map(str::to_owned));
    chains += &chain("filter", "forward", &forwarding(spec, site));
    if site.translates(Family::Ipv4) {
        chains += &translation(spec, site);
    }
    chains
}

fn forwarding(spec: &Spec, site: &Site) -> Vec<String> {
    let mut rules = vec![
        // Hairpins to the lead, and renumbered nodes that call their agent.
        "iifname lan oifname lan accept".to_owned(),
        // A public address that nobody has would bounce between router and WAN.
        "iifname wan oifname wan drop".to_owned(),
        "ct state established,related accept".to_owned(),
    ];
    let port = spec.lead_port();
    let machines = spec.machines_at(site);
    for lead in machines.iter().filter(|it| it.kind == Kind::Lead) {
        for &family in &site.families {
            let (header, address) = (header(family), lead.interface(family).addr());
            rules.push(format!("{header} daddr {address} tcp dport {port} accept"));
        }
    }
    if !site.network.admits_inbound() {
        rules.push("iifname wan drop".to_owned());
    }
    if site.network == Network::Tcp443 {
        rules.extend(["tcp dport 443 accept", "drop"].map(str::to_owned));
    }
    rules
}

fn translation(spec: &Spec, site: &Site) -> String {
    let (mut inbound, mut outbound) = (Vec::new(), Vec::new());
    let port = spec.lead_port();
    let ports = match site.network {
        Network::RandomNat => {
            outbound.extend(random_udp_ports(spec, site));
            " fully-random"
        }
        _ => "",
    };
    for machine in spec.machines_at(site) {
        let (private, public) = (machine.address(), machine.public(Family::Ipv4));
        // It applies to hairpins too, so that their replies pass the router.
        outbound.push(format!("ip saddr {private} snat ip to {public}{ports}"));
        if machine.kind == Kind::Lead {
            inbound.push(format!(
                "ip daddr {public} tcp dport {port} dnat ip to {private}"
            ));
        }
        if site.network == Network::OneToOneNat {
            inbound.push(format!(
                "iifname wan ip daddr {public} dnat ip to {private}"
            ));
        }
    }
    chain("nat", "prerouting", &inbound) + &chain("nat", "postrouting", &outbound)
}

/// Gives each destination site a range of ports. A peer tries the tunnels' ports and those that other sites have seen, so
/// it never hits its own by chance.
fn random_udp_ports(spec: &Spec, site: &Site) -> impl Iterator<Item = String> {
    let (lan, public) = (
        site.gateway(Family::Ipv4).trunc(),
        site.router(Family::Ipv4),
    );
    let width = FIRST_RANDOM_PORT / spec.sites.len();
    spec.sites.iter().enumerate().map(move |(index, to)| {
        let first = FIRST_RANDOM_PORT + index * width;
        let (number, last) = (to.number, first + width - 1);
        format!(
            "ip saddr {lan} ip daddr & 0.0.255.0 == 0.0.{number}.0 meta l4proto udp snat ip to {public}:{first}-{last} fully-random"
        )
    })
}

/// The chain of the WAN's namespace.
pub(crate) fn cuts(spec: &Spec, cuts: &[Cut]) -> Result<String, LabError> {
    let mut rules = Vec::new();
    for cut in cuts {
        let verdict = match cut.traffic {
            Traffic::All => "drop",
            Traffic::Udp => "meta l4proto udp drop",
        };
        let sites = cut.sites.iter().map(|name| spec.site(name));
        let matches = match sites.collect::<Result<Vec<_>, _>>()?[..] {
            [a, b] => [from_to(spec, a, b), from_to(spec, b, a)].concat(),
            [site, ..] => {
                let line = spec.line_name(site);
                vec![format!("iifname {line}"), format!("oifname {line}")]
            }
            [] => Vec::new(),
        };
        rules.extend(matches.iter().map(|it| format!("{it} {verdict}")));
    }
    Ok(chain("filter", "forward", &rules))
}

/// Matches packets by the site's number in their destination, which is the same in all generations.
fn from_to(spec: &Spec, from: &Site, to: &Site) -> [String; 2] {
    let (line, number) = (spec.line_name(from), to.number);
    [
        format!("iifname {line} ip daddr & 0.0.255.0 == 0.0.{number}.0"),
        format!("iifname {line} ip6 daddr & 0:0:0:ffff:: == 0:0:0:{number:x}::"),
    ]
}

const fn header(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "ip",
        Family::Ipv6 => "ip6",
    }
}
