//! Requests to the API server.

pub(crate) mod backoff;
pub(crate) mod denials;
pub(crate) mod dry_run;
#[cfg(test)]
pub(crate) mod fake_api;
pub(crate) mod node_marks;
pub(crate) mod ownership;
pub(crate) mod request;
pub(crate) mod writes;
