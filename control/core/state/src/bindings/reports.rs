//! Takes the clusters' reports of bound instances.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    feature::Feature,
    image::DATA_WARNING,
    name::{Atom, InstanceId, Name, Slot},
    report::{InstanceReport, Phase},
};

use super::{
    Bindings,
    binding::{Binding, FailureStreak},
};
use crate::{
    marks::{ObjectKey, Touch},
    meta::Meta,
    template::Template,
};

/// The effect of a report on a binding.
#[derive(Default)]
pub(crate) struct InstanceNews {
    /// True if its phase, node or addresses have changed.
    pub(crate) is_changed: bool,
    /// The binding before, if its phase has changed.
    pub(crate) before: Option<Arc<Binding>>,
}

impl Bindings {
    pub(crate) fn set_failures(
        &mut self,
        slot: &Slot,
        epoch: u64,
        streak: Option<Box<FailureStreak>>,
    ) {
        let binding = self.slots.get_mut(slot).and_then(|it| it.get_mut(&epoch));
        if let Some(binding) = binding.filter(|it| it.failures != streak) {
            Arc::make_mut(binding).failures = streak;
        }
    }

    pub(crate) fn begin_pull(&mut self, meta: &Meta, slot: &Slot, epoch: u64) {
        let binding = self.slots.get_mut(slot).and_then(|it| it.get_mut(&epoch));
        if let Some(binding) = binding.filter(|it| it.template.image.is_some() && !it.is_pulling())
        {
            Arc::make_mut(binding).pull.get_or_insert_default().since_ms = Some(meta.log_time_ms());
            self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
        }
    }

    pub(crate) fn end_pull(&mut self, meta: &Meta, slot: &Slot, epoch: u64) {
        let binding = self.slots.get_mut(slot).and_then(|it| it.get_mut(&epoch));
        let binding = binding.filter(|it| it.is_pulling());
        if let Some(pull) = binding.and_then(|it| Arc::make_mut(it).pull.as_mut()) {
            (pull.ended_ms, pull.since_ms) = (pull.total_ms(meta.log_time_ms()), None);
            self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
        }
    }

