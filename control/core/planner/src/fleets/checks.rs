//! A fleet's own check: when it runs, and what its outcome says about a revision.
//!
//! It runs in each site whose member has become ready. A failure counts only if it repeats, and if the check still
//! succeeds on the old revision.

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
        let member = fleets::member(kb, &fleet.goal.name, cluster);
        let member =
            member.filter(|it| fleets::awaits_check(it) || fleets::awaits_second_check(kb, it));
        site.refusal.is_none()
            && !kb.clusters().is_lost(cluster)
            && member.is_some_and(|it| {
                fleets::readiness_before_check(kb, it, &site.excused, now_ms) == Readiness::Ready
            })
    });
    due.map(|it| it.0)
}

pub(super) fn has_failed(site: &SiteView<'_>) -> bool {
    matches!(site.check, Some(Readiness::Failed(_)))
}

/// The outcome of repeating the check outside a wave in which it has failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Control<'a> {
    /// It has succeeded there, or the old revision has no check, or some site has failed otherwise.
    Confirms,
    ShouldRun(&'a Name),
    Runs,
    FailsToo(&'a Name),
    HasNoSite,
}

/// The witnesses are the sites on the old revision, or else those of `earlier` waves.
pub(super) fn control<'a>(
    fleet: &FleetState,
    failed: &[&SiteView<'_>],
    [old, earlier]: [&[&SiteView<'a>]; 2],
) -> Control<'a> {
    let checked_ms = |it: &SiteView<'_>| fleet.sites.get(it.cluster)?.checked_ms;
    let is_usable = |it: &&&SiteView<'_>| {
        it.state != SiteState::Offline && !fleet.pins.contains_key(it.cluster)
    };
    let stable = old.iter().filter(|it| it.revision == Some(fleet.stable));
    let mut witnesses = Vec::from_iter(stable.filter(is_usable));
    let is_new = !witnesses.is_empty() && witnesses.iter().all(|it| it.check.is_none());
    if witnesses.is_empty() {
        witnesses.extend(earlier.iter().filter(is_usable));
    }
    let own = failed
        .iter()
        .filter(|it| witnesses.iter().all(|other| other.cluster != it.cluster));
    let since_ms = own.filter_map(|it| checked_ms(it)).min();
    if is_new || since_ms.is_none() || !failed.iter().all(|it| has_failed(it)) {
        return Control::Confirms;
    }
    let repeated = witnesses.iter().filter(|it| checked_ms(it) > since_ms);
    match repeated.max_by_key(|it| checked_ms(it)) {
        Some(it) if has_failed(it) => Control::FailsToo(it.cluster),
        Some(it) if it.check == Some(Readiness::Ready) => Control::Confirms,
        Some(_) => Control::Runs,
        None => {
            let ended = witnesses
                .iter()
                .filter(|it| has_failed(it) || it.check == Some(Readiness::Ready));
            let best = ended.min_by_key(|it| it.state != SiteState::Ready);
            best.map_or(Control::HasNoSite, |it| Control::ShouldRun(it.cluster))
        }
    }
}

/// Adds the check's success in the ready sites of a wave to the verdict on its calls.
pub(super) fn amend((basis, text): (Basis, String), ready: &[&SiteView<'_>]) -> (Basis, String) {
    match basis {
        _ if ready.iter().all(|it| it.check.is_none()) => (basis, text),
        Basis::Calls => (basis, format!("{text}; its check succeeded")),
        _ => {
            let gaps = text.split_once(": ").map_or(&*text, |it| it.1);
            (Basis::Check, format!("passed on its check; {gaps}"))
        }
    }
}
