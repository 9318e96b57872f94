//! The network of a host that is being set up.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener},
    process::Command,
    time::Duration,
};

use anyhow::{Context, bail};
use ipnet::Ipv4Net;
use netmanager_api::dial::HostPort;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{net::TcpStream, time::timeout};

/// Timeout for one address of the agent; it allows for a lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The first of the agent's addresses that accepts a connection, and this host's address on the way there. Like the
/// NetManager, it uses no proxy.
pub(crate) async fn first_reachable(agents: &[HostPort]) -> anyhow::Result<(HostPort, IpAddr)> {
    let mut failures = String::new();
    for agent in agents {
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(agent.to_string())).await;
        let why = match connected.map(|stream| stream?.local_addr()) {
            Ok(Ok(own)) => return Ok((agent.clone(), own.ip())),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {CONNECT_TIMEOUT:?}"),
        };
        failures += &format!("\n  {agent}: {why}");
    }
    bail!(
        "this host does not reach the cluster's agent:{failures}\nstart the agent and open that TCP port, or create a join string with another address (weft node join-string --agent HOST:PORT); this join string is still valid"
    )
}

/// The address that listens on IPv4, and on IPv6 where one socket can do both.
pub(crate) fn wildcard() -> IpAddr {
    let v6_only = fs::read_to_string("/proc/sys/net/ipv6/bindv6only");
    let is_dual = v6_only.is_ok_and(|it| it.trim() == "0");
    match is_dual && TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() {
        true => Ipv6Addr::UNSPECIFIED.into(),
        false => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// A route, as `ip -json` prints it.
#[derive(Debug, Deserialize)]
struct Route {
    dst: String,
    #[serde(default)]
    dev: String,
}

/// A link with its addresses, likewise.
#[derive(Debug, Deserialize)]
struct Link {
    #[serde(default)]
    ifname: String,
    #[serde(default)]
    addr_info: Vec<Address>,
}

#[derive(Debug, Deserialize)]
struct Address {
    local: Option<IpAddr>,
    #[serde(default)]
    scope: String,
    /// Set if it has a lifetime, as one from DHCP has.
    #[serde(default)]
    dynamic: bool,
}

fn ip<T: DeserializeOwned>(arguments: &[&str]) -> anyhow::Result<Vec<T>> {
    let output = Command::new("ip").arg("-json").args(arguments).output();
    let output = output.context("failed to run ip: install iproute2")?;
    serde_json::from_slice(&output.stdout).context("failed to read the output of ip -json")
}

/// The global addresses of the links that have a default route, IPv4 first, and those of all other links.
fn addresses() -> anyhow::Result<(Vec<IpAddr>, Vec<IpAddr>)> {
    let mut routes: Vec<Route> = ip(&["-4", "route", "show", "default"])?;
    if routes.is_empty() {
        routes = ip(&["-6", "route", "show", "default"]).unwrap_or_default();
    }
    let (mut default, mut other) = (Vec::new(), Vec::new());
    for link in ip::<Link>(&["address"])? {
        let global = link.addr_info.iter().filter(|it| it.scope == "global");
        let global = global.filter_map(|it| it.local);
        match routes.first().is_some_and(|it| it.dev == link.ifname) {
            true => default.extend(global),
            false => other.extend(global),
        }
    }
    default.sort_by_key(IpAddr::is_ipv6);
    Ok((default, other))
}

/// This host's address on the link of its default route.
pub(crate) fn default_address() -> anyhow::Result<IpAddr> {
    let first = addresses()?.0.first().copied();
    first.context("this host has no default route to take its address from: give --address")
}

/// True if a link other than the default route's has this address. The NetManager would not find it by itself.
pub(crate) fn is_on_another_link(address: IpAddr) -> bool {
    addresses().is_ok_and(|(_, other)| other.contains(&address))
}

/// True if this host has the address on a lease.
pub(crate) fn is_leased(address: IpAddr) -> bool {
    let links = ip::<Link>(&["address"]).unwrap_or_default();
    links
        .iter()
        .flat_map(|it| &it.addr_info)
        .any(|it| it.local == Some(address) && it.dynamic)
}

/// Refuses a prefix in which this host has a route already. A route that only covers it does no harm.
pub(crate) fn check_unused(prefix: Ipv4Net) -> anyhow::Result<()> {
    for Route { dst, dev } in ip(&["-4", "route"])? {
        let network = dst.parse::<Ipv4Net>();
        let network = network.or_else(|_| dst.parse::<Ipv4Addr>().map(Ipv4Net::from));
        if network.is_ok_and(|it| prefix.contains(&it)) {
            bail!(
                "--prefix4 {prefix}: this host has a route to {dst} ({dev}); choose a /12 to /16 that no host of the mesh uses"
            );
        }
    }
    Ok(())
}
