//! The leader's control loop as one pure function from state to commands.
//!
//! Proposing again what is already in flight changes nothing: every command names the session, generation or
//! epoch that was seen, and the Knowledge Base refuses it when that has passed.
//!
//! [`plan`] decides for all applications at once. The leader uses a [`Planner`], which does the same in parts, puts
//! failover first, and makes room for slots that fit nowhere.

use std::collections::BTreeSet;

use control_model::{
    name::{Name, ServiceName, Slot},
    placement::{Measurements, Reservation},
};
use control_state::{
    base::KnowledgeBase,
    bindings::{
        Binding,
        migration::{Event, Migration, Reason, State},
    },
    clusters::{ClusterState, ClusterTag},
    command::{Command, StartMigration},
    eligibility::View,
    meta::LAST,
    observation,
    outcome::Refusal,
    pace::{Hold, Pace, Way},
    query::{slots, versions},
};

pub(crate) use self::wants::Waits;
pub use self::{
    backlog::lost_slots,
    batch::{Draft, Part},
    cache::PlanCache,
    evictions::drain_obstacle,
    lookahead::Lookahead,
    measuring::{estimate_warning, unmeasured_for_move},
    planner::{Planner, Step},
    preview::{preview, preview_measured},
    reservations::claim,
    updates::{Delay, update_delay},
};
use self::{
    backlog::{Limits, PlanBacklog},
    wants::{drained_since, start_limit_ms},
};

mod agenda;
mod backlog;
mod batch;
mod cache;
mod checks;
mod company;
mod evictions;
mod faults;
mod lookahead;
mod measuring;
mod moves;
mod pending_pods;
mod piles;
mod planner;
mod preview;
mod rescue;
mod reservations;
#[cfg(test)]
mod tests;
mod updates;
mod wants;
mod widening;

/// The planner's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inputs {
    pub failover: Failover,
    pub optimisation: Optimisation,
    pub deadlines: Deadlines,
    pub partitions: Partitions,
    pub estimates: Estimates,
    /// An instance that is not ready for this long is bound elsewhere.
    pub not_ready_ms: u64,
    /// An instance that has not started within this time is bound elsewhere. Once it runs, it has [`STARTING_MS`].
    pub start_ms: u64,
    /// The limit on concurrent migrations per application.
    pub moves: usize,
    /// A slot stays at least this long where it was bound, unless it must leave or its goals change.
    pub rest_ms: u64,
    /// A slot stays at least this long after an optimising move, so that its neighbours follow it and not the reverse.
    pub moved_rest_ms: u64,
}

impl Default for Inputs {
    fn default() -> Self {
        Self {
            failover: Failover::Run,
            optimisation: Optimisation::Run,
            deadlines: Deadlines::Run,
            partitions: Partitions::Derived,
            estimates: Estimates::Measure,
            not_ready_ms: 10_000,
            start_ms: 60_000,
            moves: 2,
            rest_ms: 120_000,
            moved_rest_ms: 3_600_000,
        }
    }
}

/// The state of the deadlines by which instances must be ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deadlines {
    Run,
    /// The leader is new, and the instance may have become ready while no lead listened.
    Paused,
}

/// Whether lost clusters' instances are bound elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failover {
    Run,
    /// Too many clusters vanished at once. Their instances are bound elsewhere only if an operator drains them, and
    /// stay if they return.
    Paused {
        /// Log time. A cluster that is lost later fails over.
        until_ms: u64,
    },
}

impl Failover {
    /// Holds every loss.
    pub const PAUSED: Self = Self::Paused { until_ms: LAST };
}

/// True if slots move only because another cluster serves their goals better.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Optimisation {
    Run,
    /// A new leader does not know the measurements yet.
    Paused,
}

/// True if an application without a `partition` gets one in a large mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partitions {
    Derived,
    /// It is searched among all clusters, for comparison.
    Off,
}

/// The treatment of an estimated round trip on which a latency limit or a gain depends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Estimates {
    Measure,
    /// A dry run cannot measure.
    Trust,
}

