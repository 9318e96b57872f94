//! The applications that need placement, in the order in which they get it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    mem,
};

use control_model::{
    name::{AppName, Slot},
    placement::Measurements,
};
use control_state::{
    applications::AppState,
    base::KnowledgeBase,
    clusters::ClusterTag,
    eligibility::{Growth, View},
    query::{
        data, fencing,
        slots::{self, Activity},
    },
};

use super::{
    Inputs, Optimisation,
    agenda::Agenda,
    batch::{Part, decision},
    cache::{InputVersions, PlanCache},
    claim, is_confined_to, is_given_up,
    measuring::place_as_measured,
    pending_pods, tolerated_until_ms,
    wants::{PlacementNeeds, wants},
    widening::drop_optional_moves,
};

/// The size at which a backlog is full.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Slots to place or move.
    slots: usize,
    /// Slots scanned.
    looks: usize,
}

impl Limits {
    /// About one log entry's worth of slots. The scan blocks applying the log, for a few microseconds per slot.
    pub(super) const PART: Self = Self {
        slots: 256,
        looks: 4_096,
    };
    pub(super) const NONE: Self = Self {
        slots: usize::MAX,
        looks: usize::MAX,
    };
}

/// Applications with slots to place or move.
#[derive(Debug, Default)]
pub(super) struct PlanBacklog {
    /// Each with the time (ms) until which its needs hold if nothing changes.
    pub(super) wants: Vec<(AppName, InputVersions, (PlacementNeeds, u64))>,
    /// The first application that was not scanned.
    pub(super) next: Option<AppName>,
    /// The others.
    pub(super) tried: PlanCache,
    /// The applications that fail over. In a large mesh their optional moves wait.
    urgent: BTreeSet<AppName>,
    pub(super) growth: Growth,
}

/// The key by which applications are planned: the highest priority first, then by name.
pub(super) fn rank<'a>(kb: &KnowledgeBase, app: &'a AppName) -> (Reverse<i32>, &'a AppName) {
    let priority = kb.applications().get(app).map_or(0, |it| it.spec.priority);
    (Reverse(priority), app)
}

/// The slots of lost clusters that may be bound elsewhere now, in time proportional to those clusters' slots.
#[must_use]
pub fn lost_slots((kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64)) -> Vec<Slot> {
    let mut slots = Vec::new();
    let index = kb.index();
    // A member never leaves its site, and sites are the clusters of which many are lost.
    let hosts = match kb.clusters().most_tagged(ClusterTag::Lost) < index.unsited().len() {
        true => Vec::from_iter(kb.clusters().lost().map(|it| it.0)),
        false => Vec::from_iter(index.unsited().keys()),
    };
    for name in hosts {
        if !kb.clusters().is_lost(name) || !is_given_up(kb, inputs.failover, name) {
            continue;
        }
        let services = index.unsited().get(name).into_iter().flatten();
        let services = services.filter(|it| {
            !is_confined_to(kb, it, name) && tolerated_until_ms(kb, it, name, now_ms).is_none()
        });
        let all = services.flat_map(|service| kb.bindings().range(service.slots()));
        let lost = all.map(|(slot, _)| slot).filter(|slot| {
            kb.bindings()
                .live(slot)
                .is_some_and(|(_, it)| it.cluster == *name)
                && matches!(slots::activity(kb, slot), Activity::Idle)
                && claim(kb, slot).is_none()
                && !data::is_tied(kb, slot, name)
                && fencing::fence_wait(kb, slot, now_ms) == 0
        });
        slots.extend(lost.cloned());
    }
    slots
}

impl PlanBacklog {
    /// Collects uncached applications, starting at `from`.
    pub(super) fn scan(
        state: (&KnowledgeBase, &Inputs, u64),
        known: (&PlanCache, &Measurements),
        from: Option<&AppName>,
        limits: Limits,
    ) -> Self {
        let kb = state.0;
        let from = from.map(|app| rank(kb, app));
        let all = kb.applications().iter().map(|(app, it)| (app, &**it));
        let left = all.filter(|(app, it)| Some((Reverse(it.spec.priority), *app)) >= from);
        Self::collect(state, known, left.collect(), limits)
    }

    /// [`Self::scan`] among the applications of an agenda, from which it takes those at rest.
    pub(super) fn scan_agenda(
        state: (&KnowledgeBase, &Inputs, u64),
        (tried, measurements): (&mut PlanCache, &Measurements),
        (agenda, from): (&mut Agenda, Option<&AppName>),
    ) -> Self {
        let (kb, mut closed) = (state.0, Vec::new());
        let open = agenda.from(kb, from).filter_map(|key @ (priority, app)| {
            let known = kb.applications().get_key_value(app);
            let known = known.filter(|(_, it)| it.spec.priority == priority.0);
            let until_ms = known.map_or(Some(u64::MAX), |(app, it)| {
                tried.rests_until_ms(app, &InputVersions::of(state, (app, it), measurements))
            });
            closed.extend(until_ms.map(|it| (key.clone(), it)));
            known
                .filter(|_| until_ms.is_none())
                .map(|it| (it.0, &**it.1))
        });
        let backlog = Self::collect_sorted(state, (tried, measurements), open, Limits::PART);
        for (key, until_ms) in closed {
            if !kb.applications().contains_key(&key.1) {
                tried.forget(&key.1);
            }
            agenda.close(key, until_ms);
        }
        backlog
    }

