//! Invariants between leads and clusters, checked at every step: single writer, stops before starts, make before break,
//! volumes, each cluster's own backends, failover from a dead host, and finally convergence to the goal files.
//!
//! The checks use the actual processes and applied tables, and the newest Knowledge Base of any lead.

mod failover;
mod tables;

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::Writers,
    name::{InstanceId, Name, Slot},
};
use control_state::{
    base::KnowledgeBase, bindings::migration::State, query::slots, table::concerned,
};
use netmanager_api::table::{BackendState, Table};

use self::{failover::FailoverChecker, tables::TableChecker};
use crate::{
    agent::AgentHost,
    host::{CLUSTERS, cluster_name},
    network::HostId,
    plant::{Plant, PlantEvent, Serving},
};

/// Deadlines for rebinding a lost cluster's instances at the default lease of 10 s, milliseconds: many writers, one
/// writer.
const BOUND: [u64; 2] = [12_000, 20_000];
/// Deadline for a returned cluster to have current tables, milliseconds.
const SETTLES: u64 = 20_000;

/// Preconditions of the guarantees that hold only with healthy leads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeadStability {
    /// Start of the current period with all leads up, connected and fast; `None` outside one.
    pub(crate) leads: Option<u64>,
}

/// A cluster's state when it was lost.
#[derive(Debug)]
struct ClusterOutage {
    since: u64,
    /// Its slots without volumes, each with whether it has one writer and its epoch.
    slots: BTreeMap<Slot, (bool, u64)>,
}

#[derive(Debug, Default)]
pub(crate) struct ClusterChecker {
    gone: BTreeMap<usize, ClusterOutage>,
    /// Clusters that are at least partly unavailable.
    away: BTreeSet<usize>,
    /// The last time that more than one cluster was away or lost.
    several: u64,
    /// The last observed state of each migration.
    migrations: BTreeMap<Slot, (u64, State)>,
    /// The time of each lost cluster's latest return.
    back: BTreeMap<usize, u64>,
    serving: Serving,
    /// Instances that have ever served.
    served: Serving,
    /// Log index of the Knowledge Base checked last.
    index: Option<u64>,
    /// The clusters that are lost there.
    lost: BTreeSet<usize>,
    /// The cluster in which each slot with a volume first ran, and the worker's host if it ran on one.
    volumes: BTreeMap<(String, u32), (usize, Option<HostId>)>,
    pub(crate) failovers: FailoverChecker,
    tables: TableChecker,
    /// Number of times that a lost cluster returned.
    pub(crate) returns: u64,
    /// The terms of the hosts that have taken over as an agent.
    pub(crate) terms: BTreeSet<u64>,
}

impl ClusterChecker {
    /// Checks the invariants at `now`.
    pub(crate) fn look(
        &mut self,
        now: u64,
        agents: &[AgentHost],
        base: Option<&KnowledgeBase>,
        calm: LeadStability,
    ) -> Result<(), String> {
        self.deeds(agents, calm, now)?;
        let mut has_changed = false;
        for plant in agents.iter().flat_map(AgentHost::plants) {
            has_changed |= plant.has_changed();
        }
        if has_changed {
            self.one_writer(agents)?;
            let running = agents
                .iter()
                .flat_map(AgentHost::plants)
                .flat_map(Plant::running);
            self.serving = running.filter(|it| it.serves).map(|it| it.id).collect();
            self.served.extend(self.serving.iter().cloned());
        }
        if let Some(base) = base {
            if self.index.replace(base.meta().index()) != Some(base.meta().index()) {
                let is_lost = |cluster: &usize| !is_ready(base, &cluster_name(*cluster));
                self.lost = (0..CLUSTERS).filter(is_lost).collect();
                self.make_before_break(now, agents, base)?;
                self.tables.note(base);
            }
            self.terms.extend(
                base.clusters()
                    .values()
                    .map(|it| it.term())
                    .filter(|it| *it != 0),
            );
        }
        // The deadlines below are measured from the first host.
        if agents.iter().any(|it| it.position.has_standbys) {
            return Ok(());
        }
        if let Some(base) = base {
            self.bound_elsewhere(now, base, calm)?;
        }
        self.failovers.look(now, agents)?;
        self.tables.look(now, agents)
    }

    /// The instances that serve somewhere.
    pub(crate) fn serving(&self) -> &Serving {
        &self.serving
    }

