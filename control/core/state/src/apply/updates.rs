//! Commands about versions: the history, the verdict on an update, and going back.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    feature::Feature,
    goal::{
        self, Application, Implied, Link, Spread, Writers, publish::PublishedPort, runtime::Volume,
    },
    name::{Name, ServiceName, Slot},
    report::{InstanceReport, Phase},
    table::BindingState,
    volume::VolumeId,
};

use super::{checks, dependencies, images, namespaces, services, volumes};
use crate::{
    applications::{AppState, ScaleCause, Verdict, Version},
    base::KnowledgeBase,
    bindings::{
        Binding,
        migration::{FailureCode, Migration, Reason},
    },
    eligibility::View,
    outcome::{Applied, Outcome, Refusal},
    query::versions,
    template::Template,
};

/// Files the template that a service had under `spec`, and puts its new one on trial if an earlier one worked.
pub(super) fn begin_version(
    kb: &mut KnowledgeBase,
    name: &ServiceName,
    before: Arc<Template>,
    spec: &Application,
) {
    if !kb.meta.supports(Feature::Rollouts) {
        return;
    }
    volumes::record_mounted_volumes(kb, name);
    let trial = kb.applications.end_trial(name);
    if trial.is_some() {
        cancel_trials(kb, name, &before, "another version replaced it");
    }
    checks::cancel_outdated_checks(kb, name);
    kb.applications
        .push_version(&kb.meta, &kb.bindings, name, before, spec, trial.as_ref());
    retarget_forwarders(kb, name);
}

/// Takes the forwarders over into a version that has only other targets, so that their connections stay.
fn retarget_forwarders(kb: &mut KnowledgeBase, name: &ServiceName) {
    /// An older agent would not pass the change on. Its forwarders are replaced.
    const SINCE_RELEASE: (u32, u32) = (0, 6);
    let template = kb.applications.service(name).map(|it| it.template.clone());
    let Some(template) = template.filter(|_| kb.meta.supports(Feature::LiveTargets)) else {
        return;
    };
    let release = |it: &Binding| {
        let node = kb.clusters.get(&it.cluster)?.nodes.get(&it.node)?;
        let mut numbers = node
            .report
            .version
            .split('.')
            .map_while(|it| it.parse().ok());
        numbers.next().zip(numbers.next())
    };
    let mut kept = kb.bindings.bindings_at(name.slots());
    kept.retain(|(slot, epoch)| {
        kb.bindings.binding(slot, *epoch).is_some_and(|it| {
            it.state == BindingState::Active
                && it.template.is_retargeted(&template)
                && release(it) >= Some(SINCE_RELEASE)
        })
    });
    for (slot, epoch) in kept {
        kb.bindings.retarget(&kb.meta, &slot, epoch, &template);
        if kb
            .bindings
            .binding(&slot, epoch)
            .is_some_and(|it| it.phase == Phase::Ready)
        {
            kb.applications.note_ready(name, epoch);
        }
    }
}

/// Puts the updates on trial that earlier feature levels left unfinished, with the serving version as the fallback.
pub(super) fn try_unfinished_updates(kb: &mut KnowledgeBase) {
    let mut unfinished = BTreeMap::new();
    for slot in kb.bindings.keys() {
        if let Some((_, live)) = kb.bindings.live(slot)
            && live.phase == Phase::Ready
            && !kb.applications.is_current(&slot.service, live)
        {
            unfinished.insert(slot.service.clone(), live.template.clone());
        }
    }
    for (name, template) in unfinished {
        if let Some(state) = kb.applications.get(&name.app()).cloned() {
            begin_version(kb, &name, template, &state.spec);
        }
    }
}

