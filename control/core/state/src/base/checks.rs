//! Checks: before an instance is stopped for its successor, the successor's node pulls the image and the uploads, and finds out
//! whether it can start.
//!
//! A check is a job that its driver completes without running it. Its template has no ports, links or persistent volumes, so
//! nothing takes it for an instance of the service. Its order carries the successor's own, which the driver prepares.

use std::sync::Arc;

use control_model::{
    assignment::Run,
    feature::Feature,
    goal::{Requests, Restart, Runtime, runtime::Volume},
    mover::{MovedVolume, Mover, Role, TransferLimits},
    name::{Name, ServiceName, Slot},
    placement::Reservation,
    report::Phase,
    secret::Value,
    table::BindingState,
    volume::VolumeId,
};

use super::{Binding, KnowledgeBase, Template, admission::Admission};
use crate::{
    assignment,
    command::Reason,
    migration::{FailureCode, Migration, State},
    update::{Verdict, Version},
};

impl Template {
    /// The template of this version's check.
    pub(super) fn check(&self) -> Self {
        let mut runtime = Runtime {
            restart: Restart::OnFailure,
            ..self.runtime.clone()
        };
        runtime.volumes.retain(|it| !it.is_local());
        // The volumes may hold the program.
        let is_inside = |program: &String| {
            self.runtime
                .local_volumes()
                .any(|it| program.starts_with(&it.mount_path) || program.starts_with('.'))
        };
        Self {
            image: self.image.clone(),
            command: match self.image.is_none() && self.command.first().is_some_and(is_inside) {
                true => vec!["/bin/sh".to_owned()],
                false => self.command.clone(),
            },
            env: self.env.clone(),
            ports: Vec::new(),
            requests: self.requests,
            writers: self.writers,
            calls: [].into(),
            calls_all: false,
            runtime,
            one_per_node: false,
            borrowed: [].into(),
            restarts: self.restarts,
        }
    }

    /// The order of this version behind the `check` of a transfer. Empty directories stand for the volumes that have yet to arrive.
    pub(super) fn arrival_order(&self, check: &Run) -> Run {
        let mut run = check.clone();
        let empty = self.runtime.local_volumes().map(|it| Volume {
            empty_dir: true,
            host_path: None,
            upload: None,
            sub_path: None,
            ..it.clone()
        });
        run.runtime.volumes.extend(empty);
        run.secrets.clear();
        run
    }
}

impl Binding {
    /// The version that it runs or checks.
    #[must_use]
    pub fn version(&self) -> &Arc<Template> {
        self.checks.as_ref().unwrap_or(&self.template)
    }
}

impl KnowledgeBase {
    /// True if the slot's instance may serve or hold its data, or connections wait for it, and every driver in `to` would take a check for one.
    pub(super) fn may_check(&self, slot: &Slot, to: &Name) -> bool {
        let nodes = self
            .clusters
            .get(to)
            .into_iter()
            .flat_map(|it| it.nodes.values());
        let mut ready = nodes.filter(|it| it.report.ready).peekable();
        let may_run = |it: &Binding| match self.is_in_touch(it) {
            true => it.phase == Phase::NotReady || it.endpoint.is_some(),
            false => self.is_tied(slot, &it.cluster),
        };
        let is_needed = |it: &Binding| {
            self.is_ready(it)
                || self.supports(Feature::DataChecks) && !it.has_ended() && may_run(it)
                || it.phase == Phase::Starting && self.is_in_touch(it) && self.is_in_gap(slot)
        };
        self.supports(Feature::Checks)
            && self
                .live(slot)
                .is_some_and(|(_, it)| is_needed(it) && !it.is_job())
            && self.dependency_wait(&slot.service).is_none()
            && ready.peek().is_some()
            && ready.all(|it| it.report.host.knows_options)
    }

    /// True if the slot's instance was stopped by a migration from before the current version, which has thus had no check.
    pub(crate) fn is_unchecked(&self, slot: &Slot) -> bool {
        let both = self
            .migrations
            .get(slot)
            .zip(self.services.get(&slot.service));
        self.is_in_gap(slot)
            && both
                .is_some_and(|(migration, service)| migration.since_ms < service.versions.since_ms)
    }

    /// The version for which an unchecked slot was stopped, unless it has failed since.
    pub(crate) fn checked_version(&self, slot: &Slot) -> Option<&Version> {
        let migration = self
            .migrations
            .get(slot)
            .filter(|_| self.is_unchecked(slot))?;
        let mut earlier = self.services.get(&slot.service)?.versions.earlier.iter();
        let version = earlier.rfind(|it| it.since_ms <= migration.since_ms);
        version.filter(|it| !matches!(it.verdict, Verdict::Failed(_)))
    }

    /// True while connections wait for the slot's next instance; never below [`Feature::Checks`].
    fn is_in_gap(&self, slot: &Slot) -> bool {
        let service = self.services.get(&slot.service);
        service.is_some_and(|it| it.gap_clusters.contains_key(&slot.instance))
    }

