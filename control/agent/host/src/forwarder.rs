//! `weft forwarder`, the program of a service with `externalName` or `addresses`, on hosts and on Kubernetes.
//!
//! ```text
//!  caller --VIP--> net1 [relay] eth0 --> target        the driver's file --> resolve --> filter --> the relays' pools --> the status
//! ```
//!
//! A change of the targets affects only new connections, and an open one has no time limit.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, Read},
    net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6},
    os::{linux::net::SocketAddrExt, unix},
    sync::Arc,
    time::{Duration, Instant},
};

use control_model::{
    goal::Protocol,
    goal::external::{External, Forwarding, Sharing, TARGET, TARGETS_FILE, Targets},
};
use ipnet::IpNet;
use nix::unistd::{Gid, Uid, setgid, setgroups, setuid};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::{
    io::AsyncWriteExt,
    net::UnixListener,
    signal::unix::{SignalKind, signal},
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::network::relay::{self, Capacity, Relay, pool::Pool};

mod name;

/// An abstract socket belongs to its network namespace, and takes no port.
const STATUS_SOCKET: &str = "weft-forwarder";
const NOBODY: u32 = 65_534;
/// For the driver's file and for probes that are due.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CAPACITY: Capacity = Capacity {
    connections: 16_384,
    buffer_bytes: 64 << 10,
};

/// Runs until SIGTERM, and then until its TCP connections have ended.
///
/// # Errors
/// If the order is malformed, or a port cannot be opened.
pub fn forward(order: &str, allowed: &[IpNet]) -> io::Result<()> {
    let order: Forwarding = serde_json::from_str(order)?;
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    let _ = setrlimit(Resource::Nofile, files);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(serve(&order, allowed))
}

/// The readiness probe.
///
/// # Errors
/// The reason why the forwarder of this network namespace cannot reach its target.
pub fn forwarder_status() -> io::Result<()> {
    let mut problem = String::new();
    unix::net::UnixStream::connect_addr(&status_address()?)?.read_to_string(&mut problem)?;
    match problem.is_empty() {
        true => Ok(()),
        false => Err(io::Error::other(problem)),
    }
}

fn status_address() -> io::Result<unix::net::SocketAddr> {
    unix::net::SocketAddr::from_abstract_name(STATUS_SOCKET)
}

