//! The rollouts of fleets.

use control_model::goal::fleet::Pause;
use control_state::{
    base::KnowledgeBase,
    fleets::{Fate, FleetState},
    query::fleets,
};
use netmanager_api::metrics::Text;

use super::families;

/// Each fleet's name, state and number of outdated sites.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FleetGauges(Vec<(String, &'static str, u64)>);

fn state(fleet: &FleetState) -> &'static str {
    let last = fleet.revisions.values().next_back();
    let Some(rollout) = &fleet.rollout else {
        let is_undone = last.is_some_and(|it| matches!(it.fate, Fate::Undone(_)));
        // Applying the earlier goal again settles it.
        return match is_undone && fleet.requested != fleet.stable {
            true => "undone",
            false => "finished",
        };
    };
    let has_passed = last.is_some_and(|it| it.verdicts.contains_key(&rollout.wave));
    let pause = fleet
        .settings()
        .waves()
        .get(rollout.wave as usize)
        .map(|it| it.pause);
    match rollout.hold {
        Some(_) => "held",
        None if rollout.is_paused || has_passed && pause == Some(Pause::Manual) => "paused",
        None => "rolling_out",
    }
}

impl FleetGauges {
    pub(super) fn of(base: &KnowledgeBase) -> Self {
        let gauges = base.fleets().iter().map(|(name, fleet)| {
            let outdated = fleets::matching(base, &fleet.goal).filter(|(site, _)| {
                let revision = fleets::member(base, name, site).map(|it| fleets::revision_of(it));
                let wanted = fleet.pins.get(*site).copied().unwrap_or(fleet.target());
                !base.clusters().is_lost(site) && revision != Some(wanted)
            });
            (name.to_string(), state(fleet), outdated.count() as u64)
        });
        Self(gauges.collect())
    }

    pub(super) fn render(&self, text: &mut Text) {
        let states = self
            .0
            .iter()
            .map(|it| ([it.0.clone(), it.1.to_owned()], 1_u64));
        text.family(&families::ROLLOUT, states);
        text.family(
            &families::OUTDATED,
            self.0.iter().map(|it| ([it.0.clone()], it.2)),
        );
    }
}
