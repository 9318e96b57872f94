//! Finds the event that a migration or a draining binding waits for.

use control_model::{
    feature::Feature,
    name::{InstanceId, Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
};
use netmanager_table::Revision;

use crate::{
    base::KnowledgeBase,
    bindings::{
        Binding,
        migration::{Event, Migration, Reason, State},
    },
    clusters::Node,
    publish::{Obstacle, state},
    query::fencing,
    table,
};

/// A migration waits this long for a disconnected NetManager: enough for a restart or upgrade. Meanwhile that node
/// forwards by its last table and its instances keep calling.
pub const AWAY_MS: u64 = 30_000;
/// A migration waits this long for connected nodes to acknowledge, so that a stuck node cannot block other clusters'
/// services.
pub const ACKNOWLEDGE_MS: u64 = 60_000;

/// The nodes that a migration waits for: those whose tables hold the service, unless their cluster is lost or their
/// NetManager has been away for [`AWAY_MS`].
struct AffectedNodes<'a>(Vec<&'a Node>);

impl<'a> AffectedNodes<'a> {
    pub(crate) fn of(kb: &'a KnowledgeBase, slot: &Slot, now_ms: u64) -> Self {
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
            (!kb.clusters.is_lost(&cluster) && !is_away && !is_ignored(&cluster)).then_some(node)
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

/// Derives a running migration's next event from the reports, if there is one.
#[must_use]
pub fn observe(
    kb: &KnowledgeBase,
    slot: &Slot,
    migration: &Migration,
    now_ms: u64,
) -> Option<Event> {
    let bindings = kb.bindings.get(slot);
    let binding = |epoch: u64| Some(&**bindings?.get(&epoch)?);
    let there = |binding: &&Binding| {
        !kb.clusters.is_lost(&binding.cluster) && binding.phase != Phase::Stopped
    };
    let source = binding(migration.source);
    if migration.state == State::Stopping {
        // A target that runs already waits for no copy but the source.
        let is_bound = kb.meta.supports(Feature::JointMoves) && binding(migration.target).is_some();
        let gone = source.is_none() && (is_bound || fencing::fence_wait(kb, slot, now_ms) == 0);
        return gone.then_some(Event::SourceGone);
    }
    if !migration.state.is_running() || migration.state == State::Copying {
        return None;
    }
    let source = source.filter(there);
    let target = binding(migration.target)
        .filter(there)
        .filter(|binding| binding.phase != Phase::Refused);
    let (Some(source_binding), Some(target)) = (source, target) else {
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
            _ if !kb.applications.is_current(&slot.service, target) => Some(Event::Cancel),
            Phase::Completed | Phase::Ready => Some(Event::TargetReady),
            _ => source
                .filter(|it| !kb.clusters.is_ready(it))
                .map(|_| Event::SourceLost),
        };
    }
    if migration.state == State::Starting && target.phase == Phase::Ready {
        match obstacle(kb, &slot.service, migration) {
            Some(Obstacle::Pending(_)) => return None,
            Some(Obstacle::Refused(_)) => return Some(Event::TargetFailed),
            None => {}
        }
    }
    // A caller that is cut off from both copies loses nothing by the move, and cannot confirm it.
    let is_stranded = |cluster: &Name| {
        let ends = [&migration.from, &migration.to];
        migration.state == State::Starting
            && ends
                .iter()
                .all(|it| kb.clusters.paths().is_broken(cluster, it))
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
            let had_time = kb.meta.supports(Feature::Base) && waited_ms >= ACKNOWLEDGE_MS;
            had_time || concerned.acknowledged(revision)
        }
        State::Draining { deadline_ms } => {
            // The report of a write by its last callers takes a moment.
            let may_write = migration.reason.is_optional() && source_binding.has_data.is_some();
            now_ms >= deadline_ms || !may_write && concerned.drained(&slot.at(migration.source))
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

/// The first port that is open at a migration's source and not at its target.
pub(crate) fn obstacle(
    kb: &KnowledgeBase,
    service: &ServiceName,
    migration: &Migration,
) -> Option<Obstacle> {
    let index = kb.index();
    let mut publishing = [service].into_iter().chain(index.groups_of(service));
    publishing.find_map(|it| own_obstacle(kb, it, migration))
}

fn own_obstacle(
    kb: &KnowledgeBase,
    service: &ServiceName,
    migration: &Migration,
) -> Option<Obstacle> {
    let ports = &kb.applications.goal(service)?.published;
    let (from, to) = (&migration.from, &migration.to);
    let mut following = ports
        .iter()
        .filter(|it| it.clusters.is_empty() && from != to);
    following.find_map(|port| {
        let index = kb.index();
        let [source, target] = [from, to].map(|it| state(kb, &index, (service, port), it));
        if !source.is_open {
            return None;
        }
        if target.is_pending {
            let text = format!("port {} did not open in {to}", port.label());
            return Some(Obstacle::Pending(text));
        }
        let problem = target.problems().next();
        problem.filter(|_| !target.is_open).map(Obstacle::Refused)
    })
}
