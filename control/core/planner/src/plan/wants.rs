//! Finds the slots of an application that need binding, moving or updating.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use control_model::{
    goal::{Application, Writers},
    name::{AppName, Name, ServiceName, Slot},
    report::{NodeWait, Phase},
};
use control_state::{
    applications::{AppState, MoveCause},
    base::KnowledgeBase,
    bindings::{
        Binding,
        migration::{FailureCode, Migration, Reason, State},
    },
    pace::Pace,
    query::{
        data, exposure, fencing, nodes,
        slots::{self, Activity},
        versions,
    },
};

pub(crate) use self::waits::Waits;
use super::{
    COOL_DOWN_MS, Deadlines, Inputs, PROVISIONING_MS, STARTING_MS, fails_over, faults::Exposure,
    is_confined_to, is_given_up, pending_pods, piles::piled, reservations::cleared_cluster,
    tolerated_until_ms,
};
use crate::placement::Task;

mod waits;

/// The time for which a service makes no move for a gain after one was undone.
const UNDONE_MS: u64 = 24 * 3_600_000;

/// The allowed location for a failed binding's replacement.
enum RebindScope {
    /// Anywhere, the same cluster too.
    Anywhere,
    /// Anywhere but where it is.
    Elsewhere,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PlacementNeeds {
    pub(super) task: Task,
    /// Slots that may stay and move only to make room for others: those that a latency limit joins with any, and all
    /// of an application beside a lasting break.
    pub(super) neighbours: BTreeSet<Slot>,
    /// Slots that run an old version.
    pub(super) outdated: Vec<Slot>,
    /// Ready slots that must leave a drained node.
    pub(super) evicted: Vec<Slot>,
    /// Slots that may move to an emptier node of their cluster; at most one per service.
    pub(super) piled: Vec<Slot>,
    /// Slots that may move with their volumes.
    pub(super) with_data: Vec<Slot>,
    /// Slots whose move is planned and may begin.
    pub(super) planned: BTreeSet<Slot>,
    /// Whether some move is planned, also of a slot that cannot begin it any more.
    pub(super) is_planned: bool,
    /// Migrating slots.
    pub(super) moving: Vec<Slot>,
    /// Whether time alone can change this: an instance runs, moves, or waits for its predecessor.
    pub(super) ages: bool,
    /// Whether something may not stay where it is.
    pub(super) must_move: bool,
}

impl PlacementNeeds {
    pub(super) fn is_at_rest(&self) -> bool {
        self.len() == 0
    }

    /// The number of slots to consider.
    pub(super) fn len(&self) -> usize {
        let task = &self.task;
        let task =
            task.pending.len() + task.movable.len() + task.resting.len() + task.settled.len();
        task + self.outdated.len()
            + self.evicted.len()
            + self.with_data.len()
            + self.planned.len()
            + usize::from(self.is_planned)
    }

    /// Leaves the other slots as they are.
    pub(super) fn retain(&mut self, keeps: impl Fn(&Slot) -> bool) {
        let task = &mut self.task;
        for slots in [
            &mut task.pending,
            &mut task.movable,
            &mut task.resting,
            &mut task.settled,
            &mut self.neighbours,
        ] {
            slots.retain(&keeps);
        }
        for slots in [
            &mut self.outdated,
            &mut self.evicted,
            &mut self.piled,
            &mut self.with_data,
        ] {
            slots.retain(&keeps);
        }
    }

