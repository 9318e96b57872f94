//! The one scale for queues on a path: the time by which a round trip exceeds its lowest.
//!
//! The leader judges uplinks by it. A node judges its own paths, because it chooses relays and MTUs without the leads.

/// The least queue that counts beside dropped packets. A node then probes other peers, to tell which end holds it.
pub const SHORT_QUEUE_US: u32 = 5_000;
/// The least that counts alone, and shows an uplink's capacity.
pub const STANDING_QUEUE_US: u32 = 20_000;
/// Callers suffer from it, and an uplink counts as full.
pub const LONG_QUEUE_US: u32 = 100_000;
/// A path counts as congested, whatever traffic fills it. The queue must also double the round trip.
pub const CONGESTED_QUEUE_US: u32 = 200_000;
/// No route is as long.
pub const ENDLESS_QUEUE_US: u32 = 1_000_000;
