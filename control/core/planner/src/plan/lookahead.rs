//! Finds the running slots of an application that are not where they will stay.

use std::collections::BTreeMap;

use control_model::{
    name::{AppName, Name, Slot},
    placement::{Measurements, Reservation},
};
use control_state::{
    base::{KnowledgeBase, LAST},
    command::Command,
    eligibility::{PlacementState, Unfit, View},
};

use super::{
    Inputs,
    wants::{PlacementNeeds, wants},
    widening::place_in_partition,
};

/// The reason why a running slot has not settled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unsettled {
    /// The leader's next round moves it to this cluster.
    Moves(Name),
    /// It breaks constraints where it runs.
    Misplaced {
        cluster: Name,
        reasons: Vec<String>,
        /// Whether moves of other slots may yet mend that.
        may_change: bool,
    },
}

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
    /// [`Lookahead::measured`] by the declared figures alone.
    #[must_use]
    pub fn of(kb: &KnowledgeBase, app: &AppName, now_ms: u64) -> Option<Self> {
        Self::measured(kb, app, now_ms, &Measurements::default())
    }

    /// `None` if there is no such application.
    #[must_use]
    pub fn measured(
        kb: &KnowledgeBase,
        app: &AppName,
        now_ms: u64,
        measurements: &Measurements,
    ) -> Option<Self> {
        let now_ms = now_ms.max(kb.log_time_ms).min(LAST);
        let state = kb.applications.get(app)?;
        Some(Self {
            app: app.clone(),
            excerpt: kb.excerpt([app].into_iter()),
            places: PlacementState::measured_around(kb, now_ms, [app].into_iter(), measurements),
            needs: wants((kb, &Inputs::default(), now_ms), (app, state)).0,
            now_ms,
        })
    }

    /// Runs placement once.
    #[must_use]
    pub fn unsettled(self) -> BTreeMap<Slot, Unsettled> {
        let (kb, app) = (&self.excerpt, &self.app);
        let Some(state) = kb.applications.get(app) else {
            return BTreeMap::new();
        };
        let view = View::on_top_of(self.places, kb, self.now_ms);
        let is_moving = !self.needs.moving.is_empty();
        let placed = place_in_partition(
            &mut view.clone(),
            (kb, &Inputs::default()),
            (app, state),
            self.needs,
        );
        let mut unsettled = BTreeMap::new();
        for command in placed.commands {
            if let Command::StartMigration(start) = command {
                unsettled.insert(start.slot, Unsettled::Moves(start.to));
            }
        }
        let may_change = is_moving || !unsettled.is_empty();
        for slot in kb.slots.keys() {
            let Some((_, live)) = kb.live(slot).filter(|(_, it)| !it.has_ended()) else {
                continue;
            };
            let reasons = view.refusals(slot, &live.cluster, Reservation::Already);
            let is_broken = |it: &&Unfit| {
                !matches!(
                    it,
                    Unfit::Drained | Unfit::Unmeasured { .. } | Unfit::Ingress { rtt: None, .. }
                )
            };
            let reasons: Vec<_> = reasons
                .iter()
                .filter(is_broken)
                .map(Unfit::to_string)
                .collect();
            if !reasons.is_empty() {
                unsettled
                    .entry(slot.clone())
                    .or_insert(Unsettled::Misplaced {
                        cluster: live.cluster.clone(),
                        reasons,
                        may_change,
                    });
            }
        }
        unsettled
    }
}
