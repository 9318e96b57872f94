//! One instance's records, sandbox and output.

pub(crate) mod cni;
pub(crate) mod etc;
pub(crate) mod job;
pub(crate) mod logs;
pub(crate) mod output;
pub(crate) mod pod;
pub(crate) mod port_forward;
pub(crate) mod program;
pub(crate) mod sandbox;
