//! The one judge of health: a [`Condition`] for each slot and service.
//!
//! `weft get`, `--wait`, `weft diagnose`, events, metrics, the console and a MeshApplication's status only format its
//! results. It decides no placement, and the log records none of it.
//!
//! ```text
//!  Knowledge Base ──> waits, links, placement ──> Wait ───┐
//!        │                                                ├──> slot's Condition ──> service's Condition
//!        └──────────> trials ───────────────────> Trial ──┤                                 ▲
//!  restarts (events) ─────────────────────────────────────┘                          failed calls
//! ```

mod callers;
mod condition;
mod links;
mod placement;
mod readiness;
mod service;
mod slot;
#[cfg(test)]
mod tests;
mod trials;
mod waits;

use std::{
    borrow::Cow,
    cell::{Cell, OnceCell},
    collections::BTreeMap,
};

use control_model::{
    name::{AppName, Slot},
    placement::Measurements,
};
use control_state::{
    applications::AppState,
    base::KnowledgeBase,
    clusters::Extent,
    eligibility::{PlacementState, View, clusters_in_reach, clusters_in_use},
};

use self::links::LinkReport;
pub use self::{
    callers::caller_warnings,
    condition::{Code, Condition, Restarts, Severity},
    links::BlockedLink,
    readiness::Readiness,
    service::ServiceHealth,
    slot::SlotHealth,
    trials::Trial,
    waits::Wait,
};
use crate::measured::Calls;

/// Limit on the waiting slots of an application that are explained, and on its warnings.
const MAX_NAMED: usize = 16;
/// Limit on the applications of a whole mesh whose waiting slots are explained; each slot costs a look at every cluster.
const MAX_EXPLAINED: usize = 16;
/// An instance may be pending or not ready for this long, as in a restart.
const GRACE_MS: u64 = 5_000;

/// The facts outside the log.
#[derive(Clone, Debug)]
pub struct Evidence<'a> {
    pub history: History<'a>,
    pub measurements: &'a Measurements,
    /// Only the leader has them. They hold up no rollout.
    pub calls: Option<&'a Calls>,
}

impl Evidence<'_> {
    /// The applications that it speaks against.
    pub fn suspects(&self) -> impl Iterator<Item = AppName> {
        let calls = self.calls.into_iter().flat_map(|it| &it.services);
        let degraded = calls.filter(|it| it.1.degraded.is_some()).map(|it| it.0);
        let restarted = self.history.restarts.keys().map(|it| &it.service);
        degraded.chain(restarted).map(|it| it.app())
    }
}

/// The leader's earlier observations.
#[derive(Clone, Debug, Default)]
pub struct History<'a> {
    /// With the reason of each, oldest first.
    pub(crate) restarts: BTreeMap<Slot, Vec<(Restarts, &'a str)>>,
    /// The start of each condition that still holds, by service and code.
    pub(crate) began_ms: BTreeMap<(&'a str, &'a str), u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppHealth {
    pub services: Vec<ServiceHealth>,
    pub blocked_links: Vec<BlockedLink>,
    /// One note for each link whose calls pass through a relay.
    pub relayed: Vec<String>,
    /// True while an instance waits for its image, and that pull advances.
    pub is_pulling: bool,
}

pub struct Judge<'a> {
    kb: &'a KnowledgeBase,
    evidence: Cow<'a, Evidence<'a>>,
    now_ms: u64,
    /// The applications that will be asked for; `None` stands for all.
    scope: Option<Vec<AppName>>,
    /// False while the whole mesh is judged, which leaves out the costly checks.
    is_thorough: bool,
    view: OnceCell<View<'a>>,
    /// It has only the clusters that the applications use.
    near_view: OnceCell<View<'a>>,
    explained: Cell<usize>,
}

impl<'a> Judge<'a> {
    /// A judge of all applications, in linear time. It does not look for paths that are yet to be measured.
    #[must_use]
    pub const fn of_mesh(kb: &'a KnowledgeBase, evidence: Evidence<'a>, now_ms: u64) -> Self {
        Self::new(kb, Cow::Owned(evidence), now_ms)
    }

    const fn new(kb: &'a KnowledgeBase, evidence: Cow<'a, Evidence<'a>>, now_ms: u64) -> Self {
        Self {
            kb,
            evidence,
            now_ms,
            scope: None,
            is_thorough: false,
            view: OnceCell::new(),
            near_view: OnceCell::new(),
            explained: Cell::new(0),
        }
    }

