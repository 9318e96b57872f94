//! Access to a lead: authentication, authorisation, limits, error responses and TLS clients.
#![forbid(unsafe_code)]

pub mod caller;
pub mod dial;
pub mod limits;
pub mod oidc;
pub mod problem;
pub mod roles;
pub mod shares;
pub mod tokens;