    /// The reason why a passed check must not stop its source: the goal, the cluster or the data has changed since it began.
    pub(super) fn objection_to_stop(
        &self,
        slot: &Slot,
        migration: &Migration,
    ) -> Option<(FailureCode, String)> {
        let to = &migration.to;
        if self.supports(Feature::DataChecks)
            && self.is_tied(slot, to)
            && let Some(problem) =
                (self.wanted_volumes(slot).iter()).find_map(|it| self.home_problem(slot, it))
        {
            return Some((FailureCode::Other, problem));
        }
        let reason = self
            .unfit(slot, to, Reservation::Already)
            .into_iter()
            .next()?;
        // An update is planned anew at once.
        let code = match migration.reason {
            Reason::Update => FailureCode::UpdateUndone,
            _ => FailureCode::Other,
        };
        Some((code, format!("{to} no longer fits ({reason})")))
    }

    /// Binds a migration's target after its source has stopped: the version that was checked, if the current one is unchecked.
    pub(super) fn bind_successor(
        &mut self,
        slot: &Slot,
        migration: &Migration,
        admission: Admission,
    ) {
        let stand_in = self
            .is_unchecked(slot)
            .then(|| self.stand_in(slot, &migration.to));
        self.insert_binding(
            admission,
            migration.target,
            BindingState::Active,
            stand_in.flatten(),
        );
    }

    /// Binds the check of the slot's current version.
    pub(super) fn insert_check(
        &mut self,
        slot: &Slot,
        to: &Name,
        admission: Admission,
        epoch: u64,
    ) {
        let (Some((_, live)), Some(service)) = (self.live(slot), self.services.get(&slot.service))
        else {
            return;
        };
        let (version, mut check) = (service.template.clone(), service.template.check());
        if live.cluster == *to {
            // The instance that it replaces still has the capacity.
            check.requests = Requests::default();
        }
        // A persistent volume needs an upload only once. The host stores it for any kind of volume.
        let is_new = |digest: &String| live.template.runtime.uploads().all(|it| it != digest);
        for volume in version
            .runtime
            .local_volumes()
            .filter(|it| it.upload.as_ref().is_some_and(is_new))
        {
            let mut scratch = volume.clone();
            (
                scratch.empty_dir,
                scratch.claim_name,
                scratch.size,
                scratch.storage_class,
            ) = (true, None, None, None);
            check.runtime.volumes.push(scratch);
        }
        if let Some(binding) =
            self.new_binding(&admission, BindingState::Probing, Some(Arc::new(check)))
        {
            self.put_new_binding(
                admission,
                epoch,
                Binding {
                    checks: Some(version),
                    ..binding
                },
            );
        }
    }

    /// Rolls back the migrations of a service that check another version than its current one.
    pub(super) fn cancel_outdated_checks(&mut self, name: &ServiceName) {
        let outdated = self.migrations.range(name.slots()).filter(|(slot, it)| {
            let check = self.slots.get(*slot).and_then(|all| all.get(&it.target));
            it.state == State::Checking && check.is_none_or(|it| !self.is_current(name, it))
        });
        for slot in Vec::from_iter(outdated.map(|(slot, _)| slot.clone())) {
            self.cancel_migration(
                &slot,
                FailureCode::UpdateUndone,
                "another version replaced it",
            );
        }
    }

    /// The node that a check or its instance should take.
    pub(crate) fn preferred_node(
        &self,
        slot: &Slot,
        epoch: u64,
        binding: &Binding,
    ) -> Option<String> {
        let migration = self.migrations.get(slot).filter(|it| it.target == epoch)?;
        let node = match &binding.checks {
            Some(_) => {
                &self
                    .live(slot)
                    .filter(|_| self.frees_room(slot, &binding.cluster))?
                    .1
                    .node
            }
            None => &migration.checked_node,
        };
        (!node.is_empty()).then(|| node.to_string())
    }

    /// The order that the version of a check would get in its place.
    fn successor_order(&self, slot: &Slot, epoch: u64, check: &Binding) -> Run {
        let binding = Binding {
            template: check.version().clone(),
            checks: None,
            ..check.clone()
        };
        let mut run = assignment::run(self, slot, epoch, &binding);
        (run.secrets, run.backup) = ([].into(), None);
        if !self.is_tied(slot, &check.cluster) {
            // It begins with new volumes, also where a user has given up the present ones.
            (run.volume_node, run.copies, run.existing_volumes) = (None, Vec::new(), Vec::new());
            let folders = run.runtime.local_volumes().filter(|it| it.create);
            run.new_folders.extend(folders.map(|it| it.name.clone()));
        }
        run
    }

    /// Turns the order of a binding into that of a check, if it is one.
    pub(crate) fn order_check(&self, slot: &Slot, epoch: u64, binding: &Binding, run: &mut Run) {
        let Some(version) = &binding.checks else {
            return;
        };
        // Kubernetes refuses some claims.
        let claims = version
            .runtime
            .local_volumes()
            .filter(|it| it.upload.is_none())
            .map(|it| MovedVolume {
                id: VolumeId::of(slot, &it.name),
                size: it.size,
                storage_class: it.storage_class.clone(),
            });
        let successor = self.successor_order(slot, epoch, binding);
        *run = Run {
            volume_node: successor.volume_node.clone(),
            mover: Some(Box::new(Mover {
                transfer: epoch,
                role: Role::Check,
                volumes: claims.collect(),
                secret: Value::default(),
                limits: TransferLimits::default(),
                uses_host: false,
                user: None,
                is_pod: false,
                group: None,
                successor: Some(Box::new(successor)),
            })),
            existing_volumes: Vec::new(),
            group: None,
            new_folders: Vec::new(),
            keeps_image_volumes: false,
            transfer: None,
            copies: Vec::new(),
            backup: None,
            ..std::mem::take(run)
        };
    }
}
