//! Placement: where each slot runs.
//!
//! Hard constraints first, each refusal named with its numbers; then one objective in one unit: micro-EUR per
//! hour. Integers only, ties go to the smaller name, so every lead finds the same answer.

use std::{cell::LazyCell, collections::BTreeMap};

use serde::{Deserialize, Serialize};

use crate::{
    base::{KnowledgeBase, Service},
    name::{AppName, Atom, Name, ServiceName, Slot},
};

pub(crate) use self::{
    breaks::Call,
    rationale::Prospect,
    reach::Reach,
    uplinks::has_uplinks,
    view::{PlacementState, Shortlist, place_of},
};
pub use self::{
    filter::{Reservation, STALE_MS, Unfit},
    footprint::{Footprint, Gain},
    grounds::{Grounds, Load, ReportAge, Site},
    hosts::{GroupRoom, HostGroup},
    objective::Parts,
    outlook::{Outlook, Verdicts},
    rationale::{Quantity, Rationale, TippingPoint, Wait, WaitCause},
    search::{Answer, Task, place},
    view::{Interrupt, View},
};

mod breaks;
mod budget;
mod demand;
mod filter;
mod footprint;
pub mod grounds;
mod hosts;
mod layout;
mod objective;
mod outlook;
mod payoff;
mod problem;
mod rationale;
mod reach;
mod search;
#[cfg(test)]
mod tests;
mod uplinks;
mod view;

/// A decision lists all losing clusters up to this count, and otherwise only the [`NEAREST`]. Every slot stores a
/// decision, so its size must not grow with the mesh.
const FEW: usize = 16;
/// The number of eligible runners-up listed when there are more than [`FEW`] clusters.
const NEAREST: usize = 3;

/// A slot's placement and the reasons for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The cluster that won.
    pub cluster: Name,
    /// Its parts of the objective.
    pub parts: Parts,
    /// The losing clusters; in a large mesh only the runners-up.
    pub others: BTreeMap<Name, Lost>,
    /// The objective of the whole application, micro-EUR per hour.
    pub objective: u64,
    /// No placement of the application in the searched clusters can be below this, micro-EUR per hour.
    pub lower_bound: u64,
    /// Hex SHA-256 of its [`Grounds`], which are kept beside the log for a while. All decisions of a round share them;
    /// later ones also account for the capacity that earlier ones took.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grounds: Option<Atom>,
    /// The instance's footprint before and after, if the decision moves one that runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gain: Option<Box<Gain>>,
}

impl Decision {
    /// The optimality gap, in thousandths of the objective; 0 is optimal.
    #[must_use]
    pub fn gap_permille(&self) -> u64 {
        let gap = u128::from(self.objective.saturating_sub(self.lower_bound)) * 1000;
        let permille = gap.checked_div(u128::from(self.objective)).unwrap_or(0);
        u64::try_from(permille).unwrap_or(1000)
    }
}

/// The reason why a cluster was not chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lost {
    /// Hard constraints, each with its numbers.
    Refused(Vec<String>),
    /// It would have cost more.
    Dearer {
        parts: Parts,
        /// The difference, micro-EUR per hour.
        by: u64,
    },
}

/// A slot's current and possible placements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    pub slot: Slot,
    pub bound: Option<Name>,
    /// The reason why a slot stays even if another cluster would serve its goals better.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stay: Option<Stay>,
    /// The reason why it waits for its data or its update, or how it has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
    /// The decision that put it there, as it was made.
    pub decision: Option<Decision>,
    /// The current verdict on each cluster.
    pub now: BTreeMap<Name, Verdict>,
    /// Whether the clusters were not evaluated for this slot, to keep a response small and quick.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_skipped: bool,
    /// Money, carbon, power and time now, in its own cluster and in the eligible ones of `now`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub footprints: BTreeMap<Name, Footprint>,
    /// Its cluster compared with the runner-up; absent for a pending, completed or skipped slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rationale: Option<Rationale>,
}

/// The reason why a slot stays even if another cluster would serve its goals better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Stay {
    /// Its goal says so.
    #[error(
        "pinned: true: it stays until its cluster is drained or lost, or weft migrate moves it"
    )]
    Pinned,
    /// Its data is there.
    #[error(
        "its volumes are there: it stays, even if its cluster is drained or lost, unless a user passes --abandon-data"
    )]
    Volume,
    /// A user moved it there.
    #[error(
        "a user moved it there: it stays until its own goals change, its cluster is drained or lost, or weft migrate moves it again"
    )]
    ByHand,
}

/// The evaluation of one cluster for a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// It meets every hard constraint and has this objective.
    Eligible(Parts),
    /// It does not; each reason with its numbers.
    Refused(Vec<String>),
}

/// Explains every slot of a service at `now_ms`; empty when there is no such service.
#[must_use]
pub fn explain(kb: &KnowledgeBase, service: &ServiceName, now_ms: u64) -> Vec<Explanation> {
    let view = View::new(kb, now_ms);
    explained(&view, &service.app(), [service.clone()], |_, evaluate| {
        Some(evaluate())
    })
}

/// One warning for each service of `app` with a placed slot that misses its links or its spread, as after an upgrade or a
/// change of goals. Such a slot keeps running, and moves if it can. Another for each update that changes a volume's storage.
#[must_use]
pub fn breaches(kb: &KnowledgeBase, app: &AppName, now_ms: u64) -> Vec<String> {
    let is = PlacementState::around(kb, now_ms, [app].into_iter());
    breaches_in(&View::on_top_of(is, kb, now_ms), app)
}

