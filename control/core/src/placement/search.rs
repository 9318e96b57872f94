//! The search: greedy from several starts, then descent by single moves; the best of them wins.
//!
//! A service seldom gains by leaving its neighbours, so descent alone sticks in a local minimum. Hence several starts:
//! callers first, callees first, and everything in one cluster. Steps are bounded and ties go to the smaller name, so
//! the result is a function of the view.
//!
//! The search works on numbers ([`Layout`]) and converts the result back to names.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{
    Decision, FEW, Lost, Reservation, Verdict, View,
    breaks::Origin,
    layout::{Layout, UnplacedSlot},
    problem::{Fit, Problem, SlotNumber},
};
use crate::{
    command::Reason,
    feature::Feature,
    name::{AppName, Name, Slot},
};

/// The cost of a move (start-up, two copies for a while): a typical vCPU for three minutes, micro-EUR.
const MOVE_UEUR: u64 = 2_000;
/// The minimum gain of a move, relative to the current cost of the moved slots.
const GAIN_PERCENT: u64 = 10;
/// The limit on all-in-one-cluster starts; the cheapest clusters are tried.
const STARTS: usize = 16;
/// The budget of slot-cluster pairs for one pass of all such starts. A start makes several passes, and takes 0.1 s for
/// 100 slots and 250 clusters.
const LOOKS: usize = 1 << 16;

/// The slots to place, and those that may move.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Task {
    /// Slots that are to be bound.
    pub pending: BTreeSet<Slot>,
    /// Bound slots that may move.
    pub movable: BTreeSet<Slot>,
    /// Bound slots that move only where they may not stay.
    pub settled: BTreeSet<Slot>,
    /// Clusters that a slot must not go to, or stay in.
    pub avoid: BTreeMap<Slot, Name>,
}

impl Task {
    /// True if a bound slot may not stay in its cluster.
    pub(crate) fn must_leave(&self, view: &View<'_>, slot: &Slot) -> bool {
        self.avoid.contains_key(slot) || !view.fits_where_it_is(slot)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// Pending slots, each with its decision; in the order in which they should be bound.
    pub binds: Vec<(Slot, Decision)>,
    /// Slots to move, each with its decision; callers first.
    pub moves: Vec<(Slot, Reason, Decision)>,
    /// Pending slots that no cluster may take.
    pub unplaced: BTreeSet<Slot>,
    /// The number of other slots that violate a constraint and stay.
    pub misplaced: usize,
}

/// A [`Task`] by numbers.
struct NumberedTask {
    pending: BTreeSet<SlotNumber>,
    /// Each with the cluster in which it is bound.
    movable: BTreeMap<SlotNumber, Option<usize>>,
    avoid: BTreeMap<SlotNumber, usize>,
}

impl NumberedTask {
    /// Ignores slots that the application does not have. A bound slot that its volumes allow nowhere else is not
    /// movable, even if it should leave, so the others are placed around it.
    fn of(task: &Task, problem: &Problem<'_>) -> Self {
        let view = problem.view;
        let evicted = task.settled.iter();
        let evicted = evicted.filter(|slot| !view.fits_where_it_is(slot));
        let movable = task.movable.iter().chain(evicted).filter_map(|slot| {
            let number = problem.number(slot)?;
            let bound = view.bound(slot).and_then(|name| problem.cluster(name));
            let has_other = |homes: &[usize]| homes.iter().any(|home| Some(*home) != bound);
            let may_move = problem.homes(number).is_none_or(has_other);
            may_move.then_some((number, bound))
        });
        let avoid = task.avoid.iter();
        let pending = task.pending.iter();
        Self {
            pending: pending.filter_map(|slot| problem.number(slot)).collect(),
            movable: movable.collect(),
            avoid: avoid
                .filter_map(|(slot, name)| Some((problem.number(slot)?, problem.cluster(name)?)))
                .collect(),
        }
    }

    /// The cuts of an unplaced slot in a cluster, then its cost there, including its links and any move.
    fn cost(&self, loose: &UnplacedSlot<'_>, slot: SlotNumber, cluster: usize) -> (u32, u64) {
        let bound = self.movable.get(&slot);
        let moving = bound.is_some_and(|bound| *bound != Some(cluster));
        let parts = loose.parts(cluster).total();
        let cost = parts.saturating_add(if moving { MOVE_UEUR } else { 0 });
        (self.cuts(loose.layout, slot, cluster), cost)
    }

