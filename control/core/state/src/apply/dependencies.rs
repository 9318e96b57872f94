//! `dependsOn`: each version of a service starts only after its dependencies.
//!
//! Its slots are bound at once, so that the application is placed as a whole, but no agent hears of them. The wait ends
//! once per version: failover, moves and scaling never wait for a dependency that has failed since.

use control_model::{feature::Feature, goal::Condition, name::ServiceName, report::Phase};

use super::volumes;
use crate::{
    base::KnowledgeBase,
    bindings::Binding,
    meta::Meta,
    query::{data, versions},
};

/// Starts the services whose dependencies are met. The index must be settled.
pub(super) fn start_dependants(kb: &mut KnowledgeBase) {
    let index = kb.index();
    let due = index.awaiting().filter(|it| has_dependencies(kb, it));
    for name in due.cloned().collect::<Vec<_>>() {
        release(kb, &name);
    }
}

/// Takes all dependencies for met, as a plan does.
pub fn skip_dependencies(kb: &mut KnowledgeBase) {
    kb.settle();
    for name in kb.index().awaiting().cloned().collect::<Vec<_>>() {
        release(kb, &name);
    }
    kb.settle();
}

fn has_dependencies(kb: &KnowledgeBase, name: &ServiceName) -> bool {
    let app = name.app();
    let (Some(state), Some(goal)) = (kb.applications.get(&app), kb.applications.goal(name)) else {
        return true;
    };
    goal.depends_on.iter().all(|(needed, condition)| {
        let mut serving = state.spec.serving(needed);
        serving.all(|it| meets(kb, &app.service(it), *condition))
    })
}

/// Only the current version counts. A service without replicas holds nothing up.
fn meets(kb: &KnowledgeBase, name: &ServiceName, condition: Condition) -> bool {
    let replicas = kb.applications.goal(name).map_or(0, |it| it.replicas);
    let slots = (0..replicas).map(|instance| name.slot(instance));
    let mut ends = slots.map(|slot| kb.applications.completion(&slot).map(|it| it.exit_code));
    let mut running = versions::current_bindings(kb, name);
    ends.clone().all(|it| it == Some(Some(0)))
        || match condition {
            Condition::Started => {
                running.any(|it| has_started(&kb.meta, it)) || ends.any(|it| it.is_some())
            }
            Condition::Ready => running.any(|it| it.phase == Phase::Ready),
            Condition::Completed => false,
        }
}

/// An instance has an endpoint once its process runs. Without probes it takes calls a moment later, and a dependant
/// that is not restarted must not miss that.
fn has_started(meta: &Meta, binding: &Binding) -> bool {
    if !meta.supports(Feature::Projects) || binding.phase != Phase::Starting {
        return binding.endpoint.is_some();
    }
    let runtime = &binding.template.runtime;
    let is_probed = runtime.readiness.is_some()
        || runtime.options().image_healthcheck
        || binding.template.has_probed_port();
    is_probed && binding.endpoint.is_some()
}

pub(super) fn release(kb: &mut KnowledgeBase, name: &ServiceName) {
    let Some(template) = kb.applications.end_dependency_wait(name) else {
        return;
    };
    for (slot, epoch) in kb.bindings.bindings_at(name.slots()) {
        if let Some(cluster) = kb
            .bindings
            .release_binding(&kb.meta, &slot, epoch, &template)
        {
            // A partner's refusal may have dropped its records.
            if !kb.applications.partners(&slot).is_empty() && !data::is_tied(kb, &slot, &cluster) {
                volumes::record_volumes(kb, &slot, &cluster, &template);
            }
        }
    }
}
