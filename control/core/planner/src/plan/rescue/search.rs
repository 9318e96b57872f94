//! Finds the tenants that leave for each slot, and their new clusters.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    name::{Atom, Name, Slot},
    placement::{Decision, Load, Lost, Reservation},
};
use control_state::{
    base::KnowledgeBase,
    bindings::{PlannedMove, migration::Reason},
    command::{Command, StartMigration},
    eligibility::View,
};

use super::{
    capacity::{Room, Shortage, Tenant},
    victims::{Departure, choose, has_turn, may_move, may_stop},
};
use crate::{
    placement::{self, Shortlist, Task},
    plan::{Inputs, widening::is_partitioned},
};

/// The attempts to move a tenant, per slot.
const SEARCHES: usize = 64;
/// The nodes tried per cluster: those that lack the least.
const NODES: usize = 16;

/// The state of a rescue, with the trials of the slots that it has helped so far.
pub(super) struct Search<'k> {
    view: View<'k>,
    state: (&'k KnowledgeBase, &'k Inputs, u64),
    rooms: BTreeMap<Name, Room>,
    moved: Vec<Slot>,
    /// Tenants for which no other cluster was found.
    immovable: BTreeSet<Slot>,
    /// Searches left for the present slot.
    searches: usize,
}

/// A way to make room for one slot.
pub(super) struct Clearance<'k> {
    /// With the victims' moves.
    view: View<'k>,
    node: Atom,
    decision: Decision,
    /// Each with the decision for its move; `None` if it stops.
    victims: Vec<(Tenant, Option<Decision>)>,
    /// The highest priority that is stopped, and the number of stops.
    harm: (Option<i32>, usize),
}

impl<'k> Search<'k> {
    pub(super) fn new(
        view: View<'k>,
        state: (&'k KnowledgeBase, &'k Inputs, u64),
        rooms: BTreeMap<Name, Room>,
    ) -> Self {
        Self {
            view,
            state,
            rooms,
            moved: Vec::new(),
            immovable: BTreeSet::new(),
            searches: 0,
        }
    }

