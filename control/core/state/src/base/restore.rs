//! Restore and recovery: a backup's state in a new incarnation.
//!
//! Leads that know what runs take only the backup's goals and settings. Any others take all of it, and then
//! [learn](super::recovery) the rest from the clusters. Below [`Feature::Relearning`], goals come from the backup and clusters and
//! bindings from the present, if it has any.
//!
//! A restored state knows less than the clusters do. Therefore:
//! - its incarnation is higher, so agents and nodes treat it as newer whatever the index;
//! - its counters skip all numbers that can have been issued since the backup;
//! - an adopted instance counts as the current version until its agent, which compares the templates' hashes, says otherwise.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    name::{Atom, Name, Slot},
    report::{InstanceReport, Phase},
    table::BindingState,
};

use super::{
    Binding, ClusterState, Downtime, KnowledgeBase, LAST, REST_MS,
    admission::{Admission, Origin},
};
use crate::{
    command::{Applied, Outcome, Refusal},
    declared::Declared,
    index::{ObjectKey, Touch},
    security::AuditRecord,
};

/// Upper bound on the epochs issued since a backup.
pub(super) const EPOCHS: u64 = 1 << 24;
/// Upper bound on the nodes that joined since a backup.
const NODES: u32 = 1 << 16;
/// The window for adopting unknown instances. Agents report within seconds of reaching a lead.
const ADOPT_MS: u64 = REST_MS;

impl KnowledgeBase {
    /// Continues from this state in a new incarnation, after `lead` survived the permanent loss of a majority.
    pub fn recover(&mut self, lead: &str) {
        self.reincarnate();
        self.begin_relearning();
        self.security.note(AuditRecord {
            index: self.index,
            at_ms: self.log_time_ms,
            by: "weft lead recover".to_owned(),
            what: format!("begin anew with what lead {lead} has"),
        });
    }

    /// Begins a new incarnation.
    pub(super) fn reincarnate(&mut self) {
        if let Some(mesh) = &mut self.mesh {
            mesh.incarnation = mesh.incarnation.saturating_add(1);
        }
        self.next_epoch = self.next_epoch.saturating_add(EPOCHS).min(LAST);
        self.numbers.last_node = self.numbers.last_node.saturating_add(NODES);
        self.count_epochs();
        self.age_all_uploads();
        self.forget_transfers();
        self.doubt_copies();
        self.adopt_until_ms = self.log_time_ms.saturating_add(ADOPT_MS);
        self.touch_everything();
    }

