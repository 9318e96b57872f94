//! Starts programs in an instance, through helper processes.

mod console;
pub(crate) mod enter;
mod environment;
pub(crate) mod fence;
pub(crate) mod launch;
pub(crate) mod spawn;