    /// [`Layout::cuts`], but none where the slot is bound: they choose its target, and never make it move.
    fn cuts(&self, layout: &Layout<'_>, slot: SlotNumber, cluster: usize) -> u32 {
        match layout.cuts(slot, cluster) {
            cuts @ 1.. if self.held(slot, cluster) == Reservation::New => cuts,
            _ => 0,
        }
    }

    fn held(&self, slot: SlotNumber, cluster: usize) -> Reservation {
        match self.movable.get(&slot) {
            Some(bound) if *bound == Some(cluster) => Reservation::Already,
            _ => Reservation::New,
        }
    }

    /// Callers before the called, by links from the services that nobody calls; ties by name.
    fn order(&self, problem: &Problem<'_>) -> Vec<SlotNumber> {
        let mut depth = vec![0_usize; problem.services.len()];
        // A graph with a cycle has no order: the bound on the passes gives it one.
        for _ in 0..depth.len() {
            for link in &problem.links {
                depth[link.to] = depth[link.to].max(depth[link.from] + 1);
            }
        }
        let slots = self.pending.iter().chain(self.movable.keys());
        let mut order: Vec<SlotNumber> = slots.copied().collect();
        order.sort_by_key(|slot| (depth[slot.service], *slot));
        order
    }
}

/// The result of one start: a layout with as many slots placed as possible.
struct TrialLayout<'p> {
    layout: Layout<'p>,
    unplaced: BTreeSet<SlotNumber>,
    misplaced: usize,
    cuts: u32,
    moves: u64,
    objective: u64,
}

impl TrialLayout<'_> {
    /// The smaller the better. A service without any instance is worse than any number of missing replicas.
    fn rank(&self) -> (usize, usize, u32, u64) {
        let services = self.unplaced.iter().map(|slot| slot.service);
        let absent = services.filter(|service| self.layout.spread(*service).is_empty());
        let broken = match self.layout.problem.view.kb.supports(Feature::LinkPolicies) {
            true => absent.collect::<BTreeSet<_>>().len() + self.misplaced,
            false => 0,
        };
        let moving = self.moves.saturating_mul(MOVE_UEUR);
        let stuck = self.unplaced.len() + self.misplaced;
        (
            broken,
            stuck,
            self.cuts,
            self.objective.saturating_add(moving),
        )
    }
}

/// Finds where the slots of `app` should be.
#[must_use]
pub fn place(view: &View<'_>, app: &AppName, task: &Task) -> Answer {
    let mut now = view.clone();
    for slot in &task.pending {
        now.forget(slot);
    }
    let problem = Problem::of(&now, app);
    let numbered = NumberedTask::of(task, &problem);
    let is_misplaced = |slot: &SlotNumber| task.must_leave(&now, &problem.slot(*slot));
    let movable = numbered.movable.iter();
    let misplaced = movable.filter(|(slot, _)| is_misplaced(slot));
    let must = NumberedTask {
        pending: numbered.pending.clone(),
        movable: misplaced.map(|(slot, bound)| (*slot, *bound)).collect(),
        avoid: numbered.avoid.clone(),
    };
    let start = problem.layout();
    // First place only pending and misplaced slots, so that nothing else moves if possible.
    let stay = search(&start, &must);
    let chosen = if numbered.movable.len() == must.movable.len() {
        stay
    } else {
        let go = search(&start, &numbered);
        if worth_it(&numbered, &stay, &go) {
            go
        } else {
            stay
        }
    };
    answer(&problem, task, &numbered, &chosen)
}

