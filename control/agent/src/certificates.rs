//! Obtains and renews the certificates of agents and nodes.

#[cfg(feature = "kubernetes")]
pub(crate) mod enrol;
pub mod join;
pub mod node_renewal;
pub(crate) mod renewal;
