//! Derives the instances' resolv.conf from the node's (resolv.conf(5)).
//!
//! Servers that only the node can reach, such as 127.0.0.53, are replaced by a relay on the gateway's address. The
//! relay ends with the agent, so the servers behind the local one follow it in the list.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6},
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
};

use control_model::goal::Protocol;
use nix::net::if_::if_nametoindex;

use super::{
    relay::{self, Relay},
    ruleset::Redirect,
    state::Instance,
    veth::GATEWAY,
};

pub(super) const RESOLV_CONF: &str = "/etc/resolv.conf";
pub(super) const NO_EGRESS: &str =
    "# This instance has no egress, and so no name server outside it.\n";
/// Docker's address, which programs' settings name (`container/dns.rs`).
pub(crate) const CONTAINER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const HEADER: &str = "# Written by Weft from the host's resolv.conf, and updated with it.\n";
/// The files in which local resolvers list their own servers.
const UPSTREAM_FILES: [&str; 4] = [
    "/run/systemd/resolve/resolv.conf",
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
    "/run/resolvconf/resolv.conf",
];
const PORT: u16 = 53;
/// `MAXNS`: the C library ignores further servers.
const MAX_SERVERS: usize = 3;
const MAX_PADDING_BYTES: u64 = 64 << 10;

/// The node's resolver configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Resolver {
    servers: Vec<SocketAddr>,
    upstream: Vec<SocketAddr>,
    /// The lines `search`, `options` and the like.
    settings: String,
}

impl Resolver {
    /// A named namespace may have a file of its own (ip-netns(8)).
    pub(super) fn read(netns: Option<&Path>) -> Self {
        let text =
            |path: &Path| fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let name = netns.and_then(Path::file_name);
        let own = name.map(|name| PathBuf::from("/etc/netns").join(name).join("resolv.conf"));
        if let Some(Ok(own)) = own.as_deref().map(text) {
            return Self::parse(&own, "");
        }
        let upstream = UPSTREAM_FILES.iter().flat_map(|path| text(Path::new(path)));
        let upstream: Vec<_> = upstream.collect();
        Self::parse(
            &text(Path::new(RESOLV_CONF)).unwrap_or_default(),
            &upstream.join("\n"),
        )
    }

    fn parse(text: &str, upstream: &str) -> Self {
        let mut own = servers(text);
        if own.is_empty() {
            own.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        let mut settings = String::new();
        for line in text.lines() {
            // The path to the server is no longer the loopback, so its DNSSEC verdict cannot be trusted.
            let words: Vec<_> = line
                .split_whitespace()
                .filter(|word| *word != "trust-ad")
                .collect();
            if let ["search" | "domain" | "options" | "sortlist", _, ..] = words[..] {
                settings += &(words.join(" ") + "\n");
            }
        }
        Self {
            servers: own,
            upstream: servers(upstream),
            settings,
        }
    }

    /// The servers that need the relay.
    pub(super) fn local_servers(&self) -> Vec<SocketAddr> {
        self.servers.iter().copied().filter(needs_relay).collect()
    }

    /// The instances' file. It omits servers without a route, for which a look-up would wait in vain.
    pub(super) fn render(&self, is_reachable: impl Fn(IpAddr) -> bool) -> String {
        let has_relay = self.servers.iter().any(needs_relay);
        let upstream = self
            .upstream
            .iter()
            .filter(|it| has_relay && !needs_relay(it));
        let mut listed = Vec::new();
        for server in self.servers.iter().chain(upstream) {
            let address = if needs_relay(server) {
                GATEWAY.into()
            } else {
                server.ip()
            };
            if (needs_relay(server) || is_reachable(address)) && !listed.contains(&address) {
                listed.push(address);
            }
        }
        let lines = listed.iter().take(MAX_SERVERS);
        let lines: String = lines
            .map(|address| format!("nameserver {address}\n"))
            .collect();
        format!("{HEADER}{lines}{}", self.settings)
    }
}

pub(crate) fn servers(text: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let mut words = line.split_whitespace();
        let word = words
            .next()
            .filter(|key| *key == "nameserver")
            .and(words.next())?;
        let (address, zone) = word.split_once('%').unwrap_or((word, "0"));
        Some(match address.parse::<IpAddr>().ok()?.to_canonical() {
            IpAddr::V4(address) => SocketAddr::from((address, PORT)),
            IpAddr::V6(address) => {
                let zone = zone.parse().ok().or_else(|| if_nametoindex(zone).ok())?;
                SocketAddrV6::new(address, PORT, 0, zone).into()
            }
        })
    };
    text.lines().filter_map(server).collect()
}

fn needs_relay(server: &SocketAddr) -> bool {
    let address = server.ip();
    let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    address.is_loopback() || address.is_unspecified() || is_link_local
}