/// Whether the moves of `go` gain enough over `stay`, or are needed.
fn worth_it(task: &NumberedTask, stay: &TrialLayout<'_>, go: &TrialLayout<'_>) -> bool {
    let [stuck, left] = [stay, go].map(|it| it.unplaced.len() + misplaced(&it.layout, task));
    if left != stuck {
        return left < stuck;
    }
    if go.cuts > stay.cuts {
        return false;
    }
    let moved = task.movable.keys();
    let moved = moved.filter(|slot| go.layout.at(**slot) != stay.layout.at(**slot));
    let moved: Vec<SlotNumber> = moved.copied().collect();
    let counted = moved
        .iter()
        .map(|slot| stay.layout.parts(*slot).total())
        .fold(0, u64::saturating_add);
    let needed = (counted / 100)
        .saturating_mul(GAIN_PERCENT)
        .saturating_add((moved.len() as u64).saturating_mul(MOVE_UEUR));
    !moved.is_empty() && stay.objective.saturating_sub(go.objective) >= needed.max(1)
}

/// Counts the slots that violate a constraint.
fn misplaced(layout: &Layout<'_>, task: &NumberedTask) -> usize {
    let mut layout = layout.clone();
    let slots = task.pending.iter().chain(task.movable.keys());
    let is_misplaced = |slot: &&SlotNumber| {
        let Some(cluster) = layout.unplace(**slot) else {
            return false;
        };
        let may = layout.may_go(**slot, cluster, task);
        layout.place(**slot, cluster);
        !may
    };
    slots.filter(is_misplaced).count()
}

fn search<'p>(start: &Layout<'p>, task: &NumberedTask) -> TrialLayout<'p> {
    let problem = start.problem;
    let mut down = task.order(problem);
    let mut up: Vec<SlotNumber> = down.iter().rev().copied().collect();
    // Slots that their volumes restrict go first, before others take their room or settle too far away.
    for order in [&mut down, &mut up] {
        order.sort_by_key(|slot| problem.homes(*slot).is_none());
    }
    let clusters = gathering(problem, &down).into_iter();
    let mut starts: Vec<(&[SlotNumber], Option<usize>)> = vec![(&down, None), (&up, None)];
    starts.extend(clusters.map(|cluster| (down.as_slice(), Some(cluster))));
    let mut best = keep(start, task, &down);
    for (order, prefer) in starts {
        let found = attempt(start, task, (order, prefer));
        if found.rank() < best.rank() {
            best = found;
        }
    }
    best
}

/// The clusters for the all-in-one-cluster starts.
fn gathering(problem: &Problem<'_>, slots: &[SlotNumber]) -> Vec<usize> {
    let services: BTreeSet<usize> = slots.iter().map(|slot| slot.service).collect();
    // A cluster that admits none of the slots would only repeat the first start.
    let is_place = |cluster: &usize| {
        let mut services = services.iter();
        services.any(|service| problem.fit(*service, *cluster) > Fit::Wrong)
    };
    let clusters = problem.sites.len();
    let count = LOOKS / (slots.len() * clusters).max(1);
    let mut places: Vec<usize> = (0..clusters).filter(is_place).collect();
    let alone = |cluster: &usize| {
        let services = services.iter();
        let each = services.map(|it| problem.services[*it].alone[*cluster].total());
        each.fold(0, u64::saturating_add)
    };
    places.sort_by_cached_key(|cluster| (alone(cluster), *cluster));
    places.truncate(count.clamp(1, STARTS));
    places.sort_unstable();
    places
}

/// The start that moves nothing but what must: pending slots are placed, then all may improve.
fn keep<'p>(start: &Layout<'p>, task: &NumberedTask, order: &[SlotNumber]) -> TrialLayout<'p> {
    let mut layout = start.clone();
    let mut unplaced = BTreeSet::new();
    let pending = order.iter().filter(|slot| task.pending.contains(slot));
    for slot in pending {
        match layout.best(*slot, task, None) {
            Some(cluster) => layout.place(*slot, cluster),
            None => _ = unplaced.insert(*slot),
        }
    }
    finish(layout, task, (order, unplaced))
}

/// Places all from nothing, in order; a slot for which nothing is left goes first in the next round.
fn attempt<'p>(
    start: &Layout<'p>,
    task: &NumberedTask,
    (order, prefer): (&[SlotNumber], Option<usize>),
) -> TrialLayout<'p> {
    let mut order = order.to_vec();
    for _ in 0..=order.len().min(8) {
        let mut tried = start.clone();
        for slot in &order {
            tried.unplace(*slot);
        }
        let mut unplaced = BTreeSet::new();
        for slot in &order {
            match tried.best(*slot, task, prefer) {
                Some(cluster) => tried.place(*slot, cluster),
                None => _ = unplaced.insert(*slot),
            }
        }
        let stuck = order.iter().position(|slot| unplaced.contains(slot));
        match stuck {
            Some(i) if i > 0 => order[..=i].rotate_right(1),
            _ => {
                restore(&mut tried, task, &mut unplaced);
                return finish(tried, task, (&order, unplaced));
            }
        }
    }
    keep(start, task, &order)
}

