//! Decides which sites of a fleet get which revision, and whether a wave has passed.
//!
//! ```text
//!  each planning step:  members::follow --> Update, Remove, Check
//!  each 5 s:            calls --> judge --> waves --> Pass, Hold, NextWave, Condemn, or Update for one more site
//! ```

use control_model::name::Name;
use control_state::{
    applications::AppState,
    base::KnowledgeBase,
    fleets::{FleetState, Site},
    query::fleets::{self, Readiness},
};

pub(crate) use self::members::follow;
pub use self::{
    preview::{Preview, preview},
    waves::Waves,
};

mod checks;
mod judge;
mod members;
mod preview;
#[cfg(test)]
mod tests;
mod waves;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SiteState {
    Ready,
    /// Its member is yet to come, or is not ready.
    Waiting(String),
    Failed(String),
    Blocked(String),
    Offline,
    /// It no longer matches, and its removal awaits a user's confirmation.
    Leaving,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteView<'a> {
    pub cluster: &'a Name,
    /// That of its member.
    pub revision: Option<u64>,
    /// The wave that brought it the revision.
    pub wave: Option<u32>,
    pub state: SiteState,
    /// The state of its member's check, if it has one.
    pub check: Option<Readiness>,
}

/// The sites of a fleet, in time linear in their services.
#[must_use]
pub fn sites<'a>(kb: &'a KnowledgeBase, fleet: &'a FleetState, now_ms: u64) -> Vec<SiteView<'a>> {
    sites_by(kb, fleet, now_ms, |member, _| {
        fleets::readiness(kb, member, now_ms)
    })
}

/// The sites as a wave sees them: without the services that were broken before.
fn judged_sites<'a>(
    kb: &'a KnowledgeBase,
    fleet: &'a FleetState,
    now_ms: u64,
) -> Vec<SiteView<'a>> {
    sites_by(kb, fleet, now_ms, |member, site| match site {
        Some(it) => fleets::readiness_without(kb, member, &it.excused, now_ms),
        None => fleets::readiness(kb, member, now_ms),
    })
}

fn sites_by<'a>(
    kb: &'a KnowledgeBase,
    fleet: &'a FleetState,
    now_ms: u64,
    readiness: impl Fn(&AppState, Option<&Site>) -> Readiness,
) -> Vec<SiteView<'a>> {
    let view = |cluster: &'a Name, is_leaving: bool| {
        let member = fleets::member(kb, &fleet.goal.name, cluster);
        let site = fleet.sites.get(cluster);
        let refusal = site
            .filter(|it| !it.is_outdated)
            .and_then(|it| it.refusal.clone());
        let state = match (member, refusal) {
            _ if is_leaving => SiteState::Leaving,
            _ if kb.clusters().is_lost(cluster) => SiteState::Offline,
            (_, Some(reason)) => SiteState::Blocked(reason),
            (Some(member), None) if site.is_none_or(|it| !it.is_outdated) => {
                match readiness(member, site) {
                    Readiness::Ready => SiteState::Ready,
                    Readiness::Waiting(reason) => SiteState::Waiting(reason),
                    Readiness::Failed(reason) => SiteState::Failed(reason),
                }
            }
            _ => SiteState::Waiting("the leader is about to update it".to_owned()),
        };
        SiteView {
            cluster,
            revision: member.map(|it| fleets::revision_of(it)),
            wave: site
                .filter(|it| it.refusal.is_none())
                .and_then(|it| it.wave),
            state,
            check: member.and_then(|it| fleets::check_state(kb, it, now_ms)),
        }
    };
    let matching = fleets::matching(kb, &fleet.goal).map(|it| view(it.0, false));
    let leaving = fleets::departures(kb, fleet).unconfirmed.into_iter();
    matching.chain(leaving.map(|it| view(it, true))).collect()
}
