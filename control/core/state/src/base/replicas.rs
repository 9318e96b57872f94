//! Changing the number of replicas without a goal file.
//!
//! `weft scale` changes the goal, as a goal file would. The number of an autoscaled service is no part of its goal: it
//! changes within a generation, and outlasts the next one. A service that its owner has set to 0 does not autoscale.

use std::{borrow::Cow, sync::Arc};

use control_model::{
    feature::Feature,
    goal::{Application, PolicyName},
    name::{ServiceName, Slot},
};
use ebpf_common::addr::Policy;

use super::{AppState, KnowledgeBase, ScaleCause, ScaleReason, Scaling};
use crate::{
    command::{Applied, Outcome, Refusal},
    index::{ObjectKey, Touch},
};

impl KnowledgeBase {
    /// `written` with the present replicas of its autoscaled services, within its bounds. It is borrowed if none differs.
    pub(super) fn scaled<'a>(&self, written: &'a Application) -> Cow<'a, Application> {
        let mut spec = Cow::Borrowed(written);
        let known = self.applications.get(&written.name);
        for (name, goal) in &written.services {
            let Some(autoscale) = goal.autoscale.filter(|_| goal.replicas > 0) else {
                continue;
            };
            let present = known.and_then(|it| it.spec.services.get(name));
            let Some(present) = present.filter(|it| it.replicas > 0) else {
                continue;
            };
            let replicas = present.replicas.max(autoscale.min).min(autoscale.max);
            if replicas != goal.replicas
                && let Some(service) = spec.to_mut().services.get_mut(name)
            {
                service.replicas = replicas;
            }
        }
        spec
    }

    /// Gives a service another number of replicas, as if its goal file said so. A running autoscaled service only gets
    /// another present number.
    pub(super) fn scale(&mut self, name: &ServiceName, replicas: u32) -> Outcome {
        let unknown = || Refusal::UnknownService(name.clone());
        let known = self.applications.get(&name.app()).ok_or_else(unknown)?;
        let mut spec = known.written().clone();
        let service = spec.services.get_mut(&name.service).ok_or_else(unknown)?;
        if service.autoscale.is_some() && service.replicas > 0 && replicas > 0 {
            return self.rescale(name, replicas, ScaleCause::User.into());
        }
        let is_more = replicas > service.replicas;
        service.replicas = replicas;
        if is_more && self.supports(Feature::ScaleLimit) {
            spec.check_slots()?;
        }
        self.change_application(&spec, ScaleCause::User)
    }

    pub(super) fn autoscale(
        &mut self,
        name: &ServiceName,
        (generation, from): (u64, u32),
        replicas: u32,
        reason: ScaleReason,
    ) -> Outcome {
        // A stopped service has no such slot.
        self.wanted(&name.slot(0), generation)?;
        let present = self.goal(name).map_or(0, |goal| goal.replicas);
        if present != from {
            return Err(Refusal::Invalid {
                path: "from".to_owned(),
                problem: format!("is {from}, and {name} has {present} replicas"),
            });
        }
        self.rescale(name, replicas, reason)
    }

    /// Records the services whose replicas `spec` is about to change.
    pub(super) fn note_scaling(&mut self, spec: &Application, reason: ScaleReason) {
        let Some(known) = self.applications.get(&spec.name).cloned() else {
            return;
        };
        for (name, goal) in &spec.services {
            let from = known.spec.services.get(name).map(|it| it.replicas);
            let Some(from) = from.filter(|from| *from != goal.replicas) else {
                continue;
            };
            let name = spec.name.service(name);
            let scaling = Scaling {
                at_ms: self.log_time_ms,
                from,
                to: goal.replicas,
                reason,
            };
            self.record_scaling(&name, scaling);
            if self.supports(Feature::FallbackReplicas)
                && goal.replicas > from
                && let Some(update) = self.updates.get_mut(&name)
            {
                update.scaled_from = Some(update.scaled_from.map_or(from, |it| it.min(from)));
            }
        }
    }

    /// Sets the present number of an autoscaled service. Rests, back-offs and the generation stay as they are.
    fn rescale(&mut self, name: &ServiceName, replicas: u32, reason: ScaleReason) -> Outcome {
        let (app, unknown) = (name.app(), || Refusal::UnknownService(name.clone()));
        let known = self.applications.get(&app).cloned().ok_or_else(unknown)?;
        let mut spec = known.spec.clone();
        let goal = spec.services.get_mut(&name.service).ok_or_else(unknown)?;
        let invalid = |problem: String| Refusal::Invalid {
            path: "replicas".to_owned(),
            problem,
        };
        let Some(autoscale) = goal.autoscale else {
            return Err(invalid(format!("{name} has no autoscale")));
        };
        if !autoscale.allows(replicas) {
            let (min, max) = (autoscale.min, autoscale.max);
            return Err(invalid(format!(
                "{replicas} is outside the bounds of {name}: use {min} to {max}, or 0 to stop it, or change autoscale in its goal file"
            )));
        }
        if std::mem::replace(&mut goal.replicas, replicas) == replicas {
            return Ok(Applied::Unchanged);
        }
        let has_instance_vips = goal.policies.contains(&PolicyName(Policy::Instance));
        self.renumber(name, &spec)?;
        self.note_scaling(&spec, reason);
        self.scale_down(&spec);
        let is_gone = |slot: &Slot| slot.service == *name && slot.instance >= replicas;
        if self.planned(&app).any(|(slot, _)| is_gone(slot)) {
            self.forget_moves(&app);
        }
        let unscaled = known.unscaled.clone();
        let unscaled = unscaled.unwrap_or_else(|| Arc::new(known.spec.clone()));
        let state = AppState {
            unscaled: (*unscaled != spec).then_some(unscaled),
            spec,
            generation: known.generation,
            changed_ms: known.changed_ms,
            failed: known.failed.clone(),
        };
        self.applications.insert(app.clone(), Arc::new(state));
        self.adopt_orphans(&app);
        self.revise(&app);
        self.touch_service(name, Touch::Bindings);
        if has_instance_vips {
            // Its callers get other addresses.
            self.touch_application(&app);
        }
        self.mark(ObjectKey::Application(app));
        Ok(Applied::Changed)
    }
}
