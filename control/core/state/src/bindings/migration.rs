//! Migration: how a slot moves, make-before-break, as a state machine.
//!
//! ```text
//!            TargetReady          Repointed            Drained | deadline        SourceGone
//!  Starting ------------> Repointing ------> Draining ----------------> Stopping ----------> Done
//!     |                       |                 |                           ^
//!     | TargetFailed | Cancel |  TargetFailed   |                           | `writers: one` starts here:
//!     `---------> RolledBack <------------------'                           ' the target is bound when the source is gone
//!
//!  SourceLost, in each state before Stopping: the target takes over at once, the stop is owed.
//!  Checking comes before Stopping where the source must stop first. It ends like Starting, or goes on with SourceLost.
//! ```
//!
//! The state is in the Knowledge Base and deadlines are in log time, so a new leader resumes a migration. Rollback is
//! possible until the source stops.

use control_model::name::{Atom, Name, Slot};
use netmanager_table::Revision;
use serde::{Deserialize, Serialize};

use super::Bindings;
use crate::{
    log_time::{LogTimes, Rewind},
    marks::ObjectKey,
    tagged::Tagged,
};

/// The longest time that a draining binding keeps its flows.
pub const DRAIN_MS: u64 = 10_000;

impl LogTimes for State {
    fn shift(&mut self, by: Rewind) {
        if let Self::Draining { deadline_ms } = self {
            deadline_ms.shift(by);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// Another cluster serves the application's goals better.
    Goal,
    /// Its template has changed.
    Update,
    /// Its cluster no longer meets its constraints.
    Constraint,
    /// It did not become ready, or did not stay so, where it runs.
    NotReady,
    /// A user asked for it.
    User,
    /// Another application's instance fits only in its place. It needs
    /// [`Feature::Priorities`](control_model::feature::Feature::Priorities).
    MakeRoom,
    /// Its earlier instance still serves the callers in a cluster that was lost.
    FailBack,
    /// It shares its node with other replicas, and another node of its cluster has fewer.
    Spread,
    /// Its last move, for a gain, made calls clearly worse than planned.
    Undo,
}

impl Reason {
    /// True if the slot could as well stay.
    #[must_use]
    pub const fn is_optional(self) -> bool {
        match self {
            Self::Goal | Self::MakeRoom | Self::FailBack | Self::Spread | Self::Undo => true,
            Self::Update | Self::Constraint | Self::NotReady | Self::User => false,
        }
    }
}

/// The cause of a rollback, as far as decisions depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureCode {
    /// The target was ready, but a latency-joined slot failed to move with it.
    PartnerFailed,
    /// The target was given up with the rest of a failed update.
    UpdateUndone,
    /// The target's cluster has no node for the image that it resolved.
    WrongPlatform,
    /// The cluster of both source and target was lost.
    ClusterLost,
    /// The target's pod got no node.
    Unschedulable,
    Other,
}

impl FailureCode {
    /// The start of [`Migration::failure`]. Before feature level 14, a record had nothing else to tell its code by.
    pub(crate) const fn phrase(self) -> &'static str {
        match self {
            Self::PartnerFailed => "what must be near it did not come",
            Self::UpdateUndone => "the update was undone",
            Self::WrongPlatform => "its image is for other nodes",
            Self::ClusterLost | Self::Unschedulable | Self::Other => "",
        }
    }
}

/// The last move of one slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The epoch that it leaves.
    pub source: u64,
    /// The epoch that it goes to; for `writers: one` the one that is reserved for it.
    pub target: u64,
    /// The cluster that it leaves.
    pub from: Name,
    /// The cluster that it goes to.
    pub to: Name,
    pub reason: Reason,
    pub state: State,
    /// Log time at which it began.
    pub since_ms: u64,
    /// Log time at which it came to this state.
    pub state_since_ms: u64,
    /// The human-readable reason for a rollback; otherwise empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub failure: String,
    /// Read it by [`Migration::failure_code`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<FailureCode>,
    /// The last word of its transfer.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub progress: String,
    /// True for that of a transfer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copies_data: bool,
    /// The node that has checked the target, and so has its image.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub checked_node: Atom,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The target starts; all traffic goes to the source.
    Starting,
    /// The target takes new flows; not every node knows it.
    Repointing {
        /// The revision that every concerned node must have.
        revision: Revision,
    },
    /// Every node knows; the source keeps its flows.
    Draining {
        /// Log time at which it is stopped even if flows remain.
        deadline_ms: u64,
    },
    /// The source stops; there is no way back.
    Stopping,
    Done,
    /// It is where it was; the target was given up.
    RolledBack,
    /// A [transfer](crate::volumes::Transfer) moves it, and no event applies.
    Copying,
    /// The source serves on, and will stop first. The target is a check, which pulls the image.
    Checking,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// The target is ready and was reached through the network.
    TargetReady,
    /// The target was refused, stopped, lost, or took too long.
    TargetFailed,
    /// Every affected node acknowledged the revision, is absent, or timed out.
    Repointed,
    /// No flow is left, or the deadline has passed.
    Drained,
    /// The source is reported as stopped.
    SourceGone,
    /// The source's cluster is lost or the source stopped by itself: there is nothing to wait for.
    SourceLost,
    /// A user cancels it.
    Cancel,
}

