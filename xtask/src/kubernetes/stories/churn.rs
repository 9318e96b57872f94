//! A seeded generator of edits and faults, two at a time. It fails where Weft does worse than plain Kubernetes beside it.
//!
//! | Weft | its twin |
//! |---|---|
//! | an annotated Service of both clusters | its ClusterIPs |
//! | an exported Service of both clusters | its ClusterIPs |
//! | a MeshApplication in one cluster | a Deployment with a Secret and a Service |
//!
//! A round takes two steps under load, waits for the twins and then for Weft, and lets new pods call. The seed alone
//! decides the steps; the machine's speed decides how many of them fit into a run.

mod actions;
mod callers;
mod generator;
mod limits;
mod manifests;
mod model;
mod oracle;
mod snapshot;

use std::{
    collections::BTreeSet,
    env,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};

use self::{
    generator::Generator,
    model::{Kind, Model, Step},
    oracle::Comparison,
    snapshot::{Addresses, Snapshot},
};
use super::{multicluster::crd, pods};
use crate::{
    demo::report::seconds,
    kubernetes::{
        cluster::wait,
        testbed::{PATIENCE, Testbed},
    },
};

const SEED_DURATION: Duration = Duration::from_secs(300);
/// Weft may lag by this, which exceeds the chart's `leads.lease`, plus twice the time that the twins took.
const GRACE: Duration = Duration::from_secs(40);

pub(super) fn show(bed: &Testbed) -> Result<()> {
    let seeds = env::var("WEFT_SEED").unwrap_or_else(|_| "1".to_owned());
    let parsed: Result<Vec<u64>, _> = seeds.split(',').map(|it| it.trim().parse()).collect();
    let seeds = parsed.with_context(|| format!("WEFT_SEED={seeds} is no list like 1,2,3"))?;
    let crds = ["ServiceExport", "ServiceImport"].map(crd);
    pods::with(&[(&bed.berlin, &crds), (&bed.paris, &crds)], || {
        seeds.iter().try_for_each(|seed| run_seed(bed, *seed))
    })
}

/// Fails only if the clusters cannot be cleared for the next seed.
fn run_seed(bed: &Testbed, seed: u64) -> Result<()> {
    bed.report.step(&format!("churn, WEFT_SEED={seed}"));
    let mut generator = Generator::new(seed);
    let mut run = Run {
        bed,
        seed,
        model: generator.first_model(),
        addresses: Addresses::default(),
        history: Vec::new(),
        failing: BTreeSet::new(),
        comparisons: 0,
        findings: 0,
        failed: [0; 2],
        overtime: Duration::ZERO,
    };
    bed.check(
        &format!("seed {seed}: Weft does no worse than its twins"),
        || {
            let ended = run.rounds(&mut generator);
            ended.with_context(|| format!("after {}", run.history.join("; ")))?;
            let rounds = run.history.len() - 1;
            let [goal, annotated] = run.failed;
            let sum = format!(
                "{} comparisons in {rounds} rounds; the goal failed {goal} calls, and the annotated Service {annotated}",
                run.comparisons
            );
            ensure!(run.findings == 0, "worse in {} of {sum}", run.findings);
            ensure!(goal <= annotated, "{sum}");
            Ok(sum)
        },
    );
    actions::clear(bed, &run.model)
}

struct Run<'a> {
    bed: &'a Testbed,
    seed: u64,
    model: Model,
    addresses: Addresses,
    history: Vec<String>,
    /// Claims that have failed and not held since. No round waits for them or reports them again.
    failing: BTreeSet<String>,
    comparisons: usize,
    findings: usize,
    /// The sums of [`oracle::failed_calls`].
    failed: [u64; 2],
    /// Time spent on deadlines that passed. It extends the run, so that one finding does not hide the next.
    overtime: Duration,
}