async fn serve(order: &Forwarding, allowed: &[IpNet]) -> io::Result<()> {
    let connections = Arc::new(Semaphore::new(CAPACITY.connections));
    let (mut relays, mut pools) = (Vec::new(), Pools::new());
    for &(protocol, port) in &order.ports {
        let (slots, pool) = match protocol {
            Protocol::Tcp if order.probed.contains(&port) => (connections.clone(), Pool::probed()),
            Protocol::Tcp => (connections.clone(), Pool::default()),
            Protocol::Udp => (relay::slots(), Pool::default()),
        };
        let (address, pool) = (
            SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, port, 0, 0),
            Arc::new(pool),
        );
        let relay = Relay::bind_with(protocol, address, |_| false, (slots, CAPACITY))?;
        relay.set_pool(pool.clone());
        relays.push(relay);
        pools.insert((protocol, port), pool);
    }
    let listener = unix::net::UnixListener::bind_addr(&status_address()?)?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    if Uid::effective().is_root() {
        setgroups(&[])
            .and(setgid(Gid::from_raw(NOBODY)))
            .and(setuid(Uid::from_raw(NOBODY)))?;
    }
    let resolved = watch::Sender::new(Resolved {
        addresses: Vec::new(),
        sharing: Sharing::default(),
        problem: format!("{TARGET} is not known yet"),
    });
    let mut stop = signal(SignalKind::terminate())?;
    let answer = async {
        loop {
            match listener.accept().await {
                Ok((mut probe, _)) => {
                    let problem = problem(&resolved.borrow(), &pools).unwrap_or_default();
                    let _ = probe.write_all(problem.as_bytes()).await;
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let end = async {
        stop.recv().await;
        while connections.available_permits() < CAPACITY.connections {
            sleep(POLL_INTERVAL / 5).await;
        }
    };
    tokio::select! {
        () = follow_targets((order, allowed), (&resolved, &pools)) => {}
        () = probe(resolved.subscribe(), &pools) => {}
        () = answer => {}
        () = end => {}
    }
    Ok(())
}

type Pools = BTreeMap<(Protocol, u16), Arc<Pool>>;

#[derive(Debug, PartialEq, Eq)]
struct Resolved {
    /// Those that may be dialled.
    addresses: Vec<IpAddr>,
    sharing: Sharing,
    /// The reason if there are none.
    problem: String,
}

/// `None` until the driver has written them. A driver of 0.5.0 names no file.
fn targets(order: &Forwarding) -> Option<Targets> {
    match env::var_os(TARGETS_FILE) {
        Some(path) => serde_json::from_slice(&fs::read(path).ok()?).ok(),
        None => Some(Targets {
            target: order.target.clone(),
            sharing: Sharing::First,
        }),
    }
}

async fn next_targets(order: &Forwarding, present: Option<&Targets>) -> Targets {
    loop {
        match targets(order) {
            Some(next) if Some(&next) != present => return next,
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn follow_targets(
    (order, allowed): (&Forwarding, &[IpNet]),
    (resolved, pools): (&watch::Sender<Resolved>, &Pools),
) {
    let mut targets = next_targets(order, None).await;
    loop {
        let publish = |found| {
            let next = admitted(order, allowed, found, targets.sharing);
            if *resolved.borrow() != next {
                println!("forwarding to {:?}; {}", next.addresses, next.problem);
                fill(pools, &next);
                resolved.send_replace(next);
            }
        };
        let follow = async {
            match &targets.target {
                External::Addresses(all) => publish(Ok(all.clone())),
                External::Name(name) => name::follow(name, &publish).await,
            }
            std::future::pending().await
        };
        let next = tokio::select! {
            next = next_targets(order, Some(&targets)) => next,
            never = follow => never,
        };
        targets = next;
    }
}

fn admitted(
    order: &Forwarding,
    allowed: &[IpNet],
    found: Result<Vec<IpAddr>, String>,
    sharing: Sharing,
) -> Resolved {
    let (mut addresses, mut problem) = match found {
        Ok(addresses) => (addresses, format!("{TARGET} has no further address")),
        Err(problem) => (Vec::new(), problem),
    };
    addresses.retain(|address| {
        let refusal = order.refusal(*address, allowed);
        refusal
            .inspect(|it| problem = format!("{TARGET} {address} {it}, and is not dialled"))
            .is_none()
    });
    Resolved {
        addresses,
        sharing,
        problem,
    }
}

fn fill(pools: &Pools, resolved: &Resolved) {
    // UDP tries only one address, so it leaves out the hosts that fail on TCP while there are others.
    let mut working = resolved.addresses.clone();
    working.retain(|host| !pools.values().any(|it| it.is_down(*host)));
    for (&(protocol, port), pool) in pools {
        let hosts = match protocol {
            Protocol::Udp if !working.is_empty() => &working,
            _ => &resolved.addresses,
        };
        pool.set(
            hosts.iter().map(|it| SocketAddr::new(*it, port)),
            resolved.sharing,
        );
    }
}

/// The reason why the forwarder is not ready.
fn problem(resolved: &Resolved, pools: &Pools) -> Option<String> {
    match resolved.addresses.is_empty() {
        true => Some(resolved.problem.clone()),
        false => pools.values().find_map(|it| it.problem(Instant::now())),
    }
}

/// Runs the probes that the pools ask for, and logs each change of the status.
async fn probe(mut resolved: watch::Receiver<Resolved>, pools: &Pools) {
    let (mut probes, mut logged) = (JoinSet::new(), None);
    loop {
        while probes.try_join_next().is_some() {}
        fill(pools, &resolved.borrow());
        for pool in pools.values() {
            for address in pool.take_due(Instant::now()) {
                let pool = pool.clone();
                probes.spawn(async move { pool.probe(address).await });
            }
        }
        let status = problem(&resolved.borrow(), pools).unwrap_or_else(|| {
            let failures = pools.values().flat_map(|it| it.failures());
            failures.fold("ready".to_owned(), |all, it| format!("{all}; {it}"))
        });
        if logged.as_ref() != Some(&status) {
            println!("{status}");
            logged = Some(status);
        }
        let _ = timeout(POLL_INTERVAL, resolved.changed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_of_the_loopback_is_refused_after_its_look_up() {
        let order = Forwarding::new(External::Name("db".into()), &[], &[].into(), Vec::new());
        let found = Ok(vec![Ipv6Addr::LOCALHOST.into()]);
        let resolved = admitted(&order, &[], found, Sharing::First);
        let problem = problem(&resolved, &Pools::new()).unwrap();
        assert!(problem.contains("loopback"), "{problem}");
    }
}
