//! `autoscale` as it is written.

use schemars::JsonSchema;
use serde::Deserialize;

use super::{Text, Whole};
use crate::goal::MAX_REPLICAS;

/// The bounds and targets of scaling by load. It needs at least one of `cpu`, `callsPerInstance` and `responseTime`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct AutoscaleDoc {
    /// The minimum number of instances; 1 when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<u32>", extend("minimum" = 1, "maximum" = MAX_REPLICAS))]
    pub(crate) min: Option<Whole>,
    /// The maximum number of instances.
    #[schemars(with = "u32", extend("minimum" = 1, "maximum" = MAX_REPLICAS))]
    pub(crate) max: Whole,
    /// Target of the mean CPU use, as a share of `requests.cpu`: `70%`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(crate) cpu: Option<Text>,
    /// Target of the calls per second that one instance takes.
    #[serde(default)]
    #[schemars(with = "Option<u32>", extend("minimum" = 1))]
    pub(crate) calls_per_instance: Option<Whole>,
    /// Target of the median response time that callers see, with the network: `200ms`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(crate) response_time: Option<Text>,
    /// Learns the daily pattern and scales ahead of it.
    #[serde(default)]
    pub(crate) predict: bool,
}
