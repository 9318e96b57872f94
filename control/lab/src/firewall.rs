//! The nftables rules of the routers and of the WAN's cuts.
//!
//! Each namespace has one table `inet lab`, which is replaced in one transaction. Filters run before conntrack confirms
//! a connection, so an unsolicited packet never takes the port that a node's own packet will need.

use crate::{
    error::LabError,
    faults::{Cut, Traffic},
    spec::{Family, Kind, Network, Site, Spec},
    tool::Tool,
};

/// Replaces the lab's table in a namespace by these chains.
pub(crate) fn apply(netns: &str, chains: &str) -> Result<(), LabError> {
    let script = format!("table inet lab\ndelete table inet lab\ntable inet lab {{\n{chains}}}\n");
    Tool::NFT.run_in(netns, &["-f", "-"], &script)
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
        Network::RandomNat => " fully-random",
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
