//! Commands about versions: the history, the verdict on an update, and going back ([`crate::update`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    goal::{Application, Implied, Link, Spread, Writers, runtime::Volume},
    name::{AppName, ServiceName, Slot},
    report::{InstanceReport, Phase},
    table::BindingState,
    volume::VolumeId,
};

use super::{AppState, Binding, KnowledgeBase, ScaleCause, Template};
use crate::{
    command::{Applied, Outcome, Reason, Refusal},
    index::{ObjectKey, Touch},
    migration::{FailureCode, Migration},
    update::{FailedUpdates, HISTORY, Update, Verdict, Version, Versions},
};

impl KnowledgeBase {
    /// The versions of a new service.
    pub(super) fn first_version(&self) -> Versions {
        match self.supports(Feature::Rollouts) {
            true => Versions {
                number: 1,
                since_ms: self.log_time_ms,
                ..Versions::default()
            },
            false => Versions::default(),
        }
    }

    /// Files the template that a service had under `spec`, and puts its new one on trial if an earlier one worked.
    pub(super) fn begin_version(
        &mut self,
        name: &ServiceName,
        before: Arc<Template>,
        spec: &Application,
    ) {
        if !self.supports(Feature::Rollouts) {
            return;
        }
        self.record_mounted_volumes(name);
        let trial = self.updates.remove(name);
        if trial.is_some() {
            self.cancel_trials(name, &before, "another version replaced it");
        }
        self.cancel_outdated_checks(name);
        let slots = self.slots.range(name.slots());
        let mut bindings = slots.flat_map(|(_, bindings)| bindings.values());
        let is_kept =
            |it: &Arc<Binding>| it.state != BindingState::Stopping && self.is_current(name, it);
        let counts_failures = self.supports(Feature::Projects);
        let is_group = self.members(name).next().is_some();
        let has_instances = bindings.clone().any(is_kept);
        let serves = bindings.any(|it| it.phase == Phase::Ready && it.template == before);
        let Some(service) = self.services.get_mut(name).map(Arc::make_mut) else {
            return;
        };
        let has_completed = service.completed.values().any(|it| it.exit_code == Some(0));
        let has_exited = has_completed || counts_failures && !service.completed.is_empty();
        service.completed.clear();
        let versions = &mut service.versions;
        let runtime = &service.template.runtime;
        versions
            .old_uploads
            .retain(|old| runtime.uploads().any(|it| it == old));
        let has_worked = trial.is_none() && (versions.has_worked || serves || has_completed);
        let links = spec.links.iter().filter(|link| link.from == name.service);
        let goal = spec.services.get(&name.service);
        let replaced = Version {
            number: versions.current(),
            template: before,
            links: links.cloned().collect(),
            published: goal.map(|it| it.published.clone()).unwrap_or_default(),
            since_ms: versions.since_ms,
            image: versions.image.take(),
            listeners: versions.listeners.clone(),
            verdict: if has_worked {
                Verdict::Worked
            } else {
                Verdict::Unproven
            },
        };
        let earlier = Arc::make_mut(&mut versions.earlier);
        earlier.push(replaced);
        let fallback = earlier
            .iter()
            .rev()
            .find(|it| it.verdict == Verdict::Worked);
        let fallback = fallback.map(|it| (it.number, it.template.runtime.restart));
        let next = earlier.iter().map(|it| it.number).max().unwrap_or(0);
        let again = earlier
            .iter()
            .position(|it| it.template == service.template);
        let again = again.map(|at| earlier.remove(at));
        versions.number = again
            .as_ref()
            .map_or(next.saturating_add(1), |it| it.number);
        match &again {
            Some(it) if it.verdict == Verdict::Worked => {
                versions.listeners.clone_from(&it.listeners)
            }
            _ if runtime.lacks_probes(&service.template.ports) => {}
            _ => versions.listeners.clear(),
        }
        // A version that is applied again resolves its tag anew, unless instances of it stay.
        versions.image = again.filter(|_| has_instances).and_then(|it| it.image);
        versions.since_ms = self.log_time_ms;
        let is_fallback = |number| fallback.is_some_and(|(fallback, _)| fallback == number);
        versions.has_worked = is_fallback(versions.number);
        if earlier.len() > HISTORY {
            earlier.remove(usize::from(is_fallback(earlier[0].number)));
        }
        // Going back would run a job a second time.
        let is_server = service.template.runtime.restart.is_always()
            && !is_group
            && !(has_exited && service.template.runtime.options().may_complete);
        if let Some((fallback, restart)) = fallback
            && is_server
            && restart.is_always()
            && !versions.has_worked
        {
            let was_ready = BTreeSet::new();
            self.updates.insert(
                name.clone(),
                Update {
                    fallback,
                    was_ready,
                    scaled_from: None,
                },
            );
        }
    }

