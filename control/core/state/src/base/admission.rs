//! The one way to a binding: [`KnowledgeBase::admit`] checks a slot against a cluster, and only its result can be bound.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    name::{Atom, Name, Slot},
    placement::Reservation,
    report::Phase,
    table::BindingState,
};

use super::{Binding, KnowledgeBase, SlotBindings, Template};
use crate::{
    command::Refusal,
    eligibility::{Unfit, View},
    index::{ObjectKey, Touch},
    transfer::Host,
};

/// The origin of a binding, which decides what is left to check.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin<'a> {
    /// The planner or a user has chosen the cluster. Every hard constraint must hold.
    Placement(Reservation),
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

impl KnowledgeBase {
    /// Checks that a slot may be bound in a cluster. A placement ignores the reservation for the slot's planned move, and
    /// releases it on success.
    pub(super) fn admit(
        &mut self,
        slot: &Slot,
        cluster: &Name,
        origin: Origin<'_>,
    ) -> Result<Admission, Refusal> {
        // A cluster that has the slot already gains nothing by another instance, whose secrets are withheld too.
        let is_kept = |kb: &Self| {
            kb.supports(Feature::Relearning)
                && kb.is_expelled(&slot.service, cluster)
                && kb.live(slot).is_some_and(|it| it.1.cluster == *cluster)
        };
        let reasons = match origin {
            Origin::Placement(held) => self.placement_objections(slot, cluster, held),
            // Any agent can claim to run an instance.
            Origin::Running(_) if self.rules_out(cluster, &slot.service) && !is_kept(self) => {
                vec![Unfit::Unknown]
            }
            Origin::Transfer | Origin::Running(_) if !self.supports(Feature::Generations) => {
                Vec::new()
            }
            Origin::Transfer => {
                self.check_fenced(slot)?;
                Vec::from_iter(self.volume_objection(slot, cluster).map(Unfit::Volume))
            }
            Origin::Running(node) => {
                let (cluster, node) = (cluster.clone(), node.into());
                let objection = self.host_objection(slot, &Host { cluster, node });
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
    pub(super) fn check_fenced(&self, slot: &Slot) -> Result<(), Refusal> {
        match self.fence_wait(slot, self.log_time_ms) {
            0 => Ok(()),
            wait_ms => Err(Refusal::NotFenced {
                slot: slot.clone(),
                wait_ms,
            }),
        }
    }

    fn placement_objections(
        &mut self,
        slot: &Slot,
        cluster: &Name,
        held: Reservation,
    ) -> Vec<Unfit> {
        let planned = self.moves.remove(slot);
        let reasons = self.unfit(slot, cluster, held);
        if let Some(planned) = planned.filter(|_| !reasons.is_empty()) {
            self.moves.insert(slot.clone(), planned);
        }
        reasons
    }

    pub(super) fn unfit(&self, slot: &Slot, cluster: &Name, held: Reservation) -> Vec<Unfit> {
        let view = View::around(self, self.log_time_ms, slot, cluster);
        let mut reasons = view.refusals(slot, cluster, held);
        // This view lacks the application's other slots.
        reasons.retain(|it| !matches!(it, Unfit::Budget { .. }));
        reasons
    }

    pub(super) fn take_epoch(&mut self) -> u64 {
        self.next_epoch += 1;
        self.next_epoch - 1
    }

    /// Binds the current version, or else `stand_in`, which waits for no dependency.
    pub(super) fn insert_binding(
        &mut self,
        admission: Admission,
        epoch: u64,
        state: BindingState,
        stand_in: Option<Arc<Template>>,
    ) {
        if let Some(binding) = self.new_binding(&admission, state, stand_in) {
            self.put_new_binding(admission, epoch, binding);
        }
    }

    pub(super) fn new_binding(
        &self,
        admission: &Admission,
        state: BindingState,
        stand_in: Option<Arc<Template>>,
    ) -> Option<Binding> {
        let name = &admission.slot.service;
        let (service, app) = (
            self.services.get(name)?,
            self.applications.get(&name.app())?,
        );
        let to = self.clusters.get(&admission.cluster)?;
        let wait = self.dependency_wait(name).filter(|_| stand_in.is_none());
        Some(Binding {
            closes_connections: false,
            is_withheld: wait.is_some(),
            checks: None,
            failures: None,
            cluster: admission.cluster.clone(),
            session: to.session,
            generation: app.generation,
            template: stand_in.unwrap_or_else(|| service.template.clone()),
            state,
            since_ms: self.log_time_ms,
            phase: Phase::Starting,
            phase_since_ms: self.log_time_ms,
            reason: wait.as_deref().map_or_else(Atom::default, Atom::from),
            node: Atom::default(),
            endpoint: None,
            digest: Atom::default(),
            pull: None,
            terminating: Vec::new(),
        })
    }

    pub(super) fn put_new_binding(&mut self, admission: Admission, epoch: u64, binding: Binding) {
        let name = admission.slot.service.clone();
        self.put_binding(admission, epoch, binding);
        // No table shows it before it has an endpoint.
        self.lookup.touch_service(&name, Touch::Bindings);
    }

    pub(super) fn put_binding(&mut self, admission: Admission, epoch: u64, binding: Binding) {
        let Admission { slot, cluster } = admission;
        if binding.checks.is_none() {
            self.record_volumes(&slot, &cluster, &binding.template);
        }
        self.end_preemption(&slot);
        let bindings = self.slots.entry(slot.clone());
        // A slot seldom has two bindings.
        let bindings = bindings.or_insert_with(|| SlotBindings::with_capacity(1));
        if let Some(replaced) = bindings.insert(epoch, Arc::new(binding)) {
            self.lookup.unbind(&replaced.cluster);
            self.mark(ObjectKey::Cluster(replaced.cluster.clone()));
        }
        self.lookup.bind(&cluster);
        self.mark(ObjectKey::Binding(slot, epoch));
        self.mark(ObjectKey::Cluster(cluster));
    }
}
