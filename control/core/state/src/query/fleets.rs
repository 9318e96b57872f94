//! The clusters that belong to a fleet, and the state of their members.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    facts::stated::Fact,
    goal::{Application, fleet::member_name},
    name::{AppName, Name, Slot},
    report::Phase,
};

use crate::{
    applications::AppState,
    base::KnowledgeBase,
    clusters::{Cluster, Statement},
    fleets::{FleetState, SecretRevisions},
};

/// Up to one in so many members is removed without confirmation, and so is a single one.
const UNCONFIRMED_SHARE: usize = 10;

/// The goal as its owner last gave it, of an application or a fleet.
#[must_use]
pub fn requested<'a>(kb: &'a KnowledgeBase, name: &AppName) -> Option<&'a Application> {
    let fleet = kb.fleets.get(name).map(|it| &*it.goal);
    fleet.or_else(|| Some(kb.applications.get(name)?.requested()))
}

/// The fleet that keeps an application. The members of a fleet that the leads have lost are ordinary applications.
#[must_use]
pub fn keeper(kb: &KnowledgeBase, app: &AppName) -> Option<AppName> {
    let fleet = kb.applications.get(app)?.spec.fleet_name();
    fleet.filter(|it| kb.fleets.contains_key(it))
}

#[must_use]
pub fn member<'a>(
    kb: &'a KnowledgeBase,
    fleet: &AppName,
    cluster: &Name,
) -> Option<&'a Arc<AppState>> {
    let state = kb.applications.get(&member_name(fleet, cluster))?;
    let marked = state.spec.member.as_ref()?;
    (marked.fleet == fleet.name && marked.cluster == *cluster).then_some(state)
}

#[must_use]
pub fn revision_of(member: &AppState) -> u64 {
    member.spec.member.as_ref().map_or(0, |it| it.revision)
}

fn is_in_service(kb: &KnowledgeBase, goal: &Application, name: &Name, it: &Cluster) -> bool {
    it.drained_since_ms.is_none()
        && it.leaving_since_ms.is_none()
        && kb.clusters.allows_namespace(name, &goal.name.namespace)
}

fn is_selected(goal: &Application, cluster: &Cluster) -> bool {
    (goal.fleet.as_ref()).is_some_and(|it| it.selector.matches(&cluster.facts.labels))
}

/// The clusters that are to run a member, lost ones too.
pub fn matching<'a>(
    kb: &'a KnowledgeBase,
    goal: &'a Application,
) -> impl Iterator<Item = (&'a Name, &'a Cluster)> {
    let all = kb.clusters.iter();
    all.filter(move |(name, it)| is_selected(goal, it) && is_in_service(kb, goal, name, it))
}

/// The sites that are no longer to run a member.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Departures<'a> {
    pub due: Vec<&'a Name>,
    /// Many that have stopped matching, at once or one after the other, which may be a mistake. They run on until a user confirms.
    pub unconfirmed: Vec<&'a Name>,
}

/// True if a site has a member, and only its labels keep it out of the fleet.
pub(crate) fn is_deselected(kb: &KnowledgeBase, fleet: &FleetState, site: &Name) -> bool {
    let goal = &fleet.goal;
    let cluster = kb.clusters.get(site);
    cluster.is_some_and(|it| is_in_service(kb, goal, site, it) && !is_selected(goal, it))
        && member(kb, &goal.name, site).is_some()
}

#[must_use]
pub fn departures<'a>(kb: &KnowledgeBase, fleet: &'a FleetState) -> Departures<'a> {
    let goal = &fleet.goal;
    let gone = fleet.sites.keys().filter(|name| {
        let cluster = kb.clusters.get(*name);
        !cluster.is_some_and(|it| is_selected(goal, it) && is_in_service(kb, goal, name, it))
    });
    let (mut unconfirmed, mut due): (Vec<_>, Vec<_>) =
        gone.partition(|it| is_deselected(kb, fleet, it));
    let departed = fleet.departed.map_or(0, |it| it.count);
    if departed + unconfirmed.len() <= ((departed + fleet.sites.len()) / UNCONFIRMED_SHARE).max(1) {
        due.append(&mut unconfirmed);
    }
    Departures { due, unconfirmed }
}

