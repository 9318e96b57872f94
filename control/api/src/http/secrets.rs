//! Secrets, without their values.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Options for setting a secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct SecretQuery {
    /// An application of the namespace that gets the value only with its next goal. Its earlier versions keep theirs.
    pub application: Option<String>,
    /// Skips the waves of fleets: all their revisions get the value, and their services that use it restart at once.
    pub now: bool,
}

/// Options for setting a secret's values for the members of fleets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct SiteSecretQuery {
    /// Makes a random value in place of the body.
    pub generate: bool,
}

/// A secret that goal files can reference. Its value is never returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Secret {
    /// The namespace whose goals may name it.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The time at which its value was set.
    pub changed_ms: u64,
    /// The services that name it.
    pub services: Vec<String>,
    /// True if the leads make a value for each site.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub generated: bool,
    /// The clusters for which a value is set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clusters: Vec<String>,
}
