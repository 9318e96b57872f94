//! The agent's view of one worker's stream.

use std::time::{Duration, Instant};

use super::{EXPECTATION, SILENCE};

#[derive(Clone, Copy, Debug)]
pub struct WorkerLink {
    /// The time of its last message.
    pub heard: Instant,
    state: LinkState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    /// The agent has just started, and the worker was connected before.
    Expected,
    Up,
    Down {
        since: Instant,
    },
}

impl WorkerLink {
    #[must_use]
    pub fn expected(now: Instant) -> Self {
        Self {
            heard: now + EXPECTATION.saturating_sub(SILENCE),
            state: LinkState::Expected,
        }
    }

    #[must_use]
    pub fn up(now: Instant) -> Self {
        Self {
            heard: now,
            state: LinkState::Up,
        }
    }

    #[must_use]
    pub fn down(now: Instant) -> Self {
        Self {
            heard: now,
            state: LinkState::Down { since: now },
        }
    }

    pub fn close(&mut self, now: Instant) {
        let since = self.away_since(now).unwrap_or(now);
        self.state = LinkState::Down { since };
    }

    #[must_use]
    pub fn is_up(&self) -> bool {
        self.state == LinkState::Up
    }

    #[must_use]
    pub fn is_expected(&self) -> bool {
        self.state == LinkState::Expected
    }

    #[must_use]
    pub fn away_since(&self, now: Instant) -> Option<Instant> {
        match self.state {
            LinkState::Down { since } => Some(since),
            LinkState::Expected | LinkState::Up => {
                Some(self.heard + SILENCE).filter(|silent| now >= *silent)
            }
        }
    }
}

/// Moves the time of a last message past a period in which the agent heard nobody.
pub(super) fn postpone(heard: &mut Instant, time: Duration, now: Instant) {
    *heard = (*heard + time).min(now).max(*heard);
}
