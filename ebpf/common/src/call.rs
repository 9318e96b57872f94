//! The timing of calls: which wait, how long they took, and which failed.
//!
//! ```text
//!  SYN -> connecting -> connected -request-> first -response-> idle <-response- later
//!                         |   ^                |                ^ '----request----^ |
//!                       handshake              '-> tentative ---'         stream <--'
//! ```
//!
//! A call waits until its whole response has arrived (`call/arrival.rs`).
//!
//! A flow has a [`Call`] cell, found by the caller and its port. A flow whose cell is in use is not timed.
//!
//! Data may be an acknowledgement or a goodbye of the application's protocol, so silence counts only where a flow
//! [expects](Call::expects) a response. A flow whose caller does not wait for responses becomes a stream, which is not timed.

pub use self::{
    families::Families,
    segment::{HEAD_LEN, Segment},
    state::{CallState, Phase},
    step::Step,
};
use crate::histogram::BUCKETS;

mod arrival;
mod families;
mod segment;
mod state;
mod step;
mod tls;

/// The size of `CALLS`.
pub const CALL_CELLS: u32 = 16_384;
/// The size of `QUEUES`. Higher backend indexes wrap around.
pub const QUEUE_CELLS: u32 = 16_384;

/// The counts that a packet raises. Each bit up to [`COUNT_TIME`] has its element of [`Outcomes::counts`].
///
/// A flow got its first response, and that was no error.
pub const COUNT_SERVED: u32 = 1;
/// The backend refused a connection.
pub const COUNT_REFUSED: u32 = 1 << 1;
/// The backend closed a connection without a response to its first request, which may be the request's fault.
pub const COUNT_DROPPED: u32 = 1 << 2;
/// A caller stopped waiting.
pub const COUNT_ABANDONED: u32 = 1 << 3;
/// A caller repeated its SYN.
pub const COUNT_RETRIED: u32 = 1 << 4;
/// A caller keeps sending datagrams on a flow that used to get responses.
pub const COUNT_REPEATED: u32 = 1 << 5;
/// A response had an HTTP status of 5xx.
pub const COUNT_ERROR: u32 = 1 << 6;
/// A response had another HTTP status.
pub const COUNT_STATUS: u32 = 1 << 7;
/// A stream made a round trip.
pub const COUNT_UNTIMED: u32 = 1 << 8;
/// A caller gave up a response that was arriving. The call is also abandoned.
pub const COUNT_CUT_OFF: u32 = 1 << 9;
/// A call was answered without an error, or abandoned.
pub const COUNT_TIME: u32 = 1 << COUNTS;
/// A response goes on after its time was counted, which takes that time back.
pub const COUNT_RESUMED: u32 = COUNT_TIME << 1;
/// A call began, which counts in `TRAFFIC`.
pub const COUNT_CALL: u32 = COUNT_RESUMED << 1;
pub const COUNTS: usize = 10;

/// A cell of `CALLS`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Call {
    pub state: CallState,
    /// The number of the calling endpoint.
    pub endpoint: u32,
    /// The VIP's element of `VIP_COUNTS`.
    pub counter: u32,
    /// The sequence numbers after each side's newest data, which tell a retransmission.
    caller_seq: u32,
    backend_seq: u32,
    /// The time to the SYN's answer, then to the response's first data, and at last the time that was counted.
    answer_us: u32,
    /// The arrival of the backend's last record during the first call, or of a response's last data.
    heard_us: u32,
    /// The wait in the backend's accept queue, which counts towards the first call.
    queued_us: u32,
    /// The bytes before `backend_seq` that have not arrived.
    missing: u32,
    /// The backend's largest payload in one packet; 0 until it has sent one.
    mss: u16,
    /// The segments after a response that may still [resume](COUNT_RESUMED) it.
    resumes: u16,
    /// The caller's port.
    pub port_be: u16,
    flags: u16,
    /// The size of the backend's first record after the handshake; 0 before it.
    first_record: u16,
    /// The bytes that a TLS record adds to its content.
    overhead: u8,
    /// Timely responses in a row.
    streak: u8,
    /// A score of the messages that got no response of their own.
    overlaps: u8,
    /// On a stream: the times that the caller has spoken since the backend did. Before: 1 if the first request began anew.
    repeats: u8,
    /// The bytes of the request that waits, or [`u16::MAX`] if its caller may owe more of it.
    request_len: u16,
    /// Fills the cache line, which the CPUs of the two directions pass to and fro for each call.
    pad: u64,
}

