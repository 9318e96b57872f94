//! A large mesh for the console: three real leads, and simulated clusters of one node and one application each.
//!
//! Application `bench/c007` is pinned to cluster `c007`, which keeps placement cheap enough for a debug build.

use std::{
    ffi::OsString,
    fmt::Write as _,
    path::Path,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::{
    runtime::Runtime,
    time::{sleep, timeout},
};
use weft_tests::leads::{LeadHosts, Leads, check, client::request};

use super::{AgentPool, apply, cluster::Profile, shape::cluster_name};

const FILL_TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A response evaluates every cluster for up to 1 s, so few large files fill the mesh sooner than many small ones.
const APPLICATIONS_PER_FILE: usize = 10;
const SAMPLES: usize = 9;
const ROUTES: [&str; 7] = [
    "/v1/overview",
    "/v1/applications?limit=25",
    "/v1/services?q=s1&limit=25",
    "/v1/applications/bench/c000/status",
    "/v1/applications/bench/c000/status?service=s0",
    "/v1/explain/bench/c000/s0?sentences=true",
    "/v1/diagnosis",
];

#[derive(Debug, Args)]
pub(crate) struct Console {
    /// Clusters, each with one application.
    #[arg(long, default_value_t = 250)]
    clusters: usize,
    /// Services of each application.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u16).range(1..=40))]
    services: u16,
    /// The command. It gets `WEFT_LEAD` and `WEFT_CREDENTIALS`, and its exit code is this one's.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Console {
    pub(crate) fn run(&self, binaries: &Path) -> Result<ExitCode> {
        let data = tempfile::tempdir().context("failed to create the leads' folder")?;
        let runtime = Runtime::new().context("failed to start the runtime")?;
        let (leads, _pool) = runtime.block_on(async {
            let leads =
                Leads::start(binaries, data.path(), &["--no-ipv4"], LeadHosts::here()?).await?;
            let pool = AgentPool::start((self.clusters, 1), Profile::Varied, &leads).await?;
            let filled = timeout(FILL_TIMEOUT, self.fill(&leads)).await;
            filled
                .with_context(|| format!("the services are not ready after {FILL_TIMEOUT:?}"))??;
            time_routes(&leads).await?;
            anyhow::Ok((leads, pool))
        })?;
        let status = as_admin(
            Command::new(&self.command[0]).args(&self.command[1..]),
            &leads,
        )
        .status()
        .with_context(|| format!("failed to run {}", self.command[0].display()))?;
        let code = status.code().and_then(|it| u8::try_from(it).ok());
        Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
    }

    async fn fill(&self, leads: &Leads) -> Result<()> {
        let connection = leads.endpoints()[0].open().await?;
        let goals: Vec<_> = (0..self.clusters).map(|it| self.goal(it)).collect();
        let files = stream::iter(goals.chunks(APPLICATIONS_PER_FILE));
        let applied = files.map(|file| apply(&connection, file.join("---\n")));
        let (wanted, started) = (self.clusters * usize::from(self.services), Instant::now());
        let ready = async {
            loop {
                sleep(POLL_INTERVAL).await;
                let overview = leads.get(0, "/v1/overview").await;
                match overview.as_ref().map(|it| &it["ready"]) {
                    Ok(ready) if *ready == wanted => return Ok(()),
                    Ok(ready) => eprintln!(
                        "{ready} of {wanted} services are ready after {:.0?}",
                        started.elapsed()
                    ),
                    Err(error) => eprintln!("failed to read the overview: {error:#}"),
                }
            }
        };
        tokio::try_join!(applied.buffer_unordered(2).try_collect::<()>(), ready).map(drop)
    }

    /// An application whose services call each other as a binary tree.
    fn goal(&self, cluster: usize) -> String {
        let (name, cpu_milli) = (cluster_name(cluster), 10 + cluster * 13 % 70);
        let mut goal = format!(
            "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name}, namespace: bench }}\nspec:\n  services:\n"
        );
        for service in 0..self.services {
            let _ = writeln!(
                goal,
                "    - name: s{service}
      command: [serve]
      ports: [{{ name: http, port: 80 }}]
      requests: {{ cpu: {cpu_milli}m, memory: 64Mi }}
      constraints: {{ labels: {{ cluster: {name} }} }}"
            );
        }
        let links =
            (1..self.services).map(|to| format!("{{ from: s{}, to: s{to} }}", (to - 1) / 2));
        format!("{goal}  links: [{}]\n", Vec::from_iter(links).join(", "))
    }
}

/// Points a command at the leads.
pub(super) fn as_admin<'c>(command: &'c mut Command, leads: &Leads) -> &'c mut Command {
    let addresses = leads.endpoints().iter().map(|it| it.address.to_string());
    command
        .env("WEFT_LEAD", Vec::from_iter(addresses).join(","))
        .env("WEFT_CREDENTIALS", leads.group.path(weft_rig::leads::ADMIN))
}

/// Prints the response times at a follower, which has to ask the leader for measurements.
async fn time_routes(leads: &Leads) -> Result<()> {
    let follower = (leads.leader().await? + 1) % leads.endpoints().len();
    let connection = leads.endpoints()[follower].open().await?;
    for route in ROUTES {
        let mut times = Vec::new();
        for _ in 0..SAMPLES {
            let (get, started) = (
                request("GET", route, "application/json", Bytes::new()),
                Instant::now(),
            );
            match connection.ask(get).await.and_then(|it| check(&it)) {
                Ok(()) => times.push(started.elapsed()),
                Err(error) => eprintln!("{route} failed: {error:#}"),
            }
        }
        times.sort();
        let slowest = times
            .last()
            .with_context(|| format!("{route} always fails"))?;
        eprintln!(
            "{route}: median {:.0?}, slowest {slowest:.0?}",
            times[times.len() / 2]
        );
    }
    Ok(())
}
