//! Commands, polling, seeded random numbers and leads as processes. Product crates name it as a dev-dependency only.
//!
//! `cargo xtask` builds it before any command runs, so it depends on `anyhow` alone. Support that needs more is in
//! `weft-testkit`.
#![forbid(unsafe_code)]

pub mod cgroups;
pub mod command;
pub mod leads;
pub mod outcome;
pub mod random;
pub mod wait;