/// Draws the consequences of an instance's new phase for its version. `before` is the binding before the report.
pub(super) fn judge_version(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    before: &Binding,
    report: &InstanceReport,
) {
    let name = &slot.service;
    let is_wanted = matches!(before.state, BindingState::Active | BindingState::Probing);
    if !kb.meta.supports(Feature::Rollouts)
        || !is_wanted
        || !kb.applications.is_current(name, before)
    {
        return;
    }
    let (epoch, now) = (report.id.epoch, kb.meta.log_time_ms());
    let is_failure = kb
        .applications
        .is_failed_exit(&kb.meta, name, before, report);
    if !kb.applications.is_on_trial(name) {
        if report.phase == Phase::Ready && !before.is_job() {
            kb.applications.note_working(name);
        }
        return;
    }
    let (cluster, reason) = (&before.cluster, &report.reason);
    let failure = match report.phase {
        Phase::Ready => {
            kb.applications.note_ready(name, epoch);
            return;
        }
        Phase::NotReady | Phase::Starting if before.phase == Phase::Ready => {
            let lasted_ms = before.phase_age_ms(now);
            let needed_ms = versions::soak_ms(kb, name, now);
            if lasted_ms >= needed_ms || !kb.clusters.is_in_touch(before) {
                return;
            }
            let (lasted, needed) = (lasted_ms / 1_000, needed_ms / 1_000);
            format!("{slot} was ready in {cluster} for only {lasted} of {needed} s: {reason}")
        }
        // It has used up its `maxRestarts`.
        Phase::Completed if is_failure && !before.is_job() => {
            format!("{slot} failed in {cluster}: {reason}")
        }
        // The cluster ran the version before, so the refusal is the new version's fault.
        Phase::Refused
            if kb.bindings.migration(slot).is_some_and(|it| {
                it.target == epoch && it.reason == Reason::Update && it.from == it.to
            }) =>
        {
            if images::can_follow_image(kb, slot, before) {
                return;
            }
            format!("{cluster} refused {slot}: {reason}")
        }
        _ => return,
    };
    undo_update(kb, name, failure.trim_end_matches(": "));
}

/// True if a migration's target runs a version on trial and is not ready through its own fault.
pub(super) fn is_failed_trial(kb: &KnowledgeBase, slot: &Slot, target: u64) -> bool {
    let target = kb.bindings.binding(slot, target);
    kb.applications.is_on_trial(&slot.service)
        && target.is_some_and(|it| {
            matches!(it.phase, Phase::Starting | Phase::NotReady)
                && it.node_wait.is_none()
                && kb.clusters.is_in_touch(it)
                && kb.applications.is_current(&slot.service, it)
        })
}

pub(super) fn end_update(
    kb: &mut KnowledgeBase,
    name: &ServiceName,
    version: u64,
    failure: Option<&str>,
) -> Outcome {
    let current = kb
        .applications
        .service(name)
        .map(|it| it.versions.current());
    if current != Some(version) || !kb.applications.is_on_trial(name) {
        return Err(Refusal::Invalid {
            path: "version".to_owned(),
            problem: format!("{name} is not being updated to revision {version}"),
        });
    }
    match failure {
        Some(failure) => undo_update(kb, name, failure),
        None => {
            kb.applications.end_trial(name);
            kb.recovery.revise(&kb.meta, &kb.applications, &name.app());
            if kb
                .applications
                .goal(name)
                .is_some_and(|goal| goal.replicas > 0)
            {
                kb.applications.note_working(name);
            }
        }
    }
    Ok(Applied::Changed)
}

/// Rolls back the migrations whose target runs a version that is given up.
fn cancel_trials(
    kb: &mut KnowledgeBase,
    name: &ServiceName,
    version: &Arc<Template>,
    reason: &str,
) {
    let is_trying = |(slot, migration): (&Slot, &Migration)| {
        let target = kb.bindings.get(slot)?.get(&migration.target)?;
        (target.version() == version).then(|| slot.clone())
    };
    let migrations = kb.bindings.migrations().range(name.slots());
    for slot in migrations.filter_map(is_trying).collect::<Vec<_>>() {
        super::slots::cancel_migration(kb, &slot, FailureCode::UpdateUndone, reason);
    }
}

/// Stops an update and puts the version back that worked. It ignores the quota, which that version was admitted under.
pub(super) fn undo_update(kb: &mut KnowledgeBase, name: &ServiceName, failure: &str) {
    let (Some(update), Some(service), Some(state)) = (
        kb.applications.updates().get(name),
        kb.applications.service(name),
        kb.applications.get(&name.app()).cloned(),
    ) else {
        return;
    };
    let failed = service.versions.current();
    let Some(fallback) = service.versions.get(update.fallback).cloned() else {
        kb.applications.end_trial(name);
        return;
    };
    let template = service.template.clone();
    cancel_trials(kb, name, &template, failure);
    if go_back(kb, name, &fallback).is_err() {
        kb.applications.end_trial(name);
        return;
    }
    // The restored template differs from the fallback's if a service that it called is gone.
    kb.applications.end_trial(name);
    kb.applications.note_working(name);
    kb.applications
        .note_failed_version(name, failed, &state, failure);
}