/// A bound slot that found no other place stays where it is.
fn restore(layout: &mut Layout<'_>, task: &NumberedTask, unplaced: &mut BTreeSet<SlotNumber>) {
    unplaced.retain(|slot| {
        let bound = task.movable.get(slot).copied().flatten();
        if let Some(cluster) = bound {
            layout.place(*slot, cluster);
        }
        bound.is_none()
    });
}

fn finish<'p>(
    mut layout: Layout<'p>,
    task: &NumberedTask,
    (order, mut unplaced): (&[SlotNumber], BTreeSet<SlotNumber>),
) -> TrialLayout<'p> {
    // Each pass looks at every slot once; single moves seldom need more than a few passes.
    for _ in 0..8 {
        let mut better = false;
        for slot in order.iter().copied() {
            let before = layout.unplace(slot);
            let best = layout.best(slot, task, None);
            if let Some(same) = best.filter(|_| best == before) {
                layout.place(slot, same);
                continue;
            }
            // It stays where that is allowed and no dearer than the best.
            let best = best.filter(|best| {
                let loose = layout.loose(slot);
                let cost = |cluster| task.cost(&loose, slot, cluster);
                let before = before.filter(|before| layout.may_go(slot, *before, task));
                before.is_none_or(|before| cost(*best) < cost(before))
            });
            match (best, before) {
                (Some(cluster), _) => {
                    layout.place(slot, cluster);
                    unplaced.remove(&slot);
                    better = true;
                }
                (None, Some(cluster)) => layout.place(slot, cluster),
                (None, None) => {}
            }
        }
        if !better {
            break;
        }
    }
    let moves = task.movable.iter();
    let moves = moves.filter(|(slot, bound)| layout.at(**slot) != **bound);
    let cuts = |slot: &SlotNumber| Some(task.cuts(&layout, *slot, layout.at(*slot)?));
    TrialLayout {
        cuts: order.iter().filter_map(cuts).sum(),
        moves: moves.count() as u64,
        objective: layout.objective(),
        misplaced: misplaced(&layout, task),
        layout,
        unplaced,
    }
}

fn answer(
    problem: &Problem<'_>,
    task: &Task,
    numbered: &NumberedTask,
    chosen: &TrialLayout<'_>,
) -> Answer {
    let now = problem.view;
    let layout = &chosen.layout;
    let lower_bound = layout.lower_bound();
    let unknown = task.pending.iter();
    let unknown = unknown.filter(|slot| problem.number(slot).is_none());
    let unplaced = chosen.unplaced.iter().map(|slot| problem.slot(*slot));
    let mut answer = Answer {
        unplaced: unplaced.chain(unknown.cloned()).collect(),
        misplaced: misplaced(layout, numbered),
        ..Answer::default()
    };
    let order = numbered.order(problem);
    let (mut scratch, mut named) = (layout.clone(), now.clone());
    for slot in &order {
        named.unplace(&problem.slot(*slot));
    }
    for slot in &order {
        if let Some(cluster) = layout.at(*slot) {
            named.place(&problem.slot(*slot), problem.name(cluster));
        }
    }
    for number in order.into_iter().take_while(|_| !now.is_interrupted()) {
        let Some(cluster) = layout.at(number).map(|at| problem.name(at)) else {
            continue;
        };
        let slot = problem.slot(number);
        let mut decide = || {
            let mut others = others(&mut scratch, &mut named, number, &slot);
            if let Some(left) = task.avoid.get(&slot) {
                let why = match task.pending.contains(&slot) {
                    true => "it is lost, or did not become ready, there",
                    false => "its node there is drained, and no other takes it",
                };
                others.insert(left.clone(), Lost::Refused(vec![why.to_owned()]));
            }
            Decision {
                cluster: cluster.clone(),
                parts: layout.parts(number),
                others,
                objective: chosen.objective,
                lower_bound,
                grounds: None,
            }
        };
        if task.pending.contains(&slot) {
            answer.binds.push((slot.clone(), decide()));
        } else if now.at(&slot) != Some(cluster) {
            let reason = if task.must_leave(now, &slot) {
                Reason::Constraint
            } else {
                Reason::Goal
            };
            answer.moves.push((slot.clone(), reason, decide()));
        }
    }
    answer.binds = in_turn(&mut now.clone(), answer.binds);
    answer
}