/// The members that a statement would take out of their fleets.
#[must_use]
pub fn ended_by(kb: &KnowledgeBase, statement: &Statement) -> Vec<AppName> {
    let Some(cluster) = kb.clusters.get(&statement.cluster) else {
        return Vec::new();
    };
    let reported = cluster
        .overridden
        .as_ref()
        .and_then(|it| it.labels.as_ref());
    let reported = reported.filter(|_| statement.unset.contains(&Fact::Labels));
    let facts = statement.facts(&kb.clusters);
    let labels = facts
        .labels
        .as_ref()
        .or(reported)
        .unwrap_or(&cluster.facts.labels);
    let ended = kb.fleets.iter().filter(|(name, fleet)| {
        let namespaces = statement.set.namespaces.as_ref();
        let stays = fleet.settings().selector.matches(labels)
            && namespaces.is_none_or(|it| it.contains(&name.namespace));
        is_selected(&fleet.goal, cluster) && !stays
    });
    let members = ended.filter_map(|it| member(kb, it.0, &statement.cluster));
    members.map(|it| it.spec.name.clone()).collect()
}

/// The present values of the secrets that a goal has as variables or files.
#[must_use]
pub fn secret_revisions(kb: &KnowledgeBase, goal: &Application) -> SecretRevisions {
    let used = goal.services.values().flat_map(|it| &it.runtime.secrets);
    let target = kb
        .fleets
        .get(&goal.name)
        .and_then(|it| it.target_revision());
    let numbers = used.filter_map(|it| {
        let secret = kb.access.secrets().get(&goal.name.namespace, &it.name)?;
        // After a restore or a change for all revisions, several numbers stand for the present value.
        let own = target.and_then(|target| target.secret_revision(&it.name));
        let number = own
            .filter(|it| !secret.superseded.contains_key(it))
            .unwrap_or(secret.revision);
        (number > 0).then(|| (it.name.clone(), number))
    });
    numbers.collect()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// Names the first slot that is not ready and up to date.
    Waiting(String),
    /// The site has undone the update itself, or a job has failed.
    Failed(String),
}

#[must_use]
pub fn readiness(kb: &KnowledgeBase, member: &AppState, now_ms: u64) -> Readiness {
    readiness_without(kb, member, &BTreeSet::new(), now_ms)
}

/// The readiness of a member's services, except the `excused` ones, and then of its check.
#[must_use]
pub fn readiness_without(
    kb: &KnowledgeBase,
    member: &AppState,
    excused: &BTreeSet<Name>,
    now_ms: u64,
) -> Readiness {
    let services = readiness_before_check(kb, member, excused, now_ms);
    worst(
        [services]
            .into_iter()
            .chain(check_state(kb, member, now_ms)),
    )
}

#[must_use]
pub fn check_of(member: &AppState) -> Option<&Name> {
    member.spec.member.as_ref()?.check.as_ref()
}

/// True if a member has a check that has not begun.
#[must_use]
pub fn awaits_check(member: &AppState) -> bool {
    check_of(member).is_some_and(|it| {
        member
            .spec
            .services
            .get(it)
            .is_some_and(|it| it.replicas == 0)
    })
}

/// True if a member's check has failed, but only once. A first call over a new path may fail by itself.
#[must_use]
pub fn awaits_second_check(kb: &KnowledgeBase, member: &AppState) -> bool {
    let is_first_failure = || {
        let state = service_readiness(kb, member, check_of(member)?, kb.meta.log_time_ms());
        let site = kb
            .fleets
            .get(&member.spec.fleet_name()?)?
            .sites
            .get(&member.spec.member.as_ref()?.cluster)?;
        Some(matches!(state, Readiness::Failed(_)) && !site.is_second_check)
    };
    is_first_failure() == Some(true)
}

