//! Many agents on three leads: propagation time and fan-out of one endpoint change, the leads' memory, and the restart
//! time of a killed lead.
//!
//! ```text
//!  three weft leads (processes) <== mTLS streams == 250 agents (tasks of this process), each a cluster of 40 nodes
//!         ^                                          with 1,000 endpoints
//!         '-- goal files through the API
//! ```
//!
//! The agents use the stream client of `weft agent`. Their clusters are simulated: no driver, no node, no load, and
//! eight round-trip times per node. Meshes of very many small [`sites`] follow.

pub(crate) mod agent;
mod change;
mod cluster;
pub(crate) mod console;
pub(crate) mod shape;
pub(crate) mod sites;
mod uplink;

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};
use weft_tests::leads::{
    LeadHosts, Leads, check,
    client::{Connection, MemberEndpoint, request},
};

use self::{
    agent::{Agent, Common, Welcomes},
    change::Changes,
    cluster::Profile,
    shape::{Shape, cluster_name},
};
use crate::{
    control::{WEFT, disk, ms, push},
    figures::Figures,
    memory::memory,
};

/// Milliseconds from an agent's endpoint report to the last affected table: all changes, and the 99th percentile.
const PROPAGATION: &str = "told";
pub(crate) const PROPAGATION_P99: &str = "told_p99";
/// Agents that were sent something for a change that does not concern them, and tables of such nodes.
pub(crate) const UNCONCERNED: &str = "unconcerned_agents";
const UNCONCERNED_TABLES: &str = "unconcerned_tables";
/// The leader's resident memory during the changes, and its peak, MiB.
pub(crate) const LEADER_RSS: &str = "leader_rss";
const LEADER_PEAK: &str = "leader_rss_peak";
/// Milliseconds from restarting a killed lead until it serves every acknowledged change.
pub(crate) const SERVES: &str = "restarted_serves";
/// Milliseconds from killing a lead until all agents have reconnected.
const BACK: &str = "agents_back";
/// Seconds to apply all goal files and bring up every endpoint.
pub(crate) const FILLED: &str = "filled";
/// The time for the last third of the endpoints, as a multiple of that for the first.
pub(crate) const LAST_THIRD: &str = "last_third";
/// Milliseconds for a change of a service that every node calls: all changes, and the 99th percentile.
const WIDE: &str = "all_told";
pub(crate) const WIDE_P99: &str = "all_told_p99";
/// The changes of each kind for one of that.
const CHANGES_PER_WIDE: usize = 15;

/// Goal files that are sent at once.
const WRITERS: usize = 16;
/// The agents that join at the same time.
const JOINING: usize = 100;
/// Timeout for applying one goal file.
const PATIENCE: Duration = Duration::from_secs(600);
const LOOK: Duration = Duration::from_millis(250);
/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The streams must be idle this long before the changes begin.
const QUIET: Duration = Duration::from_secs(2);
/// Timeout for agents to reconnect.
const RETURN: Duration = Duration::from_secs(120);

/// Size and steps of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Agents {
    /// Clusters, each with its agent; 0 measures only the sites.
    #[arg(long, default_value_t = 250)]
    agents: usize,
    /// Nodes of each cluster.
    #[arg(long, default_value_t = 40)]
    nodes: usize,
    /// Endpoints of each cluster, a multiple of 100.
    #[arg(long, default_value_t = 1_000)]
    endpoints: usize,
    /// Number of endpoints to change, one at a time.
    #[arg(long, default_value_t = 300)]
    changes: usize,
    /// Number of leads to kill and restart, one at a time.
    #[arg(long, default_value_t = 3)]
    restarts: usize,
    /// Timeout until everything runs, seconds.
    #[arg(long, default_value_t = 1_800)]
    fill: u64,
    /// Data directory of the leads, on the disk to measure.
    #[arg(long, value_name = "DIR", default_value = ".")]
    data: PathBuf,
    /// The meshes of small sites to measure; 0 measures none.
    #[arg(long, value_delimiter = ',', default_value = "10,100,1000,10000", value_parser = ["0", "10", "100", "1000", "4000", "10000"])]
    sites: Vec<String>,
    /// Leaves out the rollout in those, which takes most of their time.
    #[arg(long)]
    no_rollout: bool,
    /// A command to run in each of those while half of the sites are offline. It gets `WEFT_LEAD` and `WEFT_CREDENTIALS`.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// The agents; stopped on drop.
struct AgentPool {
    agents: Vec<Agent>,
    changes: Changes,
    _tasks: JoinSet<()>,
    _end: DropGuard,
}

