//! Turns one application's placement into commands. Moves decided together are planned, checked and executed together.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    name::{AppName, Name, ServiceName, Slot},
    placement::{Decision, Reservation},
};
use control_state::{
    applications::AppState,
    base::KnowledgeBase,
    bindings::{
        PlannedMove,
        migration::{Reason, State},
    },
    command::{Bind, Command, PlanMoves, StartMigration},
    eligibility::View,
    pace::{Pace, Way},
    query::{data, fencing, slots},
};

use super::{
    Inputs, company, evictions, pending_pods, updates,
    wants::{PlacementNeeds, are_joined, drained_since},
};
use crate::placement::{self, Answer, DataMove, Task};

/// The limit on concurrent moves of latency-joined slots, regardless of the budget.
const JOINED: usize = 16;

pub(super) fn place_application(
    view: &mut View<'_>,
    (kb, inputs): (&KnowledgeBase, &Inputs),
    (app, state): (&AppName, &AppState),
    mut wants: PlacementNeeds,
) -> Vec<Command> {
    if let Some((slot, reason)) = failed(kb, app, &wants) {
        return vec![Command::DropMoves { slot, reason }];
    }
    let mut orders = CommandBuilder {
        view,
        kb,
        state,
        budget: inputs.moves.saturating_sub(wants.moving.len()),
        going: wants.moving.iter().cloned().collect(),
        paces: BTreeMap::new(),
        commands: Vec::new(),
    };
    wants
        .task
        .pending
        .retain(|slot| !orders.bind_in_drained_home(slot));
    let evicted = evictions::split(orders.view, kb, &mut wants, orders.budget);
    let FeasiblePlan {
        answer, is_group, ..
    } = orders.decide(app, &wants);
    let now_ms = orders.view.now_ms();
    let bound: BTreeSet<&Slot> = answer.binds.iter().map(|(slot, _)| slot).collect();
    let mut unplaced = wants
        .task
        .pending
        .iter()
        .filter(|slot| !bound.contains(slot));
    let undo = |slot| {
        updates::give_way(kb, slot, now_ms).filter(|_| !pending_pods::is_due(orders.view, slot))
    };
    if let Some(undo) = unplaced.find_map(undo) {
        orders.commands.push(undo);
        return orders.commands;
    }
    if is_group {
        orders.plan(app, &answer);
    }
    for (slot, decision) in answer.binds {
        orders.bind(slot, decision, is_group);
    }
    let mut moves: Vec<Move> = answer
        .moves
        .into_iter()
        .map(|(slot, reason, decision)| Move {
            to: decision.cluster.clone(),
            decision: Some(decision),
            slot,
            reason,
            is_planned: is_group,
            way: None,
            is_pending: false,
        })
        .collect();
    let planned = kb.bindings().planned(app);
    let planned = planned.filter(|(slot, _)| wants.planned.contains(slot));
    moves.extend(planned.map(|(slot, planned)| Move {
        slot: slot.clone(),
        reason: planned.reason,
        to: planned.to.clone(),
        decision: Some(planned.decision.clone()),
        is_planned: true,
        way: None,
        is_pending: false,
    }));
    let evicted = evicted.into_iter();
    moves.extend(evicted.map(|(slot, to)| Move::unplanned(slot, Reason::Constraint, to)));
    let has_planned = !wants.planned.is_empty();
    let obstacle = orders.begin(moves);
    if let Some((slot, reason)) = obstacle
        && has_planned
        && orders.going.is_empty()
    {
        orders.commands.push(Command::DropMoves { slot, reason });
        return orders.commands;
    }
    for slot in wants.outdated {
        orders.update(slot);
    }
    if orders.commands.is_empty() {
        wants.piled.into_iter().for_each(|slot| orders.spread(slot));
    }
    // Data moves last, and one group at a time: its callers may come to it for less.
    if orders.commands.is_empty() {
        orders.commands.extend(
            wants
                .with_data
                .iter()
                .find_map(|it| DataMove::best(orders.view, it)?.command(it)),
        );
    }
    orders.commands
}

