//! Reserves published ports, and names the process that holds a taken one.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6},
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use control_model::{goal::Protocol, publish::Publication};
use tokio::sync::Semaphore;

use super::{
    relay::{self, Relay},
    ruleset::Redirect,
    taken::{Key, TakenPorts, essential_user},
};

/// The state column of a listener in `/proc/net/tcp`.
const LISTEN: &str = "0A";

#[derive(Debug)]
pub(super) struct Ports {
    /// Each ordered port's socket, or the reason why it has none.
    relays: BTreeMap<Key, Result<Relay, String>>,
    taken: TakenPorts,
    /// Cached, because finding a port's holder reads every process's descriptors.
    holders: BTreeMap<Key, String>,
    /// Shared by all relays, so that clients cannot use up the agent's descriptors and memory.
    slots: Arc<Semaphore>,
}

impl Ports {
    pub(super) fn new(taken_file: &Path) -> Self {
        Self {
            relays: BTreeMap::new(),
            taken: TakenPorts::load(taken_file, Instant::now()),
            holders: BTreeMap::new(),
            slots: relay::slots(),
        }
    }

    /// Binds the ports that are free, and releases those that are no longer ordered.
    pub(super) fn reserve(&mut self, publications: &[Publication]) {
        let mut before = std::mem::take(&mut self.relays);
        for publication in publications {
            let key = (publication.protocol, publication.port);
            if self.relays.contains_key(&key) {
                continue;
            }
            let relay = match before.remove(&key) {
                Some(Ok(relay)) if relay.address == address(publication) => Ok(relay),
                // Its socket closes when the runtime next runs its task.
                Some(Ok(_)) => Err("it is moving to another address".to_owned()),
                _ => self.open(publication),
            };
            if let Ok(relay) = &relay {
                relay.set_route(targets(publication), publication.reach.clone());
            }
            self.relays.insert(key, relay);
        }
        for key in before.into_keys() {
            self.taken.remove(key);
        }
    }

    fn open(&mut self, publication: &Publication) -> Result<Relay, String> {
        let (key, now) = ((publication.protocol, publication.port), Instant::now());
        let port = match key {
            (Protocol::Tcp, port) => format!("TCP port {port}"),
            (Protocol::Udp, port) => format!("UDP port {port}"),
        };
        if let Some(user) = essential_user(key) {
            return Err(format!(
                "{port} is reserved for {user} on hosts: publish another port"
            ));
        }
        // A trial bind could itself stand in the way of the returning server.
        if !(self.taken.contains(key) && has_server(key, publication.reach.host_ip)) {
            self.holders.remove(&key);
            if self.taken.is_kept(key, now) {
                return Err(format!(
                    "{port} is reserved for the program that last used it: it opens within a \
                     minute unless that program binds it again"
                ));
            }
            match bind(publication, self.slots.clone()) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                bound => {
                    self.taken.remove(key);
                    return bound.map_err(|error| format!("failed to open {port}: {error}"));
                }
            }
        }
        self.taken.insert(key, now);
        let find = || holder(key).unwrap_or_else(|| "another program".to_owned());
        let holder = self.holders.entry(key).or_insert_with(find);
        Err(format!(
            "{port} is taken by {holder}: stop it, or publish another port"
        ))
    }

    /// Makes the next [`Ports::reserve`] look up the holders again.
    pub(super) fn forget_holders(&mut self) {
        self.holders.clear();
    }

    pub(super) fn error(&self, publication: &Publication) -> Option<&String> {
        let relay = self.relays.get(&(publication.protocol, publication.port))?;
        relay.as_ref().err()
    }

    /// The redirects of the ports that are reserved: to the `direct` target if there is one, then to the VIPs.
    pub(super) fn redirects(
        &self,
        publications: &[Publication],
        direct: impl Fn(&Publication) -> Option<SocketAddr>,
    ) -> Vec<Redirect> {
        let mut redirects = Vec::new();
        for publication in publications.iter().filter(|it| self.error(it).is_none()) {
            let (reach, vips) = (&publication.reach, targets(publication));
            let direct = direct(publication).map(|it| (it, true));
            for (target, is_direct) in direct.into_iter().chain(vips.iter().map(|it| (*it, false)))
            {
                let is_family = |it: IpAddr| it.is_ipv4() == target.is_ipv4();
                let sources = reach
                    .source_ranges
                    .iter()
                    .copied()
                    .filter(|it| is_family(it.addr()));
                let redirect = Redirect {
                    protocol: publication.protocol,
                    address: reach.host_ip,
                    port: publication.port,
                    target,
                    is_sticky: !is_direct && relay::is_sticky(&vips),
                    sources: sources.collect(),
                    is_direct,
                };
                // The relay gets the visitors that no rule takes.
                if reach
                    .host_ip
                    .is_none_or(|it| is_family(it) && it != Ipv6Addr::LOCALHOST)
                    && redirect.sources.is_empty() == reach.source_ranges.is_empty()
                {
                    redirects.push(redirect);
                }
            }
        }
        redirects
    }
}

/// IPv4 comes first, because more servers listen on it.
fn targets(publication: &Publication) -> Vec<SocketAddr> {
    let vips = publication.vips.iter();
    let mut targets: Vec<_> = vips
        .map(|vip| SocketAddr::new(*vip, publication.vip_port))
        .collect();
    targets.sort();
    targets
}

