//! Commands that change the host on which they run.

pub(crate) mod image;
pub(crate) mod join;
pub(crate) mod setup;
pub(crate) mod teardown;
