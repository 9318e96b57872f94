//! A backend outside the mesh, and the order of its forwarder: an instance of Weft's own program that relays to it.
//!
//! The forwarder has the network of any other instance, and dials only the addresses that [`Forwarding::refusal`] admits.

use std::{collections::BTreeSet, net::IpAddr, str::FromStr};

use ebpf_common::addr::Policy;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{
    goal::{
        PolicyName, Port, Protocol,
        runtime::{Probe, ProbeCheck},
    },
    text::shortened,
};

pub const MAX_ADDRESSES: usize = 64;
/// Begins each reason why a forwarder is not ready, by which it is found in Kubernetes' events.
pub const TARGET: &str = "its target";
/// The option of `weft forwarder` that names one of an operator's ranges.
pub const ALLOW: &str = "--allow";
/// Names the file in which a driver keeps the [`Targets`] of a running forwarder.
pub const TARGETS_FILE: &str = "WEFT_TARGETS_FILE";

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum External {
    /// It is resolved where the forwarder runs.
    Name(String),
    Addresses(Vec<IpAddr>),
}

impl FromStr for External {
    type Err = String;

    /// Takes a host name, or addresses with commas between them.
    fn from_str(text: &str) -> Result<Self, String> {
        let addresses = text.split(',').map(|it| it.trim().parse::<IpAddr>());
        let Ok(addresses) = addresses.collect::<Result<Vec<_>, _>>() else {
            return match is_host_name(text.strip_suffix('.').unwrap_or(text)) {
                true => Ok(Self::Name(text.to_ascii_lowercase())),
                false => Err(format!(
                    "the target {:?} is neither a host name nor IP addresses",
                    shortened(text, 80)
                )),
            };
        };
        match addresses.iter().find_map(|it| Some((it, refusal(*it)?))) {
            Some((address, problem)) => Err(format!("the target {address} {problem}")),
            None if addresses.len() > MAX_ADDRESSES => Err(format!(
                "the target has more than {MAX_ADDRESSES} addresses"
            )),
            None => Ok(Self::Addresses(addresses)),
        }
    }
}

pub(super) fn is_host_name(text: &str) -> bool {
    let is_letter = |it: u8| it.is_ascii_alphanumeric() || b"-_".contains(&it);
    let is_label = |it: &str| (1..=63).contains(&it.len()) && it.bytes().all(is_letter);
    text.len() <= 253 && text.split('.').all(is_label)
}

/// The choice among the addresses that work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sharing {
    First,
    #[default]
    InTurn,
    ByCaller,
}

impl Sharing {
    /// A forwarder cannot tell which VIP was called, so one rule serves all policies of its service.
    #[must_use]
    pub fn of<'a>(policies: impl IntoIterator<Item = &'a PolicyName>) -> Self {
        let policies = Vec::from_iter(policies.into_iter().map(|it| it.0));
        if policies.contains(&Policy::Sticky) {
            Self::ByCaller
        } else if policies.contains(&Policy::Balanced) || policies.contains(&Policy::LeastLoaded) {
            Self::InTurn
        } else {
            Self::First
        }
    }

    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The part of a forwarder's order that changes while it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Targets {
    pub target: External,
    pub sharing: Sharing,
}

impl Targets {
    /// The content of the [`TARGETS_FILE`].
    #[must_use]
    pub fn text(&self) -> String {
        serde_json::to_string(self).expect("it has no map")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forwarding {
    /// It holds only for a forwarder without a [`TARGETS_FILE`].
    pub target: External,
    /// The forwarder listens on the target's own ports.
    pub ports: BTreeSet<(Protocol, u16)>,
    /// The TCP ports on which the target must accept connections.
    pub probed: BTreeSet<u16>,
    pub mesh: Vec<IpNet>,
}

/// The reason why an address is no target in any mesh.
#[must_use]
pub fn refusal(address: IpAddr) -> Option<&'static str> {
    let (is_link_local, is_no_host) = match address.to_canonical() {
        IpAddr::V4(it) => (it.is_link_local(), it.octets()[0] == 0 || it.is_broadcast()),
        IpAddr::V6(it) => (it.is_unicast_link_local(), it.is_unspecified()),
    };
    match address.to_canonical() {
        it if it.is_loopback() => Some("is a loopback address"),
        _ if is_link_local => Some("is a link-local address"),
        it if is_no_host || it.is_multicast() => Some("is not the address of one host"),
        _ => None,
    }
}

impl Forwarding {
    #[must_use]
    pub fn new(
        target: External,
        ports: &[Port],
        unprobed: &BTreeSet<u16>,
        mesh: Vec<IpNet>,
    ) -> Self {
        let tcp = ports.iter().filter(|it| it.protocol == Protocol::Tcp);
        Self {
            target,
            ports: ports
                .iter()
                .map(|it| (it.protocol, it.target_port))
                .collect(),
            probed: tcp
                .map(|it| it.target_port)
                .filter(|it| !unprobed.contains(it))
                .collect(),
            mesh,
        }
    }

