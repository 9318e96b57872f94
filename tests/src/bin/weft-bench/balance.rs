//! `balance`: three servers, the first of which gets a fault, behind a VIP, HAProxy and nftables' random choice.
//!
//! The servers mostly wait, so all faults and balancers of a round run side by side, on servers of their own and with the
//! same arrivals. Each round starts with balancers that know nothing.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use ebpf_common::addr::Policy;
use weft_tests::{
    Netns,
    queueing::{self, Calls, QueueServer},
};

use self::haproxy::Haproxy;
use crate::{
    case::{self, Case},
    control::WEFT,
    figures::{Figures, Series},
    load::{Family, Metric},
    mesh::{self, Addresses, Machine},
    rounds::Rounds,
};

mod haproxy;

pub(crate) const HAPROXY: &str = "haproxy leastconn";
const NFTABLES: &str = "nftables random";
/// The CPU time added to a call on a kept and on a new connection, beyond that of a direct route.
pub(crate) const ADDED_CPU: [(Metric, &str); 2] = [
    (Metric::RequestResponseOneCpu, "cpu_kept"),
    (Metric::ConnectionsOneCpu, "cpu_new"),
];

const CALLS_PER_SECOND: f64 = 100.0;
/// The fault begins after the first time, and the calls of the third count.
const HEALTHY: Duration = Duration::from_secs(3);
const SETTLING: Duration = Duration::from_secs(10);
const COUNTED: Duration = Duration::from_secs(8);
const SERVICE_TIME: Duration = Duration::from_millis(5);
/// The round trip to the second and third server of [`Fault::Overloaded`]. They add it to each response.
const DISTANCE: Duration = Duration::from_millis(20);
/// The port of the first server of the first fault; each fault has ten.
const PORT: u16 = 6_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// It takes twenty times as long.
    Slow,
    /// It accepts connections, and never responds.
    Hung,
    /// It is the nearest, and all three take so long that one can do two thirds of the calls.
    Overloaded,
    /// 30 % of the packets to and from it are dropped.
    Lossy,
}

impl Fault {
    const ALL: [Self; 4] = [Self::Slow, Self::Hung, Self::Overloaded, Self::Lossy];

    /// The metrics of failed calls and of the 99th percentile.
    pub(crate) const fn metrics(self) -> [&'static str; 2] {
        match self {
            Self::Slow => ["slow_failed", "slow_p99"],
            Self::Hung => ["hung_failed", "hung_p99"],
            Self::Overloaded => ["overload_failed", "overload_p99"],
            Self::Lossy => ["lossy_failed", "lossy_p99"],
        }
    }

    const fn port(self) -> u16 {
        PORT + 10 * self as u16
    }

    const fn policy(self) -> Policy {
        match self {
            Self::Overloaded => Policy::Closest,
            _ => Policy::LeastLoaded,
        }
    }
}

/// The namespace and port of each of three servers, and the way to them.
struct Target<'a> {
    balancer: &'static str,
    fault: Fault,
    servers: [(&'a Netns, u16); 3],
    client: &'a Netns,
    address: SocketAddr,
}

impl Target<'_> {
    /// One round; returns the calls that count.
    fn run(&self, seed: u64) -> Result<Calls> {
        let (time, distance) = match self.fault {
            Fault::Overloaded => (3 * SERVICE_TIME, DISTANCE),
            _ => (SERVICE_TIME, Duration::ZERO),
        };
        let mut servers = Vec::new();
        for ((netns, port), distance) in
            self.servers
                .into_iter()
                .zip([Duration::ZERO, distance, distance])
        {
            servers.push(QueueServer::start(netns, port, time, distance)?);
        }
        let call = |rate, time| queueing::call(self.client, self.address, rate, time, seed);
        let healthy = match self.fault {
            Fault::Overloaded => CALLS_PER_SECOND / 4.0,
            _ => CALLS_PER_SECOND,
        };
        // HAProxy's checks may have found no server yet.
        queueing::wait_served(self.client, self.address);
        call(healthy, HEALTHY)?;
        let (netns, port) = self.servers[0];
        match self.fault {
            Fault::Slow => servers[0].set_time(20 * SERVICE_TIME),
            Fault::Hung => servers[0].set_time(Duration::MAX),
            Fault::Overloaded => {}
            Fault::Lossy => queueing::lose(netns, port, 30)?,
        }
        let calls = call(CALLS_PER_SECOND, SETTLING + COUNTED)?;
        if self.fault == Fault::Lossy {
            queueing::lose(netns, port, 0)?;
        }
        Ok(calls.since(SETTLING))
    }
}

/// One node whose table puts the servers of [`Fault::Overloaded`] at a distance.
struct Vips {
    machine: Machine,
    client: Netns,
    servers: Vec<(Netns, Addresses)>,
}

impl Vips {
    fn start(binaries: &Path) -> Result<Self> {
        let (node, client) = (case::node("balance")?, case::pod("balance")?);
        node.ip("link add up0 type veth peer name up1")?;
        node.ip("link set up1 up")?;
        let machine = Machine::start_far_from(node, binaries, (2, DISTANCE))?;
        machine.attach(&client, &mesh::caller())?;
        let mut servers = Vec::new();
        for _ in 0..3 * Fault::ALL.len() {
            let pod = case::pod("balance")?;
            let addresses = machine.attach(&pod, "")?;
            servers.push((pod, addresses));
        }
        Ok(Self {
            machine,
            client,
            servers,
        })
    }

