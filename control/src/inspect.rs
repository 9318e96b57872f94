//! Commands that show the mesh and its traffic.

pub(crate) mod diagnose;
pub(crate) mod events;
pub(crate) mod flows;
pub(crate) mod get;
mod observe_client;
pub(crate) mod report;
pub(crate) mod select;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod trace;
pub(crate) mod ui;
