//! The answer to a revocation.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A revocation was made. The lists are empty for that of a single certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RevocationResult {
    /// Whether anything is different now.
    pub changed: bool,
    /// Index of the log entry.
    pub index: u64,
    /// The other identities that the holder's host had obtained, or the tokens and join strings that a user made. A repeated request no longer lists them all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_revoked: Vec<String>,
    /// The secrets to change if the host was stolen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<ExposedSecret>,
    /// Further steps after a theft, and the limits of `secrets`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// A secret that a revoked host has, or may have had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExposedSecret {
    /// The namespace whose goals may name it.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// True if the host has it now. Otherwise its service is or was in the host's cluster.
    pub is_held: bool,
    /// Set if the value is this cluster's own, so that no other site's needs to change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// True if the leads have generated the value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub generated: bool,
    /// True if it opens backups, which no other `RESTIC_PASSWORD` does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub opens_backups: bool,
}