impl Run<'_> {
    fn rounds(&mut self, generator: &mut Generator) -> Result<()> {
        self.record(&self.model.to_string());
        actions::create(self.bed, &self.model)?;
        let mut snapshot = self.settle(PATIENCE)?;
        ensure!(self.findings == 0, "the workloads did not start");
        let start = Instant::now();
        for steps in self.model.opening() {
            snapshot = self.round(&steps, &snapshot)?;
        }
        while start.elapsed() < SEED_DURATION + self.overtime.min(SEED_DURATION) {
            snapshot = self.round(&generator.pair(&self.model), &snapshot)?;
        }
        if self.model.is_cut {
            snapshot = self.round(&[Step::Heal], &snapshot)?;
        }
        if self.model.limit.is_some() {
            self.round(&[Step::Lift], &snapshot)?;
        }
        Ok(())
    }

    fn round(&mut self, steps: &[Step], before: &Snapshot) -> Result<Snapshot> {
        let names: Vec<_> = steps.iter().map(|it| format!("{it:?}")).collect();
        self.record(&names.join(" + "));
        let mut loaded = oracle::working_routes(&self.model, before);
        loaded.retain(|route| self.model.is_lossless(route.kind, route.from, steps));
        callers::start_loads(self.bed, &loaded)?;
        let is_calm =
            steps.iter().all(Step::is_maintenance) && !self.model.waits_for_leads(Kind::Goal);
        actions::take_all(self.bed, steps, &mut self.model)?;
        let snapshot = self.settle(GRACE)?;
        callers::stop_loads(self.bed)?;
        let working = oracle::working_routes(&self.model, &snapshot);
        let first = match self.model.denies_pods() {
            true => callers::Calls::default(),
            false => callers::first_calls(self.bed, &working)?,
        };
        let loads = callers::load_sums(self.bed)?;
        self.report(&oracle::first_calls(&self.model, &working, &first));
        self.report(&oracle::loads(&self.model, &loaded, &loads));
        if is_calm {
            self.report(&[oracle::kept_pods(&self.model, before, &snapshot)]);
        }
        for (sum, failed) in self
            .failed
            .iter_mut()
            .zip(oracle::failed_calls(&loaded, &loads))
        {
            *sum += failed;
        }
        Ok(snapshot)
    }

    /// Waits until the twins match the model, and then for Weft to match the twins.
    fn settle(&mut self, grace: Duration) -> Result<Snapshot> {
        let start = Instant::now();
        let (mut snapshot, twins_took) = wait(PATIENCE, || {
            actions::parts_are_ready(self.bed, &self.model)?;
            self.settled_twins()
        })?;
        let deadline = Instant::now() + grace + 2 * twins_took;
        let mut is_late = false;
        let mut comparisons = loop {
            let comparisons = oracle::compare(&self.model, &snapshot);
            let is_done = |it: &Comparison| it.holds || self.failing.contains(&it.claim);
            if is_late || comparisons.iter().all(is_done) {
                break comparisons;
            }
            // Only a snapshot that begins after the deadline counts against Weft.
            is_late = Instant::now() >= deadline;
            snapshot = wait(PATIENCE, || self.settled_twins())?.0;
        };
        if is_late {
            self.overtime += start.elapsed() - twins_took;
        }
        let (twins, weft) = (seconds(twins_took), seconds(start.elapsed()));
        let times = format!("waited {twins} for the twins and {weft} for Weft");
        self.bed.report.say(&format!("    {times}"));
        comparisons.retain_mut(|it| {
            if it.holds {
                self.failing.remove(&it.claim);
            }
            it.holds || self.failing.insert(it.claim.clone())
        });
        self.report(&comparisons);
        self.model.settle();
        Ok(snapshot)
    }

    fn settled_twins(&mut self) -> Result<Snapshot> {
        let mut snapshot = Snapshot::read(self.bed, &self.model, &mut self.addresses)?;
        oracle::twins_are_rolled_out(&self.model, &snapshot)?;
        snapshot.calls = callers::probe(self.bed, &snapshot.routes)?;
        oracle::twins_answer(&self.model, &snapshot)?;
        Ok(snapshot)
    }

    fn record(&mut self, round: &str) {
        let line = format!("({}) {round}", self.history.len());
        self.bed.report.say(&line);
        self.history.push(line);
    }

    fn report(&mut self, comparisons: &[Comparison]) {
        self.comparisons += comparisons.len();
        let failed = comparisons.iter().filter(|it| !it.holds);
        let lines: Vec<_> = failed
            .map(|it| format!("\n  not so: {}: {}", it.claim, it.figures))
            .collect();
        if lines.is_empty() {
            return;
        }
        self.findings += lines.len();
        let claim = format!("seed {}, round {}", self.seed, self.history.len() - 1);
        let error = anyhow!("{}\n  steps: {}", lines.concat(), self.history.join("; "));
        self.bed.check(&claim, || Err::<&str, _>(error));
    }
}
