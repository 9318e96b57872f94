//! Records the moves that end, for the [history](crate::applications::MoveRecord).

use control_model::{name::Slot, report::Phase, text::shortened};

use crate::{
    applications::{MoveCause, MoveRecord},
    base::KnowledgeBase,
    bindings::migration::{Migration, Reason, State},
    command::Bind,
};

/// Bytes kept of a failure, which may quote an agent.
const FAILURE_BYTES: usize = 200;

/// Records a migration if it has ended.
pub(super) fn record_migration(kb: &mut KnowledgeBase, slot: &Slot, migration: &Migration) {
    let failure = match migration.state {
        State::RolledBack => Some(shortened(&migration.failure, FAILURE_BYTES).into_owned()),
        State::Done if kb.bindings.live(slot).is_none() => {
            Some(format!("{} could no longer take it", migration.to))
        }
        State::Done => None,
        _ => return,
    };
    let from = kb.clusters.get(&migration.from);
    let cause = match migration.reason {
        Reason::Constraint if from.is_some_and(|it| it.drained_since_ms.is_some()) => {
            MoveCause::Drain
        }
        Reason::Constraint => MoveCause::Constraint,
        Reason::Goal => MoveCause::Goal,
        Reason::Update => MoveCause::Update,
        Reason::NotReady => MoveCause::NotReady,
        Reason::User => MoveCause::User,
        Reason::MakeRoom => MoveCause::MakeRoom,
        Reason::FailBack => MoveCause::FailBack,
        Reason::Spread => MoveCause::Spread,
        Reason::Undo => MoveCause::Undo,
    };
    let service = kb.applications.service(&slot.service);
    let decision = service.and_then(|it| it.decisions.get(&slot.instance));
    kb.applications.record_move(
        &kb.meta,
        MoveRecord {
            at_ms: kb.meta.log_time_ms(),
            slot: slot.clone(),
            from: migration.from.clone(),
            to: Some(migration.to.clone()),
            cause,
            gain: decision.and_then(|it| it.gain.as_deref().copied()),
            failure,
        },
    );
}

/// Records a binding that is about to replace a failed or preempted one.
pub(super) fn record_rebinding(kb: &mut KnowledgeBase, bind: &Bind) {
    let slot = &bind.slot;
    let (from, cause) = match (kb.bindings.live(slot), kb.applications.preemption(slot)) {
        (Some((_, live)), _) => {
            let cause = match live.phase {
                _ if kb.clusters.is_lost(&live.cluster) => MoveCause::ClusterLost,
                Phase::Refused => MoveCause::Refused,
                // A job runs again because its template changed.
                Phase::Completed => MoveCause::Update,
                _ => MoveCause::NotReady,
            };
            (live.cluster.clone(), cause)
        }
        (None, Some(preemption)) => (preemption.cluster.clone(), MoveCause::Preempted),
        (None, None) => return,
    };
    kb.applications.record_move(
        &kb.meta,
        MoveRecord {
            at_ms: kb.meta.log_time_ms(),
            slot: slot.clone(),
            from,
            to: Some(bind.cluster.clone()),
            cause,
            gain: None,
            failure: None,
        },
    );
}