    /// The first way that stops nothing, or else the least harmful one.
    pub(super) fn make_room(&mut self, slot: &Slot, clusters: &[Name]) -> Option<Clearance<'k>> {
        let mut best: Option<Clearance<'k>> = None;
        self.searches = SEARCHES;
        for cluster in clusters {
            let room = self.rooms.get(cluster)?;
            let room = room.for_service(self.state.0, &slot.service)?;
            let nodes = room.shortages(self.state.0, &slot.service);
            for (node, shortage) in nodes.into_iter().take(NODES) {
                let Some(found) = self.clear(slot, (cluster, &room), (node, shortage)) else {
                    continue;
                };
                if found.harm.1 == 0 {
                    return Some(found);
                }
                if best.as_ref().is_none_or(|best| found.harm < best.harm) {
                    best = Some(found);
                }
            }
        }
        best
    }

    /// Chooses victims for one node, and chooses again without each that turns out to have nowhere to go.
    fn clear(
        &mut self,
        slot: &Slot,
        (cluster, room): (&Name, &Room),
        (node, shortage): (Atom, Shortage),
    ) -> Option<Clearance<'k>> {
        let kb = self.state.0;
        let mut blocked: BTreeSet<&Slot> = BTreeSet::new();
        'choice: loop {
            let candidates = room.tenants.iter().filter_map(|tenant| {
                let can_move = self.searches > 0
                    && !blocked.contains(&tenant.slot)
                    && !self.immovable.contains(&tenant.slot);
                if can_move && may_move(kb, tenant, slot) {
                    return Some((Departure::Move, tenant));
                }
                let owner = kb.applications().get(&tenant.slot.service.app())?;
                let stop = (Departure::Stop(owner.spec.priority), tenant);
                may_stop(kb, tenant, &slot.service.app()).then_some(stop)
            });
            let chosen = choose((&node, shortage), candidates.collect())?;
            if chosen.is_empty() && !room.is_emptying {
                return None;
            }
            let mut view = self.view.clone();
            let mut victims: Vec<(Tenant, Option<Decision>)> = Vec::new();
            let mut harm = (None, 0);
            for (way, tenant) in chosen {
                if let Departure::Stop(priority) = way {
                    harm = (harm.0.max(Some(priority)), harm.1 + 1);
                    victims.push((tenant.clone(), None));
                    continue;
                }
                self.searches = self.searches.saturating_sub(1);
                let moving = victims.iter().filter(|(_, to)| to.is_some());
                let moving = self.moved.iter().chain(moving.map(|(it, _)| &it.slot));
                let has_turn = has_turn(self.state, &tenant.slot, moving);
                let found = has_turn.then(|| self.new_home(&view, tenant, cluster));
                let Some(decision) = found.flatten() else {
                    blocked.insert(&tenant.slot);
                    if victims.is_empty() {
                        self.immovable.insert(tenant.slot.clone());
                    }
                    continue 'choice;
                };
                view.move_to(&tenant.slot, &decision.cluster);
                victims.push((tenant.clone(), Some(decision)));
            }
            return Some(Clearance {
                decision: decide_for(&view, slot, cluster)?,
                view,
                node,
                victims,
                harm,
            });
        }
    }

    /// The best other cluster that has free capacity for a tenant.
    fn new_home(&self, view: &View<'_>, tenant: &Tenant, from: &Name) -> Option<Decision> {
        let (kb, inputs, _) = self.state;
        let (slot, app) = (&tenant.slot, tenant.slot.service.app());
        let mut others = kb
            .clusters()
            .keys()
            .filter(|it| *it != from && !kb.clusters().is_lost(it));
        if !others.any(|it| view.free(it).covers(tenant.load)) {
            return None;
        }
        let task = Task {
            movable: BTreeSet::from([slot.clone()]),
            avoid: BTreeMap::from([(slot.clone(), from.clone())]),
            ..Task::default()
        };
        let spec = &kb.applications().get(&app)?.spec;
        let answer = if is_partitioned(view, inputs, spec) {
            let free = BTreeSet::from([slot.service.clone()]);
            let scope = Shortlist::of(view, &app, spec.partition.as_ref(), &free)
                .scopes()
                .next()?;
            placement::place(&view.within(&scope), &app, &task)
        } else {
            placement::place(view, &app, &task)
        };
        let (_, _, mut decision) = answer.moves.into_iter().next()?;
        let why = "an instance that fits nowhere else needs the capacity there".to_owned();
        decision
            .others
            .insert(from.clone(), Lost::Refused(vec![why]));
        let refusals = view.refusals(slot, &decision.cluster, Reservation::New);
        refusals.is_empty().then_some(decision)
    }

    /// Books a clearance, and returns the slot's claim and the victims' commands.
    pub(super) fn commit(
        &mut self,
        slot: &Slot,
        found: Clearance<'k>,
    ) -> (PlannedMove, Vec<Command>) {
        let (kb, to) = (self.state.0, found.decision.cluster.clone());
        self.view = found.view;
        self.view.place(slot, &to);
        let needs = kb
            .applications()
            .goal(&slot.service)
            .map(|it| Load::of(&it.requests));
        if let Some(room) = self.rooms.get_mut(&to) {
            let victims: Vec<&Tenant> = found.victims.iter().map(|(it, _)| it).collect();
            room.exchange(&victims, &found.node, needs.unwrap_or_default());
        }
        let mut commands = Vec::new();
        for (tenant, decision) in found.victims {
            let Some(decision) = decision else {
                commands.push(Command::Preempt {
                    slot: tenant.slot,
                    epoch: tenant.epoch,
                    by: slot.clone(),
                });
                continue;
            };
            if let Some(room) = self.rooms.get_mut(&decision.cluster) {
                room.reserve(tenant.load);
            }
            self.moved.push(tenant.slot.clone());
            let state = kb.applications().get(&tenant.slot.service.app());
            commands.push(Command::StartMigration(Box::new(StartMigration {
                source: tenant.epoch,
                to: decision.cluster.clone(),
                session: kb
                    .clusters()
                    .get(&decision.cluster)
                    .map_or(0, |it| it.session),
                generation: state.map_or(0, |it| it.generation),
                stops_first: false,
                reason: Reason::MakeRoom,
                decision: Some(decision),
                slot: tenant.slot,
            })));
        }
        let claim = PlannedMove {
            source: kb.bindings().live(slot).map(|(epoch, _)| epoch),
            to,
            reason: Reason::MakeRoom,
            decision: found.decision,
            since_ms: 0,
        };
        (claim, commands)
    }
}

/// The decision for a slot in a cluster that will have the room; `None` if anything else keeps it out.
fn decide_for(view: &View<'_>, slot: &Slot, cluster: &Name) -> Option<Decision> {
    let task = Task {
        pending: BTreeSet::from([slot.clone()]),
        ..Task::default()
    };
    let view = view.with_room_for(slot, cluster);
    let answer = placement::place(&view, &slot.service.app(), &task);
    let (_, mut decision) = answer.binds.into_iter().next()?;
    // The other clusters were not compared.
    decision.others.clear();
    Some(decision)
}