/// Back-off after a rolled-back move, unless its inputs change.
const COOL_DOWN_MS: u64 = 600_000;

/// The time for a running instance to become ready. Database recovery or loading a model takes minutes, and would start
/// over elsewhere.
pub const STARTING_MS: u64 = 600_000;

/// The time for a node that an autoscaler has announced. Cloud providers take one to five minutes.
const PROVISIONING_MS: u64 = 600_000;

/// The commands to propose at `now_ms` (the proposer's time, as in [`control_state::command::Batch`]).
#[must_use]
pub fn plan(kb: &KnowledgeBase, inputs: &Inputs, now_ms: u64) -> Vec<Command> {
    let now_ms = now_ms.max(kb.meta().log_time_ms()).min(LAST);
    let mut commands = follow_up(kb, inputs, now_ms);
    let all = PlanBacklog::scan(
        (kb, inputs, now_ms),
        (&PlanCache::default(), &Measurements::default()),
        None,
        Limits::NONE,
    );
    // A view is expensive, so build it only if some application needs placement.
    if !all.wants.is_empty() {
        commands.extend(
            all.place(View::new(kb, now_ms), (kb, inputs), || false)
                .commands,
        );
    }
    commands
}

/// Advances migrations and claims, and ends drains and updates, in time proportional to their number.
#[must_use]
pub fn follow_up(kb: &KnowledgeBase, inputs: &Inputs, now_ms: u64) -> Vec<Command> {
    let now_ms = now_ms.max(kb.meta().log_time_ms()).min(LAST);
    follow_up_with((kb, inputs, now_ms), crate::fleets::follow(kb, now_ms))
}

fn follow_up_with(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    of_fleets: Vec<Command>,
) -> Vec<Command> {
    let mut commands = advance(kb, inputs, now_ms);
    commands.extend(updates::verdicts(kb, inputs, now_ms));
    commands.extend(end_drains(kb, now_ms));
    commands.extend(of_fleets);
    commands.extend(pending_pods::withdraw(kb));
    commands.extend(reservations::advance(kb, now_ms));
    commands
}

/// The next events of the running migrations.
fn advance(kb: &KnowledgeBase, inputs: &Inputs, now_ms: u64) -> Vec<Command> {
    kb.bindings()
        .running_migrations()
        .filter_map(|(slot, migration)| {
            let event = match observation::observe(kb, slot, migration, now_ms) {
                Some(Event::TargetReady)
                    if migration.state == State::Checking && migration.reason == Reason::Update =>
                {
                    checks::may_stop(kb, slot, now_ms).then_some(Event::TargetReady)
                }
                Some(Event::SourceLost) if migration.state == State::Checking => {
                    checks::of_unready_source(
                        kb,
                        slot,
                        migration,
                        is_late(kb, inputs, slot, migration, now_ms),
                    )
                }
                // The source serves on in a cluster that is cut off, and the target has yet to prove itself.
                Some(Event::SourceLost)
                    if migration.state == State::Starting
                        && kb.clusters().is_lost(&migration.from)
                        && kb.clusters().is_lost(&migration.to) =>
                {
                    Some(Event::TargetFailed)
                }
                Some(Event::TargetReady) => company::event(kb, slot, migration, now_ms),
                Some(Event::Drained) => updates::release_source(kb, slot, migration, now_ms),
                None if is_late(kb, inputs, slot, migration, now_ms) => Some(Event::TargetFailed),
                event => event,
            }?;
            Some(Command::AdvanceMigration {
                slot: slot.clone(),
                target: migration.target,
                event,
            })
        })
        .collect()
}

