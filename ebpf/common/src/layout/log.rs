//! The flow log's settings, state and events.

use super::Addr;

/// The mark of a probe, which survives tunnels and translation: the upper half of a TCP SYN's sequence number (so
/// of the acknowledgement number of what answers it), or the sequence number of an ICMP echo. Whoever sends it by
/// chance or on purpose is in the log, within [`LOG_MARKED_PER_SECOND`].
pub const LOG_MARK: u16 = 0x57ef;
/// The rate limit on events of marked packets, per CPU.
pub const LOG_MARKED_PER_SECOND: u32 = 100;

/// Sampling and rate limit of the flow log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct LogConfig {
    /// One flow in so many; 0 is none.
    pub sample_every: u32,
    /// The event limit per CPU.
    pub per_second: u32,
}

/// The flow log's state on one CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct LogState {
    /// The start of the one-second window, kernel monotonic time.
    pub since_ns: u64,
    /// Events in it.
    pub used: u32,
    /// Events of marked packets in it.
    pub used_marked: u32,
    /// Events written.
    pub written: u64,
    /// Events dropped by the rate limit.
    pub limited: u64,
    /// Events not written because the ring was full.
    pub lost: u64,
}

/// One event of the flow log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Event {
    /// Kernel monotonic time, ns, of the timer tick's resolution.
    pub time_ns: u64,
    /// Source before translation.
    pub src: Addr,
    pub dst: Addr,
    /// Source after translation. All `to_` fields are zero for an untranslated packet.
    pub to_src: Addr,
    pub to_dst: Addr,
    pub sport_be: u16,
    pub dport_be: u16,
    pub to_sport_be: u16,
    pub to_dport_be: u16,
    /// The VIP's element of `VIP_COUNTS`; 0 where it is not known.
    pub counter: u32,
    /// The backend's index; 0 where there is none.
    pub backend: u32,
    /// The number of the endpoint that sent it; 0 is the tunnel.
    pub sender: u32,
    /// Depends on `kind`.
    pub detail: u32,
    /// `EVENT_...`.
    pub kind: u8,
    pub proto: u8,
    /// 1 if the packet carried [`LOG_MARK`], else 0.
    pub marked: u8,
    /// [`FLOW_FORWARD`](super::FLOW_FORWARD) or [`FLOW_REVERSE`](super::FLOW_REVERSE), of a translated packet.
    pub direction: u8,
    /// Zero.
    pub pad: u32,
}
