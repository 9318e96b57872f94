//! The comparison of the mesh before and after a what-if.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::AddAssign,
};

use control_model::{
    goal::Application,
    name::{AppName, Name, Slot},
    placement::{Footprint, Verdict},
};
use control_state::{
    applications::MoveCause,
    base::KnowledgeBase,
    bindings::{Binding, migration::Reason},
    eligibility::View,
    query::{data, offline},
};

use super::{Context, FieldChange, diff};
use crate::{
    placement,
    plan::{Failover, is_given_up, tolerated_until_ms, update_delay},
};

/// Services whose first pending slot lists every cluster's refusal. Each costs an evaluation of all clusters.
const EXPLAINED: usize = 32;

/// The visible result of a what-if.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The applications that the scenario concerns, and the others in which an instance changes.
    pub applications: BTreeMap<AppName, AppOutcome>,
    /// The number of further ones, which were not compared in time.
    pub omitted: usize,
    /// The number of pending slots in all of these.
    pub pending: usize,
    /// The number of services in `applications` whose update would stall or be undone.
    pub failed_updates: usize,
    /// The number of instances of invisible applications that are preempted and stay pending.
    pub preempted_unseen: usize,
    /// The slots that rest at the end and would move when that is over, each with its target.
    pub later: BTreeMap<Slot, Name>,
    /// One for each application whose placement rests on an estimated round trip.
    pub estimate_warnings: Vec<String>,
    pub failover: Failover,
    /// False if it was interrupted.
    pub is_complete: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppOutcome {
    pub is_new: bool,
    /// True if its goal gets a new generation.
    pub is_changed: bool,
    pub diff: Vec<FieldChange>,
    pub instances: Vec<InstanceChange>,
    /// The number of slots that stay as they are.
    pub unchanged: usize,
    pub before: Totals,
    pub after: Totals,
    /// The reasons for which the updates of services would be undone.
    pub undone: BTreeMap<Name, String>,
    /// The reasons for which instances of services would keep their old version.
    pub stalled: BTreeMap<Name, String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceChange {
    pub slot: Slot,
    pub action: Action,
    pub from: Option<Name>,
    pub to: Option<Name>,
    pub reason: String,
    /// The constraints that each cluster fails, for a service's first pending slot.
    pub refusals: BTreeMap<Name, Vec<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Start,
    Move,
    /// A new instance in the same cluster.
    Replace,
    Stop,
    /// It is wanted, but has no instance in a reachable cluster.
    Pending,
}

/// The sum of some instances' footprints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub instances: u32,
    pub cost_ueur_h: u64,
    pub carbon_mg_h: u64,
    pub power_mw: u64,
    /// The number of instances with calls, and the sum of their mean round trips.
    calling: u64,
    rtt_sum_us: u64,
}

impl Totals {
    fn of(footprint: Footprint) -> Self {
        Self {
            instances: 1,
            cost_ueur_h: footprint.cost_ueur_h,
            carbon_mg_h: footprint.carbon_mg_h,
            power_mw: footprint.power_mw,
            calling: u64::from(footprint.rtt_us.is_some()),
            rtt_sum_us: footprint.rtt_us.unwrap_or(0),
        }
    }

    /// The mean over the instances that call or are called.
    #[must_use]
    pub fn rtt_us(&self) -> Option<u64> {
        self.rtt_sum_us.checked_div(self.calling)
    }
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Self) {
        self.instances = self.instances.saturating_add(other.instances);
        self.cost_ueur_h = self.cost_ueur_h.saturating_add(other.cost_ueur_h);
        self.carbon_mg_h = self.carbon_mg_h.saturating_add(other.carbon_mg_h);
        self.power_mw = self.power_mw.saturating_add(other.power_mw);
        self.calling = self.calling.saturating_add(other.calling);
        self.rtt_sum_us = self.rtt_sum_us.saturating_add(other.rtt_sum_us);
    }
}

