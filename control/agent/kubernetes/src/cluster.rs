//! Reads the cluster's nodes, namespaces and pods.

pub(crate) mod annotations;
pub(crate) mod attach;
mod containers;
mod external_ips;
pub(crate) mod hosts;
pub(crate) mod instance_pods;
pub(crate) mod namespace_rules;
pub(crate) mod namespaces;
pub(crate) mod observed;
pub(crate) mod pod_events;
pub(crate) mod prefixes;
pub(crate) mod room;
pub(crate) mod usage;