impl Call {
    /// Neither side has closed.
    const OPEN: u16 = 1;
    const DATAGRAMS: u16 = 1 << 1;
    /// HTTP/1 without TLS.
    const HTTP: u16 = 1 << 2;
    /// The protocol has calls that overlap, or messages without a response.
    const MULTIPLEXED: u16 = 1 << 3;
    /// The caller's last segment was full.
    const UNFINISHED: u16 = 1 << 4;
    const HALF_CLOSED: u16 = 1 << 5;
    const TLS: u16 = 1 << 6;
    /// The caller has ended its part of the handshake.
    const FINISHED: u16 = 1 << 7;
    /// Session tickets may still come: the caller has made no second request.
    const FRESH: u16 = 1 << 8;
    /// The backend has sent a record since the first request ...
    const HEARD: u16 = 1 << 9;
    /// ... and one that is neither a known ticket nor as short as HTTP/2's settings.
    const ANSWERED: u16 = 1 << 10;
    const HTTP2: u16 = 1 << 11;
    /// The backend's first reply had the size of HTTP/2's acknowledgement, so the request may still come.
    const ACKNOWLEDGED: u16 = 1 << 12;
    /// The response of the call that waits has begun.
    const ARRIVING: u16 = 1 << 13;
    /// The backend's newest segment was full ...
    const FULL: u16 = 1 << 14;
    /// ... or was not the end of a write.
    const UNPUSHED: u16 = 1 << 15;

    /// The streak from which a flow is taken to expect responses, and one that a login does not reach.
    const CALL_STREAK: u8 = 2;
    const LONG_STREAK: u8 = 8;
    /// A request of this size is an upload, whose end packets do not show. Headers alone are mostly shorter.
    const UPLOAD_LEN: u16 = 2_048;
    /// The frames that open an HTTP/2 connection under TLS, in up to three records, are shorter.
    const HTTP2_OPENING_LEN: u16 = 140;
    /// A connection whose call is overdue keeps its cell for this long.
    const HOLD_US: u32 = 120_000_000;

    #[inline(always)]
    const fn is(&self, flags: u16) -> bool {
        self.flags & flags != 0
    }

    #[must_use]
    #[inline(always)]
    pub const fn is_open(&self) -> bool {
        self.is(Self::OPEN)
    }

    /// True if further data of the backend changes nothing.
    #[must_use]
    #[inline(always)]
    pub fn is_settled(&self, state: CallState) -> bool {
        state.phase() == Phase::IDLE && !self.is(Self::FRESH) && self.resumes == 0
    }

    /// True if another flow may take the cell.
    #[must_use]
    #[inline(always)]
    pub fn gives_way(&self, state: CallState, now_us: u32) -> bool {
        state.phase() == Phase::IDLE
            || state.is_overdue()
                && (self.is(Self::DATAGRAMS | Self::HALF_CLOSED)
                    || state.phase() == Phase::CONNECTING
                    || state.age_us(now_us) > Self::HOLD_US)
    }

    /// True if the caller waits for a response in this phase, as far as packets tell.
    #[must_use]
    #[inline(always)]
    pub const fn expects(&self, phase: Phase) -> bool {
        match phase {
            _ if self.is_arriving(phase) => true,
            _ if self.is(Self::HALF_CLOSED) => false,
            Phase::HANDSHAKE => true,
            _ if self.request_len >= Self::UPLOAD_LEN => false,
            Phase::FIRST if self.is(Self::HTTP2) && self.is(Self::TLS) => {
                self.request_len >= Self::HTTP2_OPENING_LEN
            }
            Phase::FIRST => self.overlaps == 0 || self.is(Self::DATAGRAMS),
            Phase::LATER => {
                self.is(Self::HTTP) || self.overlaps == 0 && self.streak >= Self::CALL_STREAK
            }
            _ => false,
        }
    }

