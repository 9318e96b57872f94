//! The history of each service's versions, and the trial of the current one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    goal::Application,
    name::{AppName, ServiceName, Slot},
    report::Phase,
    table::BindingState,
};

use super::{
    Applications,
    service::{AppState, Service},
    versions::{FailedUpdates, HISTORY, Update, Verdict, Version, Versions},
};
use crate::{
    bindings::{Binding, Bindings},
    marks::{ObjectKey, Touch},
    meta::Meta,
    template::Template,
};

impl Applications {
    /// Adds the template `before` to the history, with the `trial` that it was on, and begins the trial of the current one.
    pub(crate) fn push_version(
        &mut self,
        meta: &Meta,
        all_bindings: &Bindings,
        name: &ServiceName,
        before: Arc<Template>,
        spec: &Application,
        trial: Option<&Update>,
    ) {
        let slots = all_bindings.range(name.slots());
        let mut bindings = slots.flat_map(|(_, bindings)| bindings.values());
        let is_kept =
            |it: &Arc<Binding>| it.state != BindingState::Stopping && self.is_current(name, it);
        let counts_failures = meta.supports(Feature::Projects);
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
        versions.since_ms = meta.log_time_ms();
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

    /// Records that an instance without probes listens.
    pub(crate) fn note_listening(&mut self, meta: &Meta, slot: &Slot) {
        let is_new = |it: &Arc<Service>| {
            it.template.runtime.lacks_probes(&it.template.ports)
                && !it.versions.listeners.contains(&slot.instance)
        };
        if meta.supports(Feature::Listeners)
            && let Some(service) = self.services.get_mut(&slot.service).filter(|it| is_new(it))
        {
            Arc::make_mut(service)
                .versions
                .listeners
                .insert(slot.instance);
            self.marks.reindex_service(&slot.service, Touch::Bindings);
        }
    }

    pub(crate) fn note_working(&mut self, name: &ServiceName) {
        let service = self.services.get_mut(name);
        if let Some(service) = service.filter(|it| !it.versions.has_worked) {
            Arc::make_mut(service).versions.has_worked = true;
        }
    }

    /// Records why version `failed` was undone. `state` is the application from before that.
    pub(crate) fn note_failed_version(
        &mut self,
        name: &ServiceName,
        failed: u64,
        state: &AppState,
        failure: &str,
    ) {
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
        self.marks.mark(ObjectKey::Application(name.app()));
    }

    pub(crate) fn forget_failures(&mut self, name: &AppName) {
        let state = self.applications.get_mut(name);
        if let Some(state) = state.filter(|it| it.failed.is_some()) {
            Arc::make_mut(state).failed = None;
            self.marks.mark(ObjectKey::Application(name.clone()));
        }
    }

    /// Ends the trial of the service's current version, and returns it.
    pub(crate) fn end_trial(&mut self, name: &ServiceName) -> Option<Update> {
        let trial = self.updates.remove(name)?;
        self.marks.mark(ObjectKey::Application(name.app()));
        Some(trial)
    }

    /// Notes that an instance of the version on trial has been ready.
    pub(crate) fn note_ready(&mut self, name: &ServiceName, epoch: u64) {
        if let Some(update) = self.updates.get_mut(name) {
            update.was_ready.insert(epoch);
        }
    }

    /// Gives the service the restart count of an earlier version, so that the instances which still run that version stay.
    pub(crate) fn take_restarts_of(&mut self, name: &ServiceName, version: &Version) {
        if let Some(service) = self.services.get_mut(name) {
            Arc::make_mut(service).restarts = version.template.restarts;
        }
    }

    /// Pins the image that an earlier version had.
    pub(crate) fn take_image_of(&mut self, name: &ServiceName, version: &Version) {
        if let (Some(service), Some(image)) = (self.services.get_mut(name), &version.image) {
            Arc::make_mut(service).versions.image = Some(image.clone());
            self.marks.reindex_service(name, Touch::Bindings);
        }
    }
}

/// The versions of a new service.
pub(super) fn first_version(meta: &Meta) -> Versions {
    match meta.supports(Feature::Rollouts) {
        true => Versions {
            number: 1,
            since_ms: meta.log_time_ms(),
            ..Versions::default()
        },
        false => Versions::default(),
    }
}