/// The reason to drop the planned moves, if any, with one of their slots.
fn failed(kb: &KnowledgeBase, app: &AppName, wants: &PlacementNeeds) -> Option<(Slot, String)> {
    let (slot, first) = kb.bindings().planned(app).next()?;
    let since_ms = first.since_ms;
    let came_back = kb
        .bindings()
        .migrations()
        .range(app.service(&Name::least()).slot(0)..);
    let came_back = came_back
        .take_while(|(slot, _)| slot.service.is_of(app))
        .find(|(_, it)| it.state == State::RolledBack && it.state_since_ms >= since_ms);
    if let Some((other, _)) = came_back {
        return Some((slot.clone(), format!("the move of {other} was rolled back")));
    }
    let lossy = kb.bindings().planned(app).find_map(|(slot, it)| {
        let data = data::data_at_stake(kb, (slot, it.source?), it.reason)?;
        Some((slot.clone(), data.to_string()))
    });
    if lossy.is_some() {
        return lossy;
    }
    let mut planned = kb.bindings().planned(app).map(|(slot, _)| slot);
    let gone = planned.find(|slot| !wants.planned.contains(slot))?;
    Some((
        gone.clone(),
        "the instance no longer runs in its original cluster".to_owned(),
    ))
}

/// The executable part of a search result.
#[derive(Default)]
struct FeasiblePlan {
    answer: Answer,
    /// Whether it takes more than a step, or passes only as a whole.
    is_group: bool,
    /// Whether some of what was decided cannot be carried out.
    is_pruned: bool,
}

impl FeasiblePlan {
    /// Counts the pending slots placed and the misplaced slots moved.
    fn helped(&self) -> usize {
        let moves = self.answer.moves.iter();
        let must = moves.filter(|(_, reason, _)| *reason == Reason::Constraint);
        self.answer.binds.len() + must.count()
    }
}

/// Keeps only moves that can run in sequence within capacity and that meet every constraint once all are done.
fn feasible(view: &View<'_>, answer: &mut Answer) {
    loop {
        let binds = answer.binds.iter().map(|(slot, it)| (slot, it));
        let moves = answer.moves.iter().map(|(slot, _, it)| (slot, it));
        let mut left: BTreeSet<&Slot> = BTreeSet::new();
        let mut end = view.clone();
        for (slot, decision) in binds.chain(moves) {
            end.move_to(slot, &decision.cluster);
            left.insert(slot);
        }
        let mut stuck = BTreeSet::new();
        while !left.is_empty() {
            let may = |slot: &&&Slot| end.obstacles(slot, Reservation::New).is_empty();
            let begun: BTreeSet<&Slot> = left.iter().filter(may).copied().collect();
            left.retain(|slot| !begun.contains(slot));
            for slot in &begun {
                if let Some(from) = view.at(slot) {
                    end.leave(slot, from);
                }
            }
            // A pending slot does not wait for a move; it is reconsidered when there is room.
            let binds = answer.binds.iter().map(|(slot, _)| slot);
            stuck.extend(binds.filter(|slot| left.contains(slot)).cloned());
            if begun.is_empty() {
                stuck.extend(left.iter().copied().cloned());
            }
            if !stuck.is_empty() {
                break;
            }
        }
        if stuck.is_empty() {
            return;
        }
        answer.binds.retain(|(slot, _)| !stuck.contains(slot));
        answer.moves.retain(|(slot, ..)| !stuck.contains(slot));
    }
}

/// A slot that is to begin its move.
struct Move {
    slot: Slot,
    reason: Reason,
    to: Name,
    decision: Option<Decision>,
    /// Whether it counts as being there already.
    is_planned: bool,
    /// `None`: as its service's pace allows.
    way: Option<Way>,
    /// Whether its cluster is known to lack only the room, for which its pod waits.
    is_pending: bool,
}