    /// Whether only optional moves are asked for.
    pub(super) fn is_choice(&self) -> bool {
        !self.must_move
            && !self.is_planned
            && self.task.pending.is_empty()
            && self.outdated.is_empty()
    }
}

/// An application's needs at `now_ms`, and the time (ms) until which they hold if nothing changes.
pub(super) fn wants(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    (app, state): (&AppName, &AppState),
) -> (PlacementNeeds, u64) {
    let mut wants = PlacementNeeds {
        is_planned: kb.bindings().planned(app).next().is_some(),
        ..PlacementNeeds::default()
    };
    let mut until_ms = match wants.is_planned {
        true => now_ms,
        false => u64::MAX,
    };
    let joined = joined(kb, &state.spec);
    let exposure = Exposure::of(kb, (app, state));
    let undone = undone(kb, state, now_ms);
    let mut is_copying = false;
    for (name, goal) in &state.spec.services {
        let service = app.service(name);
        let pace = LazyCell::new(|| Pace::of(kb, &service, now_ms));
        for slot in (0..goal.replicas).map(|instance| service.slot(instance)) {
            if kb.applications().completion(&slot).is_some() {
                continue;
            }
            match slots::activity(kb, &slot) {
                Activity::Idle => {}
                Activity::Migrating(_) => {
                    (wants.ages, until_ms) = (true, now_ms);
                    wants.moving.push(slot);
                    continue;
                }
                // A copy may take hours, for which the other slots must not wait.
                Activity::Transferring(_) => {
                    (wants.ages, until_ms, is_copying) = (true, now_ms, true);
                    continue;
                }
                Activity::Mover(_) => return (PlacementNeeds::default(), u64::MAX),
            }
            let fenced = fencing::fence_wait(kb, &slot, now_ms) == 0;
            let live = kb.bindings().live(&slot);
            until_ms = until_ms.min(calm_until((kb, inputs, now_ms), &slot, live));
            wants.ages |= !fenced || live.is_some();
            let Some((_, binding)) = live else {
                if fenced {
                    if let Some(cluster) = cleared_cluster(kb, &slot) {
                        wants.ages = true;
                        wants.task.avoid.insert(slot.clone(), cluster.clone());
                    }
                    wants.task.pending.insert(slot);
                }
                continue;
            };
            match broken((kb, inputs, now_ms), &slot, binding) {
                // Its cluster is unreachable, so it cannot migrate.
                None if kb.clusters().is_lost(&binding.cluster) => {}
                // Its turn comes with time, or with a change of another slot.
                None if pace.way(&slot).is_err() => until_ms = now_ms,
                None => {
                    let is_joined = joined.contains(name);
                    let goal = (state, is_joined, exposure);
                    let may_gain = !exposure.is_unsteady && !undone.contains_key(&service);
                    wants.add_running((kb, inputs, now_ms), goal, (slot, binding), may_gain);
                }
                // One writer: stop a reachable copy first, otherwise wait for fencing.
                Some(_) if !fenced && !kb.clusters().is_in_touch(binding) => until_ms = now_ms,
                Some(RebindScope::Anywhere) => _ = wants.task.pending.insert(slot),
                Some(RebindScope::Elsewhere) => {
                    let avoid = binding.cluster.clone();
                    wants.task.avoid.insert(slot.clone(), avoid);
                    wants.task.pending.insert(slot);
                }
            }
        }
    }
    // One decision is carried out before the next: in between, both copies of a slot count as load.
    if wants.is_planned || wants.moving.len() >= inputs.moves {
        wants.task.movable.clear();
        wants.task.settled.clear();
    } else if !wants.moving.is_empty() {
        let leaves = |slot: &Slot| {
            kb.bindings()
                .live(slot)
                .is_some_and(|(_, it)| is_drained(kb, slot, it))
        };
        wants.task.movable.retain(leaves);
    }
    if wants.is_planned || !wants.moving.is_empty() {
        wants.task.resting.clear();
    } else if wants.is_choice() {
        let services = state.spec.services.keys().map(|it| app.service(it));
        let slots = services.filter_map(|it| piled((kb, inputs, now_ms), &it, &wants.task));
        wants.piled = slots.collect();
    }
    if is_copying || !wants.is_choice() || !wants.moving.is_empty() {
        wants.with_data.clear();
    }
    if wants.task.pending.is_empty() && !wants.must_move {
        wants.neighbours.clear();
    }
    (wants, until_ms)
}

impl PlacementNeeds {
    /// Adds a slot that runs where it is wanted, or may.
    fn add_running(
        &mut self,
        (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
        (state, is_joined, exposure): (&AppState, bool, Exposure),
        (slot, binding): (Slot, &Binding),
        may_gain: bool,
    ) {
        if kb.bindings().moves().contains_key(&slot) {
            self.planned.insert(slot);
            return;
        }
        let just_rolled_back = just_rolled_back(kb, &slot, state, now_ms);
        let service = kb.applications().service(&slot.service);
        if service.is_some_and(|it| it.template != binding.template) && !just_rolled_back {
            self.outdated.push(slot.clone());
        }
        let rested = now_ms >= rests_until_ms((kb, inputs), &slot, binding);
        let goal_is_newer = is_goal_newer(state, binding);
        let stays = control_state::eligibility::stay(kb, &slot).is_some();
        let has_one_writer = binding.template.writers == Writers::One;
        // A job runs to its end where it is.
        if binding.is_job() || data::is_tied(kb, &slot, &binding.cluster) {
            if may_gain
                && (rested || goal_is_newer)
                && binding.phase == Phase::Ready
                && !binding.is_job()
                && kb.applications().moves_data(&slot)
            {
                self.with_data.push(slot);
            }
            return;
        }
        let is_drained = is_drained(kb, &slot, binding);
        let is_evicted = !is_drained && nodes::must_leave_node(kb, &slot, binding);
        self.must_move |= is_drained || is_evicted;
        if binding.phase != Phase::Ready || just_rolled_back {
            return;
        }
        if is_evicted {
            self.evicted.push(slot);
            return;
        }
        let is_cut = exposure.is_cut && !stays;
        self.must_move |= is_cut;
        let is_free = !has_one_writer && !stays && (rested || goal_is_newer);
        if is_drained || is_free && may_gain {
            self.task.movable.insert(slot);
            return;
        }
        let may_end_rest = now_ms >= binding.since_ms.saturating_add(inputs.rest_ms);
        if may_end_rest && !has_one_writer && !stays && may_gain {
            self.task.resting.insert(slot.clone());
        }
        // Its latency limit may fail only for the moment.
        let has_limit = has_latency_limit(&state.spec, &slot.service);
        if exposure.is_unsteady && (is_joined || has_limit) && !is_cut {
            return;
        }
        let is_changed = goal_is_newer && now_ms.saturating_sub(state.changed_ms) < COOL_DOWN_MS;
        // No rest holds a slot beyond a latency limit. A longer round trip has lasted before the leads learn of it.
        let is_limited = !has_one_writer && !stays && has_limit;
        if is_changed || is_free || is_cut || is_limited {
            self.task.settled.insert(slot.clone());
        }
        if !stays && (is_joined || is_cut || exposure.is_beside_break) {
            self.neighbours.insert(slot);
        }
    }
}

/// The services that had a move undone lately and under their present goal, each with the end of its back-off.
fn undone<'a>(
    kb: &'a KnowledgeBase,
    state: &AppState,
    now_ms: u64,
) -> BTreeMap<&'a ServiceName, u64> {
    let since_ms = state.changed_ms.max(now_ms.saturating_sub(UNDONE_MS));
    let moves = kb.applications().moves_of(&state.spec.name);
    let undone = moves.filter(|it| it.cause == MoveCause::Undo && it.at_ms > since_ms);
    undone
        .map(|it| (&it.slot.service, it.at_ms + UNDONE_MS))
        .collect()
}

