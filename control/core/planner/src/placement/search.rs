//! The search: greedy from several starts, then descent by single moves; the best of them wins.
//!
//! A service seldom gains by leaving its neighbours, so descent alone sticks in a local minimum. Hence several starts:
//! callers first, callees first, and everything in one cluster. Steps are bounded and ties go to the smaller name, so
//! the result is a function of the view.
//!
//! The search works on numbers ([`Layout`]) and converts the result back to names.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use control_model::{
    name::{AppName, Name, Slot},
    placement::{Decision, Gain, Lost, Reservation, Verdict},
};
use control_state::{
    bindings::migration::Reason,
    eligibility::{Origin, View},
};

use super::{
    FEW, footprint,
    layout::{Layout, UnplacedSlot},
    payoff::{Hurdle, Payoff},
    problem::{Fit, Problem, SlotNumber},
};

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
    /// Bound slots that move only for a large gain.
    pub resting: BTreeSet<Slot>,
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
    fn of(task: &Task, problem: &Problem<'_>, hurdle: Hurdle) -> Self {
        let view = problem.view;
        let evicted = task.settled.iter();
        let evicted = evicted.filter(|slot| !view.fits_where_it_is(slot));
        let resting = task.resting.iter().filter(|_| hurdle == Hurdle::Large);
        let movable = task.movable.iter().chain(evicted).chain(resting);
        let movable = movable.filter_map(|slot| {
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
        let price = loose.layout.problem.services[slot.service].move_price;
        let cost = parts.saturating_add(if moving { price } else { 0 });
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
    /// The price of its moves; 0 only if it has none.
    price: u64,
    objective: u64,
}

impl<'p> TrialLayout<'p> {
    fn of(layout: Layout<'p>, task: &NumberedTask, unplaced: BTreeSet<SlotNumber>) -> Self {
        let moves = task.movable.iter();
        let moves = moves.filter(|(slot, bound)| layout.at(**slot) != **bound);
        let prices = moves.map(|(slot, _)| layout.problem.services[slot.service].move_price);
        let slots = task.pending.iter().chain(task.movable.keys());
        let cuts = |slot: &SlotNumber| Some(task.cuts(&layout, *slot, layout.at(*slot)?));
        Self {
            cuts: slots.filter_map(cuts).sum(),
            price: prices.fold(0, u64::saturating_add),
            objective: layout.objective().total(),
            misplaced: misplaced(&layout, task),
            layout,
            unplaced,
        }
    }

    /// The smaller the better. A service without any instance is worse than any number of missing replicas.
    fn rank(&self) -> (usize, usize, u32, u64) {
        let services = self.unplaced.iter().map(|slot| slot.service);
        let absent = services.filter(|service| self.layout.spread(*service).is_empty());
        let broken = absent.collect::<BTreeSet<_>>().len() + self.misplaced;
        let stuck = self.unplaced.len() + self.misplaced;
        (
            broken,
            stuck,
            self.cuts,
            self.objective.saturating_add(self.price),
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
    let numbered = NumberedTask::of(task, &problem, Hurdle::Usual);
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
    let chosen = match numbered.movable.len() == must.movable.len() {
        true => stay,
        false => improve(&start, &numbered, &stay, Hurdle::Usual).unwrap_or(stay),
    };
    if !task.resting.is_empty() && task.pending.is_empty() && chosen.price == 0 {
        let all = NumberedTask::of(task, &problem, Hurdle::Large);
        if let Some(better) = improve(&start, &all, &chosen, Hurdle::Large) {
            return answer(&start, task, &all, &better);
        }
    }
    answer(&start, task, &numbered, &chosen)
}

/// A layout whose moves pay, compared with `stay`.
fn improve<'p>(
    start: &Layout<'p>,
    task: &NumberedTask,
    stay: &TrialLayout<'p>,
    hurdle: Hurdle,
) -> Option<TrialLayout<'p>> {
    let go = search(start, task);
    if worth_it(task, stay, &go, hurdle) {
        return Some(go);
    }
    // Marginal moves raise the hurdle of the whole set. They must not hold back one that pays by itself.
    let is_alone = task.pending.is_empty() && stay.price == 0 && go.price > 0;
    if !is_alone {
        return None;
    }
    let (mut layout, mut tried) = (stay.layout.clone(), BTreeSet::new());
    for slot in task.movable.keys().copied() {
        // Slots of one service in one cluster fare alike.
        let Some(from) = layout
            .at(slot)
            .filter(|it| tried.insert((slot.service, *it)))
        else {
            continue;
        };
        layout.unplace(slot);
        if let Some(to) = layout.best(slot, task, None).filter(|to| *to != from) {
            layout.place(slot, to);
            if Payoff::of(&stay.layout, &layout, &[slot]).clears(hurdle) {
                let single = TrialLayout::of(layout.clone(), task, BTreeSet::new());
                if worth_it(task, stay, &single, hurdle) {
                    return Some(single);
                }
            }
            layout.unplace(slot);
        }
        layout.place(slot, from);
    }
    None
}

/// Whether the moves of `go` gain enough over `stay`, or are needed.
fn worth_it(
    task: &NumberedTask,
    stay: &TrialLayout<'_>,
    go: &TrialLayout<'_>,
    hurdle: Hurdle,
) -> bool {
    let [stuck, left] = [stay, go].map(|it| it.unplaced.len() + misplaced(&it.layout, task));
    if left != stuck {
        return left < stuck;
    }
    if go.cuts > stay.cuts || go.layout.overload_milli() > stay.layout.overload_milli() {
        return false;
    }
    let moved = task.movable.keys();
    let moved = moved.filter(|slot| go.layout.at(**slot) != stay.layout.at(**slot));
    let moved: Vec<SlotNumber> = moved.copied().collect();
    !moved.is_empty() && Payoff::of(&stay.layout, &go.layout, &moved).clears(hurdle)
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
    TrialLayout::of(layout, task, unplaced)
}

fn answer(
    start: &Layout<'_>,
    task: &Task,
    numbered: &NumberedTask,
    chosen: &TrialLayout<'_>,
) -> Answer {
    let problem = start.problem;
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
                let is_preempted = now.kb.applications().preemption(&slot).is_some();
                let why = match task.pending.contains(&slot) {
                    true if is_preempted => "the instance was preempted there by a higher priority",
                    true => "the instance was lost there, or did not become ready",
                    false => "its node there is drained, and no other node is eligible",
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
                gain: None,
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
            let decision = Decision {
                gain: gain(start, layout, number).map(Box::new),
                ..decide()
            };
            answer.moves.push((slot.clone(), reason, decision));
        }
    }
    answer.binds = in_turn(&mut now.clone(), answer.binds);
    answer
}

/// A moved slot's footprints in both layouts.
fn gain(before: &Layout<'_>, after: &Layout<'_>, slot: SlotNumber) -> Option<Gain> {
    let (view, service) = (
        before.problem.view,
        &before.problem.services[slot.service].name,
    );
    let measured = view.measured(&service.app());
    let is_measured = measured.is_some_and(|it| it.cpu_milli.contains_key(&service.service));
    Some(Gain {
        before: footprint::of(before, (slot.service, before.at(slot)?))?,
        after: footprint::of(after, (slot.service, after.at(slot)?))?,
        assumes_request: !is_measured,
    })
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
    let verdicts = layout.verdicts_in_place(view, slot, |_, _| {}).into_iter();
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
            && !self.is_futile(slot, cluster, task)
    }

    /// True if the slot can run on where it is, and would soon have to leave the cluster again.
    fn is_futile(&self, slot: SlotNumber, cluster: usize, task: &NumberedTask) -> bool {
        let bound = || task.movable.get(&slot).copied().flatten();
        !self.problem.futile.is_empty()
            && bound().is_some_and(|from| {
                self.problem.futile.contains(&[slot.service, from, cluster])
                    && !task.avoid.contains_key(&slot)
                    && self.problem.fit(slot.service, from) >= Fit::Keeps
                    && self.is_connected(slot, from)
            })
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
