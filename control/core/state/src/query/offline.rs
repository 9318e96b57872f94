//! Tells a fleet's site that is *offline* from a cluster that is lost.
//!
//! A member runs on without the leads, and cannot be placed elsewhere. So its site's silence is no fault, unless something
//! else depends on that cluster. Only reports use this: no command reads it.

use control_model::{
    name::{Name, ServiceName, Slot},
    report::Phase,
};

use crate::{base::KnowledgeBase, clusters::ClusterState};

/// The time of a cluster's loss, unless an operator is taking it out of service.
fn silent_since_ms(kb: &KnowledgeBase, name: &Name) -> Option<u64> {
    let cluster = kb.clusters.get(name)?;
    let is_in_service = cluster
        .drained_since_ms
        .or(cluster.leaving_since_ms)
        .is_none();
    match cluster.state {
        ClusterState::Lost { since_ms } if is_in_service => Some(since_ms),
        _ => None,
    }
}

/// The log time since which a member's service is offline. `None` also if a service in a connected cluster links to it, since
/// those calls fail.
#[must_use]
pub fn service_since_ms(kb: &KnowledgeBase, service: &ServiceName) -> Option<u64> {
    let since_ms = silent_since_ms(kb, kb.applications.site_of(service)?)?;
    let index = kb.index();
    let called = index.groups_of(service).chain([service]);
    let callers = called.flat_map(|it| index.callers_of(it));
    let mut instances = callers.flat_map(|it| kb.bindings.of_service(it));
    instances
        .all(|it| kb.clusters.is_lost(&it.cluster))
        .then_some(since_ms)
}

/// The log time since which a cluster is offline: it is a fleet's site, and all that it ran or published is offline.
#[must_use]
pub fn site_since_ms(kb: &KnowledgeBase, name: &Name) -> Option<u64> {
    let since_ms = silent_since_ms(kb, name)?;
    let (index, labels) = (kb.index(), &kb.clusters.get(name)?.facts.labels);
    let is_site = (kb.fleets.values())
        .any(|it| it.sites.contains_key(name) || it.settings().selector.matches(labels));
    let is_offline = |it: &ServiceName| service_since_ms(kb, it).is_some();
    // Attached pods have no goal, and serve nobody.
    let mut present = (index.within(name).into_iter())
        .chain(index.published_in(name))
        .filter(|it| kb.applications.goal(it).is_some());
    // These stops are of the instances that have failed over.
    let mut replaced = kb.bindings.owed_stops().get(name).into_iter().flatten();
    let is_alone = present.all(is_offline)
        && replaced.all(|it| it.service.parse().is_ok_and(|it| is_offline(&it)));
    (is_site && is_alone).then_some(since_ms)
}

/// The last that the leads have heard of an offline slot.
#[must_use]
pub fn last_state(kb: &KnowledgeBase, slot: &Slot) -> String {
    let Some((_, live)) = kb.bindings.live(slot) else {
        return "when last seen, it had no instance".to_owned();
    };
    let state = match live.phase {
        Phase::Ready => return "when last seen, it was ready".to_owned(),
        Phase::Starting => "was starting",
        Phase::NotReady => "was not ready",
        Phase::Refused => "was refused",
        Phase::Stopped => "had stopped",
        Phase::Completed => "had completed",
    };
    let text = format!("when last seen, it {state}: {}", live.reason);
    text.trim_end_matches(": ").to_owned()
}
