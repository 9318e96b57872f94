//! The state that a service keeps for each slot: decisions, completions, preemptions and gaps.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    goal,
    name::{Name, ServiceName, Slot},
    placement::Decision,
    report::InstanceReport,
    text::listed,
};

use super::{
    Applications,
    service::{Completion, Preemption},
};
use crate::{
    bindings::{
        Binding, Bindings,
        migration::{Migration, Reason},
    },
    marks::{ObjectKey, Touch},
    meta::Meta,
    outcome::Refusal,
    template::Template,
};

impl Applications {
    /// True if a service waits once it has `template`.
    pub(super) fn must_await(
        &self,
        all_bindings: &Bindings,
        name: &ServiceName,
        goal: &goal::Service,
        template: &Template,
    ) -> bool {
        let known = self.services.get(name);
        let waits = known.is_some_and(|it| it.awaits_dependencies);
        if !waits && goal.depends_on.is_empty() {
            return false;
        }
        if known.is_some_and(|it| *it.template == *template) {
            return waits;
        }
        let slots = all_bindings.range(name.slots());
        let mut bindings = slots.flat_map(|(_, bindings)| bindings.values());
        // A rollback to a version that still runs does not wait.
        known.is_none() || !bindings.any(|it| !it.is_withheld && *it.template == *template)
    }

    /// The reason why the service's current version does not start yet.
    pub fn dependency_wait(&self, name: &ServiceName) -> Option<String> {
        self.services
            .get(name)
            .filter(|it| it.awaits_dependencies)?;
        let dependencies = self.goal(name)?.depends_on.iter();
        let each: Vec<_> = dependencies
            .map(|(it, state)| format!("{it} is {state}"))
            .collect();
        Some(format!(
            "dependsOn: it waits until {}",
            listed(each.iter().map(String::as_str))
        ))
    }

    /// True if a slot of the service is in a planned gap. A job has none: it may complete without ever being ready.
    pub(crate) fn has_gap(&self, name: &ServiceName) -> bool {
        let service = self.services.get(name);
        service.is_some_and(|it| !it.gaps.is_empty() && it.template.runtime.restart.is_always())
    }

    /// The end of a slot's job, if the current version has had it.
    #[must_use]
    pub fn completion(&self, slot: &Slot) -> Option<&Completion> {
        let service = self.services.get(&slot.service)?;
        service.completed.get(&slot.instance)
    }

