//! The timing of calls: which wait, how long they took, and which failed.
//!
//! ```text
//!  SYN -> connecting -SYN, ACK-> connected -data-> first -response-> idle <-response- later
//!              |                                    | |               '-----data-------^
//!         RST: refused          backend closes: refused, caller closes: abandoned
//! ```
//!
//! A flow's present call has a [`Call`] cell, found by the caller and its port. A call whose cell is in use is not timed.
//! Every call that is not idle or overdue counts in its backend's [`Queue`].
//!
//! Only a flow's first call can fail. Later data may be an acknowledgement or a goodbye of the application's protocol,
//! which expects no response. For the same reason, new data restarts the clock.

use crate::histogram::BUCKETS;

/// The size of `CALLS`.
pub const CALL_CELLS: u32 = 16_384;
/// The size of `QUEUES`. Higher backend indexes wrap around.
pub const QUEUE_CELLS: u32 = 16_384;
/// A caller that closes sooner after its request has only ended its direction.
const HALF_CLOSE_US: u32 = 50_000;
/// A datagram is taken for a retry after a pause between these. Streams are quicker, and keep-alives slower.
const RETRY_US: (u32, u32) = (200_000, 6_000_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Phase(u8);

impl Phase {
    pub const IDLE: Self = Self(0);
    pub const CONNECTING: Self = Self(1);
    pub const CONNECTED: Self = Self(2);
    /// The backend has sent no data on this flow yet.
    pub const FIRST: Self = Self(3);
    pub const LATER: Self = Self(4);
}

/// A call's state in one word, which changes only by compare-and-swap.
///
/// ```text
/// | 32: start, us (wraps) | 24: backend index | 2: zero | 2: repeats | 1: overdue | 3: phase |
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(transparent)]
pub struct CallState(pub u64);

/// A packet of the flow that owns a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum CallEvent {
    /// The caller repeats its SYN.
    Retry,
    Accept,
    /// New data of the caller.
    Request,
    /// The same with a FIN.
    LastRequest,
    /// A further datagram of the caller.
    Datagram,
    /// Data of the backend.
    Response,
    CallerClose,
    BackendClose,
}

/// The [`Outcomes`] that an event raises, as bits.
pub const COUNT_TIME: u32 = 1;
pub const COUNT_SERVED: u32 = 2;
pub const COUNT_REFUSED: u32 = 4;
pub const COUNT_ABANDONED: u32 = 8;
pub const COUNT_RETRIED: u32 = 16;
pub const COUNT_REPEATED: u32 = 32;
pub const COUNT_DROPPED: u32 = 64;

impl CallState {
    const PHASE: u64 = 7;
    const OVERDUE: u64 = 8;
    /// Counts the datagrams that followed the unanswered one, up to three.
    const REPEATS: u64 = 48;
    const REPEAT: u64 = 16;

    #[must_use]
    #[inline(always)]
    pub const fn new(phase: Phase, backend: u32, now_us: u32) -> Self {
        Self((now_us as u64) << 32 | (backend << 8) as u64 | phase.0 as u64)
    }

    #[must_use]
    #[inline(always)]
    pub const fn phase(self) -> Phase {
        Phase((self.0 & Self::PHASE) as u8)
    }

    #[must_use]
    #[inline(always)]
    pub const fn backend(self) -> u32 {
        self.0 as u32 >> 8
    }

    /// 0 if another CPU began the call after `now_us` was read.
    #[must_use]
    #[inline(always)]
    pub const fn age_us(self, now_us: u32) -> u32 {
        let age = now_us.wrapping_sub((self.0 >> 32) as u32);
        if age > u32::MAX / 2 { 0 } else { age }
    }

    /// True if it counts in its backend's queue.
    #[must_use]
    #[inline(always)]
    pub const fn waits(self) -> bool {
        (self.0 & (Self::PHASE | Self::OVERDUE)).wrapping_sub(1) < Self::PHASE
    }

    /// Takes it out of the queue, as user space does with calls that may never get a response. It is still timed.
    #[must_use]
    pub const fn overdue(self) -> Self {
        Self(self.0 | Self::OVERDUE)
    }

