//! Checks: before an instance is stopped for its successor, the successor's node pulls the image and the uploads, and finds out
//! whether it can start.
//!
//! A check is a job that its driver completes without running it. Its template has no ports, links or persistent volumes, so
//! nothing takes it for an instance of the service. Its order carries the successor's own, which the driver prepares.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    goal::Requests,
    name::{Name, ServiceName, Slot},
    placement::Reservation,
    report::Phase,
    table::BindingState,
};

use super::{
    admission::{self, Admission},
    slots, updates,
};
use crate::{
    applications::{Applications, Verdict, Version},
    base::KnowledgeBase,
    bindings::{
        Arrival, Binding,
        migration::{FailureCode, Migration, Reason, State},
    },
    query::{copies, data},
};

/// True if the slot's instance may serve or hold its data, or connections wait for it, and every driver in `to` would take a check for one.
pub(super) fn may_check(kb: &KnowledgeBase, slot: &Slot, to: &Name) -> bool {
    let nodes = kb.clusters.nodes_in(to);
    let mut ready = nodes.filter(|it| it.report.ready).peekable();
    let may_run = |it: &Binding| match kb.clusters.is_in_touch(it) {
        true => it.phase == Phase::NotReady || it.endpoint.is_some(),
        false => data::is_tied(kb, slot, &it.cluster),
    };
    let is_needed = |it: &Binding| {
        kb.clusters.is_ready(it)
            || kb.meta.supports(Feature::DataChecks) && !it.has_ended() && may_run(it)
            || it.phase == Phase::Starting
                && kb.clusters.is_in_touch(it)
                && is_in_gap(&kb.applications, slot)
    };
    kb.meta.supports(Feature::Checks)
        && kb
            .bindings
            .live(slot)
            .is_some_and(|(_, it)| is_needed(it) && !it.is_job())
        && kb.applications.dependency_wait(&slot.service).is_none()
        && ready.peek().is_some()
        && ready.all(|it| it.report.host.knows_options)
}

/// True if the slot's instance was stopped by a migration from before the current version, which has thus had no check.
pub(super) fn is_unchecked(kb: &KnowledgeBase, slot: &Slot) -> bool {
    let both = kb
        .bindings
        .migration(slot)
        .zip(kb.applications.service(&slot.service));
    is_in_gap(&kb.applications, slot)
        && both.is_some_and(|(migration, service)| migration.since_ms < service.versions.since_ms)
}

/// The version for which an unchecked slot was stopped, unless it has failed since.
pub(super) fn checked_version<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Option<&'a Version> {
    let migration = kb
        .bindings
        .migration(slot)
        .filter(|_| is_unchecked(kb, slot))?;
    let mut earlier = kb
        .applications
        .service(&slot.service)?
        .versions
        .earlier
        .iter();
    let version = earlier.rfind(|it| it.since_ms <= migration.since_ms);
    version.filter(|it| !matches!(it.verdict, Verdict::Failed(_)))
}

/// True while connections wait for the slot's next instance; never below [`Feature::Checks`].
fn is_in_gap(applications: &Applications, slot: &Slot) -> bool {
    let service = applications.service(&slot.service);
    service.is_some_and(|it| it.gap_clusters.contains_key(&slot.instance))
}

/// The reason why a passed check must not stop its source: the goal, the cluster or the data has changed since it began.
pub(super) fn objection_to_stop(
    kb: &KnowledgeBase,
    slot: &Slot,
    migration: &Migration,
) -> Option<(FailureCode, String)> {
    let to = &migration.to;
    if kb.meta.supports(Feature::DataChecks)
        && data::is_tied(kb, slot, to)
        && let Some(problem) = (data::wanted_volumes(kb, slot).iter())
            .find_map(|it| copies::home_problem(kb, slot, it))
    {
        return Some((FailureCode::Other, problem));
    }
    let reason = admission::unfit(
        kb,
        slot,
        to,
        admission::Origin::Placement(Reservation::Already),
    )
    .into_iter()
    .next()?;
    // An update is planned anew at once.
    let code = match migration.reason {
        Reason::Update => FailureCode::UpdateUndone,
        _ => FailureCode::Other,
    };
    Some((code, format!("{to} no longer fits ({reason})")))
}

/// Binds a migration's target after its source has stopped: the version that was checked, if the current one is unchecked.
pub(super) fn bind_successor(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    migration: &Migration,
    admission: Admission,
) {
    let stand_in = is_unchecked(kb, slot).then(|| updates::stand_in(kb, slot, &migration.to));
    admission::insert_binding(
        kb,
        admission,
        migration.target,
        BindingState::Active,
        stand_in.flatten(),
    );
}

/// Binds the check of the slot's current version.
pub(super) fn insert_check(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    to: &Name,
    admission: Admission,
    epoch: u64,
) {
    let (Some((_, live)), Some(service)) = (
        kb.bindings.live(slot),
        kb.applications.service(&slot.service),
    ) else {
        return;
    };
    let (version, mut check) = (service.template.clone(), service.template.check());
    if live.cluster == *to {
        // The instance that it replaces still has the capacity.
        check.requests = Requests::default();
    }
    // A persistent volume needs an upload only once. The host stores it for any kind of volume.
    let is_new = |digest: &String| live.template.runtime.uploads().all(|it| it != digest);
    for volume in version
        .runtime
        .local_volumes()
        .filter(|it| it.upload.as_ref().is_some_and(is_new))
    {
        let mut scratch = volume.clone();
        (
            scratch.empty_dir,
            scratch.claim_name,
            scratch.size,
            scratch.storage_class,
        ) = (true, None, None, None);
        check.runtime.volumes.push(scratch);
    }
    if let Some(binding) =
        admission::new_binding(kb, &admission, BindingState::Probing, Some(Arc::new(check)))
    {
        let binding = Binding {
            checks: Some(version),
            ..binding
        };
        admission::put_binding(kb, admission, epoch, binding, Arrival::New);
    }
}

/// Rolls back the migrations of a service that check another version than its current one.
pub(super) fn cancel_outdated_checks(kb: &mut KnowledgeBase, name: &ServiceName) {
    let outdated = kb
        .bindings
        .migrations()
        .range(name.slots())
        .filter(|(slot, it)| {
            let check = kb.bindings.binding(slot, it.target);
            it.state == State::Checking
                && check.is_none_or(|it| !kb.applications.is_current(name, it))
        });
    for slot in Vec::from_iter(outdated.map(|(slot, _)| slot.clone())) {
        slots::cancel_migration(
            kb,
            &slot,
            FailureCode::UpdateUndone,
            "another version replaced it",
        );
    }
}