/// Writes an instance's files.
pub(super) fn write_for(instance: &Instance, text: &str) -> io::Result<()> {
    if !instance.has_name_server {
        return write(&instance.resolv_conf, text);
    }
    // A container that 0.3.0 has started sees this file, and its name server reads it.
    let all = format!("nameserver {CONTAINER_RESOLVER}\n{text}");
    write(&instance.resolv_conf, &all)?;
    write(&container_file(&instance.resolv_conf), &for_container(text))
}

/// The file that a container sees. Its name server takes the node's servers from `resolv_conf`.
pub(crate) fn container_file(resolv_conf: &Path) -> PathBuf {
    resolv_conf.with_added_extension("container")
}

/// Lists the container's own server alone: nginx asks its servers in turn and musl all at once, and no other knows the
/// services. A short timeout would end a look-up before that server has tried the node's second one.
fn for_container(text: &str) -> String {
    let mut own = format!("nameserver {CONTAINER_RESOLVER}\n");
    for line in text.lines() {
        let words = line.split_whitespace();
        let words: Vec<_> = words.filter(|it| !it.starts_with("timeout:")).collect();
        if !matches!(words[..], ["nameserver", ..] | ["options"]) {
            own += &(words.join(" ") + "\n");
        }
    }
    own
}

/// Replaces a file's text in place, because it is mounted in a running instance. A reader sees no rest of the old text.
pub(super) fn write(path: &Path, text: &str) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    let file = File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o644))?;
    let mut padded = text.as_bytes().to_vec();
    let before = file.metadata()?.len().min(MAX_PADDING_BYTES) as usize;
    padded.resize(before.max(text.len()), b'\n');
    file.write_all_at(&padded, 0)?;
    file.set_len(text.len() as u64)
}

/// The relays to the node's local servers. Their ports are ephemeral, so that port 53 stays free for others.
#[derive(Debug)]
pub(super) struct DnsRelay([(Protocol, Relay); 2]);

impl DnsRelay {
    pub(super) fn bind() -> io::Result<Self> {
        let address = SocketAddrV6::new(GATEWAY.to_ipv6_mapped(), 0, 0, 0);
        let bind = |protocol| {
            Relay::bind(protocol, address, refuse, relay::slots()).map(|relay| (protocol, relay))
        };
        Ok(Self([bind(Protocol::Udp)?, bind(Protocol::Tcp)?]))
    }

    pub(super) fn set_servers(&self, servers: &[SocketAddr]) {
        for (_, relay) in &self.0 {
            relay.set_targets(servers.to_vec());
        }
    }

    pub(super) fn redirects(&self) -> impl Iterator<Item = Redirect> {
        self.0.iter().map(|(protocol, relay)| Redirect {
            protocol: *protocol,
            address: Some(GATEWAY.into()),
            port: PORT,
            target: (GATEWAY, relay.port).into(),
            is_sticky: false,
            sources: BTreeSet::new(),
            is_direct: false,
        })
    }
}

/// Turns a query into the response REFUSED (RFC 1035, 4.1.1), on which a client asks its next server at once.
fn refuse(query: &mut [u8]) -> bool {
    let [_, _, flags, code, ..] = query else {
        return false;
    };
    (*flags, *code) = (*flags | 0x80, 5);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_keeps_the_nodes_settings_but_not_its_servers_or_timeout() {
        let text = "nameserver 192.0.2.1\nsearch a\noptions timeout:1\noptions timeout:1 edns0\n";
        assert_eq!(
            for_container(text),
            "nameserver 127.0.0.11\nsearch a\noptions edns0\n"
        );
    }

    #[test]
    fn local_servers_become_the_relay_and_their_upstream_servers_follow() {
        let upstream = "nameserver 127.0.0.1\nnameserver 192.0.2.53\nsearch other";
        for (own, instances) in [
            (
                "nameserver 192.0.2.1\n# x\nsearch a b",
                "nameserver 192.0.2.1\nsearch a b\n",
            ),
            ("nameserver 203.0.113.1\nnameserver x\noptions trust-ad", ""),
            ("", "nameserver 169.254.87.71\nnameserver 192.0.2.53\n"),
            (
                "nameserver 127.0.0.53\nnameserver ::1\noptions edns0 trust-ad",
                "nameserver 169.254.87.71\nnameserver 192.0.2.53\noptions edns0\n",
            ),
            (
                "nameserver 192.0.2.1\nnameserver fe80::1%1\nnameserver 192.0.2.2",
                "nameserver 192.0.2.1\nnameserver 169.254.87.71\nnameserver 192.0.2.2\n",
            ),
        ] {
            let is_reachable = |address: IpAddr| address.to_string().starts_with("192.0.2.");
            let text = Resolver::parse(own, upstream).render(is_reachable);
            assert_eq!(text, format!("{HEADER}{instances}"), "{own}");
        }
    }
}