    fn one_writer(&self, agents: &[AgentHost]) -> Result<(), String> {
        let mut writers: BTreeMap<(String, u32), (usize, InstanceId)> = BTreeMap::new();
        for machine in agents.iter().flat_map(AgentHost::machines) {
            for running in machine
                .plant
                .running()
                .into_iter()
                .filter(|it| it.has_one_writer)
            {
                let id = running.id;
                let slot = (id.service.clone(), id.instance);
                if let Some((host, other)) = writers.insert(slot, (machine.id, id.clone())) {
                    return Err(format!(
                        "two writers: {}#{}@{} on host {host} and @{} on host {}",
                        id.service, id.instance, other.epoch, id.epoch, machine.id
                    ));
                }
            }
        }
        Ok(())
    }

    fn deeds(&mut self, agents: &[AgentHost], calm: LeadStability, now: u64) -> Result<(), String> {
        let machines = agents
            .iter()
            .flat_map(|agent| agent.machines().map(move |it| (agent, it)));
        for (agent, machine) in machines {
            for deed in machine.plant.deeds() {
                match deed {
                    PlantEvent::TooSoon(id, why) => {
                        return Err(format!(
                            "host {} is back and starts {id:?}, but {why}",
                            machine.id
                        ));
                    }
                    PlantEvent::TooLate(id)
                        if calm.leads.is_some_and(|since| since + 4_000 < now) =>
                    {
                        return Err(format!(
                            "host {} is back and {id:?} still runs after 2 s",
                            machine.id
                        ));
                    }
                    PlantEvent::Returned => {
                        self.returns += 1;
                        self.back.insert(agent.cluster, now);
                    }
                    PlantEvent::StartedOnVolume(id) => {
                        let worker = (machine.id != agent.machine.id).then_some(machine.id);
                        self.with_its_volume(&id, (agent.cluster, worker))?;
                    }
                    PlantEvent::TooLate(_) => {}
                }
            }
        }
        Ok(())
    }

    /// A slot starts only where its volume is. The simulated user never abandons data or deletes a volume.
    fn with_its_volume(
        &mut self,
        id: &InstanceId,
        here: (usize, Option<HostId>),
    ) -> Result<(), String> {
        let slot = (id.service.clone(), id.instance);
        let place = *self.volumes.entry(slot).or_insert(here);
        if place == here {
            return Ok(());
        }
        let show = |(cluster, worker)| format!("{} (worker {worker:?})", cluster_name(cluster));
        let (there, place) = (show(here), show(place));
        Err(format!(
            "{id:?} starts in {there}, and its volume is in {place}"
        ))
    }

