//! Turns orders into Deployments and StatefulSets.

mod actions;
pub(crate) mod autoscalers;
pub(crate) mod egress;
mod image_user;
mod jobs;
pub(crate) mod reconciler;
mod rehearsal;
mod secrets;
pub(crate) mod shared;
mod slot_actions;
mod slots;
pub(crate) mod variants;
mod volume_claims;
