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

/// A filter for the checks of a large mesh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct NotableQuery {
    /// If true, a list without other filters may leave out what `weft diagnose` has nothing to say about.
    pub notable: bool,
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