    /// The reason why an address is not dialled. `allowed` are the ranges of the cluster's operator, if there are any.
    #[must_use]
    pub fn refusal(&self, address: IpAddr, allowed: &[IpNet]) -> Option<&'static str> {
        let is_in = |ranges: &[IpNet]| ranges.iter().any(|it| it.contains(&address.to_canonical()));
        refusal(address)
            .or(is_in(&self.mesh).then_some("is an address of the mesh"))
            .or((!allowed.is_empty() && !is_in(allowed))
                .then_some("is outside the cluster's accepts.external"))
    }

    #[must_use]
    pub fn command(&self) -> Vec<String> {
        let order = serde_json::to_string(self).expect("it has no map");
        vec!["weft".to_owned(), "forwarder".to_owned(), order]
    }

    /// Asks the forwarder for its last finding, and so does not dial the target.
    #[must_use]
    pub fn probe() -> Probe {
        let command = ["weft", "forwarder-status"].map(String::from).into();
        Probe {
            check: ProbeCheck::Exec { command },
            initial_delay_s: 0,
            period_s: 2,
            timeout_s: 10,
            failure_threshold: 1,
            success_threshold: 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::goal::parse;

    #[test]
    fn only_an_address_of_a_host_outside_the_mesh_and_in_the_operators_ranges_is_dialled() {
        let mesh = ["10.16.0.0/12", "fd00::/48"].map(|it| it.parse().unwrap());
        let order = Forwarding::new(External::Name("db".into()), &[], &[].into(), mesh.into());
        let allowed = [
            "192.168.1.0/24",
            "127.0.0.0/8",
            "169.254.0.0/16",
            "10.0.0.0/8",
        ];
        let allowed = allowed.map(|it| it.parse().unwrap());
        for (address, wanted) in [
            ("192.168.1.20", ""),
            ("::ffff:192.168.1.20", ""),
            ("192.168.2.20", "accepts.external"),
            ("127.0.0.2", "loopback"),
            ("::ffff:127.0.0.1", "loopback"),
            ("::1", "loopback"),
            ("169.254.1.1", "link-local"),
            ("fe80::1", "link-local"),
            ("0.0.0.0", "one host"),
            ("::", "one host"),
            ("224.0.0.1", "one host"),
            ("10.24.0.5", "mesh"),
            ("::ffff:10.24.0.5", "mesh"),
            ("fd00::5", "mesh"),
        ] {
            let found = order
                .refusal(address.parse().unwrap(), &allowed)
                .unwrap_or_default();
            assert!(
                found.contains(wanted) && found.is_empty() == wanted.is_empty(),
                "{address} {found}"
            );
        }
    }

    #[test]
    fn a_goal_names_one_target_its_ports_and_its_site_and_no_program() {
        const SITE: &str = "ports: [{ name: a, port: 1 }], constraints: { cluster: a }";
        for (fields, wanted) in [
            (format!("externalName: DB.plant., {SITE}"), ""),
            (
                format!("addresses: [192.0.2.1, '2001:db8::1'], replicas: 2, {SITE}"),
                "",
            ),
            (
                format!("externalName: a, addresses: [192.0.2.1], {SITE}"),
                "one of them",
            ),
            (format!("externalName: 'db:5432', {SITE}"), "host name"),
            (
                format!("externalName: 192.0.2.1, {SITE}"),
                "write addresses",
            ),
            (format!("addresses: [db], {SITE}"), "write externalName"),
            (format!("addresses: [127.0.0.1], {SITE}"), "loopback"),
            (
                format!("externalName: a, image: a, {SITE}"),
                "runs no program",
            ),
            (
                format!("externalName: a, egress: none, {SITE}"),
                "runs no program",
            ),
            (
                "externalName: a, constraints: { cluster: a }".to_owned(),
                "needs a port",
            ),
            (
                "externalName: a, ports: [{ name: a, port: 1 }]".to_owned(),
                "constraints",
            ),
        ] {
            let text = format!(
                "{{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: {{ name: a }}, spec: {{ services: [{{ name: a, {fields} }}] }} }}"
            );
            let found = parse(&text)
                .err()
                .map(|it| it.to_string())
                .unwrap_or_default();
            assert!(
                found.contains(wanted) && found.is_empty() == wanted.is_empty(),
                "{fields}: {found}"
            );
        }
    }
}
