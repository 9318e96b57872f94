//! Lets packets wait while a take-over moves the flows to other maps.
//!
//! A held packet is requeued unchanged on its link. For the milliseconds of a move that is cheaper than buffering, and
//! loses nothing. Only packets without a known flow are checked, so the fast path pays nothing.

use ebpf_common::layout::{CONFIG_HOLD_NEW, Config};

use crate::maps;

/// Whether packets that would open a flow must wait.
#[inline(always)]
pub(crate) fn is_on(config: &Config) -> bool {
    config.flags & CONFIG_HOLD_NEW != 0 && maps::seconds(maps::now_ns()) < config.hold_until_s
}
