//! Lets packets wait while a take-over moves the flows to other maps.
//!
//! A packet that waits goes back to the end of its link's queue and comes again, unchanged: for the milliseconds
//! of a move that is cheaper than anything that remembers it, and nobody loses one. It is asked for only where a
//! packet would open a flow; the way of all other packets does not know of it.

use ebpf_common::layout::{CONFIG_HOLD_NEW, Config};

use crate::maps;

/// Whether packets that would open a flow must wait.
#[inline(always)]
pub(crate) fn is_on(config: &Config) -> bool {
    config.flags & CONFIG_HOLD_NEW != 0 && maps::seconds(maps::now_ns()) < config.hold_until_s
}
