//! Reserves published ports, and names the process that holds a taken one.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{Ipv6Addr, SocketAddr, SocketAddrV6},
    path::PathBuf,
};

use control_core::{goal::Protocol, publish::Publication};

use super::{relay::Relay, ruleset::Redirect};

/// The state column of a listener in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// Each ordered port's socket, or the reason why it has none.
#[derive(Debug, Default)]
pub(super) struct Ports(BTreeMap<(Protocol, u16), Result<Relay, String>>);

impl Ports {
    /// Binds the ports that are free, and releases those that are no longer ordered.
    pub(super) fn reserve(&mut self, publications: &[Publication]) {
        let mut before = std::mem::take(&mut self.0);
        for publication in publications {
            let key = (publication.protocol, publication.port);
            let relay = match before.remove(&key) {
                Some(Ok(relay)) => Ok(relay),
                previous => bind(publication).map_err(|error| {
                    // Finding the holder reads every process's descriptors.
                    let known = previous.and_then(Result::err);
                    known.unwrap_or_else(|| explain(publication, &error))
                }),
            };
            if let Ok(relay) = &relay {
                relay.set_targets(targets(publication));
            }
            self.0.entry(key).or_insert(relay);
        }
    }

    /// Makes the next [`Ports::reserve`] look up the holders again.
    pub(super) fn forget_holders(&mut self) {
        self.0.retain(|_, relay| relay.is_ok());
    }

    pub(super) fn error(&self, publication: &Publication) -> Option<&String> {
        let relay = self.0.get(&(publication.protocol, publication.port))?;
        relay.as_ref().err()
    }

    /// The redirects of the ports that are reserved.
    pub(super) fn redirects(&self, publications: &[Publication]) -> Vec<Redirect> {
        let reserved = publications.iter().filter(|it| self.error(it).is_none());
        let redirects = reserved.flat_map(|publication| {
            targets(publication).into_iter().map(|target| Redirect {
                protocol: publication.protocol,
                address: None,
                port: publication.port,
                target,
            })
        });
        redirects.collect()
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

fn bind(publication: &Publication) -> io::Result<Relay> {
    if publication.port == 0 || publication.vips.is_empty() {
        return Err(io::Error::other("the order lacks a port or a VIP"));
    }
    let any = SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, publication.port, 0, 0);
    Relay::bind(publication.protocol, any, |_| false)
}

fn explain(publication: &Publication, error: &io::Error) -> String {
    let (table, name) = match publication.protocol {
        Protocol::Tcp => ("tcp", "TCP"),
        Protocol::Udp => ("udp", "UDP"),
    };
    let port = publication.port;
    if error.kind() != io::ErrorKind::AddrInUse {
        return format!("failed to open {name} port {port}: {error}");
    }
    let holder = holder(table, port).unwrap_or_else(|| "another program".to_owned());
    format!("{name} port {port} is taken by {holder}: stop it, or publish another port")
}

/// The name and PID of a process with a socket on that port (proc_net(5)).
fn holder(table: &str, port: u16) -> Option<String> {
    let tables = [table.to_owned(), format!("{table}6")];
    let tables = tables.map(|name| fs::read_to_string(format!("/proc/thread-self/net/{name}")));
    let tables: String = tables.into_iter().flatten().collect();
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
