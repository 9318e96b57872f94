//! The hard constraints on a slot's cluster.
//!
//! The planner filters clusters by them, and applying a command checks them again. A change here can thus change replay.

use control_model::{name::Slot, placement::Stay};

pub use self::{
    breaks::{Call, LinkEnd, Origin, Role, Users},
    distances::{Distances, Route},
    estimates::{Estimate, Estimator},
    filter::Unfit,
    inputs::{Growth, capture},
    reach::{Reach, plain_policy},
    traffic::{Caller, Room, Stream, StreamRate, streams},
    uplinks::{Bookings, book, has_uplinks, pair_bps},
    view::{
        Interrupt, NodeRooms, PlacementState, View, clusters_in_reach, clusters_in_use, place_of,
    },
};
use crate::{base::KnowledgeBase, query::data};

mod breaks;
pub mod budget;
mod distances;
mod estimates;
mod filter;
mod inputs;
mod reach;
mod traffic;
mod uplinks;
mod view;

/// The reason why a slot stays even if another cluster would serve its goals better.
pub fn stay(kb: &KnowledgeBase, slot: &Slot) -> Option<Stay> {
    stay_in_update(kb, slot).or_else(|| {
        let (_, live) = kb.bindings.live(slot)?;
        data::has_container_data(kb, slot, live).then_some(Stay::Volume)
    })
}

/// Like [`stay`], but without the data that ends with the instance anyway.
pub fn stay_in_update(kb: &KnowledgeBase, slot: &Slot) -> Option<Stay> {
    let goal = kb.applications.goal(&slot.service)?;
    let service = kb.applications.service(&slot.service)?;
    if goal.runtime.local_volumes().next().is_some()
        || data::has_image_volumes(kb, slot)
        || data::has_own_host_path(kb, &slot.service)
    {
        Some(Stay::Volume)
    } else if goal.pinned || goal.runtime.options().are_exclusive() {
        Some(Stay::Pinned)
    } else if service.by_hand.contains(&slot.instance) {
        Some(Stay::ByHand)
    } else {
        None
    }
}