impl Agents {
    /// Measures into `figures`; returns a description of the disk and the size.
    pub(crate) fn measure(&self, binaries: &Path, figures: &mut Figures) -> Result<String> {
        let shape = (self.agents > 0).then(|| Shape::new(self.agents, self.nodes, self.endpoints));
        let shape = shape.transpose()?;
        ensure!(self.changes > 0, "--changes 0: nothing is measured");
        let data = weft_tests::folder_in(&self.data, "weft-bench-agents-")?;
        let place = disk::of(data.path())?;
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .context("failed to start the runtime")?;
        if let Some(shape) = shape {
            runtime.block_on(self.run(&shape, (binaries, data.path()), figures))?;
        }
        for size in sites::SIZES
            .into_iter()
            .filter(|it| self.sites.contains(&it.0.to_string()))
        {
            let places = (binaries, &*data.path().join(size.0.to_string()));
            let steps = (!self.no_rollout, &self.command[..]);
            runtime.block_on(sites::Sites::measure(size, places, steps, figures))?;
        }
        Ok(format!(
            "{place}, {} agents with {} nodes and {} endpoints each",
            self.agents, self.nodes, self.endpoints
        ))
    }

    async fn run(
        &self,
        shape: &Shape,
        (binaries, data): (&Path, &Path),
        figures: &mut Figures,
    ) -> Result<()> {
        // No IPv4: its address space suffices for only about 4,000 full nodes.
        let mut leads = Leads::start(binaries, data, &["--no-ipv4"], LeadHosts::here()?).await?;
        let mut pool =
            AgentPool::start((shape.clusters, shape.nodes), Profile::Uniform, &leads).await?;
        let filling = Instant::now();
        let limit = Duration::from_secs(self.fill);
        let thirds = timeout(limit, fill(shape, &leads, &pool.agents))
            .await
            .with_context(|| format!("the mesh is not filled after {limit:?}"))??;
        pool.changes.rest(QUIET, limit).await?;
        push(
            figures,
            (WEFT, FILLED),
            "s",
            ms(filling.elapsed()) / 1_000.0,
        );
        eprintln!("the thirds took {thirds:.0?}");
        push(
            figures,
            (WEFT, LAST_THIRD),
            "",
            ms(thirds[2]) / ms(thirds[0]).max(ms(LOOK)),
        );
        self.change(shape, &leads, &mut pool, figures).await?;
        for restart in 0..self.restarts {
            let (serves, back) = fall(&mut leads, restart, &pool.agents).await?;
            push(figures, (WEFT, SERVES), "ms", ms(serves));
            push(figures, (WEFT, BACK), "ms", ms(back));
            eprintln!("lead {} of {} restarted", restart + 1, self.restarts);
            pool.changes.rest(QUIET, limit).await?;
        }
        self.change_wide(shape, &leads, &mut pool, figures).await
    }

    async fn change_wide(
        &self,
        shape: &Shape,
        leads: &Leads,
        pool: &mut AgentPool,
        figures: &mut Figures,
    ) -> Result<()> {
        let (connection, limit) = (
            leads.endpoints()[0].open().await?,
            Duration::from_secs(self.fill),
        );
        apply(&connection, shape.wide_goal(None)).await?;
        let callers =
            stream::iter(0..shape.clusters).map(|it| apply(&connection, shape.wide_goal(Some(it))));
        callers
            .buffer_unordered(WRITERS)
            .try_collect::<()>()
            .await?;
        pool.changes.rest(3 * QUIET, limit).await?;
        let mut times = Vec::new();
        for _ in 0..self.changes.div_ceil(CHANGES_PER_WIDE) {
            let time = pool.changes.wide(&pool.agents).await?.time;
            push(figures, (WEFT, WIDE), "ms", ms(time));
            times.push(time);
            // Every node acknowledges its table.
            sleep(QUIET).await;
        }
        push(figures, (WEFT, WIDE_P99), "ms", p99_ms(times));
        Ok(())
    }

    async fn change(
        &self,
        shape: &Shape,
        leads: &Leads,
        pool: &mut AgentPool,
        figures: &mut Figures,
    ) -> Result<()> {
        let leader = leads.group.pids()[leads.leader().await?];
        let mut times = Vec::new();
        for turn in 0..self.changes {
            let propagation = pool.changes.one((shape, turn), &pool.agents).await?;
            times.push(propagation.time);
            push(figures, (WEFT, PROPAGATION), "ms", ms(propagation.time));
            push(figures, (WEFT, UNCONCERNED), "", propagation.agents as f64);
            push(
                figures,
                (WEFT, UNCONCERNED_TABLES),
                "",
                propagation.tables as f64,
            );
            push(figures, (WEFT, LEADER_RSS), "MiB", memory(leader, "VmRSS")?);
        }
        push(figures, (WEFT, PROPAGATION_P99), "ms", p99_ms(times));
        push(
            figures,
            (WEFT, LEADER_PEAK),
            "MiB",
            memory(leader, "VmHWM")?,
        );
        Ok(())
    }
}