    /// Declares new services over the same pods.
    fn targets(&mut self, round: usize) -> Result<Vec<Target<'_>>> {
        let (mut services, mut targets) = (Vec::new(), Vec::new());
        for (fault, servers) in Fault::ALL.into_iter().zip(self.servers.as_chunks::<3>().0) {
            let far = if fault == Fault::Overloaded { 2 } else { 1 };
            let backends = [1, far, far].into_iter().zip(servers.iter().map(|it| it.1));
            let number = (1 + round * Fault::ALL.len() + fault as usize) as u32;
            let service = mesh::service(
                number,
                fault.policy(),
                &[fault.port()],
                &Vec::from_iter(backends),
            );
            let address = service.vips[0]
                .addr4
                .context("the VIP has no IPv4 address")?;
            services.push(service);
            targets.push(Target {
                balancer: WEFT,
                fault,
                servers: servers.each_ref().map(|it| (&it.0, fault.port())),
                client: &self.client,
                address: (address, fault.port()).into(),
            });
        }
        self.machine.declare(services, &[])?;
        Ok(targets)
    }
}

/// The targets of a case whose node balances over three ports of its server.
fn targets<'a>(balancer: &'static str, case: &'a Case, address: Ipv4Addr) -> [Target<'a>; 4] {
    Fault::ALL.map(|fault| Target {
        balancer,
        fault,
        servers: [0, 1, 2].map(|it| (&case.server, fault.port() + it)),
        client: &case.client,
        address: (address, fault.port()).into(),
    })
}

fn nftables() -> Result<Case> {
    let case = Case::direct()?;
    let rules = Fault::ALL.map(Fault::port).map(|port| {
        let choices = [0, 1, 2].map(|it| format!("{it} : {} . {}", haproxy::SERVER, port + it));
        let choices = choices.join(", ");
        format!("tcp dport {port} dnat ip addr . port to numgen random mod 3 map {{ {choices} }};")
    });
    let hook = "type nat hook prerouting priority dstnat;";
    let table = format!(
        "table ip weft {{ chain pre {{ {hook} {} }}; }}",
        rules.join(" ")
    );
    case.nodes[0].succeed("nft", &[&table])?;
    Ok(case)
}

pub(crate) fn measure(
    binaries: &Path,
    haproxy: &Path,
    rounds: Rounds,
    figures: &mut Figures,
) -> Result<()> {
    added_cpu(binaries, haproxy, rounds, figures)?;
    let (mut vips, proxied, random) = (Vips::start(binaries)?, Case::direct()?, nftables()?);
    rounds.each(|round| {
        let _haproxy =
            Haproxy::balancing(haproxy, &proxied.nodes[0], &Fault::ALL.map(Fault::port))?;
        let mut all = vips.targets(round)?;
        all.extend(targets(HAPROXY, &proxied, haproxy::NODE));
        all.extend(targets(NFTABLES, &random, haproxy::NODE));
        thread::scope(|scope| {
            let runs = all
                .iter()
                .map(|it| scope.spawn(move || it.run(round as u64)));
            for (target, run) in all.iter().zip(Vec::from_iter(runs)) {
                let calls = run.join().expect("a run returns its errors")?;
                let [failed, p99] = target.fault.metrics().map(|it| series(it, target.balancer));
                figures.push(failed, "%", 100.0 * calls.failed_share());
                figures.push(p99, "ms", calls.p99().as_secs_f64() * 1e3);
            }
            Ok(())
        })
    })
}

const fn series(metric: &'static str, case: &'static str) -> Series {
    Series {
        metric,
        family: Family::Ipv4,
        case,
    }
}

/// Client, balancer and server share one CPU that is always busy, so a call's time is its CPU time.
fn added_cpu(binaries: &Path, haproxy: &Path, rounds: Rounds, figures: &mut Figures) -> Result<()> {
    let (direct, vip, mut proxied) = (Case::direct()?, Case::vip(binaries)?, Case::direct()?);
    let ports = ADDED_CPU.map(|it| it.0.port());
    let _haproxy = Haproxy::forwarding(haproxy, &proxied.nodes[0], &ports)?;
    proxied.addresses = vec![haproxy::NODE.into()];
    rounds.each(|_| {
        for (metric, name) in ADDED_CPU {
            let (mut sums_us, start, mut turns) = ([0.0; 3], Instant::now(), 0.0);
            while start.elapsed() < 3 * rounds.time {
                for (sum_us, case) in sums_us.iter_mut().zip([&direct, &vip, &proxied]) {
                    let rate = case.measure(metric, Family::Ipv4, rounds.time / metric.turns())?;
                    *sum_us += 1e6 / rate.context("the case lacks IPv4")?;
                }
                turns += 1.0;
            }
            let [direct_us, vip_us, proxied_us] = sums_us.map(|it| it / turns);
            figures.push(series(name, WEFT), "us", vip_us - direct_us);
            figures.push(series(name, HAPROXY), "us", proxied_us - direct_us);
        }
        Ok(())
    })
}
