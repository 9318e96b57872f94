//! Enrolment: a Kubernetes node obtains and renews its certificate.
//!
//! ```text
//!  NetManager -- EnrolRequest{token, request} --> agent -- TokenReview --> API server: pod and node
//!             <-------- Enrolled{chain} --------        -- NodeRequest --> lead: signs for that node
//! ```
//!
//! The token belongs to the pod's ServiceAccount, is valid for [`AUDIENCE`] only, and identifies the pod's node. Only
//! the key of the signing request is used.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The token's audience.
pub const AUDIENCE: &str = "weft";

/// A request for a first or a renewed certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolRequest {
    /// The token of the pod's ServiceAccount.
    pub token: String,
    /// Certificate signing request, PEM.
    pub request: String,
}

impl fmt::Debug for EnrolRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EnrolRequest").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolled {
    /// The node's certificate, then its signer's, PEM.
    pub chain: String,
}

crate::include_services!("weft.node.v1.EnrolDoor");
pub use generated::{enrol_door_client::EnrolDoorClient, enrol_door_server};
