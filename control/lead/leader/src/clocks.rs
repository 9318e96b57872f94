//! Wall-clock time, checked against the other leads' clocks.
//!
//! One leader whose clock is months ahead would expire every token, invitation and quarantined number.
//! The log therefore follows no clock that is far ahead of most reachable leads, and
//! tokens are judged by theirs. Fences never use another lead's clock. A lone lead has only its own.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use control_raft::Clock;
use tokio::time::Instant;

/// Clocks may differ by so much, milliseconds.
const TOLERANCE_MS: u64 = 60_000;
/// Lifetime of a reading of a peer's clock.
const FRESH: Duration = Duration::from_secs(60);

/// This lead's clock, and the last reading of each other's.
#[derive(Debug)]
pub(crate) struct Clocks {
    own: Clock,
    others: Mutex<Readings>,
}

#[derive(Debug, Default)]
struct Readings {
    by_lead: BTreeMap<String, (u64, Instant)>,
    is_ahead: bool,
    /// The last time that a peer answered, or that there was no peer.
    checked: Option<Instant>,
}

impl Clocks {
    pub(crate) fn new(own: Clock) -> Self {
        Self {
            own,
            others: Mutex::default(),
        }
    }

    fn others(&self) -> MutexGuard<'_, Readings> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Another lead's clock shows `time_ms`.
    pub(crate) fn note(&self, lead: &str, time_ms: u64) {
        self.others()
            .by_lead
            .insert(lead.to_owned(), (time_ms, Instant::now()));
    }

    /// Another lead has answered, or there is none to ask.
    pub(crate) fn checked(&self) {
        self.others().checked = Some(Instant::now());
    }

    /// Whether the log may jump forward to this lead's clock.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.now_ms();
        let others = self.others();
        !others.is_ahead && others.checked.is_some_and(|at| at.elapsed() < FRESH)
    }

    /// The latest time that any reachable lead's clock shows.
    pub(crate) fn latest_ms(&self) -> u64 {
        let others = self.others();
        let fresh = others
            .by_lead
            .values()
            .filter(|(_, at)| at.elapsed() < FRESH);
        fresh
            .map(|(time_ms, _)| *time_ms)
            .fold(self.own.now_ms(), u64::max)
    }

    /// Milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        let own = self.own.now_ms();
        let mut others = self.others();
        others.by_lead.retain(|_, (_, at)| at.elapsed() < FRESH);
        let readings = others.by_lead.values();
        let mut times: Vec<u64> = readings
            .map(|(time_ms, at)| time_ms.saturating_add(at.elapsed().as_millis() as u64))
            .chain([own])
            .collect();
        times.sort_unstable();
        // The lower median: a clock that is behind can be corrected later.
        let reached = times[(times.len() - 1) / 2];
        let ahead_ms = own.saturating_sub(reached);
        let is_ahead = ahead_ms > TOLERANCE_MS;
        if is_ahead && !others.is_ahead {
            tracing::warn!(
                seconds = ahead_ms / 1_000,
                "this lead's clock is ahead of the other leads' clocks: synchronise the clocks"
            );
        }
        others.is_ahead = is_ahead;
        if is_ahead { reached } else { own }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_clock_counts_unless_it_is_far_ahead_of_most() {
        const OWN: u64 = 1_000_000;
        for (others, want) in [
            (&[][..], OWN),
            (&[OWN - TOLERANCE_MS; 2], OWN),
            (&[5, OWN], OWN),
            (&[9 * OWN; 2], OWN),
            (&[5, 7], 7),
            (&[5], 5),
        ] {
            let clocks = Clocks::new(Clock::new(|| OWN));
            for (lead, time_ms) in ["b", "c"].into_iter().zip(others) {
                clocks.note(lead, *time_ms);
            }
            assert_eq!(clocks.now_ms(), want, "{others:?}");
            assert!(!clocks.is_confirmed());
            clocks.checked();
            assert_eq!(clocks.is_confirmed(), want == OWN);
            tokio::time::advance(FRESH).await;
            assert_eq!(clocks.now_ms(), OWN);
        }
    }
}
