//! Changing the number of replicas without a goal file.
//!
//! `weft scale` changes the goal, as a goal file would. The number of an autoscaled service is no part of its goal: it
//! changes within a generation, and outlasts the next one. A service that its owner has set to 0 does not autoscale.

use control_model::{
    feature::Feature,
    name::{ServiceName, Slot},
};

use super::{recovery::orphans, services};
use crate::{
    applications::{ScaleCause, ScaleReason},
    base::KnowledgeBase,
    outcome::{Applied, Outcome, Refusal},
};

/// Gives a service another number of replicas, as if its goal file said so. A running autoscaled service only gets
/// another present number.
pub(super) fn scale(kb: &mut KnowledgeBase, name: &ServiceName, replicas: u32) -> Outcome {
    let unknown = || Refusal::UnknownService(name.clone());
    let known = kb.applications.get(&name.app()).ok_or_else(unknown)?;
    let mut spec = known.written().clone();
    let service = spec.services.get_mut(&name.service).ok_or_else(unknown)?;
    if service.autoscale.is_some() && service.replicas > 0 && replicas > 0 {
        return rescale(kb, name, replicas, ScaleCause::User.into());
    }
    let is_more = replicas > service.replicas;
    service.replicas = replicas;
    if is_more && kb.meta.supports(Feature::ScaleLimit) {
        spec.check_slots()?;
    }
    services::change_application(kb, &spec, ScaleCause::User)
}

pub(super) fn autoscale(
    kb: &mut KnowledgeBase,
    name: &ServiceName,
    (generation, from): (u64, u32),
    replicas: u32,
    reason: ScaleReason,
) -> Outcome {
    // A stopped service has no such slot.
    kb.applications.wanted(&name.slot(0), generation)?;
    let present = kb.applications.goal(name).map_or(0, |goal| goal.replicas);
    if present != from {
        return Err(Refusal::Invalid {
            path: "from".to_owned(),
            problem: format!("is {from}, and {name} has {present} replicas"),
        });
    }
    rescale(kb, name, replicas, reason)
}

/// Sets the present number of an autoscaled service. Rests, back-offs and the generation stay as they are.
fn rescale(
    kb: &mut KnowledgeBase,
    name: &ServiceName,
    replicas: u32,
    reason: ScaleReason,
) -> Outcome {
    let (app, unknown) = (name.app(), || Refusal::UnknownService(name.clone()));
    let known = kb.applications.get(&app).cloned().ok_or_else(unknown)?;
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
    kb.applications
        .renumber(&kb.meta, &mut kb.numbers, &kb.bindings, name, &spec)?;
    kb.applications.note_scaling(&kb.meta, &spec, reason);
    services::scale_down(kb, &spec);
    let is_gone = |slot: &Slot| slot.service == *name && slot.instance >= replicas;
    if kb.bindings.planned(&app).any(|(slot, _)| is_gone(slot)) {
        kb.bindings.forget_moves(&app);
    }
    kb.applications.put_scaled(name, spec, &known);
    orphans::adopt_orphans(kb, &app);
    kb.recovery.revise(&kb.meta, &kb.applications, &app);
    Ok(Applied::Changed)
}
