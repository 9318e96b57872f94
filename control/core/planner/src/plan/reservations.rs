//! Claims: room that is reserved for a pending slot while other instances leave it.
//!
//! A claim is a planned move with [`Reason::MakeRoom`]. It is replicated and counts as booked, so nothing else is bound
//! into the room, also after a change of leader.

use std::collections::BTreeSet;

use control_model::{
    name::{Name, Slot},
    placement::Reservation,
    table::BindingState,
};
use control_state::{
    base::KnowledgeBase,
    bindings::{Binding, PlannedMove, migration::Reason},
    command::{Bind, Command},
    eligibility::View,
    query::fencing,
};

use super::STARTING_MS;

/// The longest wait for room: the start of a slow replacement, and five minutes to drain and stop the original.
const CLAIM_MS: u64 = STARTING_MS + 300_000;

/// The cluster in which room is being made for a pending slot.
#[must_use]
pub fn claim<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Option<&'a Name> {
    let planned = kb.bindings().moves().get(slot)?;
    (planned.reason == Reason::MakeRoom).then_some(&planned.to)
}

/// The cluster that a preempted slot must not enter yet: its agent could choose the very node that was cleared.
pub(super) fn cleared_cluster<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Option<&'a Name> {
    let preemption = kb.applications().preemption(slot)?;
    let (by, cluster) = (&preemption.by, &preemption.cluster);
    let lacks_node = |it: &Binding| it.cluster == *cluster && it.node.is_empty() && !it.has_ended();
    let is_arriving = kb.bindings().live(by).is_some_and(|(_, it)| lacks_node(it));
    (is_arriving || claim(kb, by) == Some(cluster)).then_some(cluster)
}

/// The bindings that use capacity in a cluster, each with its slot and epoch.
pub(super) fn occupants<'a>(
    kb: &'a KnowledgeBase,
    cluster: &Name,
) -> Vec<(&'a Slot, u64, &'a Binding)> {
    let index = kb.index();
    let mut occupants = Vec::new();
    for service in index.within(cluster) {
        for (slot, bindings) in kb.bindings().range(service.slots()) {
            let all = bindings.iter().map(|(epoch, it)| (slot, *epoch, &**it));
            occupants
                .extend(all.filter(|(.., it)| it.cluster == *cluster && it.takes_room(kb.meta())));
        }
    }
    occupants
}

/// True if a binding ends without any further decision.
pub(super) fn is_leaving(
    kb: &KnowledgeBase,
    (slot, epoch, binding): (&Slot, u64, &Binding),
) -> bool {
    matches!(
        binding.state,
        BindingState::Draining { .. } | BindingState::Stopping
    ) || kb
        .bindings()
        .migrating(slot)
        .is_some_and(|it| it.source == epoch)
}

/// Binds the slots whose room is free, and gives up the claims that cannot be met.
pub(super) fn advance(kb: &KnowledgeBase, now_ms: u64) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut dropped = BTreeSet::new();
    let claims = kb.bindings().moves().iter();
    for (slot, planned) in claims.filter(|(_, it)| it.reason == Reason::MakeRoom) {
        let app = slot.service.app();
        if dropped.contains(&app) {
            continue;
        }
        match step(kb, slot, planned, now_ms) {
            Ok(bind) => commands.extend(bind),
            Err(reason) => {
                let slot = slot.clone();
                commands.push(Command::DropMoves { slot, reason });
                dropped.insert(app);
            }
        }
    }
    commands
}

/// The claim's bind, `None` while it must wait, or the reason to give it up.
fn step(
    kb: &KnowledgeBase,
    slot: &Slot,
    planned: &PlannedMove,
    now_ms: u64,
) -> Result<Option<Command>, String> {
    let (live, to) = (kb.bindings().live(slot), &planned.to);
    let goal = kb.applications().goal(&slot.service);
    let is_wanted = goal.is_some_and(|it| slot.instance < it.replicas)
        && kb.applications().completion(slot).is_none()
        && live.map(|(epoch, _)| epoch) == planned.source
        && live.is_none_or(|(_, it)| !kb.clusters().is_ready(it))
        && fencing::fence_wait(kb, slot, now_ms) == 0;
    let state = kb.applications().get(&slot.service.app());
    let Some((state, cluster)) = state.zip(kb.clusters().get(to)).filter(|_| is_wanted) else {
        return Err(format!("the instance no longer needs capacity in {to}"));
    };
    let mut view = View::around(kb, now_ms, slot, to);
    view.leave(slot, to);
    let reasons = view.refusals(slot, to, Reservation::New);
    if reasons.is_empty() {
        return Ok(Some(Command::Bind(Box::new(Bind {
            slot: slot.clone(),
            replaces: planned.source,
            cluster: to.clone(),
            session: cluster.session,
            generation: state.generation,
            decision: planned.decision.clone(),
        }))));
    }
    if let Some(reason) = reasons.iter().find(|it| !it.is_lack_of_room()) {
        return Err(format!("cluster {to} is no longer eligible: {reason}"));
    }
    let is_emptying = occupants(kb, to).into_iter().any(|it| is_leaving(kb, it));
    match is_emptying && now_ms.saturating_sub(planned.since_ms) < CLAIM_MS {
        true => Ok(None),
        false => Err(format!("no capacity became free in {to}")),
    }
}
