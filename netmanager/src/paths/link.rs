//! The state machine of one peer on one device, without sockets or clocks.
//!
//! ```text
//!                  a copy arrives, and WireGuard roams
//!  on the shim ---------------------------------------> direct
//!   |   ^   ^------------ sends and hears nothing --------'
//!   '---' a trial, after each back-off
//! ```
//!
//! Times count from the manager's start.

use std::{net::SocketAddr, time::Duration};

use netmanager_api::{backoff::doubled, round_trip::datagram_allowance, table::PathFlaws};

use super::message::Train;

/// A direct path has failed when two sends are unanswered, the second for this long. A probe is answered within 1 s. One
/// send proves nothing: it may be a reply or a keepalive.
const STALL_TIMEOUT: Duration = Duration::from_millis(1_100);
/// Length of a trial: two probes each way.
const TRIAL: Duration = Duration::from_millis(2_500);
/// Bytes that a trial copies to each candidate.
const TRIAL_BYTES: usize = 2 << 20;
/// A copied datagram goes to the relay this much later, so a direct path wins unless it is slower by more.
const HEAD_START: Duration = Duration::from_millis(20);
/// Least time between head starts. One datagram that wins is enough, and delaying all would stall a stream.
const HEAD_START_INTERVAL: Duration = Duration::from_millis(500);
/// Back-off between trials. It grows past the 30 s for which a NAT keeps the mapping of an unanswered datagram.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(120);
/// A direct path that lasted this long resets the back-off.
const STABLE: Duration = Duration::from_secs(10);
/// An idle direct path gets a datagram this often, which keeps NAT mappings alive. WireGuard recommends this interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(25);
/// First delay before a handshake initiation is repeated. WireGuard itself waits 5 s.
const HANDSHAKE_RETRY: Duration = Duration::from_millis(250);
/// The node with the higher number holds its initiation this long: two that cross both fail.
const HANDSHAKE_YIELD: Duration = Duration::from_millis(375);
/// Back-off between surveys of a direct path that is still suspect.
const MIN_SURVEY_DELAY: Duration = Duration::from_secs(5);
const MAX_SURVEY_DELAY: Duration = Duration::from_secs(600);
/// Interval of surveys while the direct path is avoided.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
/// Type and length of a handshake initiation (WireGuard whitepaper section 5.4.2).
const INITIATION: (u8, usize) = (1, 148);

/// A peer as its device shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) endpoint: Endpoint,
    pub(super) rx_bytes: u64,
    pub(super) tx_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Direct(SocketAddr),
    Shim,
    /// None, or the shim of an earlier process.
    Missing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    PointAtShim,
    KeepAlive(SocketAddr),
}

/// The relay's availability for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relay {
    Present,
    Absent,
}