/// Two states, each with its time.
pub(super) struct Comparison<'a> {
    pub(super) before: (&'a KnowledgeBase, u64),
    pub(super) after: (&'a KnowledgeBase, u64),
    pub(super) goals: &'a BTreeMap<AppName, Application>,
    pub(super) context: &'a Context<'a>,
}

impl Comparison<'_> {
    pub(super) fn outcome(&self, concerned: &BTreeSet<AppName>, is_at_rest: bool) -> Outcome {
        let (after, context) = (self.after.0, self.context);
        let views = [self.before, self.after]
            .map(|(kb, now_ms)| View::with_measurements(kb, now_ms, context.measurements));
        let mut outcome = Outcome {
            applications: BTreeMap::new(),
            omitted: 0,
            pending: 0,
            failed_updates: 0,
            preempted_unseen: self.preempted_unseen(),
            later: BTreeMap::new(),
            estimate_warnings: Vec::new(),
            failover: (context.inputs)(after).failover,
            is_complete: is_at_rest,
        };
        // The user's own goals come first, in case the time runs out.
        let others = after.applications().keys();
        let others = others.filter(|app| !self.goals.contains_key(app));
        let apps = self.goals.keys().chain(others);
        let mut explained = BTreeSet::new();
        for app in apps.filter(|app| (context.is_visible)(app)) {
            let slots = self.slots(app);
            let changes = slots.iter().filter_map(|slot| self.change(slot));
            let mut instances: Vec<InstanceChange> = changes.collect();
            let is_news = |it: &InstanceChange| {
                it.action != Action::Pending || running(self.before.0, &it.slot).is_some()
            };
            if !concerned.contains(app) && !instances.iter().any(is_news) {
                continue;
            }
            let is_pending = |it: &InstanceChange| it.action == Action::Pending;
            outcome.pending += instances.iter().filter(|it| is_pending(it)).count();
            if !outcome.applications.is_empty() && (context.stop_comparing)() {
                outcome.omitted += 1;
                outcome.is_complete = false;
                continue;
            }
            for it in instances.iter_mut().filter(|it| is_pending(it)) {
                if !is_at_rest {
                    "planning timed out before this instance, which may still be placed"
                        .clone_into(&mut it.reason);
                } else if let Some(reason) = self.wait(&it.slot, outcome.failover) {
                    it.reason = reason;
                } else if explained.len() < EXPLAINED
                    && !(context.stop_comparing)()
                    && explained.insert(it.slot.service.clone())
                {
                    it.refusals = refusals(&views[1], &it.slot);
                }
            }
            let [old, new] = [self.before.0, after].map(|kb| kb.applications().get(app));
            let goal = self.goals.get(app);
            // A fleet's member gets its goal from the fleet.
            let revisions = [old, new].map(|it| Some(it?.spec.member.as_ref()?.revision));
            let has_goal = goal.is_some() || revisions[0] != revisions[1];
            let failed = new.and_then(|it| it.failed.as_ref().filter(|_| has_goal));
            let result = AppOutcome {
                is_new: old.is_none(),
                is_changed: goal.is_some()
                    && old.map(|it| it.generation) != new.map(|it| it.generation),
                diff: goal.map_or_else(Vec::new, |goal| diff(old.map(|it| it.written()), goal)),
                unchanged: slots.len() - instances.len(),
                instances,
                before: totals(self.before.0, &views[0], app),
                after: totals(after, &views[1], app),
                undone: failed.map(|it| it.reasons.clone()).unwrap_or_default(),
                stalled: match has_goal && is_at_rest {
                    true => self.stalled(&views[1], &slots),
                    false => BTreeMap::new(),
                },
            };
            let failing: BTreeSet<_> = result.undone.keys().chain(result.stalled.keys()).collect();
            outcome.failed_updates += failing.len();
            outcome.applications.insert(app.clone(), result);
        }
        outcome
    }

    fn preempted_unseen(&self) -> usize {
        let (before, after) = (self.before.0, self.after.0);
        let apps = after.applications().keys();
        let unseen = apps.filter(|app| !(self.context.is_visible)(app));
        let is_new = |it: &Slot| {
            after.applications().preemption(it).is_some()
                && before.applications().preemption(it).is_none()
        };
        let slots = unseen.flat_map(|app| wanted(after, app));
        slots.filter(is_new).count()
    }

    /// The services that still have an instance of an old version, each with the reason.
    fn stalled(&self, view: &View<'_>, slots: &BTreeSet<Slot>) -> BTreeMap<Name, String> {
        let (kb, now_ms) = self.after;
        let mut stalled = BTreeMap::new();
        for slot in slots {
            let name = &slot.service;
            let is_wanted = kb
                .applications()
                .goal(name)
                .is_some_and(|it| slot.instance < it.replicas);
            let is_outdated =
                running(kb, slot).is_some_and(|(_, it)| !kb.applications().is_current(name, it));
            if !is_wanted || !is_outdated || stalled.contains_key(&name.service) {
                continue;
            }
            let delay = match (self.context.stop_comparing)() {
                true => None,
                false => update_delay(kb, view, slot, now_ms),
            };
            let why = delay.map(|it| format!(": {it}")).unwrap_or_default();
            let reason = format!("{slot} keeps the old version{why}");
            stalled.insert(name.service.clone(), reason);
        }
        stalled
    }

    /// The slots that the application has afterwards, and those that lose their instance.
    fn slots(&self, app: &AppName) -> BTreeSet<Slot> {
        let before = wanted(self.before.0, app).filter(|it| placed(self.before.0, it).is_some());
        wanted(self.after.0, app).chain(before).collect()
    }

    /// `None` if the slot stays as it is.
    fn change(&self, slot: &Slot) -> Option<InstanceChange> {
        let (before, after) = (self.before.0, self.after.0);
        let (old, new) = (placed(before, slot), running(after, slot));
        let is_wanted = after.applications().is_wanted(slot);
        let (action, reason) = match (old, new) {
            _ if !is_wanted => (
                Action::Stop,
                "the goal file no longer includes it".to_owned(),
            ),
            _ if after.applications().completion(slot).is_some() => return None,
            (_, None) => (Action::Pending, "no cluster is eligible".to_owned()),
            (None, Some(_)) => (Action::Start, "it has no instance".to_owned()),
            (Some((source, _)), Some((target, _))) if source == target => return None,
            (Some((_, old)), Some((_, new))) if old.cluster == new.cluster => {
                let reason = match old.template == new.template {
                    true => self.cause(slot, old),
                    false => "it gets the new version".to_owned(),
                };
                (Action::Replace, reason)
            }
            (Some((_, old)), Some(_)) => (Action::Move, self.cause(slot, old)),
        };
        Some(InstanceChange {
            slot: slot.clone(),
            action,
            from: old.map(|(_, it)| it.cluster.clone()),
            to: new.filter(|_| is_wanted).map(|(_, it)| it.cluster.clone()),
            reason,
            refusals: BTreeMap::new(),
        })
    }

    /// The reason why the instance `old` ends.
    fn cause(&self, slot: &Slot, old: &Binding) -> String {
        let (after, start_ms) = (self.after.0, self.before.1);
        if let Some(rationale) = after
            .volumes()
            .transfers()
            .values()
            .rfind(|it| it.stage_since_ms > start_ms && it.slots.contains_key(slot))
            .and_then(|it| it.request.rationale.clone())
        {
            return rationale;
        }
        let mut recorded = after.applications().moves_of(&slot.service.app());
        let recorded = recorded.find(|it| it.slot == *slot && it.at_ms > start_ms);
        // The history lacks replacements within a cluster, and the first of very many moves.
        let migration = after.bindings().migration(slot);
        let migration = migration.filter(|it| it.state_since_ms > start_ms);
        let cause = match (recorded, migration.map(|it| it.reason)) {
            (Some(record), _) => record.cause,
            _ if after.clusters().is_lost(&old.cluster) => MoveCause::ClusterLost,
            (_, Some(Reason::Goal)) => MoveCause::Goal,
            (_, Some(Reason::Update)) => MoveCause::Update,
            (_, Some(Reason::Constraint)) => MoveCause::Constraint,
            (_, Some(Reason::User)) => MoveCause::User,
            (_, Some(Reason::MakeRoom)) => MoveCause::MakeRoom,
            (_, Some(Reason::FailBack)) => MoveCause::FailBack,
            (_, Some(Reason::Spread)) => MoveCause::Spread,
            (_, Some(Reason::Undo)) => MoveCause::Undo,
            (_, Some(Reason::NotReady)) => MoveCause::NotReady,
            (_, None) => return "its instance fails or is preempted".to_owned(),
        };
        cause.to_string()
    }

    /// The reason why a slot is pending, unless that is the clusters' refusals.
    fn wait(&self, slot: &Slot, failover: Failover) -> Option<String> {
        let (kb, now_ms) = (self.after.0, self.after.0.meta().log_time_ms());
        let lost = placed(kb, slot).map(|(_, it)| it).and_then(|it| {
            let why = match is_given_up(kb, failover, &it.cluster) {
                false => "failover is paused",
                true if it.runs_once() => "it must not run a second time",
                true if tolerated_until_ms(kb, &slot.service, &it.cluster, now_ms).is_some() => {
                    "it waits until its tolerationSeconds have passed"
                }
                true => return None,
            };
            Some(format!("cluster {} is lost, and {why}", it.cluster))
        });
        let preempted = kb.applications().preemption(slot).map(ToString::to_string);
        let pod = placed(kb, slot).filter(|(_, it)| it.node_wait.is_some());
        let pod =
            pod.map(|(_, it)| format!("it waits for a node in {}: {}", it.cluster, it.reason));
        preempted
            .or(lost)
            .or(pod)
            .or_else(|| data::data_wait(kb, slot))
    }
}

