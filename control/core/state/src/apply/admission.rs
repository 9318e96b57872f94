//! The one way to a binding: [`admit`] checks a slot against a cluster, and only its result can be bound.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    name::{Atom, Name, Slot},
    placement::Reservation,
    report::Phase,
    table::BindingState,
};

use super::volumes;
use crate::{
    base::KnowledgeBase,
    bindings::{Arrival, Binding},
    eligibility::{Unfit, View},
    outcome::Refusal,
    query::{data, exposure, fencing},
    template::Template,
    volumes::Host,
};

/// The origin of a binding, which decides what is left to check.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin<'a> {
    /// The planner or a user has chosen the cluster. Every hard constraint must hold.
    Placement(Reservation),
    /// As `Placement`, but needs no room in a cluster whose scheduler lets a pod wait for it. Nothing stops for such a binding.
    PendingPod(Reservation),
    /// A transfer starts a mover or one of its slots. It has checked the constraints, and holds the capacity.
    Transfer,
    /// The instance already runs on this node: it fails back, or restored leads adopt it.
    Running(&'a str),
}

/// Proof that a slot may be bound in a cluster.
#[derive(Debug)]
pub(super) struct Admission {
    slot: Slot,
    cluster: Name,
}

/// Checks that a slot may be bound in a cluster. A placement ignores the reservation for the slot's planned move, and
/// releases it on success.
pub(super) fn admit(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    cluster: &Name,
    origin: Origin<'_>,
) -> Result<Admission, Refusal> {
    // A cluster that has the slot already gains nothing by another instance, whose secrets are withheld too.
    let is_kept = |kb: &KnowledgeBase| {
        kb.meta.supports(Feature::Relearning)
            && exposure::is_expelled(kb, &slot.service, cluster)
            && (kb.bindings.live(slot)).is_some_and(|it| it.1.cluster == *cluster)
    };
    let reasons = match origin {
        Origin::Placement(_) | Origin::PendingPod(_) => {
            placement_objections(kb, slot, cluster, origin)
        }
        // Any agent can claim to run an instance.
        Origin::Running(_)
            if kb
                .clusters
                .rules_out(&kb.meta, &kb.applications, cluster, &slot.service)
                && !is_kept(kb) =>
        {
            vec![Unfit::Unknown]
        }
        Origin::Transfer | Origin::Running(_) if !kb.meta.supports(Feature::Generations) => {
            Vec::new()
        }
        Origin::Transfer => {
            check_fenced(kb, slot)?;
            Vec::from_iter(data::volume_objection(kb, slot, cluster).map(Unfit::Volume))
        }
        Origin::Running(node) => {
            let (cluster, node) = (cluster.clone(), node.into());
            let objection = volumes::host_objection(kb, slot, &Host { cluster, node });
            Vec::from_iter(objection.map(Unfit::Volume))
        }
    };
    let (slot, cluster) = (slot.clone(), cluster.clone());
    match reasons.is_empty() {
        true => Ok(Admission { slot, cluster }),
        false => Err(Refusal::Ineligible {
            slot,
            cluster,
            reasons: reasons.iter().map(ToString::to_string).collect(),
        }),
    }
}

/// Refuses a single writer whose last instance may still run.
pub(super) fn check_fenced(kb: &KnowledgeBase, slot: &Slot) -> Result<(), Refusal> {
    match fencing::fence_wait(kb, slot, kb.meta.log_time_ms()) {
        0 => Ok(()),
        wait_ms => Err(Refusal::NotFenced {
            slot: slot.clone(),
            wait_ms,
        }),
    }
}

fn placement_objections(
    kb: &mut KnowledgeBase,
    slot: &Slot,
    cluster: &Name,
    origin: Origin<'_>,
) -> Vec<Unfit> {
    let planned = kb.bindings.take_move(slot);
    let reasons = unfit(kb, slot, cluster, origin);
    if let Some(planned) = planned.filter(|_| !reasons.is_empty()) {
        kb.bindings.put_back_move(slot, planned);
    }
    reasons
}

pub(super) fn unfit(
    kb: &KnowledgeBase,
    slot: &Slot,
    cluster: &Name,
    origin: Origin<'_>,
) -> Vec<Unfit> {
    let view = View::around(kb, kb.meta.log_time_ms(), slot, cluster);
    let mut reasons = match origin {
        Origin::Placement(held) => view.refusals(slot, cluster, held),
        Origin::PendingPod(held) => view.with_pending_pods().refusals(slot, cluster, held),
        Origin::Transfer | Origin::Running(_) => Vec::new(),
    };
    // This view lacks the application's other slots.
    reasons.retain(|it| !matches!(it, Unfit::Budget { .. }));
    reasons
}

/// Binds the current version, or else `stand_in`, which waits for no dependency.
pub(super) fn insert_binding(
    kb: &mut KnowledgeBase,
    admission: Admission,
    epoch: u64,
    state: BindingState,
    stand_in: Option<Arc<Template>>,
) {
    if let Some(binding) = new_binding(kb, &admission, state, stand_in) {
        put_binding(kb, admission, epoch, binding, Arrival::New);
    }
}

pub(super) fn new_binding(
    kb: &KnowledgeBase,
    admission: &Admission,
    state: BindingState,
    stand_in: Option<Arc<Template>>,
) -> Option<Binding> {
    let name = &admission.slot.service;
    let (service, app) = (
        kb.applications.service(name)?,
        kb.applications.get(&name.app())?,
    );
    let to = kb.clusters.get(&admission.cluster)?;
    let wait = kb
        .applications
        .dependency_wait(name)
        .filter(|_| stand_in.is_none());
    Some(Binding {
        closes_connections: false,
        started_hash: None,
        has_data: None,
        node_wait: None,
        is_withheld: wait.is_some(),
        checks: None,
        failures: None,
        cluster: admission.cluster.clone(),
        session: to.session,
        generation: app.generation,
        template: stand_in.unwrap_or_else(|| service.template.clone()),
        state,
        since_ms: kb.meta.log_time_ms(),
        phase: Phase::Starting,
        phase_since_ms: kb.meta.log_time_ms(),
        reason: wait.as_deref().map_or_else(Atom::default, Atom::from),
        node: Atom::default(),
        endpoint: None,
        digest: Atom::default(),
        pull: None,
        terminating: Vec::new(),
    })
}

pub(super) fn put_binding(
    kb: &mut KnowledgeBase,
    admission: Admission,
    epoch: u64,
    binding: Binding,
    arrival: Arrival,
) {
    let Admission { slot, cluster } = admission;
    if binding.checks.is_none() {
        volumes::record_volumes(kb, &slot, &cluster, &binding.template);
    }
    kb.applications.end_preemption(&slot);
    kb.bindings.add_binding(slot, epoch, binding, arrival);
}
