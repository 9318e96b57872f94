//! Checks a request for a transfer, and chooses its target.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    goal::{Bytes, Requests},
    host::NodePath,
    mover::{MovedVolume, MoverStatus},
    name::{Atom, Name, Slot},
    placement::{Load, Reservation},
    text::listed,
};

use crate::{
    base::{KnowledgeBase, MoveCause, MoveRecord, Node, Template},
    command::{Applied, Outcome, Reason, Refusal},
    eligibility::{Unfit, View},
    index::ObjectKey,
    migration::{Migration, State},
    transfer::{Host, MOVERS_PREFIX, Stage, StartTransfer, Transfer},
    volume::{Mounted, VolumeState},
};

/// Each keeps one of its source cluster's 64 calls open.
const MAX_TRANSFERS: usize = 32;

impl KnowledgeBase {
    /// The planner sees no nodes. The refusal of its request therefore enters the history, which makes it back off.
    pub(in crate::base) fn start_transfer(&mut self, request: &StartTransfer) -> Outcome {
        let slot = &request.slot;
        let Some(from) = request
            .rationale
            .as_ref()
            .and(self.data_of(slot))
            .map(|it| it.cluster.clone())
        else {
            return self.begin_transfer(request);
        };
        if self.migrating(slot).is_some()
            || !self.moves_data(slot)
            || request.cluster.as_ref() == Some(&from)
        {
            return Ok(Applied::Unchanged);
        }
        if let Err(refusal) = self.begin_transfer(request) {
            self.record_move(MoveRecord {
                at_ms: self.log_time_ms,
                slot: slot.clone(),
                from,
                to: request.cluster.clone(),
                cause: MoveCause::Goal,
                gain: None,
                failure: Some(refusal.to_string()),
            });
        }
        Ok(Applied::Changed)
    }

    /// True if the slot, and all that share volumes with it, have `move: auto` and are neither pinned nor placed by hand.
    #[must_use]
    pub fn moves_data(&self, slot: &Slot) -> bool {
        let is_free = |slot: &Slot| {
            self.goal(&slot.service).is_some_and(|it| {
                it.moves_data && !it.pinned && !it.runtime.options().are_exclusive()
            }) && self
                .services
                .get(&slot.service)
                .is_some_and(|it| !it.by_hand.contains(&slot.instance))
        };
        is_free(slot) && self.transfer_members(slot).keys().all(is_free)
    }

    /// The space of the volumes that would move with the slot; `None` if one is a `hostPath` or is not measured.
    #[must_use]
    pub fn data_bytes(&self, slot: &Slot) -> Option<u64> {
        self.group_volumes(slot)
            .iter()
            .try_fold(0, |sum: u64, volume| {
                Some(
                    sum.saturating_add(
                        self.volumes_of(&volume.holder)
                            .iter()
                            .find(|it| it.is_of(volume) && it.is_home())?
                            .bytes?,
                    ),
                )
            })
    }

    fn begin_transfer(&mut self, request: &StartTransfer) -> Outcome {
        self.settle();
        let (slot, number) = (&request.slot, self.next_epoch);
        self.wanted(
            slot,
            self.applications
                .get(&slot.service.app())
                .map_or(0, |it| it.generation),
        )?;
        self.check_incomplete(slot)?;
        let mut transfer =
            self.draft_transfer(request, number)
                .map_err(|problem| Refusal::WrongEvent {
                    slot: slot.clone(),
                    problem,
                })?;
        transfer.to = self.choose_target(&transfer)?;
        self.start_movers(&transfer)?;
        for slot in transfer.slots.keys() {
            let migration = Migration {
                source: self.live(slot).map_or(0, |(epoch, _)| epoch),
                target: self.take_epoch(),
                from: transfer.from.cluster.clone(),
                to: transfer.to.cluster.clone(),
                reason: request
                    .rationale
                    .as_ref()
                    .map_or(Reason::User, |_| Reason::Goal),
                state: State::Copying,
                since_ms: self.log_time_ms,
                state_since_ms: self.log_time_ms,
                failure: String::new(),
                progress: String::new(),
            };
            if let Some(service) = self.services.get_mut(&slot.service) {
                Arc::make_mut(service).decisions.remove(&slot.instance);
            }
            self.migrations.insert(slot.clone(), migration);
            self.mark(ObjectKey::Migration(slot.clone()));
        }
        self.transfers.insert(number, Arc::new(transfer));
        Ok(Applied::Changed)
    }

