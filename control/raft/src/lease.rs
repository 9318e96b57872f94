//! The leader's lease, built from the voters' promises.
//!
//! ```text
//!  leader                                     voter
//!  sends, at s, "for L" --------------------> takes it, at r: votes for nobody else until r + L
//!  is granted s + L by it  <----------------- answers
//! ```
//!
//! A leader may act as leader while a majority's grants last. No other lead can be elected in that time: it needs a
//! majority too, the two majorities share a voter, and that voter votes for it only after r + L, which is not before
//! s + L. The request carries L, so this holds whatever either side measured and however the timers adapt meanwhile. It
//! rests on three conditions:
//!
//! - A promise is never withdrawn: a later, shorter one does not end it sooner ([`Promise::give`]).
//! - A promise survives a restart. An upper bound on its duration is on disk before it is given, and a restarted voter
//!   votes for nobody for that long ([`Promise::must_write`], [`Promise::again`]).
//! - Clocks run at the same rate. Their offsets do not matter.
//!
//! A leader that hands over ends its own lease: it accepts no more changes and votes for its successor at once. The
//! other voters keep their promises.

pub(crate) mod pace;
pub(crate) mod timers;
pub(crate) mod voter;

mod round_trips;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use crate::{group::GroupStatus, type_config::Vote};

/// A voter's promise not to vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Promise {
    /// The voter grants no vote before this time.
    until: Option<Instant>,
    /// The duration stored on disk. No promise lasts longer.
    stored: Duration,
}

impl Promise {
    /// For a lead that has never run.
    pub(crate) fn first(least: Duration) -> Self {
        Self {
            until: None,
            stored: least,
        }
    }

    /// For a lead that restarts at `now`. It may have given a promise just before it stopped.
    pub(crate) fn again(stored: Duration, now: Instant) -> Self {
        Self {
            until: Some(now + stored),
            stored,
        }
    }

    /// Whether to store `lease` before promising it. A longer lease than the stored one must be stored. A shorter one
    /// is stored once no earlier promise outlasts it, so that a restart does not wait needlessly.
    pub(crate) fn must_write(&self, lease: Duration, now: Instant) -> bool {
        let is_over = self.until.is_none_or(|until| until <= now + lease);
        lease > self.stored || (lease < self.stored && is_over)
    }

    /// Records that `lease` is on disk.
    pub(crate) fn written(&mut self, lease: Duration) {
        self.stored = lease;
    }

    /// Promises to vote for nobody for `lease`.
    pub(crate) fn give(&mut self, lease: Duration, now: Instant) {
        self.until = self.until.max(Some(now + lease));
    }

    /// Remaining time in which this lead grants no vote.
    pub(crate) fn left(&self, now: Instant) -> Duration {
        let until = self.until.unwrap_or(now);
        until.saturating_duration_since(now)
    }
}

#[derive(Debug, Default)]
struct GrantTable {
    /// The leader's vote that the grants belong to.
    vote: Vote,
    /// Expiry of each voter's grant.
    until: BTreeMap<u64, Instant>,
}

/// The leases that voters have granted to this lead as the leader.
#[derive(Clone, Debug, Default)]
pub struct Grants(Arc<Mutex<GrantTable>>);

impl Grants {
    fn granted(&self) -> MutexGuard<'_, GrantTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records voter `by`'s grant to the leader of `vote`.
    pub(crate) fn note(&self, vote: Vote, by: u64, until: Instant) {
        let mut granted = self.granted();
        if vote > granted.vote {
            *granted = GrantTable {
                vote,
                until: BTreeMap::new(),
            };
        }
        if vote == granted.vote {
            let known = granted.until.entry(by).or_insert(until);
            *known = until.max(*known);
        }
    }

    /// Whether leader `own` holds its lease under `vote`: a majority of each voter set, counting `own`, still grants
    /// it.
    pub fn are_held(&self, vote: Vote, own: u64, voters: &[BTreeSet<u64>], now: Instant) -> bool {
        let granted = self.granted();
        let by = |id: &u64| granted.vote == vote && granted.until.get(id) > Some(&now);
        voters.iter().all(|voters| {
            let grant = voters.iter().filter(|id| **id == own || by(id));
            2 * grant.count() > voters.len()
        })
    }
}

impl GroupStatus<'_> {
    /// True if this leader holds its lease: a majority's promises still run, so no other leader can have been elected.
    pub fn has_majority(self, grants: &Grants) -> bool {
        let membership = self.metrics.membership_config.membership();
        let voters = membership.get_joint_config();
        grants.are_held(self.metrics.vote, self.metrics.id, voters, Instant::now())
    }
}

#[cfg(test)]
mod tests;