/// Whether a migration's target has missed its readiness deadline.
fn is_late(
    kb: &KnowledgeBase,
    inputs: &Inputs,
    slot: &Slot,
    migration: &Migration,
    now_ms: u64,
) -> bool {
    let bindings = kb.bindings().get(slot);
    let target = bindings.and_then(|bindings| bindings.get(&migration.target));
    let limit_ms = target.map_or(inputs.start_ms, |target| start_limit_ms(inputs, target));
    let pulled_ms = target.map_or(0, |target| kb.clusters().pulled_ms(target, now_ms));
    inputs.deadlines == Deadlines::Run
        && matches!(migration.state, State::Starting | State::Checking)
        && now_ms.saturating_sub(migration.state_since_ms) >= limit_ms.saturating_add(pulled_ms)
}

/// True if a starting instance has used up the time that it has by default.
#[must_use]
pub fn is_start_overdue(kb: &KnowledgeBase, binding: &Binding, now_ms: u64) -> bool {
    let age_ms = now_ms.saturating_sub(kb.clusters().phase_clock_ms(binding, now_ms));
    age_ms >= start_limit_ms(&Inputs::default(), binding)
}

/// Draining bindings outside migrations that may stop.
fn end_drains(kb: &KnowledgeBase, now_ms: u64) -> Vec<Command> {
    let mut commands = Vec::new();
    let index = kb.index();
    let slots = index
        .draining()
        .flat_map(|service| kb.bindings().range(service.slots()));
    for (slot, bindings) in slots {
        if kb.bindings().migrating(slot).is_some() {
            continue;
        }
        for (epoch, binding) in bindings {
            if observation::may_stop(kb, (slot, *epoch), binding, now_ms) {
                commands.push(Command::Unbind {
                    slot: slot.clone(),
                    epoch: *epoch,
                });
            }
        }
    }
    commands
}

/// Whether a lost cluster's instances are bound elsewhere. Draining it after the loss confirms that it is really gone.
#[must_use]
pub fn is_given_up(kb: &KnowledgeBase, failover: Failover, cluster: &Name) -> bool {
    let lost_ms = kb.clusters().get(cluster).map(|it| match it.state {
        ClusterState::Lost { since_ms } => since_ms,
        ClusterState::Ready => LAST,
    });
    match failover {
        Failover::Run => true,
        Failover::Paused { until_ms } => {
            lost_ms > Some(until_ms) || drained_since(kb, cluster) > lost_ms
        }
    }
}

/// The clusters whose services can run nowhere else, because of their constraints or their data.
#[must_use]
pub fn stationary_clusters(kb: &KnowledgeBase) -> BTreeSet<&Name> {
    let (mut tied, mut free) = (BTreeSet::new(), BTreeSet::new());
    let only_with = |(key, value): (&String, &String)| {
        let all = kb.clusters().tagged(ClusterTag::label(key, value));
        let mut all = all.filter(|(_, it)| it.facts.labels.get(key) == Some(value));
        all.next().filter(|_| all.next().is_none()).map(|it| it.0)
    };
    for (app, state) in kb.applications().iter() {
        if let Some(member) = &state.spec.member {
            tied.insert(&member.cluster);
            continue;
        }
        for (name, goal) in &state.spec.services {
            let service = app.service(name);
            // A lost cluster's slots may be unbound.
            if goal.constraints.clusters.len() == 1 {
                tied.extend(&goal.constraints.clusters);
                continue;
            }
            if let Some(only) = goal.constraints.labels.iter().find_map(only_with) {
                tied.insert(only);
                continue;
            }
            for (slot, bindings) in kb.bindings().range(service.slots()) {
                for cluster in bindings.values().map(|it| &it.cluster) {
                    match control_state::query::data::is_tied(kb, slot, cluster) {
                        true => tied.insert(cluster),
                        false => free.insert(cluster),
                    };
                }
            }
        }
    }
    &tied - &free
}

/// Log time at which a service stops waiting for a lost cluster, if that is still ahead. Nothing waits for a drained one.
#[must_use]
pub fn tolerated_until_ms(
    kb: &KnowledgeBase,
    service: &ServiceName,
    cluster: &Name,
    now_ms: u64,
) -> Option<u64> {
    let cluster = kb
        .clusters()
        .get(cluster)
        .filter(|it| it.drained_since_ms.is_none())?;
    let ClusterState::Lost { since_ms } = cluster.state else {
        return None;
    };
    let toleration_ms = u64::from(kb.applications().goal(service)?.toleration_s?) * 1_000;
    Some(since_ms.saturating_add(toleration_ms)).filter(|until_ms| *until_ms > now_ms)
}

