//! Commands about slots: binding, migration, stopping.
//!
//! Whatever was proposed is rechecked here against the state at hand: session, generation, the live epoch,
//! booked capacity and every hard constraint. A conflict fails that one command.

use std::{ops::RangeInclusive, sync::Arc};

use control_model::{
    feature::Feature,
    goal::{Writers, runtime::STOP_GRACE_MS},
    name::{InstanceId, Name, Slot},
    placement::{Load, Reservation},
    report::Phase,
    table::BindingState,
};

use super::{
    BARRED_MS, Binding, Cluster, ClusterState, DRAIN_MS, KnowledgeBase, LAST, Node, RefusedBy,
    Service, Template,
    admission::{Admission, Origin},
};
use crate::{
    activity::Activity,
    command::{Applied, Bind, Outcome, Reason, Refusal, StartMigration},
    eligibility::View,
    index::{ObjectKey, Touch},
    migration::{self, Action, Event, EventTime, FailureCode, Migration, State},
    publish::{self, Obstacle},
};

impl KnowledgeBase {
    pub(super) fn bind(&mut self, bind: &Bind) -> Outcome {
        self.settle();
        let slot = &bind.slot;
        self.wanted(slot, bind.generation)?;
        self.session(&bind.cluster, bind.session)?;
        self.check_idle(slot)?;
        self.check_incomplete(slot)?;
        let live = self.live(slot);
        let current = live.map(|(epoch, _)| epoch);
        if current != bind.replaces {
            return Err(Refusal::StaleEpoch {
                slot: slot.clone(),
                current,
                named: bind.replaces,
            });
        }
        if let Some((_, binding)) = live
            && binding.phase == Phase::Ready
            && !self.is_lost(&binding.cluster)
        {
            return Err(Refusal::StillServing(slot.clone()));
        }
        self.check_fenced(slot)?;
        let admission = self.admit(slot, &bind.cluster, Origin::Placement(Reservation::New))?;
        let stand_in = self.stand_in(slot, &bind.cluster);
        self.record_rebinding(bind);
        if let Some(epoch) = current {
            self.bar_if_not_ready(slot, epoch);
            self.stop_binding(slot, epoch);
        }
        // An instance that was scaled away or deleted may still drain on the slot's volumes.
        let runtime = self.goal(&slot.service).map(|goal| &goal.runtime);
        if self.supports(Feature::Volumes)
            && (runtime.is_some_and(|it| it.has_exclusive_volume()) || self.has_image_volumes(slot))
        {
            for (slot, epoch) in self.bindings_at(slot.clone()..=slot.clone()) {
                self.stop_binding(&slot, epoch);
            }
        }
        let epoch = self.take_epoch();
        self.insert_binding(admission, epoch, BindingState::Active, stand_in);
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            let decision = bind.decision.clone();
            service.decisions.insert(slot.instance, decision);
            service.by_hand.remove(&slot.instance);
        }
        Ok(Applied::Bound { epoch })
    }

    /// Bars a reachable cluster in which the slot did not become ready. A service that fails everywhere then tries each
    /// cluster once instead of bouncing between them.
    fn bar_if_not_ready(&mut self, slot: &Slot, epoch: u64) {
        let (now, level) = (self.log_time_ms, self.level);
        let Some(binding) = self.slots.get(slot).and_then(|b| b.get(&epoch)) else {
            return;
        };
        let cluster = binding.cluster.clone();
        let failed = matches!(binding.phase, Phase::NotReady | Phase::Starting)
            && self.speaks_for_service(&slot.service, binding)
            && !self.is_on_drained_node(binding)
            && !self.is_tied(slot, &cluster);
        let mut reason = "it did not become ready there".to_owned();
        if self.supports(Feature::Containers) && binding.lacks_image() {
            reason = format!("{reason}: {}", binding.reason);
        }
        if failed
            && !self.is_lost(&cluster)
            && let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut)
        {
            let known = service.refused_by.get(&cluster);
            if known.is_some_and(|known| level < Feature::Base.level() || known.counts(now)) {
                return;
            }
            let refused = RefusedBy {
                reason,
                until_ms: Some(now + BARRED_MS),
                times: known.map_or(0, |known| known.times),
            };
            service.refused_by.insert(cluster, refused);
        }
    }

    pub(super) fn start_migration(&mut self, start: &StartMigration) -> Outcome {
        self.settle();
        let slot = &start.slot;
        self.wanted(slot, start.generation)?;
        self.session(&start.to, start.session)?;
        self.check_idle(slot)?;
        let (source, from) = match self.live(slot) {
            Some((epoch, binding)) if epoch == start.source => (epoch, binding.cluster.clone()),
            live => {
                return Err(Refusal::StaleEpoch {
                    slot: slot.clone(),
                    current: live.map(|(epoch, _)| epoch),
                    named: Some(start.source),
                });
            }
        };
        if self.is_lost(&from) {
            return Err(Refusal::ClusterLost(from));
        }
        self.check_incomplete(slot)?;
        if start.reason == Reason::User {
            self.check_repeatable(slot)?;
        }
        let held = match start.stops_first && self.frees_room(slot, &start.to) {
            true => Reservation::Already,
            false => self.held_by_move(slot, &start.to),
        };
        let admission = self.admit(slot, &start.to, Origin::Placement(held))?;
        if start.reason == Reason::NotReady {
            self.bar_if_not_ready(slot, source);
        }
        let may_check = self.may_check(slot, &start.to);
        Ok(self.begin_migration(start, from, admission, may_check))
    }

    pub(super) fn begin_migration(
        &mut self,
        start: &StartMigration,
        from: Name,
        admission: Admission,
        may_check: bool,
    ) -> Applied {
        let (slot, source) = (&start.slot, start.source);
        let target = self.take_epoch();
        let stops_first = start.stops_first || self.must_stop_first(slot);
        let state = if stops_first && may_check {
            self.insert_check(slot, &start.to, admission, target);
            State::Checking
        } else if stops_first {
            self.begin_gap(slot);
            self.stop_binding(slot, source);
            State::Stopping
        } else {
            self.insert_binding(admission, target, BindingState::Probing, None);
            State::Starting
        };
        let migration = Migration {
            source,
            target,
            from,
            to: start.to.clone(),
            reason: start.reason,
            state,
            since_ms: self.log_time_ms,
            state_since_ms: self.log_time_ms,
            failure: String::new(),
            code: None,
            progress: String::new(),
            copies_data: false,
            checked_node: Default::default(),
        };
        self.migrations.insert(slot.clone(), migration);
        self.mark(ObjectKey::Migration(slot.clone()));
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            match &start.decision {
                Some(decision) => service.decisions.insert(slot.instance, decision.clone()),
                None => service.decisions.remove(&slot.instance),
            };
        }
        Applied::Bound { epoch: target }
    }

    pub(super) fn advance_migration(&mut self, slot: &Slot, target: u64, event: Event) -> Outcome {
        // After an earlier command of the entry, each look at the index would build a whole new one.
        self.settle();
        let migration = self
            .migrating(slot)
            .filter(|migration| migration.target == target)
            .ok_or_else(|| Refusal::NotMigrating(slot.clone()))?;
        if (migration.state, event) == (State::Copying, Event::Cancel) {
            return self.cancel_transfer(slot);
        }
        let wrong = |problem: String| {
            Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem,
            })
        };
        // Events from users and timers are trusted; the others are checked against the reports.
        let said = matches!(event, Event::Cancel | Event::TargetFailed);
        if !said && migration::observe(self, slot, migration, self.log_time_ms) != Some(event) {
            return wrong(format!("{event:?} has not happened"));
        }
        let mut at = EventTime {
            now_ms: self.log_time_ms,
            revision: self.revision(),
        };
        at.revision.index = self.index;
        let (state, action) = migration::step(migration.state, event, at);
        if state == migration.state {
            return wrong(format!(
                "{event:?} does not belong to {:?}",
                migration.state
            ));
        }
        if (migration.state, event) == (State::Checking, Event::TargetReady)
            && let Some((code, failure)) = self.objection_to_stop(slot, migration)
        {
            self.cancel_migration(slot, code, &failure);
            return Ok(Applied::Changed);
        }
        let (code, failure) = match state {
            State::RolledBack if self.supports(Feature::JointMoves) => {
                self.failure(slot, migration, event)
            }
            _ => (FailureCode::Other, String::new()),
        };
        let is_versions_fault = event == Event::TargetFailed && self.is_failed_trial(slot, target);
        let mut migration = migration.clone();
        if is_versions_fault {
            self.fail(&mut migration, FailureCode::UpdateUndone, &failure);
        } else if state == State::RolledBack {
            self.fail(&mut migration, code, &failure);
        }
        migration.state = state;
        migration.state_since_ms = self.log_time_ms;
        if let Some(action) = action {
            self.act(slot, &mut migration, action);
        }
        if state == State::Done {
            self.note_hand(slot, &migration);
        }
        self.record_migration(slot, &migration);
        self.migrations.insert(slot.clone(), migration);
        self.mark(ObjectKey::Migration(slot.clone()));
        if is_versions_fault {
            self.undo_update(&slot.service, &format!("{slot}: {failure}"));
        }
        Ok(Applied::Changed)
    }

    fn fail(&self, migration: &mut Migration, code: FailureCode, failure: &str) {
        migration.failure = match code {
            FailureCode::UpdateUndone => format!("{}: {failure}", code.phrase()),
            _ => failure.to_owned(),
        };
        migration.code = self.supports(Feature::FailureRecords).then_some(code);
    }

    /// Rolls a migration back, unless its source is stopping already or a transfer decides.
    pub(super) fn cancel_migration(&mut self, slot: &Slot, code: FailureCode, failure: &str) {
        let mut migration = match self.activity(slot) {
            Activity::Migrating(it) if it.state != State::Stopping => it.clone(),
            Activity::Idle
            | Activity::Migrating(_)
            | Activity::Transferring(_)
            | Activity::Mover(_) => return,
        };
        migration.state = State::RolledBack;
        migration.state_since_ms = self.log_time_ms;
        self.fail(&mut migration, code, failure);
        self.act(slot, &mut migration, Action::RollBack);
        self.record_migration(slot, &migration);
        self.migrations.insert(slot.clone(), migration);
        self.mark(ObjectKey::Migration(slot.clone()));
    }

    /// Records whether a user chose the slot's new cluster. An in-place update leaves that unchanged.
    pub(super) fn note_hand(&mut self, slot: &Slot, migration: &Migration) {
        if !self.supports(Feature::JointMoves) {
            return;
        }
        let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) else {
            return;
        };
        if migration.reason == Reason::User {
            service.by_hand.insert(slot.instance);
            self.revise(&slot.service.app());
        } else if migration.from != migration.to {
            service.by_hand.remove(&slot.instance);
        }
    }

    /// The code and the human-readable reason of a rollback.
    fn failure(&self, slot: &Slot, migration: &Migration, event: Event) -> (FailureCode, String) {
        use FailureCode::{ClusterLost, Other, PartnerFailed, WrongPlatform};
        let Migration { target, to, .. } = migration;
        let bindings = self.slots.get(slot);
        let target = bindings.and_then(|bindings| bindings.get(target));
        let Some(target) = target.filter(|_| event != Event::Cancel) else {
            return (Other, "it was cancelled".to_owned());
        };
        let seconds = self.log_time_ms.saturating_sub(migration.since_ms) / 1_000;
        let (code, what) = match target.phase {
            _ if self.is_lost(to) => {
                let code = if migration.from == *to {
                    ClusterLost
                } else {
                    Other
                };
                return (code, format!("cluster {to} was lost"));
            }
            Phase::Refused if self.lacks_platform(&slot.service, target) => (
                WrongPlatform,
                format!("{}: {to} refused it", WrongPlatform.phrase()),
            ),
            Phase::Refused => (Other, format!("{to} refused it")),
            Phase::Stopped | Phase::Completed => (Other, format!("it stopped in {to}")),
            Phase::Ready => {
                if let Some(obstacle) = publish::obstacle(self, &slot.service, migration) {
                    let (Obstacle::Pending(reason) | Obstacle::Refused(reason)) = obstacle;
                    return (Other, reason);
                }
                let view = View::around(self, self.log_time_ms, slot, to);
                return match view.breaks(slot, to).first() {
                    Some(cut) => (Other, cut.to_string()),
                    None => (PartnerFailed, format!("{} to {to}", PartnerFailed.phrase())),
                };
            }
            Phase::Starting | Phase::NotReady if target.checks.is_some() => (
                Other,
                format!("{to} could not prepare it within {seconds} s"),
            ),
            Phase::Starting | Phase::NotReady => {
                (Other, format!("it was not ready in {to} after {seconds} s"))
            }
        };
        match &*target.reason {
            "" => (code, what),
            reason => (code, format!("{what}: {reason}")),
        }
    }

    fn act(&mut self, slot: &Slot, migration: &mut Migration, action: Action) {
        let deadline_ms = self.log_time_ms + DRAIN_MS;
        match action {
            Action::Repoint => {
                self.set_state(slot, migration.target, BindingState::Active);
                self.set_state(
                    slot,
                    migration.source,
                    BindingState::Draining { deadline_ms },
                );
            }
            Action::Drain => {
                self.set_state(
                    slot,
                    migration.source,
                    BindingState::Draining { deadline_ms },
                );
            }
            Action::StopSource => self.stop_binding(slot, migration.source),
            Action::StopFirst => {
                let check = self
                    .slots
                    .get(slot)
                    .and_then(|it| it.get(&migration.target));
                migration.checked_node = check.map(|it| it.node.clone()).unwrap_or_default();
                self.stop_binding(slot, migration.target);
                migration.target = self.take_epoch();
                self.begin_gap(slot);
                self.stop_binding(slot, migration.source);
            }
            Action::TakeOver => {
                self.set_state(slot, migration.target, BindingState::Active);
                self.stop_binding(slot, migration.source);
            }
            Action::RollBack => {
                self.set_state(slot, migration.source, BindingState::Active);
                self.stop_binding(slot, migration.target);
            }
            Action::BindTarget => {
                // If the target can no longer take it, the slot becomes pending and is bound anew.
                let bound = self.live(slot).is_some();
                let is_due = !bound && self.completion(slot).is_none();
                let origin = Origin::Placement(Reservation::New);
                if is_due && let Ok(admission) = self.admit(slot, &migration.to, origin) {
                    self.bind_successor(slot, migration, admission);
                }
            }
        }
    }

    pub(super) fn unbind(&mut self, slot: &Slot, epoch: u64) -> Outcome {
        let draining = self
            .slots
            .get(slot)
            .and_then(|bindings| bindings.get(&epoch))
            .is_some_and(|binding| matches!(binding.state, BindingState::Draining { .. }));
        if !draining || self.migrating(slot).is_some() {
            return Err(Refusal::WrongEvent {
                slot: slot.clone(),
                problem: format!("epoch {epoch} is not draining outside a migration"),
            });
        }
        self.stop_binding(slot, epoch);
        Ok(Applied::Changed)
    }

    #[must_use]
    pub fn migrating(&self, slot: &Slot) -> Option<&Migration> {
        self.migrations
            .get(slot)
            .filter(|migration| migration.state.is_running())
    }

    /// Whether a cluster is lost, or not known at all.
    #[must_use]
    pub fn is_lost(&self, cluster: &Name) -> bool {
        self.clusters
            .get(cluster)
            .is_none_or(|cluster| cluster.state != ClusterState::Ready)
    }

    /// The time that a node may need to fence an instance after its lease expires: a tenth of the lease plus
    /// `grace_ms`.
    pub(super) fn fence_margin_ms(&self, grace_ms: u64) -> u64 {
        let lease_ms = self.mesh.as_ref().map_or(0, |mesh| mesh.lease_ms);
        lease_ms / 10 + grace_ms
    }

    /// The longest fencing grace of the one-writer instances in a cluster.
    pub(super) fn longest_fence_ms(&self, name: &Name) -> u64 {
        let owed = self.clusters.get(name).map_or(0, |it| it.owed_grace_ms);
        let index = self.index();
        let services = index.within(name).into_iter();
        let slots = services.flat_map(|service| self.slots.range(service.slots()));
        let bindings = slots.flat_map(|(_, bindings)| bindings.values());
        let here = bindings.filter(|it| it.cluster == *name && it.template.writers == Writers::One);
        let longest = here.map(|it| it.template.runtime.fence_grace_ms()).max();
        longest.unwrap_or(0).max(owed).max(STOP_GRACE_MS)
    }

    /// Log time by which `node` has fenced an instance with this grace; `None` while the agent can report on it.
    pub(super) fn fence_end_ms(
        &self,
        cluster: &Cluster,
        node: Option<&Node>,
        grace_ms: u64,
    ) -> Option<u64> {
        let margin = self.fence_margin_ms(grace_ms);
        match cluster.state {
            ClusterState::Lost { since_ms } => Some(since_ms + margin),
            // It is cut off from its agent and fences by itself.
            ClusterState::Ready => {
                let lease_ms = self.mesh.as_ref().map_or(0, |mesh| mesh.lease_ms);
                let since_ms = node?.not_ready_since_ms?;
                Some(since_ms + lease_ms + margin)
            }
        }
    }

    /// Log time by which all cut-off or lost nodes have fenced; 0 if there are none.
    #[must_use]
    pub fn fenced_ms(&self) -> u64 {
        let ends = self.clusters.iter().flat_map(|(name, cluster)| {
            let grace_ms = self.longest_fence_ms(name);
            let nodes = cluster.nodes.values().map(Some);
            nodes
                .chain([None])
                .filter_map(move |node| self.fence_end_ms(cluster, node, grace_ms))
        });
        ends.max().unwrap_or(0)
    }

    /// Milliseconds for which a copy of a one-writer slot may still run unseen; 0 for other services. The lease of a
    /// cluster lost at `t` has expired by `t`, and its node fences within a tenth of the lease plus the stop grace.
    /// Copies still stopping in a reachable cluster are waited for.
    #[must_use]
    pub fn fence_wait(&self, slot: &Slot, now_ms: u64) -> u64 {
        let now_ms = now_ms.min(LAST);
        let one = |template: &Template| template.writers == Writers::One;
        let until = |cluster: &Name, node: &str, grace_ms: Option<u64>| {
            let Some(cluster) = self.clusters.get(cluster) else {
                return 0;
            };
            let grace_ms = grace_ms.unwrap_or_else(|| cluster.owed_grace_ms.max(STOP_GRACE_MS));
            let end_ms = self.fence_end_ms(cluster, cluster.nodes.get(node), grace_ms);
            end_ms.unwrap_or_else(|| now_ms + self.fence_margin_ms(grace_ms))
        };
        let wanted = self
            .services
            .get(&slot.service)
            .is_some_and(|service| one(&service.template));
        let bindings = self.slots.get(slot).into_iter().flatten().map(|(_, b)| b);
        let bound = bindings
            .filter(|b| wanted || one(&b.template))
            .filter(|b| !b.has_ended())
            .map(|binding| {
                let grace_ms = binding.template.runtime.fence_grace_ms();
                until(&binding.cluster, &binding.node, Some(grace_ms))
            });
        let service = if wanted {
            slot.service.to_string()
        } else {
            String::new()
        };
        let owed = self
            .owed_stops
            .iter()
            .filter(|(_, ids)| {
                wanted
                    && ids
                        .iter()
                        .any(|id| id.service == service && id.instance == slot.instance)
            })
            // Their nodes are no longer known.
            .map(|(cluster, _)| until(cluster, "", None));
        let forgotten = (self.services.get(&slot.service))
            .filter(|_| wanted && self.recovery.leased_until_ms > 0)
            .map(|it| self.fence_margin_ms(it.template.runtime.fence_grace_ms()))
            .map(|margin_ms| self.recovery.leased_until_ms + margin_ms);
        bound
            .chain(owed)
            .chain(forgotten)
            .max()
            .map_or(0, |until| until.saturating_sub(now_ms))
    }

    /// The service of a slot that the specification has, in that generation.
    pub(super) fn wanted(&self, slot: &Slot, generation: u64) -> Result<&Service, Refusal> {
        let app = slot.service.app();
        let state = self
            .applications
            .get(&app)
            .ok_or_else(|| Refusal::UnknownApplication(app.clone()))?;
        let unknown = || Refusal::UnknownService(slot.service.clone());
        let goal = state
            .spec
            .services
            .get(&slot.service.service)
            .ok_or_else(unknown)?;
        if slot.instance >= goal.replicas {
            return Err(Refusal::UnknownSlot {
                slot: slot.clone(),
                replicas: goal.replicas,
            });
        }
        if state.generation != generation {
            return Err(Refusal::StaleGeneration {
                application: app,
                current: state.generation,
                named: generation,
            });
        }
        let known = self.services.get(&slot.service);
        known.map(|known| &**known).ok_or_else(unknown)
    }

    /// True if a moving slot's two copies must not overlap: one of them has one writer, a volume of its own or a part of its host, or is a job.
    pub fn must_stop_first(&self, slot: &Slot) -> bool {
        let live = self.live(slot).map(|(_, binding)| &binding.template);
        let next = self.services.get(&slot.service).map(|it| &it.template);
        let next = next.filter(|_| self.supports(Feature::JointMoves));
        let shares_volume = self.supports(Feature::Volumes)
            && live.is_some_and(|it| !it.runtime.volumes.is_empty())
            && next.is_some_and(|it| it.runtime.has_exclusive_volume());
        let mut templates = live.into_iter().chain(next);
        shares_volume
            || self.has_image_volumes(slot)
            || templates.any(|it| {
                it.writers == Writers::One
                    || !it.runtime.restart.is_always()
                    || it.runtime.options().are_exclusive()
            })
    }

    /// True if the next instance in `cluster` can use the capacity of the slot's live one.
    pub fn frees_room(&self, slot: &Slot, cluster: &Name) -> bool {
        let live = self.live(slot);
        live.is_some_and(|(_, it)| it.cluster == *cluster && !self.is_on_drained_node(it))
    }

    /// Whether a move needs new capacity in `to`. An instance that stops there before it restarts reuses its own.
    pub fn held_by_move(&self, slot: &Slot, to: &Name) -> Reservation {
        let next = self.services.get(&slot.service);
        let (Some((_, live)), Some(next)) = (self.live(slot), next) else {
            return Reservation::New;
        };
        let stops_first = self.supports(Feature::JointMoves) && self.must_stop_first(slot);
        let [has, needs] =
            [&live.template, &next.template].map(|template| Load::of(&template.requests));
        match stops_first && self.frees_room(slot, to) && has.covers(needs) {
            true => Reservation::Already,
            false => Reservation::New,
        }
    }

    pub(super) fn set_state(&mut self, slot: &Slot, epoch: u64, state: BindingState) {
        if let Some(binding) = self.slots.get_mut(slot).and_then(|b| b.get_mut(&epoch)) {
            Arc::make_mut(binding).state = state;
            self.end_gap(slot);
            self.touch_service(&slot.service, Touch::Bindings);
            self.mark(ObjectKey::Binding(slot.clone(), epoch));
        }
    }

    /// Whether a binding's cluster cannot be asked to stop it.
    pub(super) fn unreachable(&self, slot: &Slot, epoch: u64) -> bool {
        self.slots
            .get(slot)
            .and_then(|bindings| bindings.get(&epoch))
            .is_some_and(|binding| self.is_lost(&binding.cluster))
    }

    /// Ends a binding: at once if it has stopped, as an owed stop if its cluster is lost, else when its agent confirms.
    pub(super) fn stop_binding(&mut self, slot: &Slot, epoch: u64) {
        let Some(binding) = self.slots.get(slot).and_then(|b| b.get(&epoch)) else {
            return;
        };
        if binding.phase == Phase::Stopped {
            self.remove_binding(slot, epoch);
        } else if self.is_lost(&binding.cluster) {
            let cluster = binding.cluster.clone();
            let grace_ms = binding.template.runtime.fence_grace_ms();
            self.note_replaced(slot, epoch, binding.clone());
            self.remove_binding(slot, epoch);
            self.owe_stop(&cluster, slot.at(epoch), grace_ms);
        } else {
            self.set_state(slot, epoch, BindingState::Stopping);
        }
    }

    pub(super) fn remove_binding(&mut self, slot: &Slot, epoch: u64) {
        if let Some(bindings) = self.slots.get_mut(slot) {
            let removed = bindings.remove(&epoch);
            if bindings.is_empty() {
                self.slots.remove(slot);
            }
            if let Some(binding) = removed {
                self.lookup.unbind(&binding.cluster);
                self.mark(ObjectKey::Binding(slot.clone(), epoch));
                self.mark(ObjectKey::Cluster(binding.cluster.clone()));
            }
        }
        self.touch_service(&slot.service, Touch::Bindings);
    }

    /// Notes that a cluster must stop an instance, which may take `grace_ms` to end after its lease.
    pub(super) fn owe_stop(&mut self, cluster: &Name, id: InstanceId, grace_ms: u64) {
        if let Some(known) = self.clusters.get_mut(cluster) {
            if grace_ms > STOP_GRACE_MS {
                known.owed_grace_ms = known.owed_grace_ms.max(grace_ms);
            }
            self.owed_stops
                .entry(cluster.clone())
                .or_default()
                .insert(id);
            self.lookup.touch_cluster(cluster);
        }
    }

    /// Ends an owed stop, because it is done or no longer wanted.
    pub(super) fn forgive_stop(&mut self, cluster: &Name, id: &InstanceId) {
        let Some(owed) = self.owed_stops.get_mut(cluster) else {
            return;
        };
        owed.remove(id);
        self.lookup.touch_cluster(cluster);
        if owed.is_empty() {
            self.owed_stops.remove(cluster);
            if let Some(cluster) = self.clusters.get_mut(cluster) {
                cluster.owed_grace_ms = 0;
            }
        }
    }

    pub(super) fn bindings_at(&self, slots: RangeInclusive<Slot>) -> Vec<(Slot, u64)> {
        self.slots
            .range(slots)
            .flat_map(|(slot, bindings)| bindings.keys().map(|epoch| (slot.clone(), *epoch)))
            .collect()
    }

    pub(super) fn bindings_in(
        &self,
        cluster: &Name,
        pick: impl Fn(&Slot, u64, &Binding) -> bool,
    ) -> Vec<(Slot, u64)> {
        let index = self.index();
        let services = index.within(cluster);
        let slots = services
            .iter()
            .flat_map(|service| self.slots.range(service.slots()));
        slots
            .flat_map(|(slot, bindings)| bindings.iter().map(move |(epoch, it)| (slot, *epoch, it)))
            .filter(|(slot, epoch, it)| it.cluster == *cluster && pick(slot, *epoch, it))
            .map(|(slot, epoch, _)| (slot.clone(), epoch))
            .collect()
    }
}
