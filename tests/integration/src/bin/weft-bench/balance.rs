//! `balance`: three servers, the first of which gets a fault, behind a VIP, HAProxy and nftables' random choice.
//!
//! The servers mostly wait, so several scenarios run side by side. Each balancer has servers of its own and gets the same
//! arrivals. Each round starts with balancers that know nothing.
//!
//! With several calling nodes, a server listens on each of them and has one queue. The balancers then compete for it without
//! knowing of each other, and none pays for a tunnel.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
    time::Instant,
};

use anyhow::{Context, Result};
use clap::Args;
use weft_tests::{Netns, mesh::Attachment, topology};

pub(crate) use self::scenario::Scenario;
use self::{
    haproxy::Haproxy,
    scenario::{DISTANCE, Fault, Target},
};
use crate::{
    case::{self, Case},
    control::WEFT,
    figures::{Figures, Series},
    load::{Family, Metric},
    mesh::{self, Machine},
    rounds::Rounds,
};

pub(crate) mod haproxy;
mod scenario;

pub(crate) const HAPROXY: &str = "haproxy leastconn";
const NFTABLES: &str = "nftables random";
/// The CPU time added to a call on a kept and on a new connection, beyond that of a direct route.
pub(crate) const ADDED_CPU: [(Metric, &str); 2] = [
    (Metric::RequestResponseOneCpu, "cpu_kept"),
    (Metric::ConnectionsOneCpu, "cpu_new"),
];

/// The number of scenarios that run side by side. Their pods fit into a node's block of 32 addresses.
const BATCH: usize = 8;

#[derive(Debug, Args)]
pub(crate) struct Balance {
    /// The program to compare with.
    #[arg(long, value_name = "FILE")]
    haproxy: PathBuf,
    /// Only these scenarios, and no CPU time.
    #[arg(long, value_delimiter = ',', value_parser = Scenario::ALL.map(|it| it.name))]
    only: Vec<String>,
    /// Measures the CPU time in spite of `--only`.
    #[arg(long, requires = "only")]
    with_cpu: bool,
}

impl Balance {
    pub(crate) fn measure(
        &self,
        binaries: &Path,
        rounds: Rounds,
        figures: &mut Figures,
    ) -> Result<()> {
        let mut scenarios = Scenario::ALL.to_vec();
        if self.only.is_empty() || self.with_cpu {
            added_cpu(binaries, &self.haproxy, rounds, figures)?;
        }
        if !self.only.is_empty() {
            scenarios.retain(|it| self.only.iter().any(|name| name == it.name));
        }
        let (mut nodes, random) = (Vec::new(), nftables()?);
        while scenarios.iter().any(|it| it.nodes > nodes.len()) {
            nodes.push((Vips::start(binaries)?, Case::direct()?));
        }
        rounds.each(|round| {
            for batch in scenarios.chunks(BATCH) {
                let (mut targets, mut proxies) = (Vec::new(), Vec::new());
                for (number, (vips, proxied)) in nodes.iter_mut().enumerate() {
                    let own = Vec::from_iter(batch.iter().copied().filter(|it| it.nodes > number));
                    if own.is_empty() {
                        break;
                    }
                    let proxied = &*proxied;
                    proxies.push(Haproxy::balancing(&self.haproxy, &proxied.nodes[0], &own)?);
                    targets.extend(vips.targets(&own, round)?);
                    targets.extend(own.iter().map(|it| target(HAPROXY, proxied, *it)));
                }
                let basic = batch.iter().filter(|it| it.is_basic());
                targets.extend(basic.map(|it| target(NFTABLES, &random, *it)));
                run_batch(&targets, round, figures)?;
            }
            Ok(())
        })
    }
}

fn run_batch(targets: &[Target<'_>], round: usize, figures: &mut Figures) -> Result<()> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for target in targets {
        let key = (target.scenario.name, target.balancer);
        groups.entry(key).or_default().push(target);
    }
    thread::scope(|scope| {
        let runs = groups
            .values()
            .map(|it| scope.spawn(move || it[0].scenario.run(it, round)));
        for ((&(name, balancer), group), run) in groups.iter().zip(Vec::from_iter(runs)) {
            let calls = run.join().expect("a run returns its errors")?;
            let (percent, p99_ms) = (
                100.0 * calls.failed_share(),
                calls.p99().as_secs_f64() * 1e3,
            );
            eprintln!("{name:<15} {balancer:<18} {percent:5.1} % failed, p99 {p99_ms:6.1} ms");
            let [failed, p99] = group[0].scenario.metrics.map(|it| series(it, balancer));
            figures.push(failed, "%", percent);
            figures.push(p99, "ms", p99_ms);
        }
        Ok(())
    })
}

/// One node whose table puts the servers of [`Fault::Overloaded`] at a distance.
struct Vips {
    machine: Mutex<Machine>,
    client: Netns,
    servers: Vec<(Netns, Attachment)>,
}

impl Vips {
    fn start(binaries: &Path) -> Result<Self> {
        let (node, client) = (topology::router("balance")?, case::pod("balance")?);
        node.ip("link add up0 type veth peer name up1")?;
        node.ip("link set up1 up")?;
        let machine = Machine::start_far_from(node, binaries, (2, DISTANCE))?;
        machine.node.add(&client, &mesh::caller());
        Ok(Self {
            machine: Mutex::new(machine),
            client,
            servers: Vec::new(),
        })
    }

    /// Declares new services over the same pods.
    fn targets(&mut self, scenarios: &[Scenario], round: usize) -> Result<Vec<Target<'_>>> {
        let machine = self.machine.get_mut().expect("no run has panicked");
        while self.servers.len() < 3 * scenarios.len() {
            let pod = case::pod("balance")?;
            let attachment = machine.node.add(&pod, "");
            self.servers.push((pod, attachment));
        }
        let (mut services, mut targets) = (Vec::new(), Vec::new());
        for (&scenario, servers) in scenarios.iter().zip(self.servers.as_chunks::<3>().0) {
            let far = if scenario.fault == Fault::Overloaded {
                2
            } else {
                1
            };
            let backends = servers.iter().zip([1, far, far]);
            let backends = backends.map(|((_, it), node)| Attachment { node, ..it.clone() });
            let number = 1 + scenario.serial(round) as u32;
            let service = mesh::service(
                number,
                scenario.policy(),
                &[scenario.port()],
                &Vec::from_iter(backends),
            );
            let address = service.vips[0]
                .addr4
                .context("the VIP has no IPv4 address")?;
            services.push(service);
            targets.push(Target {
                balancer: WEFT,
                scenario,
                servers: servers.each_ref().map(|it| (&it.0, scenario.port())),
                client: &self.client,
                address: (address, scenario.port()).into(),
                table: Some((&self.machine, number)),
            });
        }
        self.machine
            .lock()
            .expect("no run has panicked")
            .declare(services, &[]);
        Ok(targets)
    }
}

/// The target of a case whose node balances over three ports of its server.
fn target<'a>(balancer: &'static str, case: &'a Case, scenario: Scenario) -> Target<'a> {
    Target {
        balancer,
        scenario,
        servers: [0, 1, 2].map(|it| (&case.server, scenario.port() + it)),
        client: &case.client,
        address: (haproxy::NODE, scenario.port()).into(),
        table: None,
    }
}

fn nftables() -> Result<Case> {
    let case = Case::direct()?;
    let rules = Scenario::ALL.map(Scenario::port).map(|port| {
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
                    let rate =
                        case.measure(metric, Family::Ipv4, rounds.time / rounds.turns(metric))?;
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