    /// The slot and those that share volumes with it, except jobs that have completed.
    #[must_use]
    pub fn transfer_members(&self, slot: &Slot) -> BTreeMap<Slot, Arc<Template>> {
        let slots = self
            .partners(slot)
            .into_iter()
            .chain([slot.clone()])
            .filter(|it| self.completion(it).is_none());
        slots
            .filter_map(|it| Some((it.clone(), self.services.get(&it.service)?.template.clone())))
            .collect()
    }

    /// The local volumes of the slot and of those that share one with it, each once.
    pub(crate) fn group_volumes(&self, slot: &Slot) -> Vec<Mounted> {
        let slots = self.partners(slot).into_iter().chain([slot.clone()]);
        let volumes = slots
            .flat_map(|it| self.wanted_volumes(&it))
            .map(|it| (it.id(), it));
        BTreeMap::from_iter(volumes).into_values().collect()
    }

    /// The volumes that exist, or the reason why they cannot be copied from `from`.
    pub(super) fn moved_volumes(
        &self,
        slot: &Slot,
        from: &Host,
    ) -> Result<Vec<MovedVolume>, String> {
        let mut volumes = Vec::new();
        for volume in self.group_volumes(slot) {
            match self
                .volumes_of(&volume.holder)
                .iter()
                .find(|it| it.is_of(&volume) && it.is_home())
            {
                Some(it) if it.state == VolumeState::Released => {
                    return Err(format!(
                        "its volume {} is abandoned: undrain {from} first",
                        it.name
                    ));
                }
                Some(it) if !it.is_used && it.bytes.is_none() => {}
                Some(it) if !self.is_on(it, from) => {
                    return Err(format!(
                        "its volume {} is not on {from}: see weft get volumes -o wide",
                        it.name
                    ));
                }
                Some(_) => volumes.push(self.moved_volume(&volume)),
                None => {}
            }
        }
        Ok(volumes)
    }

    fn moved_volume(&self, volume: &Mounted) -> MovedVolume {
        let declared = self
            .goal(&volume.holder.service)
            .and_then(|it| it.runtime.volumes.iter().find(|it| it.name == volume.name));
        MovedVolume {
            id: volume.id(),
            size: declared.and_then(|it| it.size),
            storage_class: declared.and_then(|it| it.storage_class.clone()),
        }
    }

    /// The transfer without its target.
    fn draft_transfer(&self, request: &StartTransfer, number: u64) -> Result<Transfer, String> {
        const NO_DATA: &str = "has no volume yet: wait until it has started, or see weft explain";
        let (slot, is_restore) = (&request.slot, request.snapshot.is_some());
        let (slots, all) = (self.transfer_members(slot), self.group_volumes(slot));
        if let Some((name, path)) = all
            .iter()
            .find_map(|it| Some((&it.name, it.host_path.as_ref()?)))
        {
            return Err(format!(
                "its volume {name} is the host's {path}, which Weft does not copy: copy it yourself, and then move with --abandon-data"
            ));
        }
        for (slot, template) in &slots {
            if self.migrating(slot).is_some()
                || self.moves.contains_key(slot)
                || self
                    .transfers
                    .values()
                    .any(|it| it.stage == Stage::RolledBack && it.slots.contains_key(slot))
            {
                return Err(format!(
                    "an earlier move of {slot} has not ended: see weft get migrations"
                ));
            }
            if !is_restore
                && (!template.runtime.restart.is_always()
                    || self
                        .live(slot)
                        .is_some_and(|(_, it)| it.template != *template))
            {
                return Err(format!(
                    "{slot} is being updated, or is a job that has not completed: wait for that"
                ));
            }
        }
        let data = self.data_of(slot).ok_or(NO_DATA)?;
        let from = Host {
            cluster: data.cluster.clone(),
            node: data.node.clone(),
        };
        let volumes = if is_restore {
            let backup = self
                .backup_order(slot)
                .ok_or("has no backup in its goal file: add the one that made the backups")?;
            backup.secret.ok_or_else(|| {
                format!(
                    "backup.secret is not set: weft secret set {}/{}",
                    slot.service.namespace, backup.policy.secret
                )
            })?;
            all.iter().map(|it| self.moved_volume(it)).collect()
        } else {
            let mut nodes = self
                .clusters
                .get(&from.cluster)
                .into_iter()
                .flat_map(|it| &it.nodes);
            if !nodes.any(|(name, it)| {
                it.report.ready
                    && it.report.host.knows_options
                    && (*name == from.node || self.is_kubernetes(&from.cluster))
            }) {
                return Err(format!(
                    "its volume {} is on {from}, which is not ready or is older than 0.3.0: weft volume restore starts it from a backup, and --abandon-data without its data",
                    data.name
                ));
            }
            self.moved_volumes(slot, &from)?
        };
        volumes.first().ok_or(NO_DATA)?;
        if self
            .transfers
            .values()
            .filter(|it| it.stage < Stage::Committed)
            .count()
            >= MAX_TRANSFERS
        {
            return Err(format!(
                "{MAX_TRANSFERS} moves with data are under way: wait for one to end"
            ));
        }
        let name = format!("{}/{MOVERS_PREFIX}{number}", slot.service.namespace);
        let movers = name
            .parse()
            .ok()
            .filter(|it| !self.applications.contains_key(it))
            .ok_or_else(|| format!("its movers need the name {name}: rename that application"))?;
        let now_ms = self.log_time_ms;
        Ok(Transfer {
            request: request.clone(),
            movers,
            slots,
            volumes,
            to: from.clone(),
            from,
            stage: Stage::Copying,
            stage_since_ms: now_ms,
            status: MoverStatus::default(),
            heard_ms: now_ms,
        })
    }