/// True if the application's goal has changed since the slot was bound.
fn is_goal_newer(state: &AppState, binding: &Binding) -> bool {
    binding.since_ms < state.changed_ms || binding.generation < state.generation
}

/// The services of an application that a latency limit, a budget, or bandwidth on limited uplinks joins with others of it.
fn joined<'a>(kb: &KnowledgeBase, spec: &'a Application) -> BTreeSet<&'a Name> {
    let has_uplinks = LazyCell::new(|| control_state::eligibility::has_uplinks(kb));
    let links = spec.links.iter();
    let links = links.filter(|link| link.has_limit() || link.bandwidth.is_some() && *has_uplinks);
    links
        .flat_map(|link| [&link.from, &link.to.service])
        .chain(spec.budget.iter().flat_map(|_| spec.services.keys()))
        .collect()
}

fn broken(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    slot: &Slot,
    binding: &Binding,
) -> Option<RebindScope> {
    // It never started, and a newer version has taken its place or its cluster is to be empty.
    let must_leave = || is_drained(kb, slot, binding) && !data::is_tied(kb, slot, &binding.cluster);
    if binding.is_withheld
        && (!kb.applications().is_current(&slot.service, binding)
            || kb.applications().dependency_wait(&slot.service).is_none()
            || must_leave()
            || data::has_refused_partner(kb, slot, &binding.cluster, now_ms))
    {
        return Some(RebindScope::Anywhere);
    }
    if pending_pods::is_outdated(kb, slot, binding) && !kb.clusters().is_lost(&binding.cluster) {
        return Some(RebindScope::Anywhere);
    }
    let is_expelled = || {
        exposure::is_expelled(kb, &slot.service, &binding.cluster)
            && must_leave()
            && !binding.runs_once()
    };
    // It does not serve, so its replacement need not wait for it.
    if matches!(binding.phase, Phase::Starting | Phase::NotReady)
        && (nodes::must_leave_node(kb, slot, binding) || is_expelled())
        && !kb.clusters().is_lost(&binding.cluster)
    {
        return Some(RebindScope::Anywhere);
    }
    // Its data is here, or it must not run a second time: it is waited for.
    let must_stay = data::is_tied(kb, slot, &binding.cluster)
        || binding.runs_once()
            && !binding.has_ended()
            && kb.applications().is_current(&slot.service, binding);
    if must_stay && (kb.clusters().is_lost(&binding.cluster) || !binding.has_ended()) {
        return None;
    }
    if kb.clusters().is_lost(&binding.cluster) {
        return fails_over((kb, inputs, now_ms), slot, &binding.cluster)
            .then_some(RebindScope::Elsewhere);
    }
    let since_ms = now_ms.saturating_sub(kb.clusters().phase_clock_ms(binding, now_ms));
    // The failure of another version says nothing against its cluster, which may be the only one.
    let after_failure = || match kb.applications().is_current(&slot.service, binding) {
        true => RebindScope::Elsewhere,
        false => RebindScope::Anywhere,
    };
    match binding.phase {
        Phase::Ready => None,
        // A job that completed with an earlier template runs again.
        Phase::Stopped | Phase::Completed => Some(RebindScope::Anywhere),
        Phase::Refused => {
            let service = kb.applications().service(&slot.service);
            let refused = service.and_then(|service| service.refused_by.get(&binding.cluster));
            match refused.is_some_and(|refused| refused.counts(now_ms)) {
                true => Some(RebindScope::Elsewhere),
                false => Some(RebindScope::Anywhere),
            }
        }
        // The verdict on its update decides.
        Phase::NotReady | Phase::Starting
            if is_on_trial(kb, slot, binding) && !pending_pods::is_extra(kb, slot, binding) =>
        {
            None
        }
        // It may never get ready, and neither may the successor that a migration would wait for.
        Phase::NotReady | Phase::Starting if versions::runs_unready(kb, &slot.service, binding) => {
            let is_outdated = !kb.applications().is_current(&slot.service, binding)
                && !kb.applications().is_on_trial(&slot.service)
                && kb.applications().dependency_wait(&slot.service).is_none();
            (is_outdated || must_leave()).then_some(RebindScope::Anywhere)
        }
        Phase::NotReady | Phase::Starting if inputs.deadlines == Deadlines::Paused => None,
        Phase::NotReady => {
            let limit_ms = not_ready_limit_ms((kb, inputs), binding);
            (since_ms >= limit_ms).then(after_failure)
        }
        Phase::Starting => (since_ms >= start_limit_ms(inputs, binding)).then(after_failure),
    }
}