#[must_use]
pub fn check_state(kb: &KnowledgeBase, member: &AppState, now_ms: u64) -> Option<Readiness> {
    Some(
        match service_readiness(kb, member, check_of(member)?, now_ms) {
            _ if awaits_check(member) => Readiness::Waiting("its check has yet to run".to_owned()),
            _ if awaits_second_check(kb, member) => {
                Readiness::Waiting("its check has failed once, and runs again".to_owned())
            }
            Readiness::Failed(reason) => Readiness::Failed(format!("its check failed: {reason}")),
            state => state,
        },
    )
}

/// The readiness of a member's services, except its check and the `excused` ones.
#[must_use]
pub fn readiness_before_check(
    kb: &KnowledgeBase,
    member: &AppState,
    excused: &BTreeSet<Name>,
    now_ms: u64,
) -> Readiness {
    let mut failures = member.failed.iter().flat_map(|it| &it.reasons);
    if let Some((service, reason)) = failures.next() {
        // The service's own revisions are numbered otherwise than the fleet's.
        let reason = reason.split_once(": ").map_or(&**reason, |it| it.1);
        return Readiness::Failed(format!("the update of {service} was undone: {reason}"));
    }
    let services = member
        .spec
        .services
        .keys()
        .filter(|it| !excused.contains(*it) && check_of(member) != Some(*it));
    worst(services.map(|it| service_readiness(kb, member, it, now_ms)))
}

pub(crate) fn service_readiness(
    kb: &KnowledgeBase,
    member: &AppState,
    name: &Name,
    now_ms: u64,
) -> Readiness {
    let service = member.spec.name.service(name);
    let replicas = member.spec.services.get(name).map_or(0, |it| it.replicas);
    worst((0..replicas).map(|it| service.slot(it)).map(|slot| {
        match kb.applications.completion(&slot) {
            Some(it) if it.exit_code == Some(0) => Readiness::Ready,
            Some(it) => Readiness::Failed(format!("{slot} {it}")),
            None => wait(kb, &slot, now_ms).map_or(Readiness::Ready, Readiness::Waiting),
        }
    }))
}

/// The first failure, or else the first wait.
fn worst(states: impl Iterator<Item = Readiness>) -> Readiness {
    states.fold(Readiness::Ready, |worst, next| match (&worst, &next) {
        (Readiness::Ready, _) | (Readiness::Waiting(_), Readiness::Failed(_)) => next,
        _ => worst,
    })
}

fn wait(kb: &KnowledgeBase, slot: &Slot, now_ms: u64) -> Option<String> {
    let Some((_, binding)) = kb.bindings.live(slot) else {
        let service = &slot.service;
        return Some(format!("{slot} is pending: see weft explain {service}"));
    };
    let (applications, service) = (&kb.applications, &slot.service);
    let state = match binding.phase {
        _ if !applications.is_current(service, binding) => "is being replaced",
        Phase::Ready if binding.is_job() => "still runs",
        Phase::Ready if !kb.clusters.is_ready(binding) => "is on a node that is not ready",
        Phase::Ready
            if applications.is_on_trial(service)
                || binding.phase_age_ms(now_ms) < applications.trial_ms(service) =>
        {
            "has yet to stay up"
        }
        Phase::Ready => return None,
        _ => "is not ready",
    };
    let text = format!("{slot} {state}: {}", binding.reason);
    Some(text.trim_end_matches(": ").to_owned())
}

/// The digests of the uploads that a namespace may need: those of its applications, and those of its fleets for a new site.
#[must_use]
pub fn uploads_in<'a>(kb: &'a KnowledgeBase, namespace: &'a Name) -> BTreeSet<&'a String> {
    let mut digests = kb.applications.uploads_in(namespace);
    let fleets = kb.fleets.iter().filter(|it| it.0.namespace == *namespace);
    for revision in fleets.flat_map(|it| it.1.revisions.values()) {
        let services = revision.goal.services.values();
        digests.extend(services.flat_map(|it| it.runtime.uploads()));
        let pushed = revision.images.values().filter(|it| it.is_pushed);
        digests.extend(pushed.map(|it| &it.digest));
    }
    digests
}