    fn choose_target(&self, transfer: &Transfer) -> Result<Host, Refusal> {
        let (request, own) = (&transfer.request, &transfer.from.cluster);
        let cluster = request.cluster.as_ref().unwrap_or(own);
        // A claim needs a user's word: it may cost money, and only its cluster knows whether it can be had.
        let mut others = self
            .clusters
            .keys()
            .filter(|it| request.cluster.is_none() && !self.is_kubernetes(it));
        self.target_in(transfer, cluster).or_else(|refusal| {
            others
                .find_map(|it| self.target_in(transfer, it).ok())
                .ok_or(refusal)
        })
    }

    fn target_in(&self, transfer: &Transfer, name: &Name) -> Result<Host, Refusal> {
        let cluster = self
            .clusters
            .get(name)
            .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
        let refuse = |slot: &Slot, reasons: Vec<String>| {
            Err(Refusal::Ineligible {
                slot: slot.clone(),
                cluster: name.clone(),
                reasons: reasons.into(),
            })
        };
        let (slot, wanted, from) = (
            &transfer.request.slot,
            transfer.request.node.as_ref(),
            &transfer.from.cluster,
        );
        if let Some(node) = wanted.filter(|it| !cluster.nodes.contains_key(*it)) {
            return Err(Refusal::UnknownNode(NodePath {
                cluster: name.clone(),
                node: node.clone(),
            }));
        }
        for slot in transfer.slots.keys() {
            let held = if name == from {
                Reservation::Already
            } else {
                Reservation::New
            };
            let mut reasons =
                View::around(self, self.log_time_ms, slot, name).refusals(slot, name, held);
            let moves_along = |service: &Name| {
                transfer
                    .slots
                    .keys()
                    .any(|it| it.service.service == *service)
            };
            reasons.retain(|it| match it {
                Unfit::Latency { from, to, .. } | Unfit::Unmeasured { from, to, .. } => {
                    from == to || !moves_along(from) || !moves_along(to)
                }
                other => !matches!(other, Unfit::Volume(_) | Unfit::Budget { .. }),
            });
            if !reasons.is_empty() {
                return refuse(slot, reasons.iter().map(ToString::to_string).collect());
            }
        }
        if !transfer.is_restore() && self.paths.is_broken(from, name) {
            return refuse(
                slot,
                vec![format!("path: {from} does not reach it: see weft diagnose")],
            );
        }
        let is_kubernetes = self.is_kubernetes(name);
        if is_kubernetes && (wanted.is_some() || transfer.is_restore()) {
            return refuse(slot, vec!["Kubernetes chooses the node itself, and restores no backup: name the cluster alone, or a plain host".to_owned()]);
        }
        let (mut fit, mut objections) = (Vec::new(), Vec::new());
        for (node_name, node) in cluster
            .nodes
            .iter()
            .filter(|(it, _)| wanted.is_none_or(|wanted| wanted == *it))
        {
            let host = Host {
                cluster: name.clone(),
                node: node_name.clone(),
            };
            let has_copy = self
                .records_of(&transfer.volumes[0].id)
                .any(|it| self.is_on(it, &host));
            match self
                .copy_objection(transfer, &host)
                .or_else(|| self.node_objection(transfer, &host, node))
            {
                Some(objection) => objections.push(format!("node {node_name} {objection}")),
                None => fit.push(((has_copy, node.report.host.free_disk), host)),
            }
        }
        match fit.into_iter().rev().max_by_key(|it| it.0) {
            Some((_, host)) if is_kubernetes => Ok(Host {
                node: Atom::default(),
                ..host
            }),
            Some((_, host)) => Ok(host),
            None => refuse(slot, vec![listed(objections.iter().map(String::as_str))]),
        }
    }