/// The time for a new instance to become ready. One that runs but is not ready may be loading data, and would start
/// over elsewhere.
pub(super) fn start_limit_ms(inputs: &Inputs, binding: &Binding) -> u64 {
    let runs = binding.phase == Phase::Starting && binding.endpoint.is_some();
    // A pod is also unschedulable while its claims are being provisioned.
    let has_volumes = binding.template.runtime.local_volumes().next().is_some();
    match binding.template.runtime.startup_s {
        _ if binding.node_wait == Some(NodeWait::Provisioning) => PROVISIONING_MS,
        _ if binding.node_wait == Some(NodeWait::Unschedulable) && !has_volumes => inputs.start_ms,
        Some(seconds) => u64::from(seconds) * 1_000,
        None if runs => STARTING_MS,
        None => inputs.start_ms,
    }
}

/// The time for which a once-ready instance may be unready. One that fails its own probe for a while, like a busy
/// database, still has warm data, so it gets as long as a start unless its node is away.
pub(super) fn not_ready_limit_ms(
    (kb, inputs): (&KnowledgeBase, &Inputs),
    binding: &Binding,
) -> u64 {
    let runtime = &binding.template.runtime;
    if runtime.readiness.is_none() || !kb.clusters().is_in_touch(binding) {
        return inputs.not_ready_ms;
    }
    runtime
        .startup_s
        .map_or(STARTING_MS, |seconds| u64::from(seconds) * 1_000)
}

