//! Very many sites of one node: what each costs, what the leader needs, a fleet's rollout, and a carrier's outage.
//!
//! Each site has a member of a fleet of ten services, one of which calls a service in the first of eight clouds.

use std::{
    ffi::OsString,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tokio::{task::block_in_place, time::sleep};
use weft_tests::leads::{LeadHosts, Leads};

use super::{
    AgentPool, LOOK, QUIET,
    agent::Agent,
    apply,
    cluster::{CLOUDS, Profile},
    console::as_admin,
    shape::cluster_name,
};
use crate::{
    control::{ms, push},
    figures::Figures,
    memory::{cpu_time, memory},
};

pub(crate) const FEW: &str = "10 sites";
pub(crate) const SOME: &str = "100 sites";
pub(crate) const MANY: &str = "1000 sites";
pub(crate) const MOST: &str = "10000 sites";
pub(super) const SIZES: [(usize, &str); 5] = [
    (10, FEW),
    (100, SOME),
    (1_000, MANY),
    (4_000, "4000 sites"),
    (10_000, MOST),
];
/// The largest IPv4 range has blocks for about 8,000 nodes.
const MAX_WITH_IPV4: usize = 8_000;

/// The most of any site: its peers, the bytes of its table as JSON, and the bytes of its stream while it is idle.
pub(crate) const PEERS: &str = "site_peers";
pub(crate) const TABLE: &str = "site_table";
pub(crate) const IDLE_BYTES: &str = "site_idle";
/// The leader's CPU time while the mesh is idle, and its peak memory before the outage.
pub(crate) const LEADER_CPU: &str = "leader_idle_cpu";
pub(crate) const LEADER_PEAK: &str = "leader_rss_peak";
/// The slowest and the longest of `weft status` and `weft diagnose`, before and during the outage.
pub(crate) const ANSWER: &str = "answer";
pub(crate) const LINES: &str = "answer_lines";
/// The sites that stayed and were sent anything when the others vanished.
pub(crate) const DISTURBED: &str = "disturbed_sites";
pub(crate) const LOST_LEASES: &str = "lost_leases";
/// The longest time for which one of them had no renewal.
const RENEWAL_GAP: &str = "renewal_gap";
pub(crate) const RESTARTS: &str = "restarts";
/// From the return and the kill until all sites are ready, and have the change that they missed.
pub(crate) const CURRENT: &str = "current";
/// The slowest answer to a fleet's goal.
pub(crate) const APPLY: &str = "fleet_apply";
/// From that answer until all sites run a revision of one service, and the last of the default waves has passed.
pub(crate) const ROLLOUT: &str = "fleet_rollout";
/// The leader's peak memory after that.
pub(crate) const ROLLOUT_PEAK: &str = "fleet_rss_peak";
/// The peak memory of the two leads that have outlived the outage.
pub(crate) const OUTAGE_PEAK: &str = "outage_rss_peak";

const SERVICES: usize = 10;
const API: &str = "bench/central/api";
const FLEET: &str = "/v1/fleets/bench/shop";
const TIMEOUT: Duration = Duration::from_secs(1_200);
/// It covers a whole period of every timer of an idle stream but the full report's.
const IDLE: Duration = Duration::from_secs(60);

/// A mesh of one size.
pub(super) struct Sites {
    case: &'static str,
    leads: Leads,
    pool: AgentPool,
}

impl Sites {
    /// Runs `command` as an admin while half of the sites are offline.
    pub(super) async fn measure(
        (count, case): (usize, &'static str),
        (binaries, data): (&Path, &Path),
        (rolls_out, command): (bool, &[OsString]),
        figures: &mut Figures,
    ) -> Result<()> {
        let options = Vec::from_iter((count > MAX_WITH_IPV4).then_some("--no-ipv4"));
        let leads = Leads::start(binaries, data, &options, LeadHosts::here()?).await?;
        let pool = AgentPool::start((CLOUDS + count, 1), Profile::Sites, &leads).await?;
        let mut mesh = Self { case, leads, pool };
        let started = Instant::now();
        mesh.fill(figures).await?;
        push(
            figures,
            (case, "filled"),
            "s",
            started.elapsed().as_secs_f64(),
        );
        mesh.idle(figures).await?;
        mesh.ask(binaries, figures)?;
        if rolls_out {
            mesh.roll_out(figures).await?;
        }
        mesh.outage(binaries, command, figures).await
    }

    fn sites(&self) -> &[Agent] {
        &self.pool.agents[CLOUDS..]
    }

    async fn fill(&mut self, figures: &mut Figures) -> Result<()> {
        let connection = self.leads.endpoints()[0].open().await?;
        let constraint = format!("constraints: {{ cluster: {} }}", cluster_name(0));
        let api = format!("services: [{}]", service("api", &constraint));
        apply(&connection, document("central", &api)).await?;
        self.apply_fleet(1, figures).await?;
        self.await_ready(0, || true).await?;
        self.pool.changes.rest(5 * QUIET, TIMEOUT).await
    }

    async fn apply_fleet(&self, revision: u64, figures: &mut Figures) -> Result<()> {
        let (connection, started) = (self.leads.endpoints()[0].open().await?, Instant::now());
        apply(&connection, goal(revision)).await?;
        push(figures, (self.case, APPLY), "ms", ms(started.elapsed()));
        Ok(())
    }

    fn sessions(&self) -> Vec<u64> {
        Vec::from_iter(self.pool.agents.iter().map(|it| it.welcomes().session))
    }

    /// The number of these clusters that have had another session since.
    fn lost_leases(&self, before: &[u64]) -> f64 {
        let pairs = self.sessions().into_iter().zip(before);
        pairs.filter(|(now, before)| now != *before).count() as f64
    }

    async fn roll_out(&mut self, figures: &mut Figures) -> Result<()> {
        let sessions = self.sessions();
        self.apply_fleet(2, figures).await?;
        let (started, mut shown) = (Instant::now(), serde_json::Value::Null);
        loop {
            let asked = Instant::now();
            let fleet = self
                .leads
                .get(0, FLEET)
                .await
                .unwrap_or_else(|error| serde_json::json!({ "message": format!("{error:#}") }));
            if fleet["stable"] == 2 && fleet["counts"]["ready"] == self.sites().len() {
                break;
            }
            if fleet["message"] != shown {
                shown = fleet["message"].clone();
                eprintln!("{}: {:.0?}: {shown}", self.case, started.elapsed());
            }
            ensure!(
                started.elapsed() < TIMEOUT,
                "the rollout is at {}",
                fleet["counts"]
            );
            sleep(pause_after(asked)).await;
        }
        let took = started.elapsed();
        self.pool.changes.rest(5 * QUIET, TIMEOUT).await?;
        let leader = self.leads.group.pids()[self.leads.leader().await?];
        for (metric, unit, value) in [
            (ROLLOUT, "s", took.as_secs_f64()),
            (ROLLOUT_PEAK, "MiB", memory(leader, "VmHWM")?),
            (LOST_LEASES, "", self.lost_leases(&sessions)),
        ] {
            eprintln!("{}: {metric} {value:.1} {unit}", self.case);
            push(figures, (self.case, metric), unit, value);
        }
        Ok(())
    }

    /// Waits until `holds`, and the leads count so many sites as offline and all services as ready, as those were last.
    async fn await_ready(&self, offline: usize, holds: impl Fn() -> bool) -> Result<()> {
        let wanted = ((self.sites().len() * SERVICES + 1) as u64, offline as u64);
        let (started, mut ready) = (Instant::now(), None);
        for turn in 0.. {
            let asked = Instant::now();
            if holds() {
                let overview = self
                    .leads
                    .get(turn % self.leads.endpoints().len(), "/v1/overview")
                    .await;
                ready = overview
                    .ok()
                    .and_then(|it| it["ready"].as_u64().zip(it["tiers"][2]["offline"].as_u64()));
                if ready == Some(wanted) {
                    break;
                }
            }
            ensure!(
                started.elapsed() < TIMEOUT,
                "ready services and offline sites are {ready:?} after {TIMEOUT:?}, not {wanted:?}"
            );
            sleep(pause_after(asked)).await;
        }
        eprintln!(
            "{}: all services are ready and {offline} sites offline after {:.0?}",
            self.case,
            started.elapsed()
        );
        Ok(())
    }

    async fn idle(&self, figures: &mut Figures) -> Result<()> {
        let leader = self.leads.group.pids()[self.leads.leader().await?];
        let bytes = || self.sites().iter().map(|it| it.uplink.bytes());
        let (before, cpu_before) = (Vec::from_iter(bytes()), cpu_time(&[leader])?);
        sleep(IDLE).await;
        let cpu = cpu_time(&[leader])?.saturating_sub(cpu_before);
        let most = bytes().zip(before).map(|(now, before)| now - before).max();
        let mb_a_day = most.unwrap_or(0) as f64 * 86_400.0 / IDLE.as_secs_f64() / 1e6;
        let (mut peers, mut table_bytes) = (0, 0);
        for site in self.sites() {
            let table = site.cluster().tables.values().next().cloned();
            let table = table.context("a site has no table")?;
            peers = peers.max(table.peers.len());
            table_bytes = table_bytes.max(serde_json::to_vec(&table)?.len());
        }
        for (metric, unit, value) in [
            (PEERS, "", peers as f64),
            (TABLE, "bytes", table_bytes as f64),
            (IDLE_BYTES, "MB/day", mb_a_day),
            (LEADER_CPU, "ms/s", ms(cpu) / IDLE.as_secs_f64()),
            (LEADER_PEAK, "MiB", memory(leader, "VmHWM")?),
        ] {
            eprintln!("{}: {metric} {value:.1} {unit}", self.case);
            push(figures, (self.case, metric), unit, value);
        }
        Ok(())
    }

    fn ask(&self, binaries: &Path, figures: &mut Figures) -> Result<()> {
        for question in ["status", "diagnose"] {
            let (mut weft, started) = (Command::new(binaries.join("weft")), Instant::now());
            let output = block_in_place(|| as_admin(weft.arg(question), &self.leads).output())?;
            let (took, text) = (started.elapsed(), String::from_utf8_lossy(&output.stdout));
            ensure!(
                !text.is_empty(),
                "weft {question} failed: {}",
                String::from_utf8_lossy(&output.stderr)
            );
            eprintln!("{}: weft {question}, {took:.1?}:\n{text}", self.case);
            push(figures, (self.case, ANSWER), "ms", ms(took));
            push(figures, (self.case, LINES), "", text.lines().count() as f64);
        }
        Ok(())
    }

    /// Half of the sites vanish and miss a change. They return at once, at the moment when the leader is killed.
    async fn outage(
        &mut self,
        binaries: &Path,
        command: &[OsString],
        figures: &mut Figures,
    ) -> Result<()> {
        let (count, first_offline) = (self.sites().len(), CLOUDS + self.sites().len() / 2);
        let starts = |pool: &AgentPool| {
            pool.agents
                .iter()
                .map(|it| it.cluster().started)
                .sum::<usize>()
        };
        let switch = |pool: &AgentPool, is_up| {
            for agent in &pool.agents[first_offline..] {
                agent.uplink.is_up.send_replace(is_up);
            }
        };
        let before = (self.sessions(), starts(&self.pool));
        while self.pool.changes.news.try_recv().is_ok() {}
        switch(&self.pool, false);
        self.await_ready(CLOUDS + count - first_offline, || true)
            .await?;
        sleep(5 * QUIET).await;
        let news = std::iter::from_fn(|| self.pool.changes.news.try_recv().ok());
        let disturbed = news
            .filter(|it| (CLOUDS..first_offline).contains(&it.cluster))
            .count();
        self.ask(binaries, figures)?;
        if let Some((program, arguments)) = command.split_first() {
            let mut command = Command::new(program);
            let status =
                block_in_place(|| as_admin(command.args(arguments), &self.leads).status())?;
            ensure!(status.success(), "{} failed: {status}", program.display());
        }

        let changed = &self.pool.changes.change;
        self.pool.agents[0].change(API, 0, changed)?;
        let address = changed.borrow().as_ref().map(|it| it.addr6);
        let leader = self.leads.leader().await?;
        let mut survivors = self.leads.group.pids();
        survivors.remove(leader);
        switch(&self.pool, true);
        self.leads.group.kill(leader);
        let returned = Instant::now();
        let is_current = |site: &Agent| {
            let cluster = site.cluster();
            let services = cluster.tables.values().flat_map(|it| &it.services);
            let mut backends = services.flat_map(|it| &it.backends);
            site.welcomes().up_since.is_some() && backends.any(|it| Some(it.addr6) == address)
        };
        self.await_ready(0, || self.sites().iter().all(is_current))
            .await?;
        let current = returned.elapsed();
        // A new leader gives every cluster a whole lease.
        sleep(10 * QUIET).await;
        let stayed = self.pool.agents[..first_offline].iter();
        let gap = stayed.map(|it| it.welcomes().longest_gap).max();
        let mut peak = 0.0_f64;
        for pid in survivors {
            peak = peak.max(memory(pid, "VmHWM")?);
        }
        for (metric, unit, value) in [
            (RENEWAL_GAP, "s", gap.unwrap_or_default().as_secs_f64()),
            (OUTAGE_PEAK, "MiB", peak),
            (DISTURBED, "", disturbed as f64),
            (
                LOST_LEASES,
                "",
                self.lost_leases(&before.0[..first_offline]),
            ),
            (RESTARTS, "", (starts(&self.pool) - before.1) as f64),
            (CURRENT, "s", current.as_secs_f64()),
        ] {
            eprintln!("{}: {metric} {value:.1} {unit}", self.case);
            push(figures, (self.case, metric), unit, value);
        }
        Ok(())
    }
}

/// The pause before the next question, so that watching takes little of the machine.
fn pause_after(asked: Instant) -> Duration {
    (10 * asked.elapsed()).clamp(4 * LOOK, 20 * LOOK)
}

fn document(name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name}, namespace: bench }}\nspec: {{ {spec} }}\n"
    )
}

fn service(name: &str, more: &str) -> String {
    format!(
        "{{ name: {name}, command: [serve], ports: [{{ name: http, port: 80 }}], requests: {{ cpu: 10m, memory: 8Mi }}, {more} }}"
    )
}

/// The services call each other as a binary tree, and its root calls the cloud.
fn goal(revision: u64) -> String {
    let env = format!("env: {{ V: v{revision} }}");
    let services =
        (0..SERVICES).map(|it| service(&format!("s{it}"), if it == 1 { &env } else { "" }));
    let links = (1..SERVICES).map(|to| format!("{{ from: s{}, to: s{to} }}, ", (to - 1) / 2));
    let spec = format!(
        "fleet: {{ clusterSelector: {{ matchLabels: {{ kind: shop }} }} }}, services: [{}], links: [{}{{ from: s0, to: {API} }}]",
        Vec::from_iter(services).join(", "),
        String::from_iter(links)
    );
    document("shop", &spec)
}