pub(super) fn roll_back(
    kb: &mut KnowledgeBase,
    name: &ServiceName,
    number: Option<u64>,
) -> Outcome {
    let unknown = || Refusal::UnknownService(name.clone());
    let service = kb.applications.service(name).ok_or_else(unknown)?;
    if number == Some(service.versions.current()) {
        kb.applications.forget_failures(&name.app());
        return Ok(Applied::Unchanged);
    }
    let state = kb.applications.get(&name.app()).ok_or_else(unknown)?;
    let is_other = |it: &Version| {
        let restarts = service.template.restarts;
        let has_other_template = *service.template
            != Template {
                restarts,
                ..(*it.template).clone()
            };
        if !kb.meta.supports(Feature::ImageRollbacks) {
            return has_other_template;
        }
        let digest = service.versions.image.as_ref().map(|it| &it.digest);
        // Scaling makes a version too, if the replicas share a claim.
        it.image
            .as_ref()
            .is_some_and(|it| Some(&it.digest) != digest)
            || has_other_template
                && with_version(state, name, it, &service.template) != *state.written()
    };
    let mut earlier = service.versions.earlier.iter().rev();
    let version = match number {
        Some(number) => service.versions.get(number),
        None => earlier.find(|it| it.verdict == Verdict::Worked && is_other(it)),
    };
    let version = version.cloned().ok_or_else(|| Refusal::Invalid {
        path: "revision".to_owned(),
        problem: match number {
            Some(number) => format!("{name} has no revision {number}: see weft history {name}"),
            None => {
                format!("{name} has no earlier version that worked: see weft history {name}")
            }
        },
    })?;
    let spec = with_version(state, name, &version, &service.template);
    namespaces::check_quota(kb, &spec)?;
    kb.access.check_published(&kb.applications, &spec)?;
    namespaces::check_privileges(kb, &spec)?;
    go_back(kb, name, &version)
}

fn go_back(kb: &mut KnowledgeBase, name: &ServiceName, version: &Version) -> Outcome {
    let unknown = || Refusal::UnknownService(name.clone());
    let state = kb.applications.get(&name.app()).ok_or_else(unknown)?;
    let template = &version.template;
    let was_group = template.image.is_none()
        && template.command.is_empty()
        && template.runtime.external.is_none();
    if was_group == kb.applications.members(name).next().is_none()
        && kb.meta.supports(Feature::Aliases)
    {
        return Err(Refusal::Invalid {
            path: "revision".to_owned(),
            problem: "is from before the service got or lost its backends: apply that goal file"
                .to_owned(),
        });
    }
    let present = &kb.applications.service(name).ok_or_else(unknown)?.template;
    let mut spec = with_version(state, name, version, present);
    namespaces::drop_lost_ports(kb, &mut spec, name);
    let before = kb.applications.service(name).ok_or_else(unknown)?.clone();
    kb.applications.take_restarts_of(name, version);
    let applied = services::respecify(kb, &spec, ScaleCause::Goal).inspect_err(|_| {
        kb.applications
            .put_back_services([(name.clone(), before.clone())].into());
    })?;
    kb.applications.age_uploads(&kb.meta, name, |digest| {
        before.template.runtime.uploads().all(|it| it != digest)
    });
    kb.applications.take_image_of(name, version);
    let waits = kb.applications.dependency_wait(name).is_some();
    if waits && version.verdict == Verdict::Worked {
        dependencies::release(kb, name);
    }
    Ok(applied)
}

/// The template that a slot starts in `cluster` instead of the one on trial, if scaling added the slot, or its old
/// instance was lost or has stopped for another version. Placement chose the cluster for the new version, so the fallback must fit there too.
pub(super) fn stand_in(kb: &KnowledgeBase, slot: &Slot, cluster: &Name) -> Option<Arc<Template>> {
    let (name, now_ms) = (&slot.service, kb.meta.log_time_ms());
    let fallback = versions::fallback(kb, name, now_ms)?;
    // The fallback may be older than the version that has last written to the volumes.
    let version = checks::checked_version(kb, slot).unwrap_or(fallback);
    let is_added = kb.applications.updates().get(name)?.has_added(slot);
    // An update that waits for its dependencies is undone when it loses its last old instance.
    let is_lost =
        |it| !kb.clusters.is_in_touch(it) && kb.applications.dependency_wait(name).is_none();
    let is_due = kb
        .bindings
        .live(slot)
        .map_or(is_added || checks::is_unchecked(kb, slot), |(_, it)| {
            !kb.applications.is_current(name, it) && (is_added || is_lost(it))
        });
    // The fence, the limit of one replica and the ties to data all follow the new version.
    let (old, new) = (&version.template, &kb.applications.service(name)?.template);
    let is_safe = (old.writers == Writers::Many || new.writers == Writers::One)
        && (old.runtime.volumes == new.runtime.volumes || kb.volumes.volumes_of(slot).is_empty())
        && old.borrowed == new.borrowed;
    let mut secrets = old.runtime.secret_names();
    let may_start = kb.meta.supports(Feature::FallbackReplicas)
        && is_due
        && is_safe
        && secrets.all(|it| kb.has_secret(name, it))
        && View::around(kb, now_ms, slot, cluster).has_room_for(version, cluster);
    may_start.then(|| old.clone())
}

