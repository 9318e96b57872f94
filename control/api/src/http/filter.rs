//! Filtering and paging of lists.

use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

/// A page of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct PageQuery {
    /// The number of matches to skip.
    pub offset: Option<u32>,
    /// The maximum number of matches to list.
    pub limit: Option<u32>,
}

/// A search in a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct SearchQuery {
    /// A text that must occur, in upper or lower case.
    pub q: Option<String>,
}

/// Filters for applications and services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct WorkloadQuery {
    /// Only those with an instance in this cluster.
    pub cluster: Option<String>,
    /// If true, only those with an instance that is neither ready nor completed.
    pub unready: Option<bool>,
}