    /// True if silence in this phase may mean a hang. A kept connection of a protocol that Weft cannot read may as well
    /// carry a long query, a blocking command or a message without a response.
    #[must_use]
    pub const fn owes(&self, phase: Phase) -> bool {
        self.expects(phase)
            && !self.is_arriving(phase)
            && (self.is(Self::HTTP | Self::DATAGRAMS) || !matches!(phase, Phase::LATER))
    }

    /// True for a connection's overdue call, unless its calls overlap.
    #[must_use]
    pub const fn is_late(&self, state: CallState) -> bool {
        state.is_overdue()
            && self.expects(state.phase())
            && !self.is(Self::DATAGRAMS | Self::MULTIPLEXED)
    }

    /// The time of a call in [`Phase::TENTATIVE`].
    #[must_use]
    pub const fn tentative_us(&self) -> u32 {
        self.answer_us.wrapping_add(self.queued_us)
    }
}

/// The habits of a VIP's port, as a caller's earlier flows showed them. Each new flow corrects them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Hint {
    /// The sizes of the records of session tickets, newest first.
    tickets: [u16; 2],
    /// 1 if the backends speak first.
    greets: u16,
    /// 1 if a backend has responded.
    responds: u16,
}

/// [`Queue::limit`] counts in these parts of a call.
pub const LIMIT_UNIT: u32 = 256;

/// A cell of `QUEUES`: this node's calls that wait for one backend. The programs count, and user space sets the rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Queue {
    /// The calls that wait in the lower half, and the active streams in the upper. Each may be below zero for a moment.
    pub load: u32,
    /// `closest` and `greenest` prefer other backends from so many waiting calls, in [`LIMIT_UNIT`]; 0 is no limit.
    pub limit: u32,
    /// A limit of waiting calls that every policy but `sticky` heeds. It overrides `limit`.
    pub trial: u32,
    /// The share that it turns away of the flows that their policy gave to another backend, in [`LIMIT_UNIT`].
    pub declines: u32,
    /// The second of kernel monotonic time at which the three above lapse, so that none outlives the daemon.
    pub until_s: u32,
    /// Zero.
    pub pad: u32,
}

impl Queue {
    #[must_use]
    #[inline(always)]
    pub const fn waiting(&self) -> u32 {
        at_least_zero(self.load as i16)
    }

    #[must_use]
    #[inline(always)]
    pub const fn streams(&self) -> u32 {
        at_least_zero((self.load >> 16) as i16)
    }
}

#[inline(always)]
const fn at_least_zero(count: i16) -> u32 {
    (count & !(count >> 15)) as u32
}

/// The key of `OUTCOMES`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C)]
pub struct OutcomeKey {
    /// The number of the calling endpoint.
    pub endpoint: u32,
    /// The VIP's element of `VIP_COUNTS`.
    pub counter: u32,
    /// The backend's index.
    pub backend: u32,
}

/// Running totals, which wrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Outcomes {
    /// By the bit of [`COUNT_SERVED`] and the others.
    pub counts: [u32; COUNTS],
    /// Answered and abandoned calls by [bucket](crate::histogram) of their time.
    pub times: [u32; BUCKETS],
}

impl Outcomes {
    pub const ZERO: Self = Self {
        counts: [0; COUNTS],
        times: [0; BUCKETS],
    };
}

// A takeover replaces a map whose values change their size. `QUEUES` sums up `CALLS`, so the two must change together.
const _: () = {
    assert!(size_of::<Call>() == 64);
    assert!(size_of::<Queue>() == 24);
    assert!(size_of::<Hint>() == 8);
    assert!(size_of::<OutcomeKey>() == 12);
    assert!(size_of::<Outcomes>() == 392);
};
