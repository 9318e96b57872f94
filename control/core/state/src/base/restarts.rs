//! Restarting a service without a goal file.
//!
//! The restart count is part of the template but not of the specification. Instances with an older count are replaced
//! one by one as in an update, and reapplying the same goal file changes nothing.

use std::sync::Arc;

use control_model::{feature::Feature, name::ServiceName};

use super::{KnowledgeBase, Service};
use crate::{
    command::{Applied, Outcome, Refusal},
    index::{ObjectKey, Touch},
    migration::State,
};

impl Service {
    pub(super) fn restarted(&mut self, restarts: u64) {
        self.restarts = restarts;
        if self.template.restarts != restarts {
            Arc::make_mut(&mut self.template).restarts = restarts;
        }
    }
}

impl KnowledgeBase {
    /// Replaces all running instances. Clusters that refused the service are tried again.
    pub(super) fn restart(&mut self, name: &ServiceName) -> Outcome {
        if self.activity(&name.slot(0)).is_mover() {
            self.check_idle(&name.slot(0))?;
        }
        let has_dependencies = self.supports(Feature::Projects)
            && self.goal(name).is_some_and(|it| !it.depends_on.is_empty());
        let unknown = || Refusal::UnknownService(name.clone());
        let service = self.services.get_mut(name).ok_or_else(unknown)?;
        let service = Arc::make_mut(service);
        let before = service.template.clone();
        service.refused_by.clear();
        service.restarted(service.restarts.saturating_add(1));
        // Jobs that run again keep their order.
        if has_dependencies && !service.completed.is_empty() {
            service.awaits_dependencies = true;
            self.touch_service(name, Touch::Bindings);
        }
        if let Some(state) = self.applications.get(&name.app()).cloned() {
            self.begin_version(name, before, &state.spec);
        }
        // A cluster that keeps the goal would apply the failed version again.
        if !self.declared.owners.contains_key(&name.app()) {
            self.forget_failures(&name.app());
        }
        // A rolled-back migration would delay the next one.
        let rolled_back = self.migrations.range(name.slots());
        let rolled_back = rolled_back.filter(|(_, it)| it.state == State::RolledBack);
        let rolled_back: Vec<_> = rolled_back.map(|(slot, _)| slot.clone()).collect();
        for slot in rolled_back {
            self.forget_migration(&slot);
        }
        self.note_edit(&name.app());
        self.mark(ObjectKey::Application(name.app()));
        Ok(Applied::Changed)
    }
}