/// The handling of datagrams that reach the shim, besides relaying them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Copies {
    None,
    /// Copy them to the likeliest endpoint only, since the relay is not known to work.
    Likeliest,
    /// Copy them to the candidates.
    Trial,
    /// Copy them to the candidates, and tell the peer that a trial begins.
    NewTrial,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Handshake {
    initiation: Train,
    due: Duration,
    retry: Duration,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Link {
    /// The delay of this side's initiations.
    handshake_delay: Duration,
    /// The direct endpoint in use, and the time since the link is direct.
    direct: Option<(SocketAddr, Duration)>,
    last_direct: Option<SocketAddr>,
    /// Received and sent bytes at the last poll.
    counters: Option<(u64, u64)>,
    last_sent: Duration,
    /// Polls that showed a send since the last one that showed a receipt, and the time of the second.
    unanswered: (u32, Duration),
    /// True from a fallback until the peer is heard. It may merely be quiet, as with a one-way flow and rare probes.
    is_doubtful: bool,
    trial_ends: Duration,
    trial_bytes: usize,
    /// The end of the last [`HEAD_START`].
    head_start_ends: Option<Duration>,
    next_trial: Duration,
    backoff: Duration,
    handshake: Option<Handshake>,
    /// Zero on a good line.
    pub(super) round_trip: Duration,
    /// The last survey's reasons to avoid the direct path.
    flaws: PathFlaws,
    /// The last keepalive on a path that is avoided.
    kept_alive: Duration,
    surveyed: Duration,
    survey_delay: Duration,
}

pub(super) fn is_initiation(train: &Train) -> bool {
    (train.bytes()[0], train.bytes().len()) == INITIATION
}

impl Link {
    /// The link from node `own` to node `peer`.
    pub(super) fn new(own: u32, peer: u32) -> Self {
        Self {
            handshake_delay: HANDSHAKE_YIELD * u32::from(own > peer),
            ..Self::default()
        }
    }

    pub(super) fn direct(&self) -> Option<SocketAddr> {
        self.direct.map(|(endpoint, _)| endpoint)
    }

    /// The last direct endpoint, which is a candidate too.
    pub(super) fn last_direct(&self) -> Option<SocketAddr> {
        self.last_direct
    }

    /// True if nothing has arrived since the direct path was given up.
    pub(super) fn is_doubtful(&self) -> bool {
        self.is_doubtful
    }

    /// `None` unless the direct path is avoided.
    pub(super) fn flaws(&self) -> Option<PathFlaws> {
        Some(self.flaws).filter(|it| *it != PathFlaws::default())
    }

    pub(super) fn is_survey_due(&self, now: Duration) -> bool {
        now >= self.surveyed + self.survey_delay
            && (self.direct.is_some() || self.flaws().is_some())
    }

    /// Takes a survey's verdict, if it has one.
    pub(super) fn surveyed(&mut self, verdict: Option<PathFlaws>, now: Duration) {
        let was_avoided = self.flaws().is_some();
        self.flaws = verdict.unwrap_or(self.flaws);
        let is_new_trouble = now >= self.surveyed + 2 * self.survey_delay + SURVEY_INTERVAL;
        self.survey_delay = match self.flaws() {
            Some(_) => SURVEY_INTERVAL,
            None if is_new_trouble => MIN_SURVEY_DELAY,
            None => doubled(self.survey_delay, MAX_SURVEY_DELAY).max(MIN_SURVEY_DELAY),
        };
        self.surveyed = now;
        if was_avoided && self.flaws().is_none() {
            self.stop_avoiding(now);
        }
    }

    pub(super) fn stop_avoiding(&mut self, now: Duration) {
        if std::mem::take(&mut self.flaws) != PathFlaws::default() {
            self.survey_delay = MIN_SURVEY_DELAY;
            self.retry(now);
        }
    }

    /// True while a poll may soon show a stall, or the result of a trial.
    pub(super) fn is_in_flux(&self, now: Duration) -> bool {
        let (sends, at) = self.unanswered;
        now < self.trial_ends + STALL_TIMEOUT || sends > 0 && now < at + 2 * STALL_TIMEOUT
    }

    /// Takes the result of a poll.
    pub(super) fn observe(&mut self, sample: Sample, now: Duration) -> Option<Action> {
        let counters = (sample.rx_bytes, sample.tx_bytes);
        let (rx_bytes, tx_bytes) = self.counters.replace(counters).unwrap_or(counters);
        if sample.tx_bytes != tx_bytes {
            self.last_sent = now;
            if self.unanswered.0 < 2 {
                self.unanswered = (self.unanswered.0 + 1, now);
            }
        }
        if sample.rx_bytes != rx_bytes {
            self.is_doubtful = false;
            self.unanswered.0 = 0;
        }
        if let Some(avoided) = self.last_direct.filter(|_| self.flaws().is_some()) {
            (self.direct, self.is_doubtful) = (None, false);
            if sample.endpoint != Endpoint::Shim {
                return Some(Action::PointAtShim);
            }
            // The next survey needs the NATs' mappings.
            let is_due = now >= self.kept_alive + KEEPALIVE_INTERVAL;
            self.kept_alive = if is_due { now } else { self.kept_alive };
            return is_due.then_some(Action::KeepAlive(avoided));
        }
        let endpoint = match sample.endpoint {
            Endpoint::Direct(endpoint) => endpoint,
            other => {
                self.direct = None;
                return (other == Endpoint::Missing).then_some(Action::PointAtShim);
            }
        };
        if self.direct() != Some(endpoint) {
            self.unanswered.0 = 0;
        }
        let since = self.direct.map_or(now, |(_, since)| since);
        self.direct = Some((endpoint, since));
        self.last_direct = Some(endpoint);
        self.handshake = None;
        if now - since >= STABLE {
            self.reset_backoff();
        }
        if self.unanswered.0 == 2
            && now - self.unanswered.1 >= STALL_TIMEOUT + datagram_allowance(self.round_trip)
        {
            self.is_doubtful = true;
            self.direct = None;
            return Some(Action::PointAtShim);
        }
        if now - self.last_sent >= KEEPALIVE_INTERVAL {
            self.last_sent = now;
            self.unanswered.0 = 0;
            return Some(Action::KeepAlive(endpoint));
        }
        None
    }

    /// Decides on `bytes` that reached the shim. Without a relay the copies are the only way, so trials never pause.
    pub(super) fn copies(&mut self, bytes: usize, relay: Relay, now: Duration) -> Copies {
        if self.flaws().is_some() && relay == Relay::Present {
            return Copies::None;
        }
        let begins = now >= self.trial_ends && (now >= self.next_trial || relay == Relay::Absent);
        if begins {
            self.begin_trial(now);
            if relay == Relay::Absent {
                self.reset_backoff();
            }
        }
        if now >= self.trial_ends || self.trial_bytes == 0 {
            return match relay == Relay::Absent || self.is_doubtful {
                true => Copies::Likeliest,
                false => Copies::None,
            };
        }
        self.trial_bytes = self.trial_bytes.saturating_sub(bytes);
        match begins {
            true => Copies::NewTrial,
            false => Copies::Trial,
        }
    }

    /// The time until which the relay must wait for a train; `None` if it need not. Trains keep their order.
    pub(super) fn relay_at(&mut self, copies: Copies, now: Duration) -> Option<Duration> {
        let last = self.head_start_ends;
        if copies != Copies::None && last.is_none_or(|it| now >= it + HEAD_START_INTERVAL) {
            self.head_start_ends = Some(now + HEAD_START);
        }
        self.head_start_ends.filter(|it| now < *it)
    }

    /// The peer has begun or joined a trial. Returns false if one began here too recently to count as another.
    pub(super) fn join_trial(&mut self, now: Duration) -> bool {
        if now >= self.trial_ends {
            self.begin_trial(now);
            return true;
        }
        let is_new = self.trial_ends - now <= TRIAL / 2;
        if is_new {
            self.trial_ends = now + TRIAL;
            self.trial_bytes = TRIAL_BYTES;
        }
        is_new
    }

    fn begin_trial(&mut self, now: Duration) {
        self.backoff = doubled(self.backoff, MAX_BACKOFF).max(MIN_BACKOFF);
        self.trial_ends = now + TRIAL;
        self.trial_bytes = TRIAL_BYTES;
        self.next_trial = self.trial_ends + self.backoff;
    }

    fn reset_backoff(&mut self) {
        self.backoff = Duration::ZERO;
        self.next_trial = Duration::ZERO;
    }

    /// A new way may exist: candidates changed, or the peer came to a relay.
    pub(super) fn retry(&mut self, now: Duration) {
        self.reset_backoff();
        self.trial_ends = Duration::ZERO;
        if let Some(handshake) = &mut self.handshake {
            handshake.due = now + self.handshake_delay;
            handshake.retry = HANDSHAKE_RETRY;
        }
    }

    /// Keeps an initiation for [`Link::due_handshake`], and returns other datagrams. Those show that the kept one is
    /// obsolete.
    pub(super) fn intercept(&mut self, train: Train, now: Duration) -> Option<Train> {
        if !is_initiation(&train) {
            self.handshake = None;
            return Some(train);
        }
        self.handshake = Some(Handshake {
            initiation: train,
            due: now + self.handshake_delay,
            retry: HANDSHAKE_RETRY,
        });
        None
    }

    /// The initiation, if it is time to send or repeat it. The peer drops a repeat as a replay.
    pub(super) fn due_handshake(&mut self, now: Duration) -> Option<Train> {
        let handshake = self.handshake.as_mut().filter(|it| now >= it.due)?;
        handshake.due = now + handshake.retry;
        handshake.retry = doubled(handshake.retry, MAX_BACKOFF);
        Some(handshake.initiation.clone())
    }

    pub(super) fn next_handshake(&self) -> Option<Duration> {
        self.handshake.as_ref().map(|it| it.due)
    }
}

#[cfg(test)]
mod tests;
