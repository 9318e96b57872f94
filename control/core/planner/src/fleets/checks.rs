//! A fleet's own check: when it runs, and what its outcome says about a revision.
//!
//! It runs in each site whose member has become ready. A failure counts only if the check still succeeds on the old revision.

use control_model::name::Name;
use control_state::{
    base::KnowledgeBase,
    fleets::{Basis, FleetState},
    query::fleets::{self, Readiness},
};

use super::{SiteState, SiteView};

/// The sites whose check can begin.
pub(super) fn due<'a>(
    kb: &'a KnowledgeBase,
    fleet: &'a FleetState,
    now_ms: u64,
) -> impl Iterator<Item = &'a Name> {
    let due = fleet.sites.iter().filter(move |(cluster, site)| {
        let member =
            fleets::member(kb, &fleet.goal.name, cluster).filter(|it| fleets::awaits_check(it));
        site.refusal.is_none()
            && !kb.clusters().is_lost(cluster)
            && member.is_some_and(|it| {
                fleets::readiness_before_check(kb, it, &site.excused, now_ms) == Readiness::Ready
            })
    });
    due.map(|it| it.0)
}

/// The outcome of running the check on the old revision, after it has failed on the new one.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Control<'a> {
    /// It has succeeded, or no site can run it, or some site has failed otherwise.
    Confirms,
    ShouldRun(&'a Name),
    Runs,
    FailsToo(&'a Name),
}

pub(super) fn control<'a>(
    fleet: &FleetState,
    failed: &[&SiteView<'_>],
    old: &[&SiteView<'a>],
) -> Control<'a> {
    let checked_ms = |it: &SiteView<'_>| fleet.sites.get(it.cluster)?.checked_ms;
    if !failed
        .iter()
        .all(|it| matches!(it.check, Some(Readiness::Failed(_))))
    {
        return Control::Confirms;
    }
    let since_ms = failed.iter().filter_map(|it| checked_ms(it)).min();
    let stable = old
        .iter()
        .filter(|it| it.revision == Some(fleet.stable) && it.state != SiteState::Offline);
    let mut stable = stable.filter(|it| !fleet.pins.contains_key(it.cluster));
    let witness = stable.clone().filter(|it| checked_ms(it) > since_ms);
    match witness.max_by_key(|it| checked_ms(it)) {
        Some(it) if matches!(it.check, Some(Readiness::Failed(_))) => Control::FailsToo(it.cluster),
        Some(it) if it.check == Some(Readiness::Ready) => Control::Confirms,
        Some(_) => Control::Runs,
        None => stable
            .find(|it| it.state == SiteState::Ready && it.check == Some(Readiness::Ready))
            .map_or(Control::Confirms, |it| Control::ShouldRun(it.cluster)),
    }
}

/// Adds the check's outcome in the ready sites of a wave to the verdict on its calls.
pub(super) fn amend((basis, text): (Basis, String), ready: &[&SiteView<'_>]) -> (Basis, String) {
    let has = |wanted: fn(&Readiness) -> bool| {
        ready.iter().any(|it| it.check.as_ref().is_some_and(wanted))
    };
    match basis {
        _ if !has(|_| true) => (basis, text),
        _ if !has(|it| *it == Readiness::Ready) => {
            (basis, format!("{text}; its check had failed before"))
        }
        Basis::Calls => (basis, format!("{text}; its check succeeded")),
        _ => {
            let gaps = text.split_once(": ").map_or(&*text, |it| it.1);
            (Basis::Check, format!("passed on its check; {gaps}"))
        }
    }
}