/// The written goal with a service's template and links as in `version`. Replicas, constraints and addresses stay as
/// they are. So does `autoscale` if it can work with that template; otherwise the present count becomes the goal.
fn with_version(
    state: &AppState,
    name: &ServiceName,
    version: &Version,
    current: &Template,
) -> Application {
    let mut spec = state.written().clone();
    let template = (*version.template).clone();
    let is_project = spec.project.is_some();
    // The links within a project are no part of a version.
    let stays = |link: &Link| is_project && link.to.is_of(&state.spec.name);
    spec.links.retain(|link| {
        let was_written = template.calls.contains(&link.to);
        link.from != name.service
            || stays(link) && link.implied != Some(Implied::Backend)
            || match link.implied {
                None => was_written,
                Some(Implied::All) => template.calls_all && !was_written,
                Some(Implied::Backend) => false,
            }
    });
    for link in version.links.iter().filter(|it| !stays(it)) {
        let exists = !link.to.is_of(&spec.name) || spec.services.contains_key(&link.to.service);
        let mut known = spec.links.iter();
        if exists && !known.any(|it| (&it.from, &it.to) == (&link.from, &link.to)) {
            spec.links.push(link.clone());
        }
    }
    if let Some(goal) = spec.services.get_mut(&name.service) {
        goal.published = published_at(goal, version);
        goal.image = template.image;
        goal.command = template.command;
        goal.env = template.env;
        goal.ports = template.ports;
        goal.requests = template.requests;
        goal.writers = template.writers;
        let present = std::mem::replace(&mut goal.runtime, template.runtime).volumes;
        for volume in &mut goal.runtime.volumes {
            // A template lacks these.
            let is_same =
                |it: &&Volume| (&it.name, &it.host_path) == (&volume.name, &volume.host_path);
            if let Some(present) = present.iter().find(is_same).filter(|_| volume.is_local()) {
                volume.create = present.create;
                // The version had a directory of its own, which may since have become the claim's.
                let own = VolumeId::of(&name.slot(0), &volume.name);
                let is_holder = current
                    .borrowed
                    .get(&volume.name)
                    .is_none_or(|it| *it == own);
                // The first apply as a project renames claims.
                let held = current.borrowed.get(&volume.name).unwrap_or(&own);
                if is_project && template.borrowed.get(&volume.name) == Some(held) {
                    volume.claim_name.clone_from(&present.claim_name);
                }
                volume.claim_name = volume
                    .claim_name
                    .take()
                    .or(present.claim_name.clone().filter(|_| is_holder));
            }
        }
        goal.spread = match template.one_per_node {
            true => Some(Spread::Node),
            false => goal.spread.filter(|spread| *spread != Spread::Node),
        };
        if goal.autoscale_problem().is_some() {
            let present = state.spec.services.get(&name.service);
            goal.replicas = present.map_or(goal.replicas, |it| it.replicas);
            goal.autoscale = None;
        }
        if goal.writers == Writers::One {
            goal.replicas = goal.replicas.min(1);
        }
    }
    spec
}

/// The published ports after going back to `version`. A declared port that stays is published as it is now, and one
/// that comes back as it was then.
fn published_at(goal: &goal::Service, version: &Version) -> Vec<PublishedPort> {
    let stays = |it: &&PublishedPort| version.template.ports.iter().any(|own| it.leads_to(own));
    let returns = |it: &&PublishedPort| !goal.ports.iter().any(|own| it.leads_to(own));
    let kept = goal.published.iter().filter(stays);
    let ports = kept.chain(version.published.iter().filter(returns));
    let mut ports: Vec<_> = ports.cloned().collect();
    ports.sort_by_key(PublishedPort::key);
    ports
}
