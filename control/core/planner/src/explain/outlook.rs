//! Explanations from an excerpt of the Knowledge Base, which can advance meanwhile.

use std::collections::BTreeMap;

use control_model::{
    name::{AppName, Name, ServiceName},
    placement::{Explanation, Measurements, Verdict},
};
use control_state::{
    base::KnowledgeBase,
    eligibility::{Interrupt, PlacementState, View},
};

use super::{breaches_in, explained};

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
        let now_ms = now_ms.max(kb.meta().log_time_ms());
        Self {
            app: app.clone(),
            excerpt: kb.excerpt([app].into_iter()),
            places: PlacementState::measured_around(kb, now_ms, [app].into_iter(), measured),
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
