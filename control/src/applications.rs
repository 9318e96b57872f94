//! Commands that deploy and operate applications.

mod builder;
pub(crate) mod call;
pub(crate) mod explain;
pub(crate) mod fleet;
pub(crate) mod goals;
pub(crate) mod history;
pub(crate) mod import;
pub(crate) mod migrate;
pub(crate) mod plan;
mod publish;
pub(crate) mod restart;
pub(crate) mod rollout;
pub(crate) mod secret;
mod stop_order;
pub(crate) mod subject;
pub(crate) mod upload;
pub(crate) mod volume;