    /// A flow that keeps sending without a response leaves the queue, where it would stay for ever.
    #[inline(always)]
    const fn repeat(self, now_us: u32) -> (Self, u32) {
        let restarted = Self((now_us as u64) << 32 | self.0 as u32 as u64);
        if self.0 & Self::REPEATS != Self::REPEATS {
            return (Self(restarted.0 + Self::REPEAT), 0);
        }
        let pause_us = self.age_us(now_us);
        let is_retry =
            self.phase().0 == Phase::LATER.0 && pause_us > RETRY_US.0 && pause_us < RETRY_US.1;
        (
            restarted.overdue(),
            if is_retry { COUNT_REPEATED } else { 0 },
        )
    }

    /// The next state of a call that is not idle, and the `COUNT_...` bits.
    #[must_use]
    #[inline(always)]
    pub const fn step(self, event: CallEvent, now_us: u32) -> (Self, u32) {
        const IDLE: CallState = CallState(0);
        let backend = self.backend();
        match (event, self.phase()) {
            (CallEvent::Retry, Phase::CONNECTING) if self.waits() => (self, COUNT_RETRIED),
            (CallEvent::Accept, Phase::CONNECTING) => {
                (Self::new(Phase::CONNECTED, backend, now_us), 0)
            }
            (CallEvent::Retry | CallEvent::Accept, _) => (self, 0),
            (CallEvent::LastRequest, _) | (CallEvent::Request, Phase::LATER) => {
                (Self::new(Phase::LATER, backend, now_us), 0)
            }
            // A caller that goes on without a response is a one-way stream.
            (CallEvent::Request, Phase::FIRST) if !self.waits() => {
                (Self::new(Phase::LATER, backend, now_us), 0)
            }
            (CallEvent::Request, _) => (Self::new(Phase::FIRST, backend, now_us), 0),
            (CallEvent::Datagram, _) => self.repeat(now_us),
            (CallEvent::Response, Phase::FIRST) => (IDLE, COUNT_TIME | COUNT_SERVED),
            (CallEvent::Response, Phase::LATER) => (IDLE, COUNT_TIME),
            (CallEvent::Response, _) => (IDLE, COUNT_SERVED),
            (CallEvent::CallerClose, Phase::FIRST | Phase::LATER)
                if self.age_us(now_us) < HALF_CLOSE_US =>
            {
                (Self(self.0 & !Self::PHASE | Phase::LATER.0 as u64), 0)
            }
            (CallEvent::CallerClose, Phase::FIRST) => (IDLE, COUNT_TIME | COUNT_ABANDONED),
            (CallEvent::BackendClose, Phase::CONNECTING) => (IDLE, COUNT_REFUSED),
            (CallEvent::BackendClose, Phase::FIRST) => (IDLE, COUNT_DROPPED),
            (CallEvent::CallerClose | CallEvent::BackendClose, _) => (IDLE, 0),
        }
    }
}

/// A cell of `CALLS`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Call {
    pub state: CallState,
    /// The number of the calling endpoint.
    pub endpoint: u32,
    /// The VIP's element of `VIP_COUNTS`.
    pub counter: u32,
    /// The sequence number after the caller's newest data, which tells a retransmission.
    pub next_seq: u32,
    /// The caller's port.
    pub port_be: u16,
    /// Zero.
    pub pad: u16,
}

/// [`Queue::limit`] counts in these parts of a call.
pub const LIMIT_UNIT: u32 = 256;

/// A cell of `QUEUES`: this node's calls that wait for one backend. The programs count, and user space sets the rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Queue {
    /// May be below zero for a moment.
    pub waiting: i32,
    /// `closest` and `greenest` prefer other backends from so many waiting calls, in [`LIMIT_UNIT`]; 0 is no limit.
    pub limit: u32,
    /// 1 if every policy but `sticky` has a limit of a quarter of a call.
    pub trial: u32,
    /// The second of kernel monotonic time at which `limit` and `trial` lapse, so that none outlives the daemon.
    pub until_s: u32,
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
    /// Flows that got their first response.
    pub served: u32,
    /// Connections that the backend refused.
    pub refused: u32,
    /// Connections that the backend closed without a response to their request, which may be the request's fault.
    pub dropped: u32,
    /// Connections whose caller stopped waiting for the first response.
    pub abandoned: u32,
    /// Repeated SYNs.
    pub retried: u32,
    /// Datagrams that a caller keeps repeating on a flow that had responses before.
    pub repeated: u32,
    /// Answered and abandoned calls by [bucket](crate::histogram) of their time.
    pub times: [u32; BUCKETS],
}

