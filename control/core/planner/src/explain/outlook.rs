//! Explanations from an excerpt of the Knowledge Base, which can advance meanwhile.

use std::collections::BTreeMap;

use control_model::{
    name::{AppName, Name, ServiceName},
    placement::{Explanation, Measurements, Verdict},
};
use control_state::{
    base::KnowledgeBase,
    clusters::Extent,
    eligibility::{Interrupt, PlacementState, View, clusters_in_reach, clusters_in_use, place_of},
};

use super::{breaches_in, explained};
use crate::health::wanted_slots;

/// The verdict on each cluster for one slot.
pub type Verdicts = BTreeMap<Name, Verdict>;

/// A copy of what explains one application. Making it is linear in the application's slots and the mesh's nodes.
#[derive(Debug)]
pub struct Outlook {
    app: AppName,
    excerpt: KnowledgeBase,
    places: PlacementState,
    now_ms: u64,
}

impl Outlook {
    #[must_use]
    pub fn of(kb: &KnowledgeBase, app: &AppName, now_ms: u64, measured: &Measurements) -> Self {
        Self::within(kb, app, now_ms, measured, Extent::Mesh)
    }

    /// An outlook that evaluates only pending slots. Without any, it needs only the clusters in use.
    #[must_use]
    pub fn of_pending(
        kb: &KnowledgeBase,
        app: &AppName,
        now_ms: u64,
        measured: &Measurements,
    ) -> Self {
        let mut slots = kb
            .applications()
            .get(app)
            .into_iter()
            .flat_map(|it| wanted_slots(it));
        let extent = match slots.all(|it| place_of(kb, &it).is_some()) {
            true => clusters_in_use(kb, &[app], measured),
            false => clusters_in_reach(kb, &[app], measured),
        };
        Self::within(kb, app, now_ms, measured, extent)
    }

    fn within(
        kb: &KnowledgeBase,
        app: &AppName,
        now_ms: u64,
        measured: &Measurements,
        extent: Extent,
    ) -> Self {
        let now_ms = now_ms.max(kb.meta().log_time_ms());
        Self {
            app: app.clone(),
            excerpt: kb.excerpt_within([app].into_iter(), &extent),
            places: PlacementState::within(kb, now_ms, &[app], measured, extent),
            now_ms,
        }
    }

    /// Explains the slots of some of the application's services. Evaluating the clusters is the expensive part, so
    /// `verdicts` gets each slot with a function that does it, and returns its result, or `None` to skip the slot.
    pub fn explain(
        &self,
        services: impl IntoIterator<Item = ServiceName>,
        verdicts: impl FnMut(&Explanation, &dyn Fn() -> Verdicts) -> Option<Verdicts>,
    ) -> Vec<Explanation> {
        explained(&self.view(), &self.app, services, verdicts)
    }

    /// The application's [`breaches`](super::breaches), as far as they are found before `interrupt` fires.
    #[must_use]
    pub fn breaches(&self, interrupt: Interrupt) -> Vec<String> {
        breaches_in(&self.view().until(Some(interrupt)), &self.app)
    }

    fn view(&self) -> View<'_> {
        View::on_top_of(self.places.clone(), &self.excerpt, self.now_ms)
    }
}
