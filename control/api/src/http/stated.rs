//! The facts of a cluster that an admin states.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    facts::stated::{Fact, StatedFacts},
    goal::Tier,
    name::Name,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Facts that override the agent's. One that is absent stays as the agent reported it at the join.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Stated {
    /// The only namespaces that the cluster may run or deploy in.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<String>>)]
    pub namespaces: Option<BTreeSet<Name>>,
    /// Its region, for `constraints.residency`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// `cloud`, `fog` or `edge`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub tier: Option<Tier>,
    /// All its labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    /// The namespaces in which it may export Services and keep goals; `*` stands for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<BTreeSet<String>>,
}

impl From<Stated> for StatedFacts {
    fn from(it: Stated) -> Self {
        Self {
            namespaces: it.namespaces,
            region: it.region,
            tier: it.tier,
            labels: it.labels,
            share: it.share,
        }
    }
}

impl From<StatedFacts> for Stated {
    fn from(it: StatedFacts) -> Self {
        Self {
            namespaces: it.namespaces,
            region: it.region,
            tier: it.tier,
            labels: it.labels,
            share: it.share,
        }
    }
}

/// A change of a cluster's stated facts. Those that it does not name stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StatementRequest {
    /// The facts to state.
    pub set: Stated,
    /// The facts to take from the agent as it reports them now: `namespaces`, `region`, `tier` or `labels`. `share` goes back to the leads' setting.
    #[schema(value_type = Vec<String>)]
    pub unset: BTreeSet<Fact>,
    /// Single labels to set; null removes one. The cluster's other labels stay.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
    /// Confirms that members of fleets may stop. Without it, a change that would stop one is refused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub yes: bool,
}

/// A cluster's stated facts after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StatementResult {
    /// False if they were so already.
    pub changed: bool,
    /// The log entry.
    pub index: u64,
    /// All that is stated now.
    pub stated: Stated,
    /// The slots that are bound in the cluster although these facts rule them out. They get no more secrets, and move if they can.
    pub ruled_out: Vec<String>,
}

/// Secrets that a cluster would get if its agent reported other facts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnguardedSecrets {
    /// The first 100, as `NAMESPACE/NAME`.
    pub secrets: Vec<String>,
    /// The flags of `weft cluster set` that guard them.
    pub flags: String,
}