/// Whether the instance runs a version on trial, and its phase is its own doing.
fn is_on_trial(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    let name = &slot.service;
    kb.applications().is_on_trial(name)
        && kb.applications().is_current(name, binding)
        && kb.clusters().is_in_touch(binding)
}

/// The time (ms) until which a slot's needs hold if nothing changes: the rest time of a healthy instance, or the
/// deadline of a starting one. Any other may change at any time.
fn calm_until(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    slot: &Slot,
    live: Option<(u64, &Binding)>,
) -> u64 {
    let Some((_, binding)) = live else {
        return now_ms;
    };
    let is_lost = kb.clusters().is_lost(&binding.cluster);
    if is_lost
        && is_given_up(kb, inputs.failover, &binding.cluster)
        && !is_confined_to(kb, &slot.service, &binding.cluster)
    {
        return tolerated_until_ms(kb, &slot.service, &binding.cluster, now_ms).unwrap_or(now_ms);
    }
    let end_ms = match binding.phase {
        Phase::Ready
            if binding.template.writers == Writers::One && !kb.applications().moves_data(slot) =>
        {
            u64::MAX
        }
        Phase::Ready => rests_until_ms((kb, inputs), slot, binding),
        // Until its cluster is back, or failover goes on.
        _ if is_lost => u64::MAX,
        Phase::NotReady => {
            let limit_ms = not_ready_limit_ms((kb, inputs), binding);
            kb.clusters()
                .phase_clock_ms(binding, now_ms)
                .saturating_add(limit_ms)
        }
        Phase::Starting => {
            let limit_ms = start_limit_ms(inputs, binding);
            kb.clusters()
                .phase_clock_ms(binding, now_ms)
                .saturating_add(limit_ms)
        }
        Phase::Stopped | Phase::Refused | Phase::Completed => return now_ms,
    };
    let migration = kb.bindings().migration(slot);
    let rolled_back = migration.filter(|it| it.state == State::RolledBack);
    let tried_again_ms = rolled_back.map(|it| it.state_since_ms.saturating_add(COOL_DOWN_MS));
    // From then on a large gain ends its rest.
    let large_gain_ms = binding.since_ms.saturating_add(inputs.rest_ms);
    let large_gain_ms =
        (binding.phase == Phase::Ready && end_ms < u64::MAX).then_some(large_gain_ms);
    // Past deadlines no longer matter.
    let ends = [Some(end_ms), large_gain_ms, tried_again_ms]
        .into_iter()
        .flatten();
    ends.filter(|end_ms| *end_ms > now_ms)
        .min()
        .unwrap_or(u64::MAX)
}

