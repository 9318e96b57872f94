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

use control_model::{
    feature::Feature,
    name::{Atom, InstanceId, Name, Slot},
    report::Phase,
    table::BindingState,
};
use serde::{Deserialize, Serialize};

use crate::{
    base::{Binding, DRAIN_MS, KnowledgeBase, Node},
    command::Reason,
    publish::{self, Obstacle},
    table::{self, Revision},
};

#[cfg(test)]
mod tests;

/// A migration waits this long for a disconnected NetManager: enough for a restart or upgrade. Meanwhile that node
/// forwards by its last table and its instances keep calling.
pub const AWAY_MS: u64 = 30_000;

/// A migration waits this long for connected nodes to acknowledge, so that a stuck node cannot block other clusters'
/// services.
pub const ACKNOWLEDGE_MS: u64 = 60_000;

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
    Other,
}

impl FailureCode {
    /// The start of [`Migration::failure`]. Before feature level 14, a record had nothing else to tell its code by.
    pub(crate) const fn phrase(self) -> &'static str {
        match self {
            Self::PartnerFailed => "what must be near it did not come",
            Self::UpdateUndone => "the update was undone",
            Self::WrongPlatform => "its image is for other nodes",
            Self::ClusterLost | Self::Other => "",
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
    /// A [transfer](crate::transfer) moves it, and no event applies.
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
    /// image's platforms, which placement knows by now, or for the loss of its own cluster. A transfer has tried no other version.
    #[must_use]
    pub fn holds_back(&self) -> bool {
        self.state == State::RolledBack
            && !self.copies_data
            && !matches!(
                self.failure_code(),
                FailureCode::UpdateUndone | FailureCode::WrongPlatform | FailureCode::ClusterLost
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

/// Derives a running migration's next event from the reports, if there is one.
#[must_use]
pub fn observe(
    kb: &KnowledgeBase,
    slot: &Slot,
    migration: &Migration,
    now_ms: u64,
) -> Option<Event> {
    let bindings = kb.slots.get(slot);
    let binding = |epoch: u64| Some(&**bindings?.get(&epoch)?);
    let there =
        |binding: &&Binding| !kb.is_lost(&binding.cluster) && binding.phase != Phase::Stopped;
    let source = binding(migration.source);
    if migration.state == State::Stopping {
        // A target that runs already waits for no copy but the source.
        let is_bound = kb.supports(Feature::JointMoves) && binding(migration.target).is_some();
        let gone = source.is_none() && (is_bound || kb.fence_wait(slot, now_ms) == 0);
        return gone.then_some(Event::SourceGone);
    }
    if !migration.state.is_running() || migration.state == State::Copying {
        return None;
    }
    let source = source.filter(there);
    let target = binding(migration.target)
        .filter(there)
        .filter(|binding| binding.phase != Phase::Refused);
    let (Some(_), Some(target)) = (source, target) else {
        let only_target_failed = source.is_some();
        return Some(if only_target_failed {
            Event::TargetFailed
        } else {
            Event::SourceLost
        });
    };
    if migration.state == State::Checking {
        return match target.phase {
            // Only a restore changes the version under a check.
            _ if !kb.is_current(&slot.service, target) => Some(Event::Cancel),
            Phase::Completed | Phase::Ready => Some(Event::TargetReady),
            _ => source
                .filter(|it| !kb.is_ready(it))
                .map(|_| Event::SourceLost),
        };
    }
    if migration.state == State::Starting && target.phase == Phase::Ready {
        match publish::obstacle(kb, &slot.service, migration) {
            Some(Obstacle::Pending(_)) => return None,
            Some(Obstacle::Refused(_)) => return Some(Event::TargetFailed),
            None => {}
        }
    }
    // A caller that is cut off from both copies loses nothing by the move, and cannot confirm it.
    let is_stranded = |cluster: &Name| {
        let ends = [&migration.from, &migration.to];
        migration.state == State::Starting && ends.iter().all(|it| kb.paths.is_broken(cluster, it))
    };
    let concerned = AffectedNodes::except(kb, slot, now_ms, is_stranded);
    let happened = match migration.state {
        State::Starting => {
            // The phase of an instance that fails back is out of date until its cluster has reported.
            let cluster = kb.clusters.get(&migration.to);
            let is_current = migration.reason != Reason::FailBack
                || cluster.is_some_and(|it| it.reported_ms > 0);
            is_current
                && target.phase == Phase::Ready
                && concerned.reached(&slot.at(migration.target))
        }
        State::Repointing { revision } => {
            let waited_ms = now_ms.saturating_sub(migration.state_since_ms);
            let had_time = kb.supports(Feature::Base) && waited_ms >= ACKNOWLEDGE_MS;
            had_time || concerned.acknowledged(revision)
        }
        State::Draining { deadline_ms } => {
            now_ms >= deadline_ms || concerned.drained(&slot.at(migration.source))
        }
        State::Stopping | State::Done | State::RolledBack | State::Copying | State::Checking => {
            false
        }
    };
    let event = match migration.state {
        State::Starting => Event::TargetReady,
        State::Repointing { .. } => Event::Repointed,
        _ => Event::Drained,
    };
    happened.then_some(event)
}

/// True if a binding that drains outside a migration may stop. Its deadline is extended by up to [`ACKNOWLEDGE_MS`]
/// while an affected node has not reported on it, because that node may still send it new flows.
#[must_use]
pub fn may_stop(
    kb: &KnowledgeBase,
    (slot, epoch): (&Slot, u64),
    binding: &Binding,
    now_ms: u64,
) -> bool {
    let BindingState::Draining { deadline_ms } = binding.state else {
        return false;
    };
    let (nodes, id) = (AffectedNodes::of(kb, slot, now_ms), slot.at(epoch));
    let is_picked = binding.phase == Phase::Ready && !nodes.counted(&id);
    let extension_ms = if is_picked { ACKNOWLEDGE_MS } else { 0 };
    now_ms >= deadline_ms.saturating_add(extension_ms) || nodes.drained(&id)
}

/// The nodes that a migration waits for: those whose tables hold the service, unless their cluster is lost or their
/// NetManager has been away for [`AWAY_MS`].
struct AffectedNodes<'a>(Vec<&'a Node>);

impl<'a> AffectedNodes<'a> {
    fn of(kb: &'a KnowledgeBase, slot: &Slot, now_ms: u64) -> Self {
        Self::except(kb, slot, now_ms, |_| false)
    }

    fn except(
        kb: &'a KnowledgeBase,
        slot: &Slot,
        now_ms: u64,
        is_ignored: impl Fn(&Name) -> bool,
    ) -> Self {
        let nodes = table::concerned(kb, &slot.service);
        let there = nodes.into_iter().filter_map(|(cluster, node)| {
            let node = kb.clusters.get(&cluster)?.nodes.get(&node)?;
            let away = |since: u64| now_ms.saturating_sub(since) >= AWAY_MS;
            let is_away = node.not_ready_since_ms.is_some_and(away);
            (!kb.is_lost(&cluster) && !is_away && !is_ignored(&cluster)).then_some(node)
        });
        Self(there.collect())
    }

    /// Whether one of those that are ready reached the instance through the network, or there is none to try.
    fn reached(&self, id: &InstanceId) -> bool {
        let mut ready = self.0.iter().filter(|node| node.report.ready).peekable();
        ready.peek().is_none() || ready.any(|node| node.report.reached.contains(id))
    }

    fn acknowledged(&self, revision: Revision) -> bool {
        let want = (revision.incarnation, revision.index);
        self.0.iter().all(|node| node.report.applied >= want)
    }

    fn counted(&self, id: &InstanceId) -> bool {
        let counts = |node: &&Node| node.report.draining_flows.iter().any(|(it, _)| it == id);
        self.0.iter().all(counts)
    }

    /// A missing count is not zero: a node that has not measured yet may still have flows.
    fn drained(&self, id: &InstanceId) -> bool {
        self.0
            .iter()
            .all(|node| node.report.draining_flows.contains(&(id.clone(), 0)))
    }
}