    /// The instances that must be logged again even if unchanged, because their effect also depends on the desired
    /// state.
    #[must_use]
    pub fn unsettled<'a>(
        &self,
        meta: &Meta,
        name: &Name,
        instances: impl IntoIterator<Item = &'a InstanceReport>,
    ) -> BTreeSet<InstanceId> {
        let is_settled = |it: &InstanceReport| {
            let is_heard_once = match it.phase {
                Phase::Starting | Phase::Ready | Phase::NotReady | Phase::Completed => true,
                Phase::Refused => meta.supports(Feature::Base),
                Phase::Stopped => false,
            };
            let slot = Slot::of(&it.id).ok().filter(|_| is_heard_once);
            let lives = slot.and_then(|slot| self.slots.get(&slot));
            let binding = lives.and_then(|lives| lives.get(&it.id.epoch));
            binding.is_some_and(|binding| binding.cluster == *name)
        };
        let unsettled = instances.into_iter().filter(|it| !is_settled(it));
        unsettled.map(|it| it.id.clone()).collect()
    }

    pub(crate) fn take_report(
        &mut self,
        meta: &Meta,
        slot: &Slot,
        report: &InstanceReport,
    ) -> InstanceNews {
        let (now, epoch) = (meta.log_time_ms(), report.id.epoch);
        let Some(binding) = self.slots.get_mut(slot).and_then(|it| it.get_mut(&epoch)) else {
            return InstanceNews::default();
        };
        let terminating = match meta.supports(Feature::TerminatingPods) {
            true => &report.terminating[..],
            false => &[],
        };
        let keeps_jobs = meta.supports(Feature::TakeOver);
        let closes = report.closes_connections && meta.supports(Feature::ClosedConnections);
        // An older agent does not look at the files, so any `VOLUME` may have data.
        let assumed = || report.reason.contains(DATA_WARNING).then_some(true);
        let has_data = report.image.has_data.or_else(assumed).max(binding.has_data);
        let has_data = has_data.filter(|_| meta.supports(Feature::SafeData));
        // A pod that is made anew, or a new agent, may lack the event that has announced a node.
        let node_wait = report.node_wait.max(binding.node_wait).filter(|_| {
            meta.supports(Feature::PendingPods)
                && report.phase == Phase::Starting
                && report.node.is_empty()
        });
        // A new agent does not know where a job has begun, and the removal of that node must end it.
        let is_begun = keeps_jobs && report.node.is_empty() && binding.runs_once();
        let node = if is_begun {
            binding.node.clone()
        } else {
            Atom::from(&*report.node)
        };
        let changed = (binding.phase, &binding.node, &binding.endpoint)
            != (report.phase, &node, &report.endpoint)
            || binding.terminating != terminating
            || binding.closes_connections != closes
            || binding.has_data != has_data
            || binding.node_wait != node_wait;
        let is_news = binding.phase != report.phase;
        let is_shown = changed || *binding.reason != *report.reason;
        let before = is_news.then(|| binding.clone());
        if is_shown {
            let binding = Arc::make_mut(binding);
            if is_news {
                binding.enter(report.phase, now);
            }
            if binding.node_wait.is_some() && !report.node.is_empty() {
                binding.restart_clock(now);
            }
            (binding.node, binding.node_wait) = (node, node_wait);
            binding.endpoint.clone_from(&report.endpoint);
            binding.terminating = terminating.to_vec();
            (binding.closes_connections, binding.has_data) = (closes, has_data);
            binding.reason = (&*report.reason).into();
        }
        if changed {
            self.marks.touch_instance(&binding.cluster, &slot.service);
        }
        if before
            .as_ref()
            .is_some_and(|it| [it.phase, report.phase].contains(&Phase::Completed))
        {
            // Orders say whether a job has completed.
            self.marks.touch_service(&slot.service, Touch::Bindings);
        }
        if is_shown {
            self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
        }
        InstanceNews {
            is_changed: changed,
            before,
        }
    }

    /// Handles an instance that the cluster's agent does not know.
    pub(crate) fn forget_instance(&mut self, meta: &Meta, cluster: &Name, slot: &Slot, epoch: u64) {
        let now = meta.log_time_ms();
        let keeps_jobs = meta.supports(Feature::TakeOver);
        let known = self.slots.get(slot).and_then(|it| it.get(&epoch));
        if known.is_some_and(|it| it.cluster == *cluster) {
            self.end_pull(meta, slot, epoch);
        }
        let bindings = self.slots.get_mut(slot);
        let binding = bindings.and_then(|bindings| bindings.get_mut(&epoch));
        let Some(binding) = binding.filter(|it| {
            it.cluster == *cluster && matches!(it.phase, Phase::Ready | Phase::NotReady)
        }) else {
            return;
        };
        let binding = Arc::make_mut(binding);
        binding.enter(Phase::Starting, now);
        if !(keeps_jobs && binding.runs_once()) {
            binding.node = Atom::default();
        }
        (binding.endpoint, binding.failures) = (None, None);
        binding.terminating.clear();
        self.marks.touch_instance(cluster, &slot.service);
        self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
    }

    /// Has an update replace an instance that was started from another template than its binding's.
    pub(crate) fn mark_outdated(&mut self, meta: &Meta, cluster: &Name, slot: &Slot, epoch: u64) {
        if meta.supports(Feature::TemplateHashes)
            && let Some(binding) = self.slots.get_mut(slot).and_then(|it| it.get_mut(&epoch))
            && binding.cluster == *cluster
            && !binding.is_job()
            && !binding.template.is_forgotten()
        {
            let forgotten = binding.template.forgotten();
            Arc::make_mut(binding).template = Arc::new(forgotten);
            self.marks.touch_service(&slot.service, Touch::Bindings);
            self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
        }
    }

    /// Lets a running forwarder count as an instance of `template`, whose trial begins now.
    pub(crate) fn retarget(
        &mut self,
        meta: &Meta,
        slot: &Slot,
        epoch: u64,
        template: &Arc<Template>,
    ) {
        if let Some(binding) = self.slots.get_mut(slot).and_then(|it| it.get_mut(&epoch)) {
            let binding = Arc::make_mut(binding);
            let before = std::mem::replace(&mut binding.template, template.clone());
            binding.started_hash.get_or_insert_with(|| before.hash());
            binding.enter(binding.phase, meta.log_time_ms());
            self.marks.reindex_service(&slot.service, Touch::Bindings);
            self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
        }
    }

    /// Lets a binding of `template` that was withheld start, with its timers counting from now. Returns its cluster.
    pub(crate) fn release_binding(
        &mut self,
        meta: &Meta,
        slot: &Slot,
        epoch: u64,
        template: &Arc<Template>,
    ) -> Option<Name> {
        let binding = self.slots.get_mut(slot)?.get_mut(&epoch);
        let binding =
            Arc::make_mut(binding.filter(|it| it.is_withheld && it.template == *template)?);
        (binding.is_withheld, binding.reason) = (false, Atom::default());
        (binding.since_ms, binding.phase_since_ms) = (meta.log_time_ms(), meta.log_time_ms());
        self.marks.reindex_service(&slot.service, Touch::Bindings);
        self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
        Some(binding.cluster.clone())
    }

    pub(crate) fn set_digest(&mut self, slot: &Slot, epoch: u64, digest: &str) {
        let binding = self.slots.get_mut(slot).and_then(|it| it.get_mut(&epoch));
        if let Some(binding) = binding.filter(|it| *it.digest != *digest) {
            Arc::make_mut(binding).digest = digest.into();
            self.marks.mark(ObjectKey::Binding(slot.clone(), epoch));
        }
    }
}