    pub(super) fn restore(&mut self, backup: &Self) -> Outcome {
        self.may_restore(backup)?;
        self.check_restored(backup)?;
        if let Some(slot) = self
            .migrations
            .keys()
            .find(|it| self.activity(it).is_transfer())
        {
            return Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem:
                    "is moving with its data: wait for that, or end it with weft migrate --cancel"
                        .to_owned(),
            });
        }
        let knows_clusters = !self.clusters.is_empty();
        let is_own_past = self.recovery.origin == backup.recovery.origin && !self.is_relearning();
        let relearns = self.supports(Feature::Relearning);
        if relearns && knows_clusters && is_own_past {
            return self.restore_in_place(backup);
        }
        let mut new = backup.sketch();
        new.index = self.index;
        new.log_time_ms = self.log_time_ms.max(backup.log_time_ms.min(LAST));
        new.next_epoch = self.next_epoch.max(backup.next_epoch.min(LAST));
        new.level = self.level;
        new.end_refusals(backup.level);
        new.memory = std::mem::take(&mut self.memory);
        // A backup has none.
        new.secrets = std::mem::take(&mut self.secrets);
        // A lead of an older version reads none.
        if !self.supports(Feature::Declarations) {
            new.declared = Declared::default();
        }
        if !self.supports(Feature::Multicluster) {
            new.declared.clear_multicluster();
        }
        if !self.supports(Feature::ImportAddresses) {
            new.declared.earlier_policies.clear();
        }
        new.security = std::mem::take(&mut self.security).after(&backup.security, self.level);
        let incarnation = |kb: &Self| kb.mesh.as_ref().map_or(0, |mesh| mesh.incarnation);
        let (now, then) = (incarnation(self), incarnation(backup));
        if let Some(mesh) = &mut new.mesh {
            mesh.incarnation = now.max(then);
        }
        if relearns {
            new.numbers.last_node = new.numbers.last_node.max(self.numbers.last_node);
            new.recovery.restored_stamp = new.log_time_ms;
        }
        if relearns || !knows_clusters {
            new.believe();
            // The relearning waits for none that was lost before.
            for (own, then) in new.clusters.values_mut().zip(backup.clusters.values()) {
                own.state = if relearns { then.state } else { own.state };
            }
        } else {
            new.face(self);
            new.restore_declared(&self.declared);
        }
        new.keep_statements(self);
        new.keep_restrictions(self);
        if !self.supports(Feature::Paths) {
            new.clear_paths();
        }
        for service in new.services.values_mut().filter(|it| !it.gaps.is_empty()) {
            let service = Arc::make_mut(service);
            (service.gaps, service.gap_clusters) = Default::default();
        }
        new.clear_unsupported_records();
        new.record_running_volumes();
        new.reincarnate();
        new.begin_relearning();
        *self = new;
        Ok(Applied::Changed)
    }

    /// Restores a backup of these leads' own past. They know what runs, and all of that stays.
    fn restore_in_place(&mut self, backup: &Self) -> Outcome {
        let mut new = self.clone();
        new.settle();
        new.restore_goals(backup)?;
        new.quotas.clone_from(&backup.quotas);
        new.publishers.clone_from(&backup.publishers);
        // Its ports would close.
        for app in self.applications.keys().filter(|it| self.publishes(it)) {
            let _ = new.allow_publishing(&app.namespace);
        }
        new.privileged.clone_from(&backup.privileged);
        new.restricted.clone_from(&backup.restricted);
        new.stated.clone_from(&backup.stated);
        for (namespace, images) in backup.pushed.clone() {
            new.pushed.entry(namespace).or_default().extend(images);
        }
        new.security = std::mem::take(&mut new.security).after(&backup.security, self.level);
        new.keep_statements(self);
        new.keep_restrictions(self);
        new.reincarnate();
        *self = new;
        Ok(Applied::Changed)
    }

    /// Drops the records of a backup that a lead of an older version would not read.
    fn clear_unsupported_records(&mut self) {
        if !self.supports(Feature::MoveHistory) {
            self.history.clear();
        }
        if !self.supports(Feature::ScaleHistory) {
            for service in self
                .services
                .values_mut()
                .filter(|it| it.scalings.is_some())
            {
                Arc::make_mut(service).scalings = None;
            }
        }
        if !self.supports(Feature::Generations) {
            self.clear_stamps();
        }
        let has_downtime = self.supports(Feature::Availability);
        let has_take_over = self.supports(Feature::TakeOver);
        let has_fail_back = self.supports(Feature::FailBack);
        for cluster in self.clusters.values_mut() {
            if !has_take_over {
                cluster.successor = None;
            }
            if !has_fail_back {
                cluster.replaced.clear();
            }
            if !has_downtime {
                cluster.downtime = Downtime::default();
            }
            cluster.facts.limit_to(self.level);
        }
    }

    fn may_restore(&self, backup: &Self) -> Result<(), Refusal> {
        let (Some(own), Some(theirs)) = (&self.mesh, &backup.mesh) else {
            return Err(Refusal::OtherBackup("it holds no mesh".to_owned()));
        };
        let same = |mesh: &super::Mesh| (mesh.name.clone(), mesh.prefix6, mesh.prefix4, mesh.seed);
        if same(own) != same(theirs) {
            return Err(Refusal::OtherBackup(format!(
                "it is of mesh {:?} with {}, this is {:?} with {}",
                theirs.name, theirs.prefix6, own.name, own.prefix6
            )));
        }
        Ok(())
    }

    /// With no present state, trusts the backup until the agents report. Ends their sessions.
    fn believe(&mut self) {
        for cluster in self.clusters.values_mut() {
            cluster.session = 0;
            cluster.reported_ms = 0;
            cluster.reported_index = 0;
            cluster.state = ClusterState::Ready;
        }
        self.clear_paths();
        self.migrations.clear();
        self.moves.clear();
        for bindings in self.slots.values_mut() {
            bindings.retain(|_, binding| binding.state != BindingState::Probing);
            for (_, binding) in bindings.iter_mut() {
                if matches!(binding.state, BindingState::Draining { .. }) {
                    Arc::make_mut(binding).state = BindingState::Stopping;
                }
                if !binding.terminating.is_empty() {
                    Arc::make_mut(binding).terminating.clear();
                }
            }
        }
        self.slots.retain(|_, bindings| !bindings.is_empty());
    }

    /// Keeps the instances of `present` that the restored goals still want.
    fn face(&mut self, present: &Self) {
        self.clusters = present.clusters.clone();
        self.paths = present.paths.clone();
        self.recent_paths = present.recent_paths.clone();
        self.migrations = present.migrations.clone();
        self.moves.clear();
        self.owed_stops = present.owed_stops.clone();
        self.slots = present.slots.clone();
        self.updates.clear();
        self.merge_volumes(present);
        // The moves since the backup did happen.
        for (app, moves) in &present.history {
            if self.applications.contains_key(app) {
                self.history.insert(app.clone(), moves.clone());
            }
        }
        let wanted = |kb: &Self, slot: &Slot| {
            let goal = kb.goal(&slot.service);
            goal.is_some_and(|goal| slot.instance < goal.replicas)
        };
        let mut slots = std::mem::take(&mut self.slots);
        slots.retain(|slot, _| wanted(self, slot));
        self.slots = slots;
        let slots = &self.slots;
        self.migrations.retain(|slot, _| slots.contains_key(slot));
        let until = self.log_time_ms.saturating_add(REST_MS);
        let numbers = &mut self.numbers;
        numbers.last_node = numbers.last_node.max(present.numbers.last_node);
        numbers.blocks4 = present.numbers.blocks4.clone();
        for (own, theirs) in [
            (&mut numbers.services6, &present.numbers.services6),
            (&mut numbers.services4, &present.numbers.services4),
            (&mut numbers.instances4, &present.numbers.instances4),
        ] {
            own.quarantine(theirs, until);
        }
        for (name, service) in &mut self.services {
            let known = present.services.get(name);
            let refused_by = known.map(|service| service.refused_by.clone());
            let restarts = known.map_or(0, |service| service.restarts);
            let service = Arc::make_mut(service);
            service.refused_by = refused_by.unwrap_or_default();
            service.preempted = known.map(|it| it.preempted.clone()).unwrap_or_default();
            if let Some(known) = known {
                service.scalings.clone_from(&known.scalings);
            }
            // Restarts since the backup are not repeated.
            if restarts > service.restarts {
                service.versions.image = None;
            }
            service.restarted(restarts.max(service.restarts));
            // The instances that run this version have the present's digest.
            if let Some(image) = known.and_then(|it| it.pinned_image(&service.template)) {
                service.versions.image = Some(image.clone());
            }
            // Nor are jobs.
            if let Some(known) = known.filter(|it| it.template == service.template) {
                service.completed.extend(known.completed.clone());
            }
        }
    }

    /// Has an update replace an instance that was started from another template than its binding's.
    pub(super) fn mark_outdated(&mut self, cluster: &Name, slot: &Slot, epoch: u64) {
        if self.supports(Feature::TemplateHashes)
            && let Some(binding) = self.slots.get_mut(slot).and_then(|it| it.get_mut(&epoch))
            && binding.cluster == *cluster
            && !binding.is_job()
            && !binding.template.is_forgotten()
        {
            let forgotten = binding.template.forgotten();
            Arc::make_mut(binding).template = Arc::new(forgotten);
            self.touch_service(&slot.service, Touch::Bindings);
            self.mark(ObjectKey::Binding(slot.clone(), epoch));
        }
    }

    /// A `weft restart` that the leads have lost changes no hash, but may have resolved the tag anew.
    pub(super) fn check_digest(&mut self, cluster: &Name, slot: &Slot, report: &InstanceReport) {
        if self.log_time_ms < self.adopt_until_ms
            && report.phase == Phase::Ready
            && let Some(resolved) = &report.image.resolved
            && let Some(binding) = self.slots.get(slot).and_then(|it| it.get(&report.id.epoch))
            && self
                .pinned_image(&slot.service, binding)
                .is_some_and(|it| it.digest != resolved.digest)
        {
            self.mark_outdated(cluster, slot, report.id.epoch);
        }
    }

    /// True if an update would start a version from before the leads' loss on data that a forgotten one has written.
    #[must_use]
    pub fn would_downgrade(&self, slot: &Slot, binding: &Binding) -> bool {
        let service = self.services.get(&slot.service);
        binding.template.is_forgotten()
            && service.is_some_and(|it| it.versions.since_ms + ADOPT_MS <= self.adopt_until_ms)
            && !self.volumes_of(slot).is_empty()
    }

    /// Binds an unknown instance to its slot if the restore is recent and the slot has no working binding. Returns true
    /// if it did.
    pub(super) fn adopt(&mut self, cluster: &Name, slot: &Slot, report: &InstanceReport) -> bool {
        if self.log_time_ms >= self.adopt_until_ms || report.id.epoch >= LAST {
            return false;
        }
        let serves = self.live(slot).is_some_and(|(epoch, binding)| {
            epoch > report.id.epoch || matches!(binding.phase, Phase::Ready | Phase::NotReady)
        });
        let wanted = self
            .goal(&slot.service)
            .is_some_and(|goal| slot.instance < goal.replicas);
        let runs = matches!(
            report.phase,
            Phase::Ready | Phase::NotReady | Phase::Starting
        );
        if serves || !wanted || !runs || self.migrating(slot).is_some() {
            return false;
        }
        let Some(binding) = self.running_binding(cluster, slot, report) else {
            return false;
        };
        let Ok(admission) = self.admit(slot, cluster, Origin::Running(&report.node)) else {
            return false;
        };
        if let Some((epoch, _)) = self.live(slot) {
            self.stop_binding(slot, epoch);
        }
        self.put_running_binding(admission, slot, binding, report);
        true
    }

    /// A binding of the current version for an instance that already runs.
    pub(super) fn running_binding(
        &self,
        cluster: &Name,
        slot: &Slot,
        report: &InstanceReport,
    ) -> Option<Binding> {
        Some(Binding {
            closes_connections: false,
            is_withheld: false,
            checks: None,
            failures: None,
            cluster: cluster.clone(),
            session: self.clusters.get(cluster)?.session,
            generation: self.applications.get(&slot.service.app())?.generation,
            template: self.services.get(&slot.service)?.template.clone(),
            state: BindingState::Active,
            since_ms: self.log_time_ms,
            phase: report.phase,
            phase_since_ms: self.log_time_ms,
            reason: (&*report.reason).into(),
            node: (&*report.node).into(),
            endpoint: report.endpoint.clone(),
            digest: Atom::default(),
            pull: None,
            terminating: Vec::new(),
        })
    }

    pub(super) fn put_running_binding(
        &mut self,
        admission: Admission,
        slot: &Slot,
        binding: Binding,
        report: &InstanceReport,
    ) {
        let cluster = binding.cluster.clone();
        self.put_binding(admission, report.id.epoch, binding);
        self.report_image(slot, report);
        self.check_digest(&cluster, slot, report);
        self.locate_volumes(slot, report.id.epoch);
        self.touch_service(&slot.service, Touch::Bindings);
    }
}