    /// [`Self::of_mesh`] for some applications, after the judges of earlier parts have [explained](Self::explained) so many.
    #[must_use]
    pub fn of_part(
        kb: &'a KnowledgeBase,
        evidence: &'a Evidence<'a>,
        now_ms: u64,
        (applications, explained): (Vec<AppName>, usize),
    ) -> Self {
        Self {
            scope: Some(applications),
            explained: Cell::new(explained),
            ..Self::new(kb, Cow::Borrowed(evidence), now_ms)
        }
    }

    /// The number of applications whose waits have got their reasons.
    pub fn explained(&self) -> usize {
        self.explained.get()
    }

    /// A judge of these applications, which reads no others.
    #[must_use]
    pub fn around(
        kb: &'a KnowledgeBase,
        evidence: Evidence<'a>,
        now_ms: u64,
        applications: Vec<AppName>,
    ) -> Self {
        Self {
            scope: Some(applications),
            is_thorough: true,
            ..Self::of_mesh(kb, evidence, now_ms)
        }
    }

    /// The services of all its applications, by name.
    pub fn services(&self) -> Vec<ServiceHealth> {
        let names = match &self.scope {
            Some(names) => Vec::from_iter(names),
            None => Vec::from_iter(self.kb.applications().keys()),
        };
        let all = names.into_iter().filter_map(|it| self.application(it));
        all.flat_map(|it| it.services).collect()
    }

    /// `None` if there is no such application.
    pub fn application(&self, name: &AppName) -> Option<AppHealth> {
        let app = self.kb.applications().get(name)?;
        let mut waits = waits::of_application(self.kb, app, self.now_ms);
        let mut links = LinkReport::of(self.kb, app, &waits);
        // This reads every pair of hosts.
        if self.is_thorough && waits.is_empty() && links.blocked.is_empty() {
            links.add_unmeasured(self.kb, app, self.now_ms);
        }
        for (slot, wait) in links.callers {
            waits.entry(slot).or_insert(wait);
        }
        self.explain(&mut waits);
        self.add_misplaced(app, &mut waits);
        let pulls = trials::Pulls::of(self.kb, app, self.now_ms);
        let services = app.spec.services.keys();
        let services = services.map(|it| self.service(app, name.service(it), &mut waits, pulls));
        Some(AppHealth {
            services: services.collect(),
            blocked_links: links.blocked,
            relayed: links.relayed,
            is_pulling: pulls.is_running,
        })
    }

    fn view_within(&self, names: &[&AppName], extent: Extent) -> View<'a> {
        let (kb, now_ms, measurements) = (self.kb, self.now_ms, self.evidence.measurements);
        let places = PlacementState::within(kb, now_ms, names, measurements, extent);
        View::on_top_of(places, kb, now_ms)
    }

    fn whole_view(&self) -> &View<'a> {
        self.view.get_or_init(|| match &self.scope {
            None => View::with_measurements(self.kb, self.now_ms, self.evidence.measurements),
            Some(names) => self.view_within(&Vec::from_iter(names), Extent::Mesh),
        })
    }

    /// A view with every cluster to which a slot may go.
    fn view_for(&self, slot: &Slot) -> View<'a> {
        let app = slot.service.app();
        match clusters_in_reach(self.kb, &[&app], self.evidence.measurements) {
            Extent::Mesh => self.whole_view().clone(),
            extent => self.view_within(&[&app], extent),
        }
    }

    /// A view for judging slots where they are.
    fn near_view(&self) -> &View<'a> {
        self.near_view.get_or_init(|| {
            let names = Vec::from_iter(self.scope.iter().flatten());
            match clusters_in_use(self.kb, &names, self.evidence.measurements) {
                extent @ Extent::Clusters(_) if self.scope.is_some() => {
                    self.view_within(&names, extent)
                }
                _ => self.whole_view().clone(),
            }
        })
    }

    const fn age_ms(&self, since_ms: u64) -> u64 {
        self.now_ms.saturating_sub(since_ms)
    }
}

/// The slots that an application's goal asks for.
pub(crate) fn wanted_slots(app: &AppState) -> impl Iterator<Item = Slot> {
    app.spec.services.iter().flat_map(|(name, goal)| {
        let service = app.spec.name.service(name);
        (0..goal.replicas).map(move |it| service.slot(it))
    })
}

/// True if a slot of the application migrates.
fn is_moving(kb: &KnowledgeBase, name: &AppName) -> bool {
    let services = kb.applications().get(name).into_iter();
    let services = services.flat_map(|it| it.spec.services.keys());
    let mut migrations =
        services.flat_map(|it| kb.bindings().migrations().range(name.service(it).slots()));
    migrations.any(|(_, it)| it.state.is_running())
}
