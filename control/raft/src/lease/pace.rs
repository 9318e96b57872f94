//! This lead's current timeouts, which follow the measured round trips, and its heartbeat loop.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    group::Group,
    lease::{
        round_trips::RoundTrips,
        timers::{Timeouts, Timers, follow},
    },
};

/// Path of the probe that measures round trips between leads.
pub const PULSE: &str = "/raft/v1/pulse";

/// The response to a probe. It is immediate: neither Raft nor the disk is involved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pulse {
    /// The responder's id. Any lead that answers probes also keeps the lease promises that a leader asks for.
    pub id: u64,
    /// The responder's longest round trip to a peer.
    #[serde(default)]
    pub rtt_us: Option<u64>,
    /// The responder's wall clock, since the Unix epoch.
    pub time_ms: u64,
}

/// A lead's measured round trip and current timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PaceReport {
    /// The longest round trip to a peer. `None` before the first measurement.
    pub rtt_us: Option<u64>,
    /// The heartbeat interval.
    pub heartbeat_ms: u64,
    /// Time for which the lead trusts a silent leader.
    pub lease_ms: u64,
}

#[derive(Debug, Default)]
struct PaceState {
    round_trips: RoundTrips,
    /// The round trip from which the timeouts are derived.
    trip: Duration,
}

#[derive(Debug)]
struct SharedPace {
    base: Timers,
    inner: Mutex<PaceState>,
    is_hushed: AtomicBool,
}

#[derive(Clone, Debug)]
pub struct Pace(Arc<SharedPace>);

impl Pace {
    pub fn new(base: Timers) -> Self {
        Self(Arc::new(SharedPace {
            base,
            inner: Mutex::default(),
            is_hushed: AtomicBool::new(false),
        }))
    }

    fn inner(&self) -> MutexGuard<'_, PaceState> {
        self.0.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The configured minimums.
    pub fn base(&self) -> Timers {
        self.0.base
    }

    /// The current timeouts.
    pub fn tempo(&self) -> Timeouts {
        self.0.base.at(self.inner().trip)
    }

    pub fn heartbeat(&self) -> Duration {
        self.tempo().heartbeat
    }

    pub fn lease(&self) -> Duration {
        self.tempo().lease
    }

    pub fn stagger(&self) -> Duration {
        self.tempo().stagger
    }

    /// The longest round trip that this lead has measured itself.
    fn rtt_us(&self) -> Option<u64> {
        let own = self.inner().round_trips.own();
        own.map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX))
    }

    /// Builds this lead's response to a probe.
    pub fn pulse(&self, id: u64, time_ms: u64) -> Pulse {
        Pulse {
            time_ms,
            id,
            rtt_us: self.rtt_us(),
        }
    }

    pub fn report(&self) -> PaceReport {
        let Timeouts {
            heartbeat, lease, ..
        } = self.tempo();
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        PaceReport {
            rtt_us: self.rtt_us(),
            heartbeat_ms: ms(heartbeat),
            lease_ms: ms(lease),
        }
    }

    /// Records a probe of the lead at `to` and adapts the timeouts. `pulse` is `None` if the probe failed.
    pub fn note(&self, to: SocketAddr, took: Duration, pulse: Option<Pulse>) {
        let now = Instant::now();
        let mut inner = self.inner();
        match pulse {
            Some(Pulse { rtt_us, .. }) => {
                let reported = rtt_us.map(Duration::from_micros);
                inner.round_trips.answered(to, took, reported, now);
            }
            None => inner.round_trips.failed(to),
        }
        if let Some(longest) = inner.round_trips.longest(now) {
            let trip = follow(inner.trip, longest);
            let (before, after) = (self.0.base.at(inner.trip), self.0.base.at(trip));
            inner.trip = trip;
            if before != after {
                let Timeouts {
                    heartbeat, lease, ..
                } = after;
                tracing::info!(rtt = ?longest, ?heartbeat, ?lease, "adjusted the Raft timers to the round-trip time between the leads");
            }
        }
    }

    /// Drops the measurements of all peers except `leads`.
    pub fn keep(&self, leads: &[SocketAddr]) {
        self.inner().round_trips.keep(leads);
    }

    /// Whether every responding peer has enough samples to rely on.
    pub fn is_known(&self) -> bool {
        self.inner().round_trips.are_known()
    }

    /// Suspends heartbeats until the guard is dropped.
    pub(crate) fn hush(&self) -> HeartbeatPause<'_> {
        self.0.is_hushed.store(true, Ordering::Relaxed);
        HeartbeatPause(self)
    }

    /// Sends heartbeats while this lead is the leader, because openraft's own interval is fixed. Returns when Raft
    /// stops.
    pub async fn beat(self, group: Group) {
        loop {
            if group.wait_for_peers().await.is_err() {
                return;
            }
            if !self.0.is_hushed.load(Ordering::Relaxed)
                && group.raft.trigger().heartbeat().await.is_err()
            {
                return;
            }
            sleep(self.heartbeat()).await;
        }
    }
}

/// See [`Pace::hush`].
pub(crate) struct HeartbeatPause<'a>(&'a Pace);

impl Drop for HeartbeatPause<'_> {
    fn drop(&mut self) {
        self.0.0.is_hushed.store(false, Ordering::Relaxed);
    }
}