    /// Collects the uncached applications of slots that fail over.
    pub(super) fn failover(
        state: (&KnowledgeBase, &Inputs, u64),
        known: (&PlanCache, &Measurements),
        lost: &[Slot],
        limits: Limits,
    ) -> Self {
        let urgent: BTreeSet<AppName> = lost.iter().map(|slot| slot.service.app()).collect();
        let all = urgent.iter();
        let all = all.filter_map(|app| Some((app, &**state.0.applications().get(app)?)));
        let backlog = Self::collect(state, known, all.collect(), limits);
        // A new node takes minutes. The slots that are left get the pools' room in the same pass or the next.
        let mut clusters = state.0.clusters().tagged(ClusterTag::NodePools);
        let growth = match clusters.any(|(_, it)| !it.facts.node_pools.is_empty()) {
            true => Growth::None,
            false => Growth::Pools,
        };
        Self {
            urgent,
            growth,
            ..backlog
        }
    }

    /// Collects applications with slots that fit nowhere, for pending pods.
    pub(super) fn stuck(
        state: (&KnowledgeBase, &Inputs, u64),
        measurements: &Measurements,
        stuck: &BTreeSet<AppName>,
    ) -> Self {
        let all = stuck.iter();
        let all = all.filter_map(|app| Some((app, &**state.0.applications().get(app)?)));
        let known = (&PlanCache::default(), measurements);
        Self {
            growth: Growth::Any,
            ..Self::collect(state, known, all.collect(), Limits::PART)
        }
    }

    /// `applications` are sorted by name.
    fn collect(
        state: (&KnowledgeBase, &Inputs, u64),
        known: (&PlanCache, &Measurements),
        mut applications: Vec<(&AppName, &AppState)>,
        limits: Limits,
    ) -> Self {
        applications.sort_by_key(|(_, it)| Reverse(it.spec.priority));
        Self::collect_sorted(state, known, applications.into_iter(), limits)
    }

    fn collect_sorted<'a>(
        state: (&KnowledgeBase, &Inputs, u64),
        (tried, measurements): (&PlanCache, &Measurements),
        mut applications: impl Iterator<Item = (&'a AppName, &'a AppState)>,
        limits: Limits,
    ) -> Self {
        let mut backlog = Self::default();
        let (mut slots, mut looks) = (0, 0);
        while slots < limits.slots && looks < limits.looks {
            let Some((app, known)) = applications.next() else {
                break;
            };
            let when = InputVersions::of(state, (app, known), measurements);
            if tried.knows(app, &when) {
                continue;
            }
            let replicas = known.spec.services.values().map(|it| it.replicas as usize);
            looks += replicas.sum::<usize>();
            let (needs, until_ms) = wants(state, (app, known));
            if needs.is_at_rest() {
                backlog.tried.rests(app, when, until_ms);
            } else if !tried.holds(app, &when, &needs) {
                slots += needs.len();
                backlog.wants.push((app.clone(), when, (needs, until_ms)));
            }
        }
        backlog.next = applications.next().map(|(app, _)| app.clone());
        backlog
    }

    /// Takes the applications other than `optimised` to be best where they are, unless they must change.
    pub(super) fn skip_choices(&mut self, optimised: &BTreeSet<AppName>) {
        for (app, when, needs) in mem::take(&mut self.wants) {
            match needs.0.is_choice() && !optimised.contains(&app) {
                true => self.tried.note(app, when, needs),
                false => self.wants.push((app, when, needs)),
            }
        }
    }

    pub(super) fn place(
        self,
        mut view: View<'_>,
        (kb, inputs): (&KnowledgeBase, &Inputs),
        mut is_enough: impl FnMut() -> bool,
    ) -> Part {
        let mut part = Part {
            tried: self.tried,
            ..Part::default()
        };
        let mut decided = BTreeMap::new();
        let mut wants = self.wants.into_iter();
        let has_scheduler = view.has_scheduler();
        // A shared view prevents reserving the same capacity twice.
        for (app, when, (wanted, until_ms)) in wants.by_ref() {
            if let Some(state) = kb.applications().get(&app) {
                let mut needs = match self.growth {
                    Growth::Any => pending_pods::needs(&view, &wanted),
                    Growth::None | Growth::Pools => wanted.clone(),
                };
                let is_urgent = view.is_large() && self.urgent.contains(&app);
                if is_urgent || inputs.optimisation == Optimisation::Paused {
                    drop_optional_moves(&mut needs);
                }
                let mut placed = place_as_measured(&mut view, (kb, inputs), (&app, state), needs);
                if placed.commands.is_empty() && self.growth == Growth::Pools {
                    if has_scheduler
                        && !placed.is_waiting
                        && !pending_pods::needs(&view, &wanted).is_at_rest()
                    {
                        part.stuck.insert(app.clone());
                    }
                    part.tried.note(app, when, (wanted, until_ms));
                } else if placed.commands.iter_mut().any(|it| decision(it).is_some()) {
                    decided.insert(app, placed.scope);
                }
                part.commands.extend(placed.commands);
                part.unplaced.extend(placed.unplaced);
            }
            if is_enough() {
                break;
            }
        }
        part.next = wants.next().map(|(app, ..)| app).or(self.next);
        part.grounds = (!decided.is_empty()).then(|| view.grounds_of(&decided));
        part
    }
}