    /// The source of a move stops only when the target has served and every node in reach knows it.
    fn make_before_break(
        &mut self,
        now: u64,
        agents: &[AgentHost],
        base: &KnowledgeBase,
    ) -> Result<(), String> {
        for (slot, migration) in base.bindings().migrations().iter() {
            let known = (migration.target, migration.state);
            let before = self.migrations.insert(slot.clone(), known);
            let goes_on = before.is_some_and(|(target, state)| {
                target == migration.target && matches!(state, State::Draining { .. })
            });
            if !goes_on || migration.state != State::Stopping {
                continue;
            }
            let target = slot.at(migration.target);
            if !self.served.contains(&target) {
                return Err(format!(
                    "{slot} left its source, and its target never served"
                ));
            }
            let concerned = concerned(base, &slot.service);
            for agent in agents.iter().filter(|agent| agent.is_on()) {
                let name = cluster_name(agent.cluster);
                // One that was just lost is not waited for, and neither is a node that nobody hears.
                let is_new = self
                    .back
                    .get(&agent.cluster)
                    .is_some_and(|at| now < at + SETTLES);
                if is_new || !is_ready(base, &name) {
                    continue;
                }
                for (node, table) in agent.machine.plant.tables() {
                    let heard = concerned.iter().any(|(cluster, it)| {
                        let known = base
                            .clusters()
                            .get(cluster)
                            .and_then(|it| it.nodes.get(node.as_str()));
                        (cluster.as_str(), it.as_str()) == (name.as_str(), node.as_str())
                            && known.is_some_and(|node| node.report.ready)
                    });
                    if heard && is_probed(&table, slot, migration.target) {
                        return Err(format!(
                            "{slot} left its source, and node {node} of {name} does not use its target"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Records that a cluster is impaired at `now`; `is_gone` if it is entirely unreachable.
    pub(crate) fn is_away(
        &mut self,
        now: u64,
        cluster: usize,
        is_gone: bool,
        base: Option<&KnowledgeBase>,
    ) {
        self.away.insert(cluster);
        if !is_gone || self.gone.contains_key(&cluster) {
            return;
        }
        let name = cluster_name(cluster);
        let slots = base.into_iter().flat_map(|base| {
            let bound = base.bindings().keys().filter_map(|slot| {
                let (epoch, binding) = base.bindings().live(slot)?;
                let here =
                    binding.cluster.as_str() == name && base.bindings().migrating(slot).is_none();
                let one = binding.template.writers == Writers::One;
                // A slot with a volume waits for its cluster.
                let may_move = binding.template.runtime.volumes.is_empty()
                    && !slots::activity(base, slot).is_mover();
                (here && may_move).then(|| (slot.clone(), (one, epoch)))
            });
            bound.collect::<Vec<_>>()
        });
        let slots = slots.collect();
        self.gone
            .insert(cluster, ClusterOutage { since: now, slots });
    }

    /// Records a cluster's return.
    pub(crate) fn came(&mut self, cluster: usize) {
        self.gone.remove(&cluster);
        self.away.remove(&cluster);
    }

    /// Checks that a lost cluster's slots are rebound in time, provided that the leads are healthy and no other cluster
    /// is lost.
    fn bound_elsewhere(
        &mut self,
        now: u64,
        base: &KnowledgeBase,
        calm: LeadStability,
    ) -> Result<(), String> {
        if self.away.union(&self.lost).count() > 1 {
            self.several = now;
        }
        let well_since = calm.leads.map(|since| since.max(self.several));
        let alone = |gone: &ClusterOutage| well_since.is_some_and(|since| since < gone.since);
        for (cluster, gone) in self.gone.iter().filter(|(_, gone)| alone(gone)) {
            let name = cluster_name(*cluster);
            for (slot, (one, epoch)) in &gone.slots {
                let late = now > gone.since + BOUND[usize::from(*one)];
                let Some(service) = base.applications().service(&slot.service).filter(|_| late)
                else {
                    continue;
                };
                let still = base
                    .bindings()
                    .live(slot)
                    .is_some_and(|(live, _)| live == *epoch);
                let is_wanted = base.applications().is_wanted(slot);
                if still && is_wanted && service.refused_by.is_empty() {
                    return Err(format!(
                        "{slot} is still bound to {name}, which is gone since {}",
                        gone.since
                    ));
                }
            }
        }
        Ok(())
    }

    /// Describes a difference from the goal files; `None` once converged.
    pub(crate) fn differs(agents: &[AgentHost], base: &KnowledgeBase) -> Option<String> {
        let mut want: BTreeSet<InstanceId> = BTreeSet::new();
        for (app, state) in base.applications().iter() {
            for (service, goal) in &state.spec.services {
                for instance in 0..goal.replicas {
                    let slot = app.service(service).slot(instance);
                    match base.bindings().live(&slot) {
                        Some((epoch, _)) => _ = want.insert(slot.at(epoch)),
                        None if is_barred(base, &slot) => {}
                        None => return Some(format!("{slot} is bound nowhere")),
                    }
                }
            }
        }
        for name in base.clusters().keys() {
            if !is_ready(base, name.as_str()) {
                return Some(format!("{name} is lost"));
            }
        }
        if let Some((cluster, owed)) = base.bindings().owed_stops().first_key_value() {
            return Some(format!("{cluster} owes stops: {owed:?}"));
        }
        let running = base
            .bindings()
            .migrations()
            .iter()
            .find(|(_, it)| it.state.is_running());
        if let Some((slot, migration)) = running {
            return Some(format!("{slot} is moving: {:?}", migration.state));
        }
        let mut have = BTreeSet::new();
        for agent in agents.iter().filter(|agent| agent.is_on()) {
            for running in agent.plants().flat_map(Plant::running) {
                if !running.serves {
                    return Some(format!("{:?} does not serve", running.id));
                }
                if !have.insert(running.id.clone()) {
                    return Some(format!("{:?} runs twice", running.id));
                }
            }
        }
        if let Some(id) = want.difference(&have).next() {
            return Some(format!("{id:?} does not run"));
        }
        let extra = have.difference(&want).next();
        extra.map(|id| format!("{id:?} runs, and nobody wants it"))
    }
}

/// Whether a table lists an instance only for probing.
fn is_probed(table: &Table, slot: &Slot, epoch: u64) -> bool {
    let service = slot.service.to_string();
    let service = table.services.iter().find(|it| it.name == service);
    service.is_some_and(|service| {
        let mut backends = service.backends.iter();
        backends.any(|it| it.epoch == epoch && it.state == BackendState::Probing)
    })
}

fn is_ready(base: &KnowledgeBase, cluster: &str) -> bool {
    let name: Result<Name, _> = cluster.parse();
    name.is_ok_and(|name| !base.clusters().is_lost(&name))
}

/// Whether a slot may stay unbound because some cluster temporarily refuses it.
fn is_barred(base: &KnowledgeBase, slot: &Slot) -> bool {
    let service = base.applications().service(&slot.service);
    service.is_some_and(|service| !service.refused_by.is_empty())
}