fn bind(publication: &Publication, slots: Arc<Semaphore>) -> io::Result<Relay> {
    if publication.port == 0 || publication.vips.is_empty() {
        return Err(io::Error::other(
            "the request to publish a port lacks the port or the VIP",
        ));
    }
    Relay::bind(publication.protocol, address(publication), |_| false, slots)
}

fn address(publication: &Publication) -> SocketAddrV6 {
    let address = publication
        .reach
        .host_ip
        .map_or(Ipv6Addr::UNSPECIFIED, |it| match it {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        });
    SocketAddrV6::new(address, publication.port, 0, 0)
}

/// The namespace's sockets of both families (proc_net(5)).
fn socket_tables(protocol: Protocol) -> String {
    let names = match protocol {
        Protocol::Tcp => ["tcp", "tcp6"],
        Protocol::Udp => ["udp", "udp6"],
    };
    let tables = names.map(|name| fs::read_to_string(format!("/proc/thread-self/net/{name}")));
    tables.into_iter().flatten().collect()
}

/// True if the port has a TCP listener or a UDP socket that covers `address`; `None` stands for any.
fn has_server((protocol, port): Key, address: Option<IpAddr>) -> bool {
    let octets = address.map_or_else(Vec::new, |it| match it {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    });
    let words = octets
        .as_chunks()
        .0
        .iter()
        .map(|it| format!("{:08X}", u32::from_ne_bytes(*it)));
    let (own, suffix) = (String::from_iter(words), format!(":{port:04X}"));
    let covers = |it: &str| it.ends_with(&own) || it.bytes().all(|digit| digit == b'0');
    socket_tables(protocol).lines().any(|line| {
        let columns: Vec<_> = line.split_whitespace().take(4).collect();
        matches!(columns[..], [_, local, _, state]
            if local.strip_suffix(&suffix).is_some_and(covers) && (protocol == Protocol::Udp || state == LISTEN))
    })
}

/// The name and PID of a process with a socket on that port.
fn holder((protocol, port): Key) -> Option<String> {
    let tables = socket_tables(protocol);
    let link = PathBuf::from(format!("socket:[{}]", socket_inode(&tables, port)?));
    let pids = fs::read_dir("/proc").ok()?.flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let holders = pids.filter(|pid| {
        let mut fds = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        fds.any(|fd| fs::read_link(fd.path()).is_ok_and(|target| target == link))
    });
    // systemd keeps the sockets of the services that it activates.
    let pid = holders.min_by_key(|pid| (*pid == 1, *pid))?;
    let name = fs::read(format!("/proc/{pid}/comm")).ok()?;
    let name = String::from_utf8_lossy(&name);
    Some(format!("{} (pid {pid})", name.trim_end().escape_debug()))
}

/// The socket with that local port; a listener if there is one.
fn socket_inode(tables: &str, port: u16) -> Option<&str> {
    let suffix = format!(":{port:04X}");
    let sockets = tables.lines().filter_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let (local, state, inode) = (*columns.get(1)?, *columns.get(3)?, *columns.get(9)?);
        (local.ends_with(&suffix) && inode != "0").then_some((state != LISTEN, inode))
    });
    sockets.min().map(|(_, inode)| inode)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn neither_ssh_nor_a_restarting_server_loses_its_port() {
        let dir = tempfile::tempdir().unwrap();
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let orders = [22, server.local_addr().unwrap().port()].map(|port| Publication {
            reach: Default::default(),
            restricted_vips: Vec::new(),
            service: "default/shop/web".to_owned(),
            protocol: Protocol::Tcp,
            port,
            vips: vec!["127.0.0.1".parse().unwrap()],
            vip_port: 80,
        });
        let file = dir.path().join("taken.json");
        let mut ports = Ports::new(&file);
        ports.reserve(&orders);
        assert!(
            ports
                .error(&orders[0])
                .unwrap()
                .contains("reserved for SSH")
        );
        assert!(ports.error(&orders[1]).unwrap().contains("is taken by"));

        // After a reboot, the agent comes first, and has an instance before it has orders.
        drop(server);
        let mut ports = Ports::new(&file);
        ports.reserve(&[]);
        ports.reserve(&orders);
        assert_eq!(ports.redirects(&orders, |_| None), []);
    }

    #[test]
    fn host_ip_and_source_ranges_reach_the_socket_and_the_redirect() {
        let dir = tempfile::tempdir().unwrap();
        let ports = Ports::new(&dir.path().join("taken.json"));
        let mut order = Publication {
            reach: Default::default(),
            restricted_vips: Vec::new(),
            service: "default/shop/web".to_owned(),
            protocol: Protocol::Tcp,
            port: 80,
            vips: ["10.24.0.7", "fd00::7"]
                .map(|it| it.parse().unwrap())
                .into(),
            vip_port: 80,
        };
        // A redirect without sources takes everyone, so IPv6 must get none.
        order.reach.source_ranges = ["198.51.100.0/24".parse().unwrap()].into();
        let redirects = ports.redirects(&[order.clone()], |_| None);
        let sources = Vec::from_iter(redirects.iter().map(|it| &it.sources));
        assert_eq!(sources, [&order.reach.source_ranges]);

        order.reach.host_ip = "192.0.2.1".parse().ok();
        assert_eq!(address(&order).to_string(), "[::ffff:192.0.2.1]:80");
        let redirects = ports.redirects(&[order.clone()], |_| None);
        assert_eq!(redirects[0].address, order.reach.host_ip);
    }
}
