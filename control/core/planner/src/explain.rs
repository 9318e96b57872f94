//! Explains each slot's cluster, and warns of the goals that it misses there.

use std::{
    cell::{LazyCell, RefCell},
    collections::{BTreeMap, BTreeSet},
};

use control_model::{
    catalogue::MessageCode,
    name::{AppName, Name, ServiceName, Slot},
    placement::{Explanation, Rationale, Reservation, Verdict},
};
use control_state::{
    applications::Service,
    base::KnowledgeBase,
    eligibility::{PlacementState, Unfit, View, place_of, stay},
    pace::Hold,
    query::{
        data, offline,
        slots::{self, Activity},
    },
};

pub use self::outlook::{Outlook, Verdicts};
use crate::{
    placement::{footprint, problem, rationale},
    plan::Delay,
};

mod outlook;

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
    let Some(state) = view.kb.applications().get(app) else {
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
        .flat_map(|name| [data::storage_change(view.kb, &name), breach(name)])
        .flatten()
        .collect()
}

/// A slot's completion, its wait for its data or for room, or its preemption.
fn status(kb: &KnowledgeBase, slot: &Slot) -> Option<String> {
    match kb.applications().completion(slot) {
        Some(it) => Some(format!("it has completed in {}: it {it}", it.cluster)),
        None => {
            let claim = crate::plan::claim(kb, slot);
            let claim = claim
                .map(|it| format!("it starts in {it} once other instances have freed capacity"));
            let preemption = || kb.applications().preemption(slot).map(ToString::to_string);
            let copy = match slots::activity(kb, slot) {
                Activity::Transferring(it) => Some(format!(
                    "it moves from {} with its data: {}",
                    it.from, it.progress
                )),
                Activity::Idle | Activity::Migrating(_) | Activity::Mover(_) => None,
            };
            copy.or_else(|| data::data_wait(kb, slot))
                .or(claim)
                .or_else(preemption)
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
        let (Some(goal), Some(state)) = (
            kb.applications().goal(&service),
            kb.applications().service(&service),
        ) else {
            continue;
        };
        all.extend((0..goal.replicas).map(|instance| {
            let slot = service.slot(instance);
            let bound = place_of(kb, &slot);
            let mut it = Explanation {
                status: status(kb, &slot),
                offline_since_ms: None,
                stay: stay(kb, &slot).filter(|_| bound.is_some()),
                has_container_data: (kb.bindings().live(&slot))
                    .is_some_and(|(_, it)| data::has_container_data(kb, &slot, it)),
                decision: state.decisions.get(&instance).cloned(),
                now: BTreeMap::new(),
                is_skipped: false,
                footprints: BTreeMap::new(),
                rationale: None,
                codes: Vec::new(),
                bound: bound.cloned(),
                slot,
            };
            let is_outdated = kb
                .bindings()
                .live(&it.slot)
                .is_some_and(|(_, live)| live.template != state.template);
            let refusals = RefCell::new(Vec::new());
            let now = verdicts(&it, &|| {
                let all = layout.verdicts(view, &it.slot, |cluster, reason| {
                    let coded = reason.code().map(|code| (cluster.clone(), code));
                    // A slot that names its cluster, as a fleet's does, has no use for the others.
                    let named = &goal.constraints.clusters;
                    if named.is_empty() || named.contains(cluster) {
                        refusals.borrow_mut().extend(coded);
                    }
                });
                with_end(all, state, now_ms)
            });
            let mut codes = BTreeSet::new();
            if kb.applications().preemption(&it.slot).is_some() {
                codes.insert(MessageCode::Preempted);
            }
            it.is_skipped = now.is_none();
            if is_outdated
                && !it.is_skipped
                && it.status.is_none()
                && kb.bindings().migrating(&it.slot).is_none()
            {
                let delay = crate::plan::update_delay(kb, view, &it.slot, now_ms);
                let is_paced = matches!(
                    delay,
                    Some(Delay::Held(Hold::Canary { .. } | Hold::Surge { .. }))
                );
                it.status = delay.map(|delay| format!("its update waits: {delay}"));
                codes
                    .extend((it.status.is_some() && !is_paced).then_some(MessageCode::UpdateWaits));
            }
            if !it.is_skipped && it.status.is_none() {
                let obstacle = crate::plan::drain_obstacle(kb, view, &it.slot);
                it.status = obstacle.map(|why| format!("its node is drained, and {why}"));
                codes.extend(it.status.is_some().then_some(MessageCode::DrainBlocked));
            }
            if !it.is_skipped && it.status.is_none() && kb.applications().moves_data(&it.slot) {
                it.status =
                    crate::placement::DataMove::best(view, &it.slot).map(|it| it.to_string());
            }
            if !it.is_skipped && it.status.is_none() {
                it.status = layout.short_uplink(&it.slot);
                codes.extend(it.status.is_some().then_some(MessageCode::NoBandwidth));
            }
            it.now = now.unwrap_or_default();
            codes.extend(obstacles(&it, refusals.into_inner()));
            it.codes = codes.iter().map(|code| code.name().to_owned()).collect();
            it
        }));
    }
    if !kb.clusters().is_empty() {
        footprint::fill(&layout, &mut all);
        let waits = LazyCell::new(|| crate::plan::Waits::of(kb, app, now_ms));
        rationale::fill(&layout, app, &mut all, |slot, prospect| {
            waits.obstacle(slot, prospect)
        });
    }
    for it in &mut all {
        if let Some(completion) = kb.applications().completion(&it.slot) {
            (it.bound, it.stay, it.rationale) = (Some(completion.cluster.clone()), None, None);
            it.codes.clear();
            if completion.exit_code != Some(0) {
                it.codes.push(MessageCode::JobFailed.name().to_owned());
            }
        } else if let Some(since_ms) = offline::service_since_ms(kb, &it.slot.service) {
            (it.offline_since_ms, it.status) =
                (Some(since_ms), Some(offline::last_state(kb, &it.slot)));
            it.rationale = it.rationale.as_ref().map(|_| Rationale::default());
            it.codes.clear();
        }
        let wait = it.rationale.as_ref().and_then(|rationale| rationale.wait);
        if let Some(code) = wait.and_then(|wait| wait.cause.code())
            && !it.codes.iter().any(|name| name == code.name())
        {
            it.codes.push(code.name().to_owned());
        }
    }
    all
}

/// The codes of all clusters' refusals if none takes the slot. Otherwise only those of its own cluster call for a remedy.
fn obstacles(slot: &Explanation, mut refusals: Vec<(Name, MessageCode)>) -> Vec<MessageCode> {
    if slot.now.is_empty() && !slot.is_skipped {
        return vec![MessageCode::NoCluster];
    }
    if slot
        .now
        .values()
        .any(|it| matches!(it, Verdict::Eligible(_)))
    {
        refusals.retain(|(cluster, _)| slot.bound.as_ref() == Some(cluster));
    }
    refusals.into_iter().map(|(_, code)| code).collect()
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