    /// A commit replaces no copy but the one that an earlier transfer has left on a host. A restore sets the others aside.
    fn copy_objection(&self, transfer: &Transfer, host: &Host) -> Option<String> {
        let records = transfer
            .volumes
            .iter()
            .flat_map(|it| self.records_of(&it.id));
        records
            .filter(|it| self.is_on(it, host))
            .find_map(|it| match it.state {
                VolumeState::Deleting => Some(format!(
                    "is deleting a copy of volume {}: wait for that",
                    it.name
                )),
                _ if transfer.is_restore() || self.is_moved(it) && !self.is_kubernetes(&host.cluster) => None,
                _ if it.is_home() => Some(format!("has volume {} already", it.name)),
                _ => (it.bytes != Some(0)).then(|| {
                    format!(
                        "has another copy of volume {}: if that is the old one, remove it with weft volume delete",
                        it.name
                    )
                }),
            })
    }

    fn node_objection(&self, transfer: &Transfer, host: &Host, node: &Node) -> Option<String> {
        let facts = &node.report.host;
        let view = View::around(
            self,
            self.log_time_ms,
            &transfer.request.slot,
            &host.cluster,
        );
        let mut others = self.bindings_on(&NodePath {
            cluster: host.cluster.clone(),
            node: host.node.clone(),
        });
        others.retain(|(slot, _, it)| !it.has_ended() && !transfer.slots.contains_key(slot));
        let templates = others
            .iter()
            .map(|it| &it.2.template)
            .chain(transfer.slots.values());
        let requests = templates.fold(Requests::default(), |sum, it| sum.plus(it.requests));
        let arriving = self
            .transfers
            .values()
            .filter(|it| it.stage <= Stage::Committed && it.to == *host)
            .flat_map(|it| it.slots.keys());
        let mut neighbours = others.iter().map(|it| it.0).chain(arriving);
        let has_sibling = neighbours.any(|other| {
            transfer
                .slots
                .iter()
                .any(|(slot, it)| it.one_per_node && slot.service == other.service)
        });
        // The receiver checks the space that the files take.
        let new = transfer
            .volumes
            .iter()
            .filter(|volume| !self.records_of(&volume.id).any(|it| self.is_on(it, host)));
        let size = new
            .filter_map(|it| it.size)
            .fold(0, |sum: u64, it| sum.saturating_add(it.get()));
        let objections = [
            (!node.report.ready, "is not ready"),
            (!facts.knows_options, "is older than 0.3.0"),
            (
                self.node_drain(&host.cluster, &host.node).is_some(),
                "is drained",
            ),
            (facts.pressure.is_some(), "is short of disk or memory"),
            (
                transfer
                    .slots
                    .keys()
                    .filter_map(|it| view.node_needs(&it.service))
                    .any(|it| !it.admits(facts)),
                "lacks the architecture, labels or container runtime",
            ),
            (
                !node.report.capacity().covers(Load::of(&requests)),
                "has no room for its requests",
            ),
            (has_sibling, "has another replica (spread: node)"),
        ];
        objections
            .into_iter()
            .find(|it| it.0)
            .map(|it| it.1.to_owned())
            .or_else(|| {
                let free = facts.free_disk.filter(|free| *free < size)?;
                Some(format!(
                    "has {} of disk free, and volumes[].size asks for {}",
                    Bytes::new(free).rounded(),
                    Bytes::new(size)
                ))
            })
    }

    /// A constraint, such as `residency`, that rules the target out by now.
    pub(super) fn broken_constraint(&self, transfer: &Transfer) -> Option<String> {
        let (slot, to) = (&transfer.request.slot, &transfer.to.cluster);
        let (view, mut reasons) = (View::around(self, self.log_time_ms, slot, to), Vec::new());
        for goal in transfer
            .slots
            .keys()
            .filter_map(|it| self.goal(&it.service))
        {
            view.constraints(goal, to, &mut reasons);
        }
        // A round trip may be unknown for a while.
        reasons
            .into_iter()
            .find(|it| !matches!(it, Unfit::Ingress { .. }))
            .map(|it| format!("{to} no longer fits: {it}"))
    }
}