impl Outcomes {
    pub const ZERO: Self = Self {
        served: 0,
        refused: 0,
        dropped: 0,
        abandoned: 0,
        retried: 0,
        repeated: 0,
        times: [0; BUCKETS],
    };
}

const _: () = {
    assert!(size_of::<Call>() == 24);
    assert!(size_of::<Queue>() == 16);
    assert!(size_of::<OutcomeKey>() == 12);
    assert!(size_of::<Outcomes>() == 376);
};

#[cfg(test)]
mod tests {
    use super::{CallEvent::*, *};

    /// Plays events 100 ms apart, across a wrap of the clock. `None` makes the call overdue.
    fn play(phase: Phase, events: &[Option<CallEvent>]) -> (CallState, u32) {
        let mut now_us = u32::MAX - 150_000;
        let (mut state, mut counts) = (CallState::new(phase, 0xab_cdef, now_us), 0);
        for event in events {
            now_us = now_us.wrapping_add(100_000);
            assert_eq!(state.backend(), 0xab_cdef);
            let (next, count) = event.map_or((state.overdue(), 0), |it| state.step(it, now_us));
            (state, counts) = (next, counts | count);
        }
        (state, counts)
    }

    #[test]
    fn only_a_first_call_can_fail() {
        let cases: [(&[CallEvent], u32); 9] = [
            (&[Accept, LastRequest, BackendClose], 0),
            (&[Accept, Request, Response], COUNT_TIME | COUNT_SERVED),
            (&[Retry, Accept, Response], COUNT_RETRIED | COUNT_SERVED),
            (&[BackendClose], COUNT_REFUSED),
            (&[Accept, Request, BackendClose], COUNT_DROPPED),
            (
                &[Accept, Request, Request, CallerClose],
                COUNT_TIME | COUNT_ABANDONED,
            ),
            (&[Accept, CallerClose], 0),
            (&[Accept, Accept, BackendClose], 0),
            (&[CallerClose], 0),
        ];
        for (events, want) in cases {
            let all: Vec<_> = events.iter().copied().map(Some).collect();
            let idle = CallState::default();
            assert_eq!(play(Phase::CONNECTING, &all), (idle, want), "{events:?}");
        }
        for close in [CallerClose, BackendClose] {
            assert_eq!(play(Phase::LATER, &[Some(close)]).1, 0);
        }
    }

    #[test]
    fn a_half_close_and_a_one_way_stream_are_no_failures() {
        let (closed, counts) = CallState::new(Phase::FIRST, 1, 0).step(CallerClose, 100);
        assert_eq!((counts, closed.age_us(700)), (0, 700));
        assert_eq!(closed.step(Response, 700).1, COUNT_TIME);
        assert_eq!(closed.step(BackendClose, 700).1, 0);
        let stream = [None, Some(Request), Some(CallerClose)];
        assert_eq!(play(Phase::FIRST, &stream).1, 0);
    }

    #[test]
    fn unanswered_datagrams_leave_the_queue_and_count_only_as_retries_on_an_answered_flow() {
        for (phase, pause_us, want) in [
            (Phase::LATER, 1_000_000, COUNT_REPEATED),
            (Phase::LATER, 20_000, 0),
            (Phase::LATER, 25_000_000, 0),
            (Phase::FIRST, 1_000_000, 0),
        ] {
            let mut state = CallState::new(phase, 7, 0);
            for sent in 1..=6 {
                let counts;
                (state, counts) = state.step(Datagram, sent * pause_us);
                assert_eq!(
                    (state.waits(), counts),
                    (sent < 4, if sent < 4 { 0 } else { want })
                );
                assert_eq!((state.phase(), state.backend()), (phase, 7));
            }
        }
    }

    #[test]
    fn an_overdue_call_leaves_the_queue_and_is_still_timed() {
        assert!(play(Phase::FIRST, &[]).0.waits() && !CallState::default().waits());
        assert!(!play(Phase::FIRST, &[None]).0.waits());
        let late = play(Phase::FIRST, &[None, Some(Response)]);
        assert_eq!(late.1, COUNT_TIME | COUNT_SERVED);
    }
}
