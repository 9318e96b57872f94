//! Measures the time to rebind the instances of clusters that go silent.
//!
//! ```text
//!  three leads <== ten simulated clusters, one of which runs `web`, one `db` (writers: one); it may be the same
//!      those fall silent --lease, fence, placement--> others are told to run them --> the silent ones come back
//! ```

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Args;
use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use weft_tests::leads::{LeadHosts, Leads, NAMESPACE, check, client::request};

use crate::{
    agents::{
        agent::{Agent, Common},
        shape::cluster_name,
    },
    control::{WEFT, disk, ms, push},
    figures::Figures,
};

/// Milliseconds from a cluster going silent until another is assigned its instance.
pub(crate) const BOUND: &str = "bound_elsewhere";
/// Milliseconds until an instance with `writers: one`, which waits for its fence, is assigned to another cluster.
pub(crate) const WRITER_BOUND: &str = "writer_bound_elsewhere";

/// Enough that two are less than a third.
const CLUSTERS: usize = 10;
const NODES: usize = 2;
const APPLICATION: &str = "loss";
const SERVICES: [(&str, &str); 2] = [("web", BOUND), ("db", WRITER_BOUND)];
const LOOK: Duration = Duration::from_millis(5);
/// A generous timeout, so that slow runs are still measured.
const LIMIT: Duration = Duration::from_secs(120);

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Loss {
    /// Data directory of the leads, on the disk to measure.
    #[arg(long, value_name = "DIR", default_value = ".")]
    data: PathBuf,
}

/// The clusters; stopped on drop.
struct AgentPool {
    agents: Vec<Agent>,
    credentials: Vec<PathBuf>,
    common: Common,
    tasks: JoinSet<()>,
}

impl Loss {
    /// Measures into `figures`; returns a description of the disk.
    pub(crate) fn measure(
        &self,
        binaries: &Path,
        rounds: u32,
        figures: &mut Figures,
    ) -> Result<String> {
        let data = weft_tests::folder_in(&self.data, "weft-bench-loss-")?;
        let runtime = Builder::new_multi_thread().enable_all().build()?;
        runtime.block_on(lose(binaries, data.path(), rounds, figures))?;
        disk::of(data.path())
    }
}

async fn lose(binaries: &Path, data: &Path, rounds: u32, figures: &mut Figures) -> Result<()> {
    let leads = Leads::start(binaries, data, &[], LeadHosts::here()?).await?;
    let mut pool = AgentPool::start(&leads).await?;
    let connection = leads.endpoints()[0].open().await?;
    let goal = Bytes::from(goal());
    let asked = request("POST", "/v1/applications", "application/yaml", goal);
    check(&connection.ask(asked).await?)?;
    for round in 1..=rounds {
        let mut silent = BTreeSet::new();
        for (service, _) in SERVICES {
            silent.insert(pool.holder(service, &BTreeSet::new()).await?);
        }
        let fell = Instant::now();
        for number in &silent {
            pool.agents[*number].fall_silent();
        }
        let [web, db] = SERVICES.map(|(service, _)| pool.bound(service, &silent, fell));
        let (web, db) = tokio::try_join!(web, db)?;
        for ((_, metric), took) in SERVICES.into_iter().zip([web, db]) {
            push(figures, (WEFT, metric), "ms", ms(took));
        }
        eprintln!("loss {round} of {rounds}: {web:.1?}, writers: one {db:.1?}");
        pool.bring_back(&silent).await?;
    }
    Ok(())
}

impl AgentPool {
    async fn start(leads: &Leads) -> Result<Self> {
        let credentials = (0..CLUSTERS).map(|number| leads.agent(&cluster_name(number)));
        let mut pool = Self {
            agents: Vec::new(),
            credentials: credentials.collect::<Result<_>>()?,
            common: Common::new(leads, CancellationToken::new()).0,
            tasks: JoinSet::new(),
        };
        for number in 0..CLUSTERS {
            let agent = pool.agent(number)?;
            pool.agents.push(agent);
        }
        for agent in &pool.agents {
            agent.is_up().await?;
        }
        Ok(pool)
    }

    fn agent(&mut self, number: usize) -> Result<Agent> {
        let common = self.common.clone();
        let credentials = &self.credentials[number];
        Agent::start((number, NODES), credentials, common, &mut self.tasks)
    }

    /// The cluster outside `besides` that runs a service.
    async fn holder(&self, service: &str, besides: &BTreeSet<usize>) -> Result<usize> {
        let service = format!("{NAMESPACE}/{APPLICATION}/{service}");
        let runs = |number: &usize| {
            !besides.contains(number) && !self.agents[*number].nodes_of(&service).is_empty()
        };
        let found = async {
            loop {
                if let Some(number) = (0..CLUSTERS).find(runs) {
                    return number;
                }
                sleep(LOOK).await;
            }
        };
        let found = timeout(LIMIT, found).await;
        found.with_context(|| format!("{service} runs nowhere after {LIMIT:?}"))
    }

    /// Time from `fell` until a live cluster runs the service.
    async fn bound(
        &self,
        service: &str,
        silent: &BTreeSet<usize>,
        fell: Instant,
    ) -> Result<Duration> {
        self.holder(service, silent).await?;
        Ok(fell.elapsed())
    }

    /// Restarts the silent clusters without their instances.
    async fn bring_back(&mut self, silent: &BTreeSet<usize>) -> Result<()> {
        for number in silent {
            self.agents[*number] = self.agent(*number)?;
        }
        for number in silent {
            let up = timeout(LIMIT, self.agents[*number].is_up()).await;
            up.with_context(|| format!("cluster {number} is not back after {LIMIT:?}"))??;
        }
        Ok(())
    }
}

fn goal() -> String {
    format!(
        "\
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: {{ name: {APPLICATION}, namespace: {NAMESPACE} }}
spec:
  services:
    - {{ name: web, command: [/bin/true], requests: {{ cpu: 100m, memory: 32Mi }} }}
    - {{ name: db, command: [/bin/true], writers: one, requests: {{ cpu: 100m, memory: 32Mi }} }}
"
    )
}
