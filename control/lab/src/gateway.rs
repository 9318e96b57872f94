//! The gateway between a lab and its host.
//!
//! ```text
//!  the host's 127.0.0.1 --> each lead, and each published port on a node that has opened it
//!  with --internet: the WAN --> any address outside the lab
//!                   a machine's loopback --> the name servers on the host's loopback
//! ```
//!
//! It copies between sockets of two namespaces, so the host needs no link, route or firewall rule, and labs with the
//! same addresses run side by side.

mod relay;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    io::{BufRead, BufReader},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    os::unix::process::CommandExt,
    path::Path,
    process::Stdio,
    thread,
    time::Duration,
};

use control_model::goal::Protocol;
use netmanager_api::causes::chain;
use serde::{Deserialize, Serialize};

use self::relay::{Relay, Target};
use crate::{
    error::LabError,
    folder::{HOST_NETNS, Lab},
    mesh,
    spec::{Kind, Machine, Spec},
};

/// The transparent proxy in the WAN's namespace.
pub(crate) const OUTBOUND_PROXY: SocketAddrV4 = loopback(7446);
const FILE: &str = "gateway.json";
const RETRY_DELAY: Duration = Duration::from_secs(1);

const fn loopback(port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)
}

/// The gateway's addresses on the host.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Forwarded {
    pub(crate) leads: Vec<SocketAddr>,
    pub(crate) ports: Vec<ForwardedPort>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ForwardedPort {
    #[serde(flatten)]
    pub(crate) key: PortKey,
    address: SocketAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PortKey {
    pub(crate) service: String,
    /// `TCP` or `UDP`.
    pub(crate) protocol: String,
    pub(crate) port: u16,
}

impl Forwarded {
    pub(crate) fn read(lab: &Lab) -> Option<Self> {
        serde_json::from_slice(&fs::read(lab.path(FILE)).ok()?).ok()
    }
}

impl fmt::Display for ForwardedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PortKey {
            service,
            protocol,
            port,
        } = &self.key;
        let scheme = match (protocol.as_str(), port) {
            ("UDP", _) => "udp",
            (_, 443 | 8443) => "https",
            _ => "http",
        };
        write!(f, "{service} is published at {scheme}://{}", self.address)?;
        if self.address.port() != *port {
            write!(f, " (port {port} of this host was taken)")?;
        }
        Ok(())
    }
}

/// The gateway's part of a line of `weft get services --watch -o json`.
#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Event {
    Put { key: String, item: Service },
    Delete { key: String },
    Bookmark,
    End { from: Option<String> },
}

#[derive(Deserialize)]
struct Service {
    #[serde(default)]
    published: Vec<Published>,
}

#[derive(Deserialize)]
struct Published {
    protocol: String,
    port: u16,
    cluster: String,
    addresses: Vec<String>,
}

struct Gateway<'a> {
    lab: &'a Lab,
    /// The path of the host's network namespace.
    host: String,
    leads: Vec<Relay>,
    ports: BTreeMap<PortKey, Relay>,
    /// The host's port that each had last, so that a URL outlasts a restart of its service.
    assigned: BTreeMap<PortKey, u16>,
}

/// Forwards until it is killed.
pub(crate) fn run(lab: &Lab) -> Result<(), LabError> {
    let spec = lab.manifest()?.spec;
    let mut gateway = Gateway {
        lab,
        host: lab.path(HOST_NETNS).display().to_string(),
        leads: Vec::new(),
        ports: BTreeMap::new(),
        assigned: BTreeMap::new(),
    };
    for address in spec.lead_addresses(spec.lead_family().as_slice()) {
        let relay = Relay::bind(&gateway.host, Protocol::Tcp, loopback(0))?;
        relay.set_targets(vec![Target {
            netns: lab.netns("wan"),
            address: Some(address),
        }]);
        gateway.leads.push(relay);
    }
    let _outbound = spec
        .has_internet
        .then(|| gateway.open_internet(&spec))
        .transpose()?;
    gateway.save()?;
    loop {
        gateway.follow_services()?;
        thread::sleep(RETRY_DELAY);
    }
}

