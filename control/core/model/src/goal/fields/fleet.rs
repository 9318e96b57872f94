//! The fields of `spec.fleet`.

use super::{
    Value, View,
    service::{portion, requirement},
    value::{bare, list, map, maybe, pairs, text},
};
use crate::goal::fleet::{ClusterSelector, Fleet, Pause, Wave, WaveSites};

impl View {
    pub(super) fn fleet(self, fleet: &Fleet) -> Value {
        let Fleet {
            selector,
            values,
            waves,
            max_failed,
            check,
        } = fleet;
        let values = (values.iter()).map(|(key, it)| (key, self.confidential(text(it))));
        let numbered = (1..).zip(waves).map(|(number, it)| (number, self.wave(it)));
        let rollout = [
            (
                "waves",
                self.pick(list(waves, |it| self.wave(it)), map(numbered)),
            ),
            ("maxFailed", maybe(*max_failed, portion)),
            ("check", maybe(check.as_ref(), text)),
        ];
        map([
            ("clusterSelector", self.selector(selector)),
            ("values", map(values)),
            ("rollout", map(rollout)),
        ])
    }

    fn selector(
        self,
        ClusterSelector {
            labels,
            expressions,
        }: &ClusterSelector,
    ) -> Value {
        let fields = [
            ("matchLabels", pairs(labels)),
            ("matchExpressions", self.named(expressions, requirement)),
        ];
        map(fields).or(bare("{}"))
    }

    fn wave(self, Wave { sites, pause }: &Wave) -> Value {
        let sites = match sites {
            WaveSites::Selected(it) => ("clusterSelector", self.selector(it)),
            WaveSites::UpTo(it) => ("clusters", portion(*it)),
        };
        let pause = match pause {
            Pause::Manual => bare("manual"),
            Pause::Seconds(it) => bare(format!("{it}s")).when(*it > 0),
        };
        map([sites, ("pause", pause)])
    }
}
