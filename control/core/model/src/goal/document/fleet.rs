//! `spec.fleet` as it is written.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;

use super::{RequirementDoc, Text};

/// Makes every matching cluster run a copy of the application.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(in crate::goal) struct FleetDoc {
    /// The clusters; `{}` is all.
    pub(in crate::goal) cluster_selector: SelectorDoc,
    /// The defaults of `${values.NAME}`, which `weft cluster set --value` overrides for one cluster.
    #[serde(default)]
    pub(in crate::goal) values: BTreeMap<String, String>,
    /// The pace of updates.
    #[serde(default)]
    pub(in crate::goal) rollout: RolloutDoc,
}

/// Selects clusters by their labels, as a label selector of Kubernetes does.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(in crate::goal) struct SelectorDoc {
    /// Labels that the cluster must have.
    #[serde(default)]
    pub(in crate::goal) match_labels: BTreeMap<String, String>,
    /// Requirements on its labels; all must be met.
    #[serde(default)]
    pub(in crate::goal) match_expressions: Vec<RequirementDoc>,
}

/// The pace of a fleet's updates.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(in crate::goal) struct RolloutDoc {
    /// The waves in order; 5%, 15% and 50% when it is left out. The remaining sites form a last one.
    #[serde(default)]
    pub(in crate::goal) waves: Vec<WaveDoc>,
    /// The updated sites that may fail before the revision is undone: `2`, `5%`; 10%, and at least one, when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(in crate::goal) max_failed: Option<Text>,
    /// A job of this goal that runs in each site once a revision is ready there. Its failure counts against the revision.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(in crate::goal) check: Option<Text>,
}

/// One wave, with either `clusters` or `clusterSelector`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(in crate::goal) struct WaveDoc {
    /// The sites that are updated after it, with those of earlier waves: `3`, `10%`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(in crate::goal) clusters: Option<Text>,
    /// The sites that it updates.
    #[serde(default)]
    pub(in crate::goal) cluster_selector: Option<SelectorDoc>,
    /// The time for which it is watched further after its verdict, such as `1h`; `manual` waits for `weft rollout promote`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(in crate::goal) pause: Option<Text>,
}
