//! Judges claims against measurements. Pure. A claim never holds for lack of data.

use std::ops::Range;

use super::{
    document::{FootprintLimits, Instances, Requests, Time},
    recording::{Footprint, Instance, Recording, State, Statistics, Verdict, milliseconds, short},
};

impl Instances {
    pub(super) fn judge(&self, instances: &[Instance]) -> Verdict {
        let counts = |it: &Instance| {
            it.state == State::Ready
                && self.cluster.as_ref().is_none_or(|name| *name == it.cluster)
                && self.node.as_ref().is_none_or(|name| *name == it.node)
        };
        let allowed = self.min() as usize..=self.max.unwrap_or(u32::MAX) as usize;
        let (mut holds, mut observed) = (true, Vec::new());
        for service in &self.of {
            let live = instances
                .iter()
                .filter(|it| it.service() == service && it.state != State::Down);
            let live: Vec<_> = live.collect();
            let count = live.iter().filter(|it| counts(it)).count();
            holds &= allowed.contains(&count) && (!self.only || count == live.len());
            if live.is_empty() {
                observed.push(format!("{} has no instance", short(service)));
            }
            observed.extend(live.iter().map(|it| match it.state {
                State::Ready => format!("{} on {}", short(&it.slot), it.node),
                _ => format!("{} not ready in {}", short(&it.slot), it.cluster),
            }));
        }
        Verdict::of(holds, observed.join(", "))
    }
}

impl FootprintLimits {
    pub(super) fn judge(&self, footprint: &Footprint) -> Verdict {
        let Footprint {
            eur_h, carbon_g_h, ..
        } = *footprint;
        let holds = self.max_eur_h.is_none_or(|max| eur_h <= max)
            && self.max_carbon_g_h.is_none_or(|max| carbon_g_h <= max);
        Verdict::of(holds, format!("{eur_h:.4} EUR/h, {carbon_g_h:.3} gCO2e/h"))
    }
}

impl Requests {
    pub(super) fn judge(&self, recording: &Recording, phase: &Range<f64>) -> Verdict {
        let start = self.last.map_or(0.0, |it| phase.end - it.0.as_secs_f64());
        let sent = recording.counted(&(start.max(phase.start)..phase.end), self.load.as_deref());
        let Statistics {
            requests,
            failed,
            p50_ms,
            p99_ms,
        } = Statistics::of(&sent);
        let is_within = |limit: Option<Time>, value: Option<f64>| {
            limit.is_none_or(|max| value.is_some_and(|ms| ms <= max.0.as_secs_f64() * 1e3))
        };
        let mut holds = requests > 0
            && self.max_failed.is_none_or(|max| failed <= max as usize)
            && is_within(self.max_p50, p50_ms)
            && is_within(self.max_p99, p99_ms);
        let (p50, p99) = (milliseconds(p50_ms), milliseconds(p99_ms));
        let mut observed = format!("{failed} of {requests} requests failed, p50 {p50}, p99 {p99}");
        if self.containing.is_some() || self.in_a_row.is_some() {
            let text = self.containing.as_deref().unwrap_or_default();
            let runs = sent.split(|it| !it.ok || !it.response.contains(text));
            let longest = runs.map(<[_]>::len).max().unwrap_or(0);
            holds &= longest >= self.in_a_row.map_or(requests, |it| it as usize);
            observed += &format!(", {longest} matching responses in a row");
        }
        Verdict::of(holds, observed)
    }
}