impl Gateway<'_> {
    fn open_internet(&self, spec: &Spec) -> Result<Vec<Relay>, LabError> {
        let resolv_conf = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        let servers = resolv_conf.lines().filter_map(|line| {
            line.strip_prefix("nameserver")?
                .split_whitespace()
                .next()?
                .parse()
                .ok()
        });
        let mut listeners = BTreeSet::from([("wan".to_owned(), OUTBOUND_PROXY)]);
        for server in servers.filter(Ipv4Addr::is_loopback) {
            let machines = spec.machines().into_iter();
            listeners.extend(machines.map(|it| (it.name, SocketAddrV4::new(server, 53))));
        }
        let mut relays = Vec::new();
        for (machine, address) in listeners {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let relay = Relay::bind(&self.lab.netns(&machine), protocol, address)?;
                relay.set_targets(vec![Target {
                    netns: self.host.clone(),
                    address: None,
                }]);
                relays.push(relay);
            }
        }
        Ok(relays)
    }

    /// Returns when the watch ends, as it does until the leads are up.
    fn follow_services(&mut self) -> Result<(), LabError> {
        let failed = || LabError::failed("failed to watch the lab's services");
        let mut watch = mesh::client(self.lab, &self.lab.manifest()?, Path::new("/proc/self/exe"))
            .arg0("weft")
            .args(["get", "services", "--watch", "-o", "json"])
            .stdout(Stdio::piped())
            .spawn()
            .map_err(failed())?;
        let output = watch.stdout.take().expect("standard output is piped");
        let mut services = BTreeMap::new();
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            match serde_json::from_str(&line) {
                Ok(Event::Put { key, item }) => drop(services.insert(key, item)),
                Ok(Event::Delete { key }) => drop(services.remove(&key)),
                Ok(Event::End { from: None }) => services.clear(),
                Ok(Event::Bookmark) => {
                    if let Err(error) = self.publish(&services) {
                        tracing::warn!(
                            error = chain(&error),
                            "failed to forward the published ports"
                        );
                    }
                }
                Ok(Event::End { .. }) | Err(_) => {}
            }
        }
        watch.wait().map(drop).map_err(failed())
    }

    fn publish(&mut self, services: &BTreeMap<String, Service>) -> Result<(), LabError> {
        let wanted = nodes_by_port(&self.lab.manifest()?.spec, services);
        self.ports.retain(|key, _| wanted.contains_key(key));
        self.assigned
            .retain(|key, _| services.contains_key(&key.service));
        for (key, nodes) in wanted {
            if !self.ports.contains_key(&key) {
                let protocol = if key.protocol == "UDP" {
                    Protocol::Udp
                } else {
                    Protocol::Tcp
                };
                let bind = |port| Relay::bind(&self.host, protocol, loopback(port));
                let port = self.assigned.entry(key.clone()).or_insert(key.port);
                let relay = bind(*port).or_else(|_| bind(0))?;
                *port = relay.address.port();
                self.ports.insert(key.clone(), relay);
            }
            let target = |node: &String| Target {
                netns: self.lab.netns(node),
                address: Some(loopback(key.port).into()),
            };
            self.ports[&key].set_targets(nodes.iter().map(target).collect());
        }
        self.save()
    }

    fn save(&self) -> Result<(), LabError> {
        let ports = self.ports.iter().map(|(key, relay)| ForwardedPort {
            key: key.clone(),
            address: relay.address,
        });
        let leads = self.leads.iter().map(|it| it.address).collect();
        self.lab.replace(
            FILE,
            &Forwarded {
                leads,
                ports: ports.collect(),
            },
        )
    }
}

/// The nodes of the clusters that publish each port. Those that are known to have opened it come first.
fn nodes_by_port(
    spec: &Spec,
    services: &BTreeMap<String, Service>,
) -> BTreeMap<PortKey, Vec<String>> {
    let mut nodes = spec.machines();
    nodes.retain(|it| it.kind == Kind::Node);
    let mut ports = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, service) in services {
        for published in &service.published {
            let is_open = |node: &Machine<'_>| {
                let families = node.site.families.iter();
                let mut own = families.flat_map(|&it| [node.interface(it).addr(), node.public(it)]);
                own.any(|ip| {
                    published
                        .addresses
                        .contains(&SocketAddr::new(ip, published.port).to_string())
                })
            };
            let key = PortKey {
                service: name.clone(),
                protocol: published.protocol.clone(),
                port: published.port,
            };
            let nodes = nodes.iter().filter(|it| it.site.name == published.cluster);
            ports
                .entry(key)
                .or_default()
                .extend(nodes.map(|it| (!is_open(it), it.name.clone())));
        }
    }
    let ports = ports.into_iter();
    ports
        .map(|(key, nodes)| (key, nodes.into_iter().map(|(_, name)| name).collect()))
        .collect()
}