/// True if a slot in a lost cluster is due to be bound elsewhere. A single writer also waits for its fence.
fn fails_over(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    slot: &Slot,
    cluster: &Name,
) -> bool {
    is_given_up(kb, inputs.failover, cluster)
        && !is_confined_to(kb, &slot.service, cluster)
        && tolerated_until_ms(kb, &slot.service, cluster, now_ms).is_none()
}

/// True if a service's goal names this cluster alone, so that no search can help it while that is lost.
fn is_confined_to(kb: &KnowledgeBase, service: &ServiceName, cluster: &Name) -> bool {
    let goal = kb.applications().goal(service);
    goal.is_some_and(|it| it.constraints.clusters.iter().eq([cluster]))
}

/// True if a user's move to `to` would only restart the slot: it is there, and a user has moved it there before or it
/// would have to stop first.
#[must_use]
pub fn has_arrived(kb: &KnowledgeBase, slot: &Slot, to: &Name, now_ms: u64) -> bool {
    let service = kb.applications().service(&slot.service);
    kb.bindings()
        .live(slot)
        .is_some_and(|(_, it)| it.cluster == *to && !it.has_ended())
        && !kb.clusters().is_lost(to)
        && slots::check_idle(kb, slot).is_ok()
        && (service.is_some_and(|it| it.by_hand.contains(&slot.instance))
            || slots::must_stop_first(kb, slot)
            || Pace::of(kb, &slot.service, now_ms).way(slot) == Ok(Way::StopFirst))
}

/// The command by which a user moves a slot to `to`; refused where that cluster cannot take it.
pub fn request_move(
    kb: &KnowledgeBase,
    slot: &Slot,
    to: &Name,
    now_ms: u64,
) -> Result<Command, Refusal> {
    let unknown = || Refusal::UnknownService(slot.service.clone());
    let app = kb
        .applications()
        .get(&slot.service.app())
        .ok_or_else(unknown)?;
    let goal = kb.applications().goal(&slot.service).ok_or_else(unknown)?;
    let cluster = kb
        .clusters()
        .get(to)
        .ok_or_else(|| Refusal::UnknownCluster(to.clone()))?;
    if slot.instance >= goal.replicas {
        return Err(Refusal::UnknownSlot {
            slot: slot.clone(),
            replicas: goal.replicas,
        });
    }
    slots::check_idle(kb, slot)?;
    let Some((source, binding)) = kb.bindings().live(slot) else {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: "is not bound yet: see weft explain".to_owned(),
        });
    };
    let reasons = View::new(kb, now_ms).refusals(slot, to, Reservation::New);
    let way = Pace::of(kb, &slot.service, now_ms).way(slot);
    if !reasons.is_empty() {
        return Err(Refusal::Ineligible {
            slot: slot.clone(),
            cluster: to.clone(),
            reasons: reasons.iter().map(ToString::to_string).collect(),
        });
    }
    if let Err(Hold::Dependencies(reason)) = &way {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: format!("cannot move now: {reason}"),
        });
    }
    if let Err(hold @ Hold::Unavailable { .. }) = way {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: format!("cannot stop now: {hold}; wait, or raise maxUnavailable"),
        });
    }
    // Its successor may never get ready either.
    let is_unready =
        !kb.clusters().is_ready(binding) && versions::runs_unready(kb, &slot.service, binding);
    Ok(Command::StartMigration(Box::new(StartMigration {
        stops_first: (way == Ok(Way::StopFirst) || is_unready) && !slots::must_stop_first(kb, slot),
        slot: slot.clone(),
        source,
        to: to.clone(),
        session: cluster.session,
        generation: app.generation,
        reason: Reason::User,
        decision: None,
    })))
}