    /// Puts the updates on trial that earlier feature levels left unfinished, with the serving version as the fallback.
    pub(super) fn try_unfinished_updates(&mut self) {
        let mut unfinished = BTreeMap::new();
        for slot in self.slots.keys() {
            if let Some((_, live)) = self.live(slot)
                && live.phase == Phase::Ready
                && !self.is_current(&slot.service, live)
            {
                unfinished.insert(slot.service.clone(), live.template.clone());
            }
        }
        for (name, template) in unfinished {
            if let Some(state) = self.applications.get(&name.app()).cloned() {
                self.begin_version(&name, template, &state.spec);
            }
        }
    }

    /// Draws the consequences of an instance's new phase for its version. `before` is the binding before the report.
    pub(super) fn judge_version(&mut self, slot: &Slot, before: &Binding, report: &InstanceReport) {
        let name = &slot.service;
        let is_wanted = matches!(before.state, BindingState::Active | BindingState::Probing);
        if !self.supports(Feature::Rollouts) || !is_wanted || !self.is_current(name, before) {
            return;
        }
        let (epoch, now) = (report.id.epoch, self.log_time_ms);
        let is_failure = self.is_failed_exit(name, before, report);
        let Some(update) = self.updates.get_mut(name) else {
            if report.phase == Phase::Ready && !before.is_job() {
                self.note_working(name);
            }
            return;
        };
        let (cluster, reason) = (&before.cluster, &report.reason);
        let failure = match report.phase {
            Phase::Ready => {
                update.was_ready.insert(epoch);
                return;
            }
            Phase::NotReady | Phase::Starting if before.phase == Phase::Ready => {
                let lasted_ms = before.phase_age_ms(now);
                let needed_ms = self.soak_ms(name, now);
                if lasted_ms >= needed_ms || !self.is_in_touch(before) {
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
                if self.migrations.get(slot).is_some_and(|it| {
                    it.target == epoch && it.reason == Reason::Update && it.from == it.to
                }) =>
            {
                if self.can_follow_image(slot, before) {
                    return;
                }
                format!("{cluster} refused {slot}: {reason}")
            }
            _ => return,
        };
        self.undo_update(name, failure.trim_end_matches(": "));
    }

    /// Records that an instance without probes listens.
    pub(super) fn note_listening(&mut self, slot: &Slot) {
        let is_new = |it: &Arc<super::Service>| {
            it.template.runtime.lacks_probes(&it.template.ports)
                && !it.versions.listeners.contains(&slot.instance)
        };
        if self.supports(Feature::Listeners)
            && let Some(service) = self.services.get_mut(&slot.service).filter(|it| is_new(it))
        {
            Arc::make_mut(service)
                .versions
                .listeners
                .insert(slot.instance);
            self.lookup.touch_service(&slot.service, Touch::Bindings);
        }
    }

    fn note_working(&mut self, name: &ServiceName) {
        let service = self.services.get_mut(name);
        if let Some(service) = service.filter(|it| !it.versions.has_worked) {
            Arc::make_mut(service).versions.has_worked = true;
        }
    }

    /// Whether a migration's target runs a version on trial and is not ready through its own fault.
    pub(super) fn is_failed_trial(&self, slot: &Slot, target: u64) -> bool {
        let target = self.slots.get(slot).and_then(|it| it.get(&target));
        self.updates.contains_key(&slot.service)
            && target.is_some_and(|it| {
                matches!(it.phase, Phase::Starting | Phase::NotReady)
                    && self.is_in_touch(it)
                    && self.is_current(&slot.service, it)
            })
    }

    pub(super) fn end_update(
        &mut self,
        name: &ServiceName,
        version: u64,
        failure: Option<&str>,
    ) -> Outcome {
        let current = self.services.get(name).map(|it| it.versions.current());
        if current != Some(version) || !self.updates.contains_key(name) {
            return Err(Refusal::Invalid {
                path: "version".to_owned(),
                problem: format!("{name} is not being updated to revision {version}"),
            });
        }
        match failure {
            Some(failure) => self.undo_update(name, failure),
            None => {
                self.updates.remove(name);
                self.revise(&name.app());
                if self.goal(name).is_some_and(|goal| goal.replicas > 0) {
                    self.note_working(name);
                }
                self.mark(ObjectKey::Application(name.app()));
            }
        }
        Ok(Applied::Changed)
    }

    /// Rolls back the migrations whose target runs a version that is given up.
    fn cancel_trials(&mut self, name: &ServiceName, version: &Arc<Template>, reason: &str) {
        let is_trying = |(slot, migration): (&Slot, &Migration)| {
            let target = self.slots.get(slot)?.get(&migration.target)?;
            (target.version() == version).then(|| slot.clone())
        };
        let migrations = self.migrations.range(name.slots());
        for slot in migrations.filter_map(is_trying).collect::<Vec<_>>() {
            self.cancel_migration(&slot, FailureCode::UpdateUndone, reason);
        }
    }

    /// Stops an update and puts the version back that worked. It ignores the quota, which that version was admitted under.
    pub(super) fn undo_update(&mut self, name: &ServiceName, failure: &str) {
        let (Some(update), Some(service), Some(state)) = (
            self.updates.get(name),
            self.services.get(name),
            self.applications.get(&name.app()).cloned(),
        ) else {
            return;
        };
        let failed = service.versions.current();
        let Some(fallback) = service.versions.get(update.fallback).cloned() else {
            self.updates.remove(name);
            return;
        };
        let template = service.template.clone();
        self.cancel_trials(name, &template, failure);
        if self.go_back(name, &fallback).is_err() {
            self.updates.remove(name);
            return;
        }
        // The restored template differs from the fallback's if a service that it called is gone.
        self.updates.remove(name);
        self.note_working(name);
        if let Some(service) = self.services.get_mut(name).map(Arc::make_mut) {
            let mut earlier = Arc::make_mut(&mut service.versions.earlier).iter_mut();
            if let Some(version) = earlier.find(|it| it.number == failed) {
                version.verdict = Verdict::Failed(failure.to_owned());
            }
        }
        let mut record = state.failed.clone().unwrap_or_else(|| {
            Box::new(FailedUpdates {
                requested: state.written().clone(),
                reasons: BTreeMap::new(),
            })
        });
        let reason = format!("revision {failed} failed and was undone: {failure}");
        record.reasons.insert(name.service.clone(), reason);
        if let Some(state) = self.applications.get_mut(&name.app()) {
            Arc::make_mut(state).failed = Some(record);
        }
    }

    pub(super) fn forget_failures(&mut self, name: &AppName) {
        let state = self.applications.get_mut(name);
        if let Some(state) = state.filter(|it| it.failed.is_some()) {
            Arc::make_mut(state).failed = None;
            self.mark(ObjectKey::Application(name.clone()));
        }
    }

    pub(super) fn roll_back(&mut self, name: &ServiceName, number: Option<u64>) -> Outcome {
        let unknown = || Refusal::UnknownService(name.clone());
        let service = self.services.get(name).ok_or_else(unknown)?;
        if number == Some(service.versions.current()) {
            self.forget_failures(&name.app());
            return Ok(Applied::Unchanged);
        }
        let state = self.applications.get(&name.app()).ok_or_else(unknown)?;
        let is_other = |it: &Version| {
            let restarts = service.template.restarts;
            let has_other_template = *service.template
                != Template {
                    restarts,
                    ..(*it.template).clone()
                };
            if !self.supports(Feature::ImageRollbacks) {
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
        self.check_quota(&spec)?;
        self.check_published(&spec)?;
        self.check_privileges(&spec)?;
        self.go_back(name, &version)
    }

    fn go_back(&mut self, name: &ServiceName, version: &Version) -> Outcome {
        let unknown = || Refusal::UnknownService(name.clone());
        let state = self.applications.get(&name.app()).ok_or_else(unknown)?;
        let was_group = version.template.image.is_none() && version.template.command.is_empty();
        if was_group == self.members(name).next().is_none() && self.supports(Feature::Aliases) {
            return Err(Refusal::Invalid {
                path: "revision".to_owned(),
                problem:
                    "is from before the service got or lost its backends: apply that goal file"
                        .to_owned(),
            });
        }
        let present = &self.services.get(name).ok_or_else(unknown)?.template;
        let mut spec = with_version(state, name, version, present);
        self.drop_lost_ports(&mut spec, name);
        let service = self.services.get_mut(name).ok_or_else(unknown)?;
        let before = service.clone();
        // Instances that still run the version stay.
        Arc::make_mut(service).restarts = version.template.restarts;
        let applied = self.respecify(&spec, ScaleCause::Goal).inspect_err(|_| {
            self.services.insert(name.clone(), before.clone());
        })?;
        self.age_uploads(name, |digest| {
            before.template.runtime.uploads().all(|it| it != digest)
        });
        if let (Some(service), Some(image)) = (self.services.get_mut(name), &version.image) {
            Arc::make_mut(service).versions.image = Some(image.clone());
        }
        let waits = self.dependency_wait(name).is_some();
        if waits && version.verdict == Verdict::Worked {
            self.release(name);
        }
        Ok(applied)
    }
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
        goal.published = crate::publish::published_at(goal, version);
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
