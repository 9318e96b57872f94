//! The control plane: write throughput of three leads against a three-member etcd, on the same disk in the same run,
//! and the outage from a killed or drained leader.
//!
//! ```text
//!  64 writers, each one HTTP/2 connection over mutual TLS --+--> lead a, b, c    a goal file that changes a goal
//!  (writer n at member n mod 3, one change at a time)       '--> etcd 1, 2, 3    a put of the same bytes
//! ```
//!
//! Members run with their default settings. Writers are spread over the members. Both stores use the same client code,
//! whose cost has its own row. Weft acknowledges a change once it is durable on a majority *and* planned, so the
//! planner's time is included.
//!
//! Those leads have no cluster, so nothing is placed. Afterwards three others are measured with a simulated cluster, in
//! which each change replaces an instance. They do not take turns with etcd, because their updates outlast a turn.
//!
//! With `--rtt` each lead has its own network namespace, and only failover is measured.

pub(crate) mod disk;
mod etcd;
mod failover;
mod writers;

use std::{path::Path, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::Args;
use tokio::{
    runtime::{Builder, Runtime},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use weft_tests::leads::{LeadHosts, Leads, NAMESPACE, apart::LeadNetwork, member::CpuTime};

use self::{etcd::Etcd, writers::Writers};
use crate::{
    agents::{
        agent::{Agent, Common},
        shape::cluster_name,
    },
    figures::{Figures, Series},
    load::Family,
    rounds::{Repeats, Rounds},
};

/// Default duration of each load in a round.
pub(crate) const LOAD: Duration = Duration::from_secs(2);
pub(crate) const WEFT: &str = "weft";
pub(crate) const ETCD: &str = "etcd";
pub(crate) const OLDER: &str = "weft, older";
const WITH_CLUSTER: &str = "weft, a cluster";
const OLDER_WITH_CLUSTER: &str = "weft, older, a cluster";
/// The nodes of the simulated cluster: room for five instances of each key, because superseded ones keep theirs until they
/// have stopped.
const NODES: usize = 32;
const DISK: &str = "disk";

pub(crate) const WRITES: &str = "writes_per_second";
/// Latency of one change, milliseconds.
const P50: &str = "p50";
pub(crate) const P99: &str = "p99";
/// CPU time per change of the three members and of the client, microseconds.
const MEMBERS_CPU: &str = "members_cpu";
const CLIENT_CPU: &str = "client_cpu";
/// Milliseconds from killing the leader to the next acknowledgement.
pub(crate) const LEADER_KILLED: &str = "leader_killed";
/// Acknowledged changes that are missing after a kill.
pub(crate) const LOST: &str = "lost_writes";
/// Longest gap between acknowledgements around a leadership transfer, in milliseconds and in leases.
const DRAINED: &str = "drained";
pub(crate) const DRAINED_LEASES: &str = "drained_leases";
/// Up to this round-trip time leads are near each other.
const NEAR: Duration = Duration::from_millis(10);
/// Latency of a durable 4 KiB write, milliseconds.
const FSYNC: &str = "fsync_p50";

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Control {
    /// The etcd to compare with.
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    etcd: PathBuf,
    /// The folder of an older `weft`, whose leads are measured too.
    #[arg(long, value_name = "DIR")]
    older: Option<PathBuf>,
    /// Data directory of the members, on the disk to measure.
    #[arg(long, value_name = "DIR", default_value = ".")]
    data: PathBuf,
    /// Number of times to kill the leader.
    #[arg(long, default_value_t = 3)]
    kills: u32,
    /// Number of times to drain the leader.
    #[arg(long, default_value_t = 3)]
    drains: u32,
    /// Round-trip time between the leads, milliseconds. If set, only failover is measured.
    #[arg(long, value_name = "MS")]
    rtt: Option<u64>,
}

impl Control {
    /// Measures into `figures`; returns a description of the disk.
    pub(crate) fn measure(
        &self,
        binaries: &Path,
        rounds: Rounds,
        figures: &mut Figures,
    ) -> Result<String> {
        let data = weft_tests::folder_in(&self.data, "weft-bench-control-")?;
        let place = disk::of(data.path())?;
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .context("failed to start the runtime")?;
        let Some(rtt) = self.rtt() else {
            let start = Leads::start(binaries, data.path(), &[], LeadHosts::here()?);
            let leads = runtime.block_on(start)?;
            {
                let etcd = runtime.block_on(Etcd::start(&self.etcd, data.path()))?;
                let older = self.older.as_ref().map(|older| {
                    let data = data.path().join("older");
                    std::fs::create_dir(&data)?;
                    runtime.block_on(Leads::start(older, &data, &[], LeadHosts::here()?))
                });
                let older = older.transpose()?;
                let mut stores = vec![
                    Store::of_leads(WEFT, &runtime, &leads)?,
                    Store {
                        name: ETCD,
                        writers: runtime.block_on(Writers::of_etcd(&etcd))?,
                        members: etcd.pids(),
                    },
                ];
                if let Some(older) = &older {
                    stores.push(Store::of_leads(OLDER, &runtime, older)?);
                }
                writes(&runtime, stores, data.path(), rounds, figures)?;
            }
            self.falls(&runtime, leads, figures)?;
            let older = self.older.as_deref().map(|it| (OLDER_WITH_CLUSTER, it));
            for leads in [(WITH_CLUSTER, binaries)].into_iter().chain(older) {
                with_cluster(&runtime, leads, data.path(), rounds, figures)?;
            }
            return Ok(place);
        };
        let machines = LeadNetwork::new(rtt)?;
        // Processes that this thread starts die with it.
        machines.hub().run(|| {
            let start = Leads::start(binaries, data.path(), &[], LeadHosts::apart(&machines));
            self.falls(&runtime, runtime.block_on(start)?, figures)
        })?;
        Ok(format!("{place}, {rtt:?} between the leads"))
    }

    /// The round-trip time between leads on machines of their own.
    fn rtt(&self) -> Option<Duration> {
        self.rtt.map(Duration::from_millis)
    }

    /// Whether the round trip is short enough for the default timers.
    pub(crate) fn is_near(&self) -> bool {
        self.rtt().is_none_or(|rtt| rtt <= NEAR)
    }

    /// Kills and drains the leader, again and again.
    fn falls(&self, runtime: &Runtime, mut leads: Leads, figures: &mut Figures) -> Result<()> {
        for kill in 0..self.kills {
            let killed = runtime.block_on(failover::kill(&mut leads, kill))?;
            push(figures, (WEFT, LEADER_KILLED), "ms", ms(killed.pause));
            push(figures, (WEFT, LOST), "", killed.lost as f64);
            eprintln!("kill {} of {}", kill + 1, self.kills);
        }
        for drain in 0..self.drains {
            let (pause, lease) = runtime.block_on(failover::drain(&leads, drain))?;
            push(figures, (WEFT, DRAINED), "ms", ms(pause));
            let leases = pause.as_secs_f64() / lease.as_secs_f64();
            push(figures, (WEFT, DRAINED_LEASES), "", leases);
            eprintln!("drain {} of {}", drain + 1, self.drains);
        }
        Ok(())
    }
}

/// A store under test, with its clients.
struct Store {
    name: &'static str,
    writers: Writers,
    /// The members' process ids.
    members: Vec<u32>,
}

impl Store {
    fn of_leads(name: &'static str, runtime: &Runtime, leads: &Leads) -> Result<Self> {
        Ok(Self {
            name,
            writers: runtime.block_on(Writers::of_weft(leads))?,
            members: leads.group.pids(),
        })
    }
}

/// Measures leads with a simulated cluster. Its agent shares the writers' thread, and counts as their CPU time.
fn with_cluster(
    runtime: &Runtime,
    (case, binaries): (&'static str, &Path),
    data: &Path,
    rounds: Rounds,
    figures: &mut Figures,
) -> Result<()> {
    let data = data.join(case.replace(", ", "-"));
    let leads = runtime.block_on(Leads::start(binaries, &data, &[], LeadHosts::here()?))?;
    let credentials = leads.agent(&cluster_name(0))?;
    let mut tasks = JoinSet::new();
    let agent = runtime.block_on(async {
        let common = Common::new(&leads, CancellationToken::new()).0;
        let agent = Agent::start((0, NODES), &credentials, common, &mut tasks)?;
        agent.is_up().await.map(|_| agent)
    })?;
    let store = Store::of_leads(case, runtime, &leads)?;
    writes(runtime, vec![store], &data, rounds, figures)?;
    let service = format!("{NAMESPACE}/w00-0/web");
    ensure!(
        !agent.nodes_of(&service).is_empty(),
        "the cluster does not run {service}"
    );
    Ok(())
}

/// Every store in every round, each round in another order.
fn writes(
    runtime: &Runtime,
    mut stores: Vec<Store>,
    data: &Path,
    rounds: Rounds,
    figures: &mut Figures,
) -> Result<()> {
    for store in &mut stores {
        runtime.block_on(store.writers.write(rounds.time))?;
    }
    let mut repeats = Repeats::new(rounds.count);
    rounds.each(|round| {
        let measured = repeats.undisturbed(|| {
            let fsync = disk::fsync(data)?;
            let mut measured = Vec::new();
            for turn in 0..stores.len() {
                let at = (round + turn) % stores.len();
                let Store {
                    name,
                    writers,
                    members,
                } = &mut stores[at];
                let before = (CpuTime::of_all(members)?, CpuTime::own()?);
                let written = runtime.block_on(writers.write(rounds.time))?;
                let members = before.0.until(CpuTime::of_all(members)?);
                let client = before.1.until(CpuTime::own()?);
                measured.push((*name, written, members, client));
            }
            Ok((fsync, measured))
        })?;
        let (fsync, measured) = measured;
        push(figures, (DISK, FSYNC), "ms", ms(fsync));
        for (case, written, members, client) in measured {
            let each = |time: Duration| time.as_secs_f64() * 1e6 / written.count() as f64;
            push(figures, (case, WRITES), "1/s", written.per_second());
            push(figures, (case, P50), "ms", ms(written.latency(0.50)));
            push(figures, (case, P99), "ms", ms(written.latency(0.99)));
            push(figures, (case, MEMBERS_CPU), "us", each(members));
            push(figures, (case, CLIENT_CPU), "us", each(client));
        }
        Ok(())
    })
}

pub(crate) fn push(
    figures: &mut Figures,
    (case, metric): (&'static str, &'static str),
    unit: &'static str,
    value: f64,
) {
    let series = Series {
        metric,
        family: Family::Ipv4,
        case,
    };
    figures.push(series, unit, value);
}

pub(crate) fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1_000.0
}