impl AgentPool {
    /// Starts the agents and waits until each is welcomed.
    async fn start(
        (clusters, nodes): (usize, usize),
        profile: Profile,
        leads: &Leads,
    ) -> Result<Self> {
        let shutdown = CancellationToken::new();
        let (mut common, changes) = Common::new(leads, shutdown.clone());
        common.profile = profile;
        let mut tasks = JoinSet::new();
        let mut agents = Vec::new();
        for number in 0..clusters {
            if let Some(earlier) = number.checked_sub(JOINING) {
                all_up(&agents[earlier..=earlier]).await?;
            }
            let credentials = leads.agent(&cluster_name(number))?;
            let size = (number, nodes);
            agents.push(Agent::start(
                size,
                &credentials,
                common.clone(),
                &mut tasks,
            )?);
        }
        let pool = Self {
            agents,
            changes,
            _tasks: tasks,
            _end: shutdown.drop_guard(),
        };
        all_up(&pool.agents).await?;
        eprintln!("{clusters} agents are connected");
        Ok(pool)
    }
}

fn p99_ms(mut times: Vec<Duration>) -> f64 {
    times.sort();
    let p99 = ms(times[(times.len() * 99).div_ceil(100) - 1]);
    eprintln!(
        "{} changes: median {:.0?}, p99 {p99:.0} ms",
        times.len(),
        times[times.len() / 2]
    );
    p99
}

/// Applies every goal file, and waits until all that it asks for runs. Returns the time for each third of that.
async fn fill(shape: &Shape, leads: &Leads, agents: &[Agent]) -> Result<Vec<Duration>> {
    let wanted = shape.endpoints() * shape.clusters;
    let watch = async {
        let (mut printed_at, mut third_at, mut thirds) =
            (Instant::now(), Instant::now(), Vec::new());
        loop {
            let attached: usize = agents.iter().map(Agent::attached).sum();
            while thirds.len() < attached * 3 / wanted {
                thirds.push(std::mem::replace(&mut third_at, Instant::now()).elapsed());
            }
            if attached == wanted {
                return Ok(thirds);
            }
            if printed_at.elapsed() >= PROGRESS_INTERVAL {
                printed_at = Instant::now();
                eprintln!("{attached} of {wanted} endpoints");
            }
            sleep(LOOK).await;
        }
    };
    let clusters = shape.clusters;
    let goals = (0..shape.applications())
        .flat_map(|application| (0..clusters).map(move |cluster| (cluster, application)));
    let endpoints = leads.endpoints();
    let connections = try_join_all(endpoints.iter().map(MemberEndpoint::open)).await?;
    let connections = &connections;
    let apply = stream::iter(goals.enumerate())
        .map(|(turn, (cluster, application))| {
            let connection = &connections[turn % connections.len()];
            apply(connection, shape.goal(cluster, application))
        })
        .buffer_unordered(WRITERS)
        .try_collect::<()>();
    tokio::try_join!(apply, watch).map(|it| it.1)
}

/// Applies a goal file; the leads may be too busy for it at first.
async fn apply(connection: &Connection, goal: String) -> Result<()> {
    let started = Instant::now();
    loop {
        let body = Bytes::from(goal.clone());
        let asked = request("POST", "/v1/applications", "application/yaml", body);
        let answer = connection.ask(asked).await;
        match answer.and_then(|answer| check(&answer)) {
            Ok(()) => return Ok(()),
            Err(error) if started.elapsed() > PATIENCE => return Err(error),
            Err(_) => sleep(LOOK).await,
        }
    }
}

/// Kills and restarts a lead. Returns the time until it serves, and until all agents have reconnected.
async fn fall(leads: &mut Leads, number: usize, agents: &[Agent]) -> Result<(Duration, Duration)> {
    let number = number % leads.endpoints().len();
    let before: Vec<usize> = agents.iter().map(|it| it.welcomes().parted).collect();
    let killed = Instant::now();
    leads.group.kill(number);
    let started = Instant::now();
    leads.restart_by(number, "/v1/clusters").await?;
    let serves = started.elapsed();
    // Its agents have noticed the disconnect by now.
    let up = all_up(agents).await?;
    let anew = up
        .iter()
        .zip(before)
        .filter(|(it, parted)| it.parted > *parted);
    let last = anew.filter_map(|(it, _)| it.up_since).max();
    let back = last.map_or(Duration::ZERO, |last| {
        last.saturating_duration_since(killed)
    });
    Ok((serves, back))
}

/// Waits until each agent has a stream.
async fn all_up(agents: &[Agent]) -> Result<Vec<Welcomes>> {
    match timeout(RETURN, try_join_all(agents.iter().map(Agent::is_up))).await {
        Ok(up) => up,
        Err(_) => {
            let up = agents.iter().filter(|it| it.welcomes().up_since.is_some());
            let (up, all) = (up.count(), agents.len());
            bail!("{up} of {all} agents have a stream after {RETURN:?}")
        }
    }
}