/// The reasons why other clusters lost; of many, only the runners-up. `view` is `layout` by name.
fn others(
    layout: &mut Layout<'_>,
    view: &mut View<'_>,
    number: SlotNumber,
    slot: &Slot,
) -> BTreeMap<Name, Lost> {
    let problem = layout.problem;
    if problem.sites.len() > FEW + 1 {
        let bound = view.bound(slot).and_then(|name| problem.cluster(name));
        let held = |cluster| match bound == Some(cluster) {
            true => Reservation::Already,
            false => Reservation::New,
        };
        return layout.nearest(number, held);
    }
    let here = layout.parts(number).total();
    let verdicts = layout.verdicts_in_place(view, slot).into_iter();
    verdicts
        .filter(|(name, _)| view.at(slot) != Some(name))
        .map(|(name, verdict)| {
            let lost = match verdict {
                Verdict::Refused(reasons) => Lost::Refused(reasons),
                Verdict::Eligible(parts) => {
                    let by = parts.total().saturating_sub(here);
                    match &view.crossings(slot, &name, Origin::New)[..] {
                        // It lost by its cuts, not by its cost.
                        cuts @ [_, ..] if parts.total() < here => {
                            Lost::Refused(cuts.iter().map(ToString::to_string).collect())
                        }
                        _ => Lost::Dearer { parts, by },
                    }
                }
            };
            (name, lost)
        })
        .collect()
}

/// Orders the binds so that each is valid after its predecessors (a near replica before a far one that relies on it).
/// The rest come last and wait until a move makes room.
fn in_turn(view: &mut View<'_>, binds: Vec<(Slot, Decision)>) -> Vec<(Slot, Decision)> {
    let mut binds = VecDeque::from(binds);
    let mut turn = Vec::new();
    while let Some(next) = binds.iter().position(|(slot, decision)| {
        let refusals = view.refusals(slot, &decision.cluster, Reservation::New);
        refusals.is_empty()
    }) {
        let (slot, decision) = binds.remove(next).expect("it was just found");
        view.place(&slot, &decision.cluster);
        turn.push((slot, decision));
    }
    turn.extend(binds);
    turn
}

impl Layout<'_> {
    /// Whether an unplaced slot may go to a cluster.
    fn may_go(&self, slot: SlotNumber, cluster: usize, task: &NumberedTask) -> bool {
        task.avoid.get(&slot) != Some(&cluster)
            && self.allows(slot, cluster, task.held(slot, cluster))
    }

    /// The cheapest allowed cluster with the fewest cuts for an unplaced slot, or `prefer` if that is allowed and has none.
    fn best(&self, slot: SlotNumber, task: &NumberedTask, prefer: Option<usize>) -> Option<usize> {
        if self.problem.view.is_interrupted() {
            return None;
        }
        let prefer = prefer.filter(|cluster| self.may_go(slot, *cluster, task));
        if let Some(prefer) = prefer.filter(|cluster| task.cuts(self, slot, *cluster) == 0) {
            return Some(prefer);
        }
        let clusters = 0..self.problem.sites.len();
        let allowed = clusters.filter(|cluster| self.may_go(slot, *cluster, task));
        let allowed: Vec<usize> = allowed.collect();
        // Link costs are slow to sum, and irrelevant without a choice.
        if let [only] = allowed[..] {
            return Some(only);
        }
        let loose = self.loose(slot);
        let costs = allowed.into_iter();
        costs
            .map(|cluster| (task.cost(&loose, slot, cluster), cluster))
            .min()
            .map(|(_, cluster)| cluster)
    }
}