fn wanted<'a>(kb: &'a KnowledgeBase, app: &'a AppName) -> impl Iterator<Item = Slot> {
    let state = kb.applications().get(app);
    let services = state.into_iter().flat_map(|it| &it.spec.services);
    services.flat_map(move |(name, goal)| {
        let service = app.service(name);
        (0..goal.replicas).map(move |instance| service.slot(instance))
    })
}

/// The slot's live instance, unless it has ended.
fn placed<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Option<(u64, &'a Binding)> {
    kb.bindings().live(slot).filter(|(_, it)| !it.has_ended())
}

/// The slot's [`placed`] instance, unless its cluster is lost or its pod is unschedulable. An offline site keeps its instances.
fn running<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Option<(u64, &'a Binding)> {
    let is_offline = || offline::service_since_ms(kb, &slot.service).is_some();
    placed(kb, slot).filter(|(_, it)| {
        (!kb.clusters().is_lost(&it.cluster) || is_offline()) && it.node_wait.is_none()
    })
}

fn totals(kb: &KnowledgeBase, view: &View<'_>, app: &AppName) -> Totals {
    let mut totals = Totals::default();
    if kb.applications().contains_key(app) {
        for (slot, footprint) in placement::footprints(view, app) {
            if running(kb, &slot).is_some() {
                totals += Totals::of(footprint);
            }
        }
    }
    totals
}

fn refusals(view: &View<'_>, slot: &Slot) -> BTreeMap<Name, Vec<String>> {
    let verdicts = placement::verdicts(view, slot).into_iter();
    let refused = verdicts.filter_map(|(cluster, verdict)| match verdict {
        Verdict::Refused(reasons) => Some((cluster, reasons)),
        Verdict::Eligible(_) => None,
    });
    refused.collect()
}
