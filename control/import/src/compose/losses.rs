//! The settings without which an application cannot work, and which Weft lacks.

use super::Project;
use crate::node::OWN_PROCESSES;

const FATAL: [(&str, &str); 6] = [
    (
        "network_mode",
        "a container shares no network with another: call services by name",
    ),
    ("pid", OWN_PROCESSES),
    (
        "volumes_from",
        "a service mounts only the volumes that it lists: name a volume, and list it in both services",
    ),
    (
        "external_links",
        "Docker's other containers are out of reach: put both services on one external network",
    ),
    (
        "runtime",
        "containers run with runc or crun: for a GPU, write deploy.resources.reservations.devices",
    ),
    (
        "gpus",
        "write deploy.resources.reservations.devices instead",
    ),
];

/// True if `text` has the address, and not merely a longer one.
fn mentions(text: &str, address: &str) -> bool {
    let is_part = |it: char| it.is_ascii_hexdigit();
    let mut found = text.match_indices(address);
    found.any(|(at, _)| {
        !text[..at].ends_with(is_part) && !text[at + address.len()..].starts_with(is_part)
    })
}

impl Project<'_> {
    pub(super) fn losses(&mut self) {
        let services = &mut self.draft.services;
        let mut addresses = Vec::new();
        for service in services.values() {
            let source = service.source;
            source.accept_defaults(&[("runtime", "runc")]);
            for (key, reason) in FATAL {
                let field = source.get(key);
                if field.is_unread() && !field.is_empty() {
                    field.breaks(reason);
                }
            }
            for (name, network) in source.get("networks").entries() {
                addresses.extend([network.get("ipv4_address"), network.get("ipv6_address")]);
                let driver = self.root.get("networks").get(name).get("driver");
                if matches!(driver.peek(), Some("macvlan" | "ipvlan" | "host")) {
                    driver.breaks(
                        "a container has no address in the node's network: publish its ports",
                    );
                }
            }
        }
        addresses.retain(|it| it.peek().is_some_and(|it| !it.is_empty()));
        for service in services.values_mut() {
            let source = service.source;
            let aliases = service.options.host_aliases.iter().filter_map(|it| it.ip);
            let mut texts = Vec::from_iter(aliases.map(|it| it.to_string()));
            let dns = source.get("dns");
            let servers = dns.peek().map_or_else(
                || dns.items().iter().filter_map(|it| it.peek()).collect(),
                |it| vec![it],
            );
            texts.extend(servers.into_iter().map(str::to_owned));
            texts.extend(service.texts_mut().map(|it| it.1.clone()));
            for field in &addresses {
                let address = field.peek().unwrap_or_default();
                if texts
                    .iter()
                    .any(|it| field.spend(it.len()) && mentions(it, address))
                {
                    field.breaks(format!("the mesh assigns addresses, and {} uses this one: write the service's name there", service.name));
                }
            }
        }
    }
}
