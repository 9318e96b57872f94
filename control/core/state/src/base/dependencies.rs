//! `dependsOn`: each version of a service starts only after its dependencies.
//!
//! Its slots are bound at once, so that the application is placed as a whole, but no agent hears of them. The wait ends
//! once per version: failover, moves and scaling never wait for a dependency that has failed since.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    goal::{self, Condition, Protocol},
    name::{Atom, ServiceName},
    report::Phase,
    text::listed,
};

use super::{Binding, KnowledgeBase, Template};
use crate::index::{ObjectKey, Touch};

impl KnowledgeBase {
    /// True if a service waits once it has `template`.
    pub(super) fn must_await(
        &self,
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
        let slots = self.slots.range(name.slots());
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

    /// Starts the services whose dependencies are met. The index must be settled.
    pub(super) fn start_dependants(&mut self) {
        let due = self
            .lookup
            .awaiting()
            .filter(|it| self.has_dependencies(it));
        for name in due.cloned().collect::<Vec<_>>() {
            self.release(&name);
        }
    }

    /// Takes all dependencies for met, as a plan does.
    pub fn skip_dependencies(&mut self) {
        self.settle();
        for name in self.lookup.awaiting().cloned().collect::<Vec<_>>() {
            self.release(&name);
        }
        self.settle();
    }

    fn has_dependencies(&self, name: &ServiceName) -> bool {
        let app = name.app();
        let (Some(state), Some(goal)) = (self.applications.get(&app), self.goal(name)) else {
            return true;
        };
        goal.depends_on.iter().all(|(needed, condition)| {
            let mut serving = state.spec.serving(needed);
            serving.all(|it| self.meets(&app.service(it), *condition))
        })
    }

    /// Only the current version counts. A service without replicas holds nothing up.
    fn meets(&self, name: &ServiceName, condition: Condition) -> bool {
        let replicas = self.goal(name).map_or(0, |it| it.replicas);
        let slots = (0..replicas).map(|instance| name.slot(instance));
        let mut ends = slots.map(|slot| self.completion(&slot).map(|it| it.exit_code));
        let mut running = self.current_bindings(name);
        ends.clone().all(|it| it == Some(Some(0)))
            || match condition {
                Condition::Started => {
                    running.any(|it| self.has_started(it)) || ends.any(|it| it.is_some())
                }
                Condition::Ready => running.any(|it| it.phase == Phase::Ready),
                Condition::Completed => false,
            }
    }

    /// An instance has an endpoint once its process runs. Without probes it takes calls a moment later, and a dependant
    /// that is not restarted must not miss that.
    fn has_started(&self, binding: &Binding) -> bool {
        if !self.supports(Feature::Projects) || binding.phase != Phase::Starting {
            return binding.endpoint.is_some();
        }
        let Template { runtime, ports, .. } = &*binding.template;
        let mut tcp = ports.iter().filter(|it| it.protocol == Protocol::Tcp);
        let is_probed = runtime.readiness.is_some()
            || runtime.options().image_healthcheck
            || tcp.any(|it| !runtime.unprobed_ports.contains(&it.target_port));
        is_probed && binding.endpoint.is_some()
    }

    pub(super) fn release(&mut self, name: &ServiceName) {
        let Some(service) = self.services.get_mut(name).map(Arc::make_mut) else {
            return;
        };
        service.awaits_dependencies = false;
        let template = service.template.clone();
        for (slot, epoch) in self.bindings_at(name.slots()) {
            let binding = self.slots.get_mut(&slot).and_then(|it| it.get_mut(&epoch));
            if let Some(binding) = binding.filter(|it| it.is_withheld && it.template == template) {
                let binding = Arc::make_mut(binding);
                (binding.is_withheld, binding.reason) = (false, Atom::default());
                // Its time to start begins now.
                (binding.since_ms, binding.phase_since_ms) = (self.log_time_ms, self.log_time_ms);
                // A partner's refusal may have dropped its records.
                let cluster = binding.cluster.clone();
                if !self.partners(&slot).is_empty() && !self.is_tied(&slot, &cluster) {
                    self.record_volumes(&slot, &cluster, &template);
                }
                self.mark(ObjectKey::Binding(slot, epoch));
            }
        }
        self.touch_service(name, Touch::Bindings);
        self.mark(ObjectKey::Service(name.clone()));
    }
}