impl Move {
    /// A move that needed no search.
    fn unplanned(slot: Slot, reason: Reason, to: Name) -> Self {
        Self {
            slot,
            reason,
            to,
            decision: None,
            is_planned: false,
            way: None,
            is_pending: false,
        }
    }
}

/// Collects the commands for one application.
struct CommandBuilder<'o, 'v> {
    view: &'o mut View<'v>,
    kb: &'o KnowledgeBase,
    state: &'o AppState,
    /// The number of further migrations that may start.
    budget: usize,
    /// Migrating slots.
    going: BTreeSet<Slot>,
    paces: BTreeMap<ServiceName, Pace<'o>>,
    commands: Vec<Command>,
}

impl<'o> CommandBuilder<'o, '_> {
    fn pace(&mut self, service: &ServiceName) -> &mut Pace<'o> {
        let (kb, now_ms) = (self.kb, self.view.now_ms());
        let pace = self.paces.entry(service.clone());
        pace.or_insert_with(|| Pace::of(kb, service, now_ms))
    }

    /// Binds a slot whose data is in a drained cluster or node, which the search never chooses. Returns true for such a slot.
    fn bind_in_drained_home(&mut self, slot: &Slot) -> bool {
        let home = data::data_of(self.kb, slot).map(|it| &it.cluster);
        let is_drained = |home: &&Name| {
            drained_since(self.kb, home).is_some()
                || data::is_tied_to_drained_node(self.kb, slot, home)
        };
        let Some(home) = home.filter(is_drained) else {
            return false;
        };
        let decision = Decision::without_search(home.clone());
        self.bind(slot.clone(), decision, false);
        true
    }

    /// Starts to replace an outdated slot, if it has its turn and a place.
    fn update(&mut self, slot: Slot) {
        if self.going.contains(&slot) || !self.has_turn(&slot, Reason::Update) {
            return;
        }
        let pace = self.pace(&slot.service).clone();
        let target = updates::target(self.view, self.kb, &pace, &slot).ok();
        // A move that ends frees room.
        if let Some(target) = target.filter(|it| !it.is_last_resort || self.going.is_empty()) {
            self.begin(vec![Move {
                way: Some(target.way),
                is_pending: target.is_pending,
                ..Move::unplanned(slot, Reason::Update, target.cluster)
            }]);
        }
    }

    /// Starts to replace a slot within its cluster, if that takes nothing from its service.
    fn spread(&mut self, slot: Slot) {
        let here = self
            .kb
            .bindings()
            .live(&slot)
            .map(|(_, it)| it.cluster.clone());
        if let Some(to) = here.filter(|_| self.pace(&slot.service).way(&slot) == Ok(Way::Surge)) {
            self.begin(vec![Move::unplanned(slot, Reason::Spread, to)]);
        }
    }

    fn decide(&self, app: &AppName, wants: &PlacementNeeds) -> FeasiblePlan {
        let task = &wants.task;
        let slots = [&task.pending, &task.movable, &task.resting, &task.settled];
        if slots.iter().all(|it| it.is_empty()) {
            return FeasiblePlan::default();
        }
        let mut found = self.find(app, task);
        if wants.is_planned {
            // Nothing more is planned before that is done.
            found.is_group = false;
            return found;
        }
        let is_stuck = !found.answer.unplaced.is_empty() || found.answer.misplaced > 0;
        if is_stuck && !wants.neighbours.is_empty() {
            // Somewhere else there may be room for all that must be near each other.
            let mut wider = task.clone();
            wider.movable.extend(wants.neighbours.iter().cloned());
            let other = self.find(app, &wider);
            if other.helped() > found.helped() {
                found = other;
            }
        }
        if !found.is_pruned || found.helped() > 0 {
            return found;
        }
        // If the group cannot move together, try its slots one by one.
        let leaving = task.movable.iter().chain(&task.settled);
        let leaving = leaving.filter(|slot| task.must_leave(self.view, slot));
        let alone = task.pending.iter().chain(leaving).take(JOINED).map(|slot| {
            let only = |all: &BTreeSet<Slot>| all.get(slot).cloned().into_iter().collect();
            let avoid = task.avoid.get_key_value(slot);
            Task {
                pending: only(&task.pending),
                movable: only(&task.movable),
                resting: BTreeSet::new(),
                settled: only(&task.settled),
                avoid: avoid
                    .map(|(slot, it)| (slot.clone(), it.clone()))
                    .into_iter()
                    .collect(),
            }
        });
        let mut alone = alone.map(|task| self.find(app, &task));
        alone.find(|it| it.helped() > 0).unwrap_or(found)
    }

    fn find(&self, app: &AppName, task: &Task) -> FeasiblePlan {
        let mut answer = placement::place(self.view, app, task);
        // Planned moves would be dropped by the next pass, which sees the real room.
        let mut sites = self.view.grounds().clusters.values();
        let is_group = !self.begins_alone(&answer) && !sites.any(|it| it.takes_pending_pods);
        let count = |answer: &Answer| answer.binds.len() + answer.moves.len();
        let decided = count(&answer);
        if is_group {
            feasible(self.view, &mut answer);
        }
        FeasiblePlan {
            is_pruned: count(&answer) < decided,
            answer,
            is_group,
        }
    }

    /// Whether all steps can start at once and independently.
    fn begins_alone(&self, answer: &Answer) -> bool {
        let mut view = self.view.clone();
        let binds = answer.binds.iter().map(|(slot, it)| (slot, it));
        let moves = answer.moves.iter().map(|(slot, _, it)| (slot, it));
        let mut all = binds.chain(moves);
        answer.moves.len() <= self.budget
            && all.all(|(slot, decision)| {
                let to = &decision.cluster;
                let may = view.refusals(slot, to, Reservation::New).is_empty();
                view.move_to(slot, to);
                may
            })
    }

    /// Plans everything that was decided; from then on each counts as being where it goes.
    fn plan(&mut self, app: &AppName, answer: &Answer) {
        let planned = |slot: &Slot, reason: Reason, decision: &Decision| {
            let planned = PlannedMove {
                source: self.kb.bindings().live(slot).map(|(epoch, _)| epoch),
                to: decision.cluster.clone(),
                reason,
                decision: decision.clone(),
                since_ms: 0,
            };
            (slot.clone(), planned)
        };
        let binds = answer.binds.iter();
        let binds = binds.map(|(slot, it)| planned(slot, Reason::NotReady, it));
        let moves = answer.moves.iter();
        let moves = moves.map(|(slot, reason, it)| planned(slot, *reason, it));
        let moves: BTreeMap<_, _> = binds.chain(moves).collect();
        if moves.is_empty() {
            return;
        }
        for (slot, planned) in &moves {
            self.view.move_to(slot, &planned.to);
        }
        self.commands.push(Command::PlanMoves(Box::new(PlanMoves {
            application: app.clone(),
            generation: self.state.generation,
            moves,
        })));
    }

    /// The reasons why a slot cannot go to a cluster now. If there are none, the view places it there.
    fn obstacles(
        &mut self,
        (slot, to): (&Slot, &Name),
        held: Reservation,
        is_planned: bool,
    ) -> String {
        let obstacles = match is_planned {
            true => self.view.obstacles(slot, held),
            false => self.view.refusals(slot, to, held),
        };
        // The source keeps its reservation until it is known to be gone.
        if obstacles.is_empty() && !is_planned {
            self.view.move_to(slot, to);
        }
        let obstacles: Vec<String> = obstacles.iter().map(ToString::to_string).collect();
        obstacles.join("; ")
    }

    fn session(&self, cluster: &Name) -> u64 {
        let cluster = self.kb.clusters().get(cluster);
        cluster.map_or(0, |cluster| cluster.session)
    }

    fn bind(&mut self, slot: Slot, decision: Decision, is_planned: bool) {
        let to = decision.cluster.clone();
        // A bind that needs a move to free capacity waits; the Knowledge Base would refuse it.
        if !self
            .obstacles((&slot, &to), Reservation::New, is_planned)
            .is_empty()
        {
            return;
        }
        let live = self.kb.bindings().live(&slot);
        if let Some((source, _)) = live
            && fencing::fence_wait(self.kb, &slot, self.view.now_ms()) > 0
        {
            self.start(
                (source, slot),
                (Reason::NotReady, to),
                Some(decision),
                Way::StopFirst,
            );
            return;
        }
        self.commands.push(Command::Bind(Box::new(Bind {
            replaces: live.map(|(epoch, _)| epoch),
            session: self.session(&to),
            cluster: to,
            generation: self.state.generation,
            decision,
            slot,
        })));
    }

    fn start(
        &mut self,
        (source, slot): (u64, Slot),
        (reason, to): (Reason, Name),
        decision: Option<Decision>,
        way: Way,
    ) {
        let stops_first = way == Way::StopFirst;
        self.commands
            .push(Command::StartMigration(Box::new(StartMigration {
                source,
                session: self.session(&to),
                generation: self.state.generation,
                stops_first,
                reason,
                decision,
                slot,
                to,
            })));
    }

    /// Starts moves up to the budget. Returns the obstacle of one that could not start.
    fn begin(&mut self, moves: Vec<Move>) -> Option<(Slot, String)> {
        let mut left = moves;
        loop {
            let mut obstacle = None;
            let mut waiting = Vec::new();
            let count = left.len();
            for it in left {
                let kb = self.kb;
                let Some((source, _)) = kb
                    .bindings()
                    .live(&it.slot)
                    .filter(|_| self.has_turn(&it.slot, it.reason))
                else {
                    waiting.push(it);
                    continue;
                };
                let way = match it
                    .way
                    .map_or_else(|| self.pace(&it.slot.service).way(&it.slot), Ok)
                {
                    Ok(way) => way,
                    Err(hold) => {
                        obstacle.get_or_insert((it.slot.clone(), hold.to_string()));
                        waiting.push(it);
                        continue;
                    }
                };
                let is_in_place = way == Way::StopFirst && slots::frees_room(kb, &it.slot, &it.to);
                let held = match it.is_pending || is_in_place {
                    true => Reservation::Already,
                    false => slots::held_by_move(kb, &it.slot, &it.to),
                };
                let reason = self.obstacles((&it.slot, &it.to), held, it.is_planned);
                if !reason.is_empty() {
                    obstacle.get_or_insert((it.slot.clone(), reason));
                    waiting.push(it);
                    continue;
                }
                self.budget = self.budget.saturating_sub(1);
                self.going.insert(it.slot.clone());
                self.pace(&it.slot.service).take(&it.slot, way);
                self.start((source, it.slot), (it.reason, it.to), it.decision, way);
            }
            if waiting.len() == count || waiting.is_empty() {
                return obstacle;
            }
            left = waiting;
        }
    }

    /// True if a slot may start moving now. Latency-joined slots move together, and so do replicas behind `closest`.
    fn has_turn(&mut self, slot: &Slot, reason: Reason) -> bool {
        if self.pace(&slot.service).is_explicit() {
            return true;
        }
        let is_joined = |other: &Slot| {
            are_joined(&self.state.spec, &slot.service, &other.service)
                || other.service == slot.service
                    && company::moves_at_once(self.kb, &slot.service, reason)
        };
        self.budget > 0 || self.going.len() < JOINED && self.going.iter().any(is_joined)
    }
}
