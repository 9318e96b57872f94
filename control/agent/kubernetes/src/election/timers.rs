//! The election's rules: when a standby may take over, and until when the holder may act.
//!
//! Each side measures durations on its own clock, so the nodes' clocks need not agree.

use std::time::{Duration, Instant};

/// A standby takes over a Lease that it has seen unchanged for this long. The leads' default lease of 30 s is renewed
/// every 10 s, so at least 20 s of it are left when a holder dies.
pub(super) const LEASE_DURATION: Duration = Duration::from_secs(10);
/// The holder's term ends this long before a standby may take over; it covers one check and one question to a standby.
const MARGIN: Duration = Duration::from_secs(2);
/// A renewal is overdue after this time.
const OVERDUE: Duration = Duration::from_secs(2);

/// One version of the Lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    /// `None` once it is released.
    pub(super) holder: Option<String>,
    pub(super) version: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// Try a write: the holder is not to blame if the API server takes none.
    Probe,
    Acquire,
}

/// A standby's view of the Lease.
#[derive(Debug)]
pub(super) struct Candidate {
    name: String,
    /// The Lease, or its absence, and the time since which every request has succeeded and found it so.
    seen: Option<(Option<Record>, Instant)>,
    has_seen_holder: bool,
}

impl Candidate {
    pub(super) fn new(name: String) -> Self {
        Self {
            name,
            seen: None,
            has_seen_holder: false,
        }
    }

    pub(super) fn observe(&mut self, record: Option<Record>, now: Instant) -> Step {
        let is_free = match &record {
            Some(record) => record.holder.as_ref().is_none_or(|it| *it == self.name),
            // A holder makes a deleted Lease again.
            None => !self.has_seen_holder,
        };
        self.has_seen_holder |= !is_free;
        let since = match &self.seen {
            Some((seen, since)) if *seen == record => *since,
            _ => now,
        };
        self.seen = Some((record, since));
        if is_free || now >= since + LEASE_DURATION {
            Step::Acquire
        } else if now >= since + OVERDUE {
            Step::Probe
        } else {
            Step::Wait
        }
    }

    /// Starts the wait anew after a failed request, since the holder's may have failed too.
    pub(super) fn fail(&mut self) {
        self.seen = None;
    }

    /// The earliest time at which it takes a held Lease; `None` if the wait has not begun.
    pub(super) fn takeover(&self) -> Option<Instant> {
        self.seen.as_ref().map(|(_, since)| *since + LEASE_DURATION)
    }
}

/// The time for which a standby will not take over, given its [`Candidate::takeover`].
pub(super) fn promise(takeover: Option<Instant>, now: Instant) -> Duration {
    takeover.map_or(LEASE_DURATION, |it| it.saturating_duration_since(now))
}

/// The time for which the holder may act.
#[derive(Clone, Copy, Debug)]
pub(super) struct Term {
    /// No standby takes over before this time.
    safe_until: Instant,
}

impl Term {
    /// Begins with a write of the Lease that was sent at `sent`.
    pub(super) fn new(sent: Instant) -> Self {
        Self {
            safe_until: sent + LEASE_DURATION,
        }
    }

    pub(super) fn renew(&mut self, sent: Instant) {
        self.safe_until = self.safe_until.max(sent + LEASE_DURATION);
    }

    /// Takes the answers of all standbys to a question sent at `asked`; `None` is one that did not answer.
    pub(super) fn extend(&mut self, asked: Instant, promises: &[Option<Duration>]) {
        let promises = promises.iter().map(|it| it.unwrap_or_default());
        let shortest = promises.fold(LEASE_DURATION, Duration::min);
        self.safe_until = self.safe_until.max(asked + shortest);
    }

    pub(super) fn is_overdue(self, now: Instant) -> bool {
        now + LEASE_DURATION >= self.safe_until + OVERDUE
    }

    pub(super) fn is_over(self, now: Instant) -> bool {
        now + MARGIN >= self.safe_until
    }
}