/// The earliest time for an optimising move without a large gain.
fn rests_until_ms((kb, inputs): (&KnowledgeBase, &Inputs), slot: &Slot, binding: &Binding) -> u64 {
    let migration = kb.bindings().migration(slot);
    let has_moved =
        migration.is_some_and(|it| it.state == State::Done && it.reason == Reason::Goal);
    let rest_ms = match has_moved {
        true => inputs.moved_rest_ms,
        false => inputs.rest_ms,
    };
    binding.since_ms.saturating_add(rest_ms)
}

/// Log time at which the cluster's drain began.
pub(super) fn drained_since(kb: &KnowledgeBase, cluster: &Name) -> Option<u64> {
    kb.clusters().get(cluster)?.drained_since_ms
}

/// True if its cluster is drained, for all services or by a statement for this one.
fn is_drained(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    drained_since(kb, &binding.cluster).is_some()
        || exposure::is_expelled(kb, &slot.service, &binding.cluster)
}

/// Whether the slot's last move was rolled back recently, with no change by its owner or its cluster's operator since.
/// Losing the target cluster does not count against the slot.
pub(super) fn just_rolled_back(
    kb: &KnowledgeBase,
    slot: &Slot,
    state: &AppState,
    now_ms: u64,
) -> bool {
    let drained_ms = kb.bindings().live(slot).and_then(|(_, it)| {
        let of_node = kb
            .clusters()
            .node_drain(&it.cluster, &it.node)
            .map(|it| it.since_ms);
        drained_since(kb, &it.cluster).max(of_node)
    });
    let refused_by = kb
        .applications()
        .service(&slot.service)
        .map(|it| &it.refused_by);
    // A slot that must leave tries again after a refusal, or after a failure that was only its partner's.
    let goes_on = |migration: &Migration| {
        let refused = refused_by.and_then(|all| all.get(&migration.to));
        let was_refused = refused.is_some_and(|it| it.counts(now_ms));
        drained_ms.is_some()
            && (was_refused || migration.failure_code() == FailureCode::PartnerFailed)
    };
    let drained_ms = drained_ms.unwrap_or(0);
    kb.bindings().migration(slot).is_some_and(|migration| {
        migration.holds_back()
            && !kb.clusters().is_lost(&migration.to)
            && !goes_on(migration)
            && migration.state_since_ms >= state.changed_ms.max(drained_ms)
            && now_ms.saturating_sub(migration.state_since_ms) < COOL_DOWN_MS
    })
}

pub(super) fn has_latency_limit(spec: &Application, service: &ServiceName) -> bool {
    let mut links = spec.links.iter().filter(|link| link.max_latency.is_some());
    let goal = spec.services.get(&service.service);
    links.any(|link| link.from == service.service || link.to == *service)
        || goal.is_some_and(|it| it.ingress.iter().any(|users| users.max_latency.is_some()))
}

/// Whether a latency limit joins two services of an application.
pub(super) fn are_joined(spec: &Application, a: &ServiceName, b: &ServiceName) -> bool {
    let mut links = spec.links.iter().filter(|link| link.has_limit());
    links.any(|link| {
        let is_between =
            |from: &ServiceName, to: &ServiceName| link.from == from.service && link.to == *to;
        is_between(a, b) || is_between(b, a)
    })
}