    pub(crate) fn check_incomplete(&self, slot: &Slot) -> Result<(), Refusal> {
        match self.completion(slot) {
            Some(_) => Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: "has completed: weft restart runs it again".to_owned(),
            }),
            None => Ok(()),
        }
    }

    /// True if an instance's exit counts against its version. A new version of a server with ports must serve, whatever its code.
    pub(crate) fn is_failed_exit(
        &self,
        meta: &Meta,
        name: &ServiceName,
        binding: &Binding,
        report: &InstanceReport,
    ) -> bool {
        report.exit_code.is_some_and(|it| it != 0)
            || meta.supports(Feature::Projects)
                && self.updates.contains_key(name)
                && !binding.template.ports.is_empty()
    }

    /// Returns false for an instance of an earlier version, whose end does not count.
    pub(crate) fn note_completion(
        &mut self,
        meta: &Meta,
        slot: &Slot,
        binding: &Binding,
        exit_code: Option<i32>,
    ) -> bool {
        let at_ms = meta.log_time_ms();
        let service = self.services.get_mut(&slot.service);
        if let Some(service) = service.filter(|it| it.template == binding.template) {
            let completion = Completion {
                exit_code,
                cluster: binding.cluster.clone(),
                at_ms,
            };
            let completed = &mut Arc::make_mut(service).completed;
            completed.entry(slot.instance).or_insert(completion);
            self.marks.mark(ObjectKey::Application(slot.service.app()));
            return true;
        }
        false
    }

    /// The preemption that a slot has not been bound since.
    #[must_use]
    pub fn preemption(&self, slot: &Slot) -> Option<&Preemption> {
        let service = self.services.get(&slot.service)?;
        service.preempted.get(&slot.instance)
    }

    pub(crate) fn note_preemption(&mut self, slot: &Slot, preemption: Preemption) {
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            service.preempted.insert(slot.instance, preemption);
            service.decisions.remove(&slot.instance);
            service.by_hand.remove(&slot.instance);
        }
        self.marks.mark(ObjectKey::Application(slot.service.app()));
    }

    pub(crate) fn end_preemption(&mut self, slot: &Slot) {
        let service = self.services.get_mut(&slot.service);
        if let Some(service) = service.filter(|it| it.preempted.contains_key(&slot.instance)) {
            Arc::make_mut(service).preempted.remove(&slot.instance);
        }
    }

    /// Notes that the planner has placed the slot, wherever a user had moved it before.
    pub(crate) fn note_placement(&mut self, slot: &Slot, decision: Decision) {
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            service.decisions.insert(slot.instance, decision);
            service.by_hand.remove(&slot.instance);
        }
    }

    pub(crate) fn keep_by_hand(&mut self, slot: &Slot) {
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            service.by_hand.insert(slot.instance);
        }
    }

    /// Returns true if a user's migration has put the slot where it is.
    pub(crate) fn set_by_hand(&mut self, slot: &Slot, migration: &Migration) -> bool {
        let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) else {
            return false;
        };
        if migration.reason == Reason::User {
            service.by_hand.insert(slot.instance);
        } else if migration.from != migration.to {
            service.by_hand.remove(&slot.instance);
        }
        migration.reason == Reason::User
    }

    /// Notes why the slot is where it is; `None` if the planner has not decided that.
    pub(crate) fn set_decision(&mut self, slot: &Slot, decision: Option<Decision>) {
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            match decision {
                Some(decision) => service.decisions.insert(slot.instance, decision),
                None => service.decisions.remove(&slot.instance),
            };
        }
    }

    /// Returns the template of the version that has waited.
    pub(crate) fn end_dependency_wait(&mut self, name: &ServiceName) -> Option<Arc<Template>> {
        let service = Arc::make_mut(self.services.get_mut(name)?);
        service.awaits_dependencies = false;
        self.marks.touch_service(name, Touch::Bindings);
        self.marks.mark(ObjectKey::Service(name.clone()));
        Some(service.template.clone())
    }

    /// Opens a gap for an instance that is about to stop in `cluster`.
    pub(crate) fn open_gap(&mut self, slot: &Slot, cluster: Option<Name>) {
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            service.gaps.insert(slot.instance);
            service
                .gap_clusters
                .extend(cluster.map(|it| (slot.instance, it)));
            self.marks.reindex_service(&slot.service, Touch::Backends);
        }
    }

    pub(crate) fn close_gap(&mut self, slot: &Slot) {
        if let Some(service) = self.services.get_mut(&slot.service)
            && service.gaps.contains(&slot.instance)
        {
            let service = Arc::make_mut(service);
            service.gaps.remove(&slot.instance);
            if service.gap_clusters.remove(&slot.instance).is_some() {
                self.marks.reindex_service(&slot.service, Touch::Bindings);
            }
        }
    }

    /// Lets the exited instances of a service start again, unless all have exited. Returns false then.
    pub(crate) fn clear_some_completions(&mut self, name: &ServiceName) -> bool {
        let replicas = self.goal(name).map_or(0, |it| it.replicas as usize);
        let service = self.services.get_mut(name);
        let Some(service) = service.filter(|it| it.completed.len() < replicas) else {
            return false;
        };
        Arc::make_mut(service).completed.clear();
        self.marks.touch_service(name, Touch::Bindings);
        self.marks.mark(ObjectKey::Application(name.app()));
        true
    }
}
