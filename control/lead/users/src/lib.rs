//! A lead's control API: routes, watches and idempotency keys.
#![forbid(unsafe_code)]

pub mod api;
mod idempotency;
mod jobs;
mod show;
pub mod watches;
