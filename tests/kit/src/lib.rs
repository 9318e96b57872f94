//! Support for the tests of any crate. Product crates name it as a dev-dependency only.
//!
//! It depends on no large crate of the workspace. Network namespaces and whole nodes are in `weft-tests`.
#![forbid(unsafe_code)]
#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

pub mod authority;
pub mod cgroups;
pub mod image;
pub mod log;
pub mod metrics;
pub mod oidc;
pub mod steal;
pub mod still;
pub mod wait;
