//! The shop's cost, carbon and latency, as `weft explain` gives them.

use anyhow::{Context, Result};
use serde_json::Value;

use super::mesh::{Mesh, text};

/// The explanation of each of the shop's instances.
pub(super) fn slots(mesh: &Mesh) -> Result<Vec<Value>> {
    let mut answer = mesh.cli(&["explain", "shop/bookinfo"])?;
    serde_json::from_value(answer["slots"].take()).context("weft explain lists no instances")
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Footprint {
    pub(super) eur_h: f64,
    pub(super) carbon_g_h: f64,
    /// The mean round trip of a call.
    pub(super) rtt_ms: f64,
}

impl Footprint {
    /// The footprint that an instance has or would have in a cluster.
    pub(super) fn of(slot: &Value, cluster: &str) -> Self {
        let figure = |name| slot["footprints"][cluster][name].as_f64().unwrap_or(0.0);
        Self {
            eur_h: figure("cost_ueur_h") / 1e6,
            carbon_g_h: figure("carbon_mg_h") / 1e3,
            rtt_ms: figure("rtt_us") / 1e3,
        }
    }
}

/// The sum over instances where they run; of the round trips, the mean.
pub(super) fn total(slots: &[Value]) -> String {
    let each = slots.iter().map(|it| Footprint::of(it, text(it, "bound")));
    let sum = |figure: fn(Footprint) -> f64| each.clone().map(figure).sum::<f64>();
    format!(
        "{:.3} EUR/h, {:.1} gCO2e/h and {:.1} ms a call",
        sum(|it| it.eur_h),
        sum(|it| it.carbon_g_h),
        sum(|it| it.rtt_ms) / slots.len() as f64
    )
}
