//! Finds the running slots of an application that are about to move.

use std::collections::BTreeMap;

use control_model::{
    name::{AppName, Name, Slot},
    placement::Measurements,
};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    eligibility::{PlacementState, View},
    meta::LAST,
};

use super::{
    Inputs,
    wants::{PlacementNeeds, wants},
    widening::place_in_partition,
};

/// A copy of one application's placement inputs, so that the search runs without the Knowledge Base.
#[derive(Debug)]
pub struct Lookahead {
    app: AppName,
    excerpt: KnowledgeBase,
    places: PlacementState,
    needs: PlacementNeeds,
    now_ms: u64,
}

impl Lookahead {
    /// `None` if there is no such application.
    #[must_use]
    pub fn measured(
        kb: &KnowledgeBase,
        app: &AppName,
        now_ms: u64,
        measurements: &Measurements,
    ) -> Option<Self> {
        let now_ms = now_ms.max(kb.meta().log_time_ms()).min(LAST);
        let state = kb.applications().get(app)?;
        Some(Self {
            app: app.clone(),
            excerpt: kb.excerpt([app].into_iter()),
            places: PlacementState::measured_around(kb, now_ms, [app].into_iter(), measurements),
            needs: wants((kb, &Inputs::default(), now_ms), (app, state)).0,
            now_ms,
        })
    }

    /// Runs placement once. Returns the slots that it moves, with their targets.
    #[must_use]
    pub fn moves(self) -> BTreeMap<Slot, Name> {
        let (kb, app) = (&self.excerpt, &self.app);
        let Some(state) = kb.applications().get(app) else {
            return BTreeMap::new();
        };
        let placed = place_in_partition(
            &mut View::on_top_of(self.places, kb, self.now_ms),
            (kb, &Inputs::default()),
            (app, state),
            self.needs,
        );
        let moves = placed.commands.into_iter().filter_map(|it| match it {
            Command::StartMigration(start) => Some((start.slot, start.to)),
            _ => None,
        });
        moves.collect()
    }
}
