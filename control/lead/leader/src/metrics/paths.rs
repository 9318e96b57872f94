//! The metrics of the paths between nodes.

use control_model::report::PathState;
use control_state::{
    base::KnowledgeBase,
    paths::{PairCounts, PathCensus},
};
use netmanager_api::metrics::Text;

use super::families;

/// Label values and numbers of pairs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PathGauges {
    all: Vec<([String; 1], u32)>,
    indirect: Vec<([String; 3], u32)>,
}

fn by_state(counts: PairCounts) -> [(String, u32); 3] {
    [
        (PathState::Direct, counts.direct),
        (PathState::Relayed, counts.relayed),
        (PathState::Unreachable, counts.unreachable),
    ]
    .map(|(state, count)| (state.to_string(), count))
}

impl PathGauges {
    pub(super) fn of(base: &KnowledgeBase) -> Self {
        let mut gauges = Self::default();
        let census = PathCensus::of(base);
        gauges.all = by_state(census.all)
            .map(|(state, count)| ([state], count))
            .into();
        for (a, b, (counts, _)) in census.indirect.iter() {
            let counts = by_state(*counts)
                .into_iter()
                .filter(|(_, count)| *count > 0);
            let series =
                counts.map(|(state, count)| ([a.to_string(), b.to_string(), state], count));
            gauges.indirect.extend(series);
        }
        gauges
    }

    pub(super) fn render(&self, text: &mut Text) {
        text.family(&families::PATHS, self.all.iter().cloned());
        text.family(&families::CLUSTER_PATHS, self.indirect.iter().cloned());
    }
}