/// The effect of a transition on the Knowledge Base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The target takes new flows, the source none any more.
    Repoint,
    /// The source's deadline begins.
    Drain,
    /// The source stops.
    StopSource,
    /// The target takes over at once; the source's stop is owed.
    TakeOver,
    /// The source takes new flows again; the target stops.
    RollBack,
    /// The check and the source stop, and the target gets an epoch of its own.
    StopFirst,
    /// The target is bound, where it is not yet (`writers: one`).
    BindTarget,
}

/// The moment at which an event is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventTime {
    /// Log time, milliseconds.
    pub now_ms: u64,
    /// The revision that a change made now has.
    pub revision: Revision,
}

impl Migration {
    /// True if its rollback delays the slot's next move or update. One with a failed update does not, nor one for its
    /// image's platforms or for want of a node, which placement knows by now, or for the loss of its own cluster. A transfer has tried no other version.
    #[must_use]
    pub fn holds_back(&self) -> bool {
        self.state == State::RolledBack
            && !self.copies_data
            && !matches!(
                self.failure_code(),
                FailureCode::UpdateUndone
                    | FailureCode::WrongPlatform
                    | FailureCode::ClusterLost
                    | FailureCode::Unschedulable
            )
    }

    #[must_use]
    pub fn failure_code(&self) -> FailureCode {
        use FailureCode::{Other, PartnerFailed, UpdateUndone, WrongPlatform};
        let mut phrased = [PartnerFailed, UpdateUndone, WrongPlatform].into_iter();
        let of_old_record = || phrased.find(|it| self.failure.starts_with(it.phrase()));
        self.code.or_else(of_old_record).unwrap_or(Other)
    }
}

impl State {
    #[must_use]
    pub fn is_running(self) -> bool {
        !matches!(self, Self::Done | Self::RolledBack)
    }
}

/// Advances one migration; the Knowledge Base carries the action out. An event that does not belong to the
/// state changes nothing.
#[must_use]
pub fn step(state: State, event: Event, at: EventTime) -> (State, Option<Action>) {
    match (state, event) {
        (State::Starting, Event::TargetReady) => {
            let revision = at.revision;
            (State::Repointing { revision }, Some(Action::Repoint))
        }
        (State::Repointing { .. }, Event::Repointed) => {
            let deadline_ms = at.now_ms.saturating_add(DRAIN_MS);
            (State::Draining { deadline_ms }, Some(Action::Drain))
        }
        (State::Draining { .. }, Event::Drained) => (State::Stopping, Some(Action::StopSource)),
        (State::Checking, Event::TargetReady | Event::SourceLost) => {
            (State::Stopping, Some(Action::StopFirst))
        }
        (State::Stopping, Event::SourceGone) => (State::Done, Some(Action::BindTarget)),
        (
            State::Checking | State::Starting | State::Repointing { .. } | State::Draining { .. },
            Event::TargetFailed | Event::Cancel,
        ) => (State::RolledBack, Some(Action::RollBack)),
        (
            State::Starting | State::Repointing { .. } | State::Draining { .. },
            Event::SourceLost,
        ) => (State::Done, Some(Action::TakeOver)),
        (state, _) => (state, None),
    }
}

/// The properties by which migrations are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MigrationTag {
    Running,
    Stopping,
    Awaits(Revision),
}

impl Tagged for Migration {
    type Tag = MigrationTag;

    fn tags(&self) -> Vec<MigrationTag> {
        let own = match self.state {
            State::Stopping => Some(MigrationTag::Stopping),
            State::Repointing { revision } => Some(MigrationTag::Awaits(revision)),
            _ => None,
        };
        let running = self.state.is_running().then_some(MigrationTag::Running);
        running.into_iter().chain(own).collect()
    }
}

impl Bindings {
    pub(crate) fn retag(&mut self) {
        self.migrations.retag();
    }

    pub fn running_migrations(&self) -> impl Iterator<Item = (&Slot, &Migration)> {
        let all = self.migrations.tagged(MigrationTag::Running);
        all.filter(|it| it.1.state.is_running())
    }

    /// The newest revision that a migration waits for.
    #[must_use]
    pub fn awaited_revision(&self) -> Option<Revision> {
        let first = MigrationTag::Awaits(Revision::default());
        let newest = self.migrations.with_highest(first..).into_iter();
        let revisions = newest.filter_map(|(_, it)| match it.state {
            State::Repointing { revision } => Some(revision),
            _ => None,
        });
        revisions.max()
    }

    pub(crate) fn forget_migration(&mut self, slot: &Slot) {
        if self.migrations.remove(slot).is_some() {
            self.marks.mark(ObjectKey::Migration(slot.clone()));
        }
    }

    #[must_use]
    pub fn migrating(&self, slot: &Slot) -> Option<&Migration> {
        self.migrations
            .get(slot)
            .filter(|migration| migration.state.is_running())
    }

    pub(crate) fn set_progress(&mut self, slot: &Slot, progress: &String) {
        if let Some(migration) = self
            .migrations
            .get_mut(slot)
            .filter(|it| it.progress != *progress)
        {
            migration.progress.clone_from(progress);
            self.marks.mark(ObjectKey::Migration(slot.clone()));
        }
    }

    pub(crate) fn put_migration(&mut self, slot: &Slot, migration: Migration) {
        self.migrations.insert(slot.clone(), migration);
        self.marks.mark(ObjectKey::Migration(slot.clone()));
    }
}

#[cfg(test)]
mod tests;