fn breaches_in(view: &View<'_>, app: &AppName) -> Vec<String> {
    let Some(state) = view.kb.applications.get(app) else {
        return Vec::new();
    };
    let breach = |service: ServiceName| {
        // Slots of one service in one cluster fare alike.
        let slots = view.slots_of(&service).filter(|(_, it)| view.is_there(it));
        let slots: BTreeMap<&Name, u32> = slots.map(|(instance, it)| (it, instance)).collect();
        slots.into_iter().find_map(|(cluster, instance)| {
            let slot = service.slot(instance);
            let mut reasons: Vec<Unfit> = view.missing_policies(&slot).collect();
            reasons.extend(view.spread(&slot, cluster, Reservation::Already));
            reasons.extend(view.breaks(&slot, cluster));
            view.latency(&slot, cluster, &mut reasons);
            reasons.extend(view.bandwidth(&slot, cluster));
            reasons.extend(view.over_budget(&slot, cluster));
            reasons.extend(
                view.goal(&slot)
                    .and_then(|it| view.far_from_users(it, cluster)),
            );
            let reason = reasons.first()?;
            Some(format!("{slot} in {cluster} misses a goal: {reason}"))
        })
    };
    let services = state.spec.services.keys().map(|name| app.service(name));
    services
        .take_while(|_| !view.is_interrupted())
        .flat_map(|name| [view.kb.storage_change(&name), breach(name)])
        .flatten()
        .collect()
}

/// The reason why a slot stays even if another cluster would serve its goals better.
pub(crate) fn stay(kb: &KnowledgeBase, slot: &Slot) -> Option<Stay> {
    let goal = kb.goal(&slot.service)?;
    let service = kb.services.get(&slot.service)?;
    if goal.runtime.local_volumes().next().is_some() {
        Some(Stay::Volume)
    } else if goal.pinned {
        Some(Stay::Pinned)
    } else if service.by_hand.contains(&slot.instance) {
        Some(Stay::ByHand)
    } else {
        None
    }
}

/// A slot's completion, its wait for its data or for room, or its preemption.
fn status(kb: &KnowledgeBase, slot: &Slot) -> Option<String> {
    match kb.completion(slot) {
        Some(it) => Some(format!("it has completed in {}: it {it}", it.cluster)),
        None => {
            let claim = crate::plan::claim(kb, slot);
            let claim = claim
                .map(|it| format!("it starts in {it} once other instances have freed capacity"));
            let preemption = || kb.preemption(slot).map(ToString::to_string);
            kb.data_wait(slot).or(claim).or_else(preemption)
        }
    }
}

/// Explains the slots of some services of `app`. `verdicts` decides for each slot whether to evaluate the clusters.
fn explained(
    view: &View<'_>,
    app: &AppName,
    services: impl IntoIterator<Item = ServiceName>,
    mut verdicts: impl FnMut(&Explanation, &dyn Fn() -> Verdicts) -> Option<Verdicts>,
) -> Vec<Explanation> {
    let (kb, now_ms) = (view.kb, view.now_ms);
    let problem = LazyCell::new(|| problem::Problem::of(view, app));
    let layout = LazyCell::new(|| problem.layout());
    let mut all = Vec::new();
    for service in services {
        let (Some(goal), Some(state)) = (kb.goal(&service), kb.services.get(&service)) else {
            continue;
        };
        all.extend((0..goal.replicas).map(|instance| {
            let slot = service.slot(instance);
            let bound = place_of(kb, &slot);
            let mut it = Explanation {
                status: status(kb, &slot),
                stay: stay(kb, &slot).filter(|_| bound.is_some()),
                decision: state.decisions.get(&instance).cloned(),
                now: BTreeMap::new(),
                is_skipped: false,
                footprints: BTreeMap::new(),
                rationale: None,
                bound: bound.cloned(),
                slot,
            };
            let is_outdated = kb
                .live(&it.slot)
                .is_some_and(|(_, live)| live.template != state.template);
            let now = verdicts(&it, &|| {
                with_end(layout.verdicts(view, &it.slot), state, now_ms)
            });
            it.is_skipped = now.is_none();
            if is_outdated
                && !it.is_skipped
                && it.status.is_none()
                && kb.migrating(&it.slot).is_none()
            {
                let delay = crate::plan::update_delay(kb, view, &it.slot, now_ms);
                it.status = delay.map(|delay| format!("its update waits: {delay}"));
            }
            if !it.is_skipped && it.status.is_none() {
                let obstacle = crate::plan::drain_obstacle(kb, view, &it.slot);
                it.status = obstacle.map(|why| format!("its node is drained, and {why}"));
            }
            it.now = now.unwrap_or_default();
            it
        }));
    }
    if !kb.clusters.is_empty() {
        footprint::fill(&layout, &mut all);
        let waits = LazyCell::new(|| crate::plan::Waits::of(kb, app, now_ms));
        rationale::fill(&layout, app, &mut all, |slot, prospect| {
            waits.obstacle(slot, prospect)
        });
    }
    for it in &mut all {
        if let Some(completion) = kb.completion(&it.slot) {
            (it.bound, it.stay, it.rationale) = (Some(completion.cluster.clone()), None, None);
        }
    }
    all
}

/// Adds the retry time to a cluster's refusal.
fn with_end(
    mut verdicts: BTreeMap<Name, Verdict>,
    service: &Service,
    now_ms: u64,
) -> BTreeMap<Name, Verdict> {
    for (cluster, refused) in &service.refused_by {
        let left_ms = refused.until_ms.map(|until| until.saturating_sub(now_ms));
        if let Some(left_ms @ 1..) = left_ms
            && let Some(Verdict::Refused(reasons)) = verdicts.get_mut(cluster)
        {
            let seconds = left_ms.div_ceil(1_000);
            reasons.push(format!("it is retried in that cluster in {seconds} s"));
        }
    }
    verdicts
}
