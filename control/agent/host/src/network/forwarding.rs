//! Turns forwarding on as far as needed, and remembers what to guard and to undo.
//!
//! IPv4 has a switch per incoming link. `ip_forward` stays as it is, so software that needs a router still sets it, and
//! that ends our guard. IPv6 has only `all/forwarding`. Writing it also makes every link a router's, which ignores
//! advertisements and loses the default route that it has learnt (ip-sysctl.rst of the kernel). The links are therefore
//! set back, and `default/forwarding` with them: it shows a later write by somebody else.

use std::{collections::BTreeSet, fs, io};

use serde::{Deserialize, Serialize};

use super::{
    host::{Host, LINK_PREFIX, is_plain_name},
    kernel::{SYSCTLS, set_sysctl, sysctl},
};

const ALL4: &str = "ipv4/conf/all/forwarding";
const ALL6: &str = "ipv6/conf/all/forwarding";
const DEFAULT6: &str = "ipv6/conf/default/forwarding";

/// The forwarding that the host has only because of Weft.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Forwarding {
    /// Links that we switched on.
    pub(super) ipv4_links: BTreeSet<String>,
    /// `ip_forward` was set at the last check.
    was_ipv4_router: bool,
    pub(super) has_ipv6: bool,
    /// [`Host::has_ipv6_containers`] at the last check.
    #[serde(default)]
    had_ipv6_containers: bool,
}

impl Forwarding {
    /// Notes the switches that are to be turned on, and forgets those that others have turned on since.
    pub(super) fn plan(&mut self, host: &Host) {
        self.yield_to_others();
        let has_containers = host.has_ipv6_containers();
        if has_containers && !self.had_ipv6_containers {
            self.has_ipv6 = false;
        }
        self.had_ipv6_containers = has_containers;
        self.ipv4_links
            .retain(|link| sysctl(&switch4(link)).is_some());
        for (name, link) in &host.links {
            if link.is_up && carries_traffic(name) && sysctl(&switch4(name)) == Some(0) {
                self.ipv4_links.insert(name.clone());
            }
        }
        self.has_ipv6 |= host.has_ipv6() && sysctl(ALL6) == Some(0);
    }

    /// Turns the planned switches on. The rule set must guard them already.
    pub(super) fn apply(&self, host: &Host) -> io::Result<()> {
        // Clearing `ip_forward` also clears the switches of egress links.
        let own = host
            .links
            .keys()
            .filter(|name| name.starts_with(LINK_PREFIX));
        for link in self.ipv4_links.iter().chain(own) {
            set_sysctl(&switch4(link), 1)?;
        }
        if self.has_ipv6 {
            switch_ipv6(1)?;
        }
        Ok(())
    }

    /// Turns our switches off.
    pub(super) fn undo(&mut self) -> io::Result<()> {
        self.yield_to_others();
        for link in &self.ipv4_links {
            set_sysctl(&switch4(link), 0)?;
        }
        if self.has_ipv6 {
            switch_ipv6(0)?;
        }
        *self = Self::default();
        Ok(())
    }

    fn yield_to_others(&mut self) {
        let is_router = sysctl(ALL4) == Some(1);
        if is_router && !self.was_ipv4_router {
            self.ipv4_links.clear();
        }
        self.was_ipv4_router = is_router;
        if sysctl(ALL6) == Some(1) && sysctl(DEFAULT6) == Some(1) {
            self.has_ipv6 = false;
        }
    }
}

/// Links that forward IPv6 by a switch of their own, which Linux has since 6.17.
pub(super) fn forced_ipv6_links(host: &Host) -> Vec<&str> {
    let names = host.links.keys().map(String::as_str);
    let is_forced = |name: &&str| sysctl(&format!("ipv6/conf/{name}/force_forwarding")) == Some(1);
    names
        .filter(|name| is_plain_name(name))
        .filter(is_forced)
        .collect()
}

fn switch4(link: &str) -> String {
    format!("ipv4/conf/{link}/forwarding")
}

/// False for the loopback and the instances' links.
fn carries_traffic(name: &str) -> bool {
    let is_mesh_link = name.strip_prefix("wf").is_some_and(|digits| {
        digits.len() == 11 && digits.chars().all(|digit| digit.is_ascii_hexdigit())
    });
    is_plain_name(name) && name != "lo" && !name.starts_with(LINK_PREFIX) && !is_mesh_link
}

/// Sets `all/forwarding` and leaves every link's settings and learnt routes as they are.
fn switch_ipv6(value: i32) -> io::Result<()> {
    if sysctl(ALL6) == Some(value) {
        return Ok(());
    }
    let (mut switches, mut listening) = (vec![(DEFAULT6.to_owned(), 0)], Vec::new());
    for entry in fs::read_dir(format!("{SYSCTLS}/ipv6/conf"))? {
        let link = entry?.file_name().to_string_lossy().into_owned();
        if link == "all" || link == "default" {
            continue;
        }
        let key = |name: &str| format!("ipv6/conf/{link}/{name}");
        for key in [key("forwarding"), key("force_forwarding")] {
            switches.extend(sysctl(&key).map(|before| (key, before)));
        }
        listening.extend(Some(key("accept_ra")).filter(|key| sysctl(key) == Some(1)));
    }
    // The kernel keeps the learnt routes of links with `accept_ra` 2.
    let keep_routes = listening.iter().map(|key| (key.as_str(), 2));
    let restore = switches.iter().map(|(key, before)| (key.as_str(), *before));
    let writes = keep_routes
        .chain([(ALL6, value)])
        .chain(restore)
        .chain(listening.iter().map(|key| (key.as_str(), 1)));
    // Go on after an error, so that no link stays a router's.
    let results: Vec<_> = writes.map(|(key, value)| set_sysctl(key, value)).collect();
    results.into_iter().collect()
}
