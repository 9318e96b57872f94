//! The Knowledge Base under a real planner and model agents.
#![expect(clippy::unwrap_used, reason = "a test stops where it cannot go on")]

mod amend;
mod backup;
mod base;
mod callees;
mod declared;
mod forwarders;
mod guards;
mod holds;
mod peers;
mod promises;
mod publish;
mod quota;
mod secret;
mod sites;
mod table;

use control_planner::world::World;

/// Applies a goal and lets the world settle.
fn settled(mut world: World, goal: &str) -> World {
    world.deploy(goal);
    world
}
