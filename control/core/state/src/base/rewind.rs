//! Sets log time back after a clock that was far ahead has been corrected.
//!
//! Every recorded log time that lies after the corrected one moves back by the same amount, so ages and remaining waits stay
//! as they are. [`LogTimes`] says which fields those are; the state's property test fails if it overlooks one.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use control_model::table::BindingState;

use super::{ClusterState, KnowledgeBase, SlotBindings};
use crate::{
    command::{Applied, Outcome},
    migration::State,
};

/// A clock that is behind by more has no valid certificates.
const SHORT_MS: u64 = 31 * 86_400_000;

/// A step of log time back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rewind {
    from_ms: u64,
    to_ms: u64,
}

impl Rewind {
    pub(crate) fn apply(self, ms: u64) -> u64 {
        match ms > self.to_ms {
            true => ms.saturating_sub(self.from_ms - self.to_ms).max(1),
            false => ms,
        }
    }
}

/// A log time, or something that holds some.
pub(crate) trait LogTimes {
    fn shift(&mut self, by: Rewind);
}

/// Implements [`LogTimes`] for structs by listing their fields that hold log times.
macro_rules! log_times {
    ($($type:ty: $($field:tt),+;)+) => {$(
        impl $crate::base::rewind::LogTimes for $type {
            fn shift(&mut self, by: $crate::base::rewind::Rewind) {
                $($crate::base::rewind::LogTimes::shift(&mut self.$field, by);)+
            }
        }
    )+};
}
pub(crate) use log_times;

log_times! {
    KnowledgeBase: log_time_ms, clusters, applications, services, slots, migrations, moves, numbers, adopt_until_ms,
        incarnation_backoffs, recovery, security, secrets, pushed, transfers, history;
    super::Cluster: state, reported_ms, drained_since_ms, leaving_since_ms, drained_nodes, downtime, replaced, nodes,
        fact_change;
    super::FactChange: at_ms;
    super::Node: absent_since_ms, not_ready_since_ms, blocks4;
    super::AppState: changed_ms;
    super::Service: keeping_since_ms, refused_by, versions, completed, preempted, scalings;
    super::RefusedBy: until_ms;
    super::Binding: state, since_ms, phase_since_ms, pull, failures;
    super::failback::ReplacedInstance: binding;
    super::failures::FailureStreak: since_ms;
    super::history::MoveRecord: at_ms;
    super::jobs::Completion: at_ms;
    super::moves::PlannedMove: since_ms;
    super::nodes::NodeDrain: since_ms;
    super::numbers::Numbers: services6, services4, instances4, blocks4;
    super::preemption::Preemption: at_ms;
    super::scalings::Scaling: at_ms;
    super::uploads::PushedImage: since_ms;
    crate::invitation::Invitation: expires_ms, used;
    crate::invitation::TokenUse: at_ms;
    crate::invitation::NodeInvitation: expires_ms, used;
    crate::migration::Migration: state, since_ms, state_since_ms;
    crate::secret::Secret: changed_ms;
    crate::security::AuditRecord: at_ms;
    crate::security::Security: tokens, invitations, node_invitations, renewals, audit;
    crate::transfer::Transfer: stage_since_ms, heard_ms;
    crate::update::Version: since_ms;
    crate::update::Versions: since_ms, earlier;
}

impl KnowledgeBase {
    pub(super) fn rewind(&mut self, to_ms: u64) -> Outcome {
        let from_ms = self.log_time_ms;
        if to_ms >= from_ms {
            return Ok(Applied::Unchanged);
        }
        let by = Rewind { from_ms, to_ms };
        self.shift(by);
        for (a, b, since_ms) in self.recent_paths.clone().iter() {
            self.recent_paths.set(a, b, Some(by.apply(*since_ms)));
        }
        if from_ms - to_ms <= SHORT_MS {
            self.security.rewound_from_ms = from_ms.max(self.security.rewound_from_ms);
        }
        self.touch_everything();
        Ok(Applied::Changed)
    }
}

impl LogTimes for u64 {
    fn shift(&mut self, by: Rewind) {
        *self = by.apply(*self);
    }
}

/// One that was made before the clock went wrong keeps its expiry.
impl LogTimes for crate::security::Token {
    fn shift(&mut self, by: Rewind) {
        if self.created_ms > by.to_ms {
            (self.created_ms, self.expires_ms) =
                (by.apply(self.created_ms), by.apply(self.expires_ms));
        }
    }
}

impl LogTimes for ClusterState {
    fn shift(&mut self, by: Rewind) {
        if let Self::Lost { since_ms } = self {
            since_ms.shift(by);
        }
    }
}

impl LogTimes for BindingState {
    fn shift(&mut self, by: Rewind) {
        if let Self::Draining { deadline_ms } = self {
            deadline_ms.shift(by);
        }
    }
}

impl LogTimes for State {
    fn shift(&mut self, by: Rewind) {
        if let Self::Draining { deadline_ms } = self {
            deadline_ms.shift(by);
        }
    }
}

impl<T: LogTimes> LogTimes for Option<T> {
    fn shift(&mut self, by: Rewind) {
        self.iter_mut().for_each(|it| it.shift(by));
    }
}

impl<T: LogTimes> LogTimes for Box<T> {
    fn shift(&mut self, by: Rewind) {
        (**self).shift(by);
    }
}

impl<T: LogTimes + Clone> LogTimes for Arc<T> {
    fn shift(&mut self, by: Rewind) {
        Self::make_mut(self).shift(by);
    }
}

impl<K, T: LogTimes> LogTimes for (K, T) {
    fn shift(&mut self, by: Rewind) {
        self.1.shift(by);
    }
}

impl<T: LogTimes> LogTimes for Vec<T> {
    fn shift(&mut self, by: Rewind) {
        self.iter_mut().for_each(|it| it.shift(by));
    }
}

impl<T: LogTimes> LogTimes for VecDeque<T> {
    fn shift(&mut self, by: Rewind) {
        self.iter_mut().for_each(|it| it.shift(by));
    }
}

impl<K, T: LogTimes> LogTimes for BTreeMap<K, T> {
    fn shift(&mut self, by: Rewind) {
        self.values_mut().for_each(|it| it.shift(by));
    }
}

impl LogTimes for SlotBindings {
    fn shift(&mut self, by: Rewind) {
        self.iter_mut().for_each(|(_, it)| it.shift(by));
    }
}
