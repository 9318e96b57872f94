//! A Knowledge Base with model clusters and the leader's planner, on a clock that the caller sets.

use std::{
    collections::BTreeMap,
    iter,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use control_model::{
    facts::ClusterFacts,
    fake_cluster::{Cluster, Node, Schedule},
    feature,
    goal::Application,
    name::{Name, Slot},
    placement::Measurements,
};
use control_planner::plan::{Inputs, Planner};
use control_state::{
    assignment,
    base::KnowledgeBase,
    command::{Batch, Command},
    meta, table,
};

use crate::workload::Site;

const NODE: &str = "n1";
const SESSION: u64 = 1;
/// The leader's time budget for one part of a pass.
const PART: Duration = Duration::from_millis(100);
/// The leader's limit on commands per log entry.
const COMMANDS_PER_ENTRY: usize = 256;

pub(crate) struct Mesh {
    pub(crate) kb: KnowledgeBase,
    pub(crate) now_ms: u64,
    pub(crate) inputs: Inputs,
    /// The longest time for which a lead's replica would have been locked, by a draft or by an entry of the plan.
    pub(crate) longest_lock: Duration,
    clusters: BTreeMap<Name, Cluster>,
    planner: Planner,
    measurements: Measurements,
}

impl Mesh {
    /// All sites have joined and measured their round trips to each other.
    pub(crate) fn new(sites: &[Site]) -> Result<Self> {
        let mut mesh = Self {
            kb: KnowledgeBase::default(),
            now_ms: 1_000_000,
            inputs: Inputs::default(),
            longest_lock: Duration::ZERO,
            clusters: BTreeMap::new(),
            planner: Planner::default(),
            measurements: Measurements::default(),
        };
        mesh.commit(Command::InitMesh(meta::Mesh {
            name: "bench".to_owned(),
            prefix6: "fd12:3456:789a::/48".parse()?,
            prefix4: None,
            seed: 7,
            incarnation: 0,
            lease_ms: 10_000,
        }))?;
        mesh.commit(Command::RaiseLevel {
            level: feature::LEVEL,
        })?;
        for site in sites {
            let mut node = Node::default();
            (node.report.cpu_milli, node.report.memory_bytes) =
                (site.cpu_milli, site.memory_bytes());
            let cluster = Cluster::new(site.name.as_str(), iter::once(NODE.to_owned()), &node);
            mesh.clusters.insert(site.name.clone(), cluster);
            mesh.set_facts(&site.name, site.facts.clone())?;
            mesh.report(&site.name)?;
        }
        let number = |site: &Site| {
            let node = mesh.kb.clusters()[&site.name].nodes.values().next();
            node.map(|it| it.number).context("a cluster has no node")
        };
        let numbers = sites.iter().map(number).collect::<Result<Vec<_>>>()?;
        for site in sites {
            let others = sites
                .iter()
                .zip(&numbers)
                .filter(|(it, _)| it.name != site.name);
            let rtts = others.map(|(other, number)| (*number, site.rtt_us(other)));
            mesh.cluster(&site.name).node(NODE).report.rtt_us = rtts.collect();
            mesh.report(&site.name)?;
        }
        Ok(mesh)
    }

    pub(crate) fn apply(&mut self, applications: &[Application]) -> Result<()> {
        let mut commands = applications
            .iter()
            .map(|it| Command::Apply(it.clone().into()));
        commands.try_for_each(|command| self.commit(command))
    }

    pub(crate) fn set_facts(&mut self, cluster: &Name, facts: ClusterFacts) -> Result<()> {
        self.commit(Command::RegisterCluster {
            cluster: cluster.clone(),
            session: SESSION,
            facts: Box::new(facts),
            term: 0,
        })
    }

    pub(crate) fn lose(&mut self, cluster: &Name) -> Result<()> {
        self.clusters.remove(cluster);
        self.commit(Command::Lost {
            cluster: cluster.clone(),
            session: SESSION,
        })
    }

    /// The cluster of a slot's live instance.
    pub(crate) fn place_of(&self, slot: &Slot) -> Option<&Name> {
        self.kb
            .bindings()
            .live(slot)
            .map(|(_, binding)| &binding.cluster)
    }

    /// Every agent carries out its assignments at once, and reports.
    pub(crate) fn run_agents(&mut self) -> Result<()> {
        for name in Vec::from_iter(self.clusters.keys().cloned()) {
            let assignments = assignment::project(&self.kb, &name);
            let table = table::project(&self.kb, &name, NODE);
            let cluster = self.cluster(&name);
            table.iter().for_each(|it| cluster.node(NODE).apply(it));
            cluster.follow(&assignments, |_, _, _| Schedule::On(NODE.to_owned()));
            self.report(&name)?;
        }
        Ok(())
    }

    /// Plans and applies one part of a pass, as the leader does. Returns the number of accepted commands.
    pub(crate) fn part(&mut self) -> usize {
        let start = Instant::now();
        let step = self
            .planner
            .draft((&self.kb, &self.inputs, self.now_ms), &self.measurements);
        self.longest_lock = self.longest_lock.max(start.elapsed());
        let end = Instant::now() + PART;
        let part = self.planner.place(step, None, || Instant::now() >= end);
        let mut accepted = 0;
        for commands in part.commands.chunks(COMMANDS_PER_ENTRY) {
            let (batch, start) = (self.batch(commands.to_vec()), Instant::now());
            let outcomes = self.kb.apply(self.kb.meta().index() + 1, &batch);
            self.longest_lock = self.longest_lock.max(start.elapsed());
            accepted += outcomes.iter().filter(|it| it.is_ok()).count();
        }
        accepted
    }

    /// Plans and applies the rest of the pass. Returns the number of accepted commands.
    pub(crate) fn pass(&mut self) -> usize {
        let mut accepted = self.part();
        while !self.planner.is_between_passes() {
            accepted += self.part();
        }
        accepted
    }

    fn cluster(&mut self, name: &Name) -> &mut Cluster {
        self.clusters.get_mut(name).expect("it has joined")
    }

    fn report(&mut self, cluster: &Name) -> Result<()> {
        self.commit(Command::Report {
            cluster: cluster.clone(),
            session: SESSION,
            report: Box::new(self.clusters[cluster].report()),
        })
    }

    fn batch(&self, commands: Vec<Command>) -> Batch {
        Batch {
            log_time_ms: self.now_ms,
            commands,
        }
    }

    fn commit(&mut self, command: Command) -> Result<()> {
        let batch = self.batch(vec![command]);
        let outcome = self.kb.apply(self.kb.meta().index() + 1, &batch).remove(0);
        outcome.map(drop).map_err(|refusal| anyhow!("{refusal}"))
    }
}
