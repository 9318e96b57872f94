//! The checks of `weft diagnose` and `GET /v1/diagnosis`: from a snapshot of the mesh to a report.

pub mod checks;
pub mod failure;
pub mod print;
pub mod report;
pub mod snapshot;
