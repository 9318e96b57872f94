//! Claims: volumes of an application, and the slots that they tie to one node.
//!
//! A claim's directory is the volume of one slot, its holder, which need not exist any more. So a volume that becomes
//! a claim, and a claim whose service is renamed, stay where they are on disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    assignment::Group,
    feature::Feature,
    goal::{self, Application, runtime::Volume},
    name::{AppName, Name, ServiceName, Slot},
    placement::Reservation,
    volume::VolumeId,
};

use super::{Binding, KnowledgeBase};
use crate::{
    command::Refusal,
    eligibility::View,
    index::Touch,
    volume::{VolumeRecord, VolumeState},
};

/// A reboot empties these, so a folder that is missing there tells of no missing disk.
const VOLATILE: [&str; 3] = ["/run/", "/tmp/", "/var/run/"];

/// The directories of an application's claims.
pub(super) type Claims = BTreeMap<Name, VolumeId>;

/// The volumes without `hostPath`, each with its service's first slot.
fn directories(spec: &Application) -> impl Iterator<Item = (Slot, &Volume)> {
    spec.services.iter().flat_map(move |(name, goal)| {
        let volumes = goal
            .runtime
            .local_volumes()
            .filter(|it| it.host_path.is_none());
        volumes.map(move |it| (spec.name.service(name).slot(0), it))
    })
}

/// The volumes of a service whose directories are another slot's, or have another name.
pub(super) fn borrowed(
    name: &ServiceName,
    goal: &goal::Service,
    claims: &Claims,
) -> BTreeMap<Name, VolumeId> {
    let volumes = goal
        .runtime
        .volumes
        .iter()
        .filter(|it| it.host_path.is_none());
    let held = volumes.filter_map(|it| Some((&it.name, claims.get(it.claim_name.as_ref()?)?)));
    held.filter(|(own, held)| {
        goal.most_replicas() > 1 || **held != VolumeId::of(&name.slot(0), own)
    })
    .map(|(own, held)| (own.clone(), held.clone()))
    .collect()
}

impl KnowledgeBase {
    /// The directories of the claims in `spec`, and of earlier ones that still have data.
    pub(super) fn claims_for(&self, spec: &Application) -> Claims {
        let mut mounts = BTreeMap::<_, Vec<_>>::new();
        let mut taken = BTreeSet::new();
        for (slot, volume) in directories(spec) {
            let own = VolumeId::of(&slot, &volume.name);
            match &volume.claim_name {
                Some(claim) => mounts
                    .entry(claim)
                    .or_default()
                    .push((volume.read_only, own)),
                None => _ = taken.insert(own),
            }
        }
        let mut claims = self.claims.get(&spec.name).cloned().unwrap_or_default();
        claims.retain(|claim, held| mounts.contains_key(claim) || self.has_records(held));
        taken.extend(mounts.keys().filter_map(|it| claims.get(*it).cloned()));
        // In a project another claim is other data. Elsewhere it may be a new name for the same.
        if let Some(project) = spec.project.as_ref().and(self.projects.get(&spec.name)) {
            let own = claims
                .iter()
                .filter(|it| !project.earlier_claims.contains(it.0));
            taken.extend(own.map(|it| it.1.clone()));
        }
        for (claim, mut mounts) in mounts {
            if claims.contains_key(claim) {
                continue;
            }
            mounts.sort();
            let is_free = |it: &VolumeId| !taken.contains(it);
            let kept = self
                .volumes_of_app(&spec.name)
                .filter_map(|(slot, record)| {
                    let id = VolumeId::of(slot, &record.name);
                    let mount = mounts.iter().find(|(_, own)| *own == id);
                    // A service that was renamed before its volume had a claim.
                    let is_orphan = mounts.iter().any(|(_, own)| own.name == id.name)
                        && claim.as_str().contains(id.name.as_str())
                        && !spec.services.contains_key(&slot.service.service)
                        && !claims.values().any(|it| *it == id);
                    // Earlier imports called a claim after the volume's key, and ignored its `name`.
                    let is_renamed = spec.project.is_some()
                        && claims.iter().any(|(old, held)| {
                            let is_its_key = |own: &VolumeId| {
                                own.name == id.name && old.as_str().starts_with(own.name.as_str())
                            };
                            *held == id && mounts.iter().any(|(_, own)| is_its_key(own))
                        });
                    let is_data =
                        slot.instance == 0 && record.host_path.is_none() && record.is_kept_data();
                    (is_data && is_free(&id) && (mount.is_some() || is_orphan || is_renamed))
                        .then(|| (mount.map(|(read_only, _)| !read_only), record.bytes, id))
                });
            let first = &mounts[0].1;
            let numbered = (2..).filter_map(|number: u32| {
                let name = format!("claim-{number}").parse().ok()?;
                Some(VolumeId {
                    name,
                    ..first.clone()
                })
            });
            let new = [first.clone()].into_iter().chain(numbered).find(is_free);
            if let Some(held) = kept.max().map(|it| it.2).or(new) {
                claims.retain(|_, it| *it != held);
                taken.insert(held.clone());
                claims.insert(claim.clone(), held);
            }
        }
        claims
    }

    pub(super) fn put_claims(&mut self, app: &AppName, claims: Claims) {
        match claims.is_empty() {
            true => self.claims.remove(app),
            false => self.claims.insert(app.clone(), claims),
        };
    }

    /// Forgets the claims of a deleted application that have no data, and its project with the last.
    pub(super) fn prune_claims(&mut self, app: &AppName) {
        self.prune_project(app);
        if let Some(claims) = self
            .claims
            .get(app)
            .filter(|_| !self.applications.contains_key(app))
        {
            let mut claims = claims.clone();
            claims.retain(|_, held| self.has_records(held));
            self.put_claims(app, claims);
        }
    }

    pub fn records_of<'a>(&'a self, id: &'a VolumeId) -> impl Iterator<Item = &'a VolumeRecord> {
        let records = id.slot().map_or(&[][..], |slot| self.volumes_of(&slot));
        records
            .iter()
            .filter(|it| it.name == id.name && it.host_path.is_none() && !it.is_aside())
    }

    fn has_records(&self, id: &VolumeId) -> bool {
        self.records_of(id).next().is_some()
    }

    pub(crate) fn volumes_of_app<'a>(
        &'a self,
        app: &'a AppName,
    ) -> impl Iterator<Item = (&'a Slot, &'a VolumeRecord)> {
        let all = self.volumes.range(app.service(&Name::least()).slot(0)..);
        all.take_while(|(slot, _)| slot.service.is_of(app))
            .flat_map(|(slot, records)| records.iter().map(move |it| (slot, it)))
    }

    /// Refuses a new claim whose data is on another node than the service's other data.
    pub(super) fn check_claims(&self, spec: &Application) -> Result<(), Refusal> {
        let claims = self.claims_for(spec);
        self.check_directories(spec, &claims)?;
        for (name, goal) in spec.services.iter().filter(|_| !claims.is_empty()) {
            let service = spec.name.service(name);
            let borrowed = borrowed(&service, goal, &claims);
            let known = self.services.get(&service);
            if borrowed.is_empty() || known.is_some_and(|it| it.template.borrowed == borrowed) {
                continue;
            }
            let is_data = |it: &&VolumeRecord| it.state == VolumeState::Current && it.is_used;
            let is_own = |record: &&VolumeRecord| {
                !borrowed.contains_key(&record.name)
                    && (goal.runtime.local_volumes())
                        .any(|it| (&it.name, &it.host_path) == (&record.name, &record.host_path))
            };
            let own = self.volumes_of(&service.slot(0)).iter().filter(is_own);
            let mut data = borrowed
                .values()
                .flat_map(|it| self.records_of(it))
                .chain(own)
                .filter(is_data);
            if let Some(first) = data.next()
                && let Some(other) = data.find(|it| !self.are_on_one_host(first, it))
            {
                return Err(Refusal::Invalid {
                    path: format!("spec.services.{name}.volumes"),
                    problem: format!(
                        "needs {} on {}/{} and {} on {}/{}: bring them to one host with weft migrate, or save one with weft cp, scale its service to 0, and remove it with weft volume delete",
                        first.name,
                        first.cluster,
                        first.node,
                        other.name,
                        other.cluster,
                        other.node
                    ),
                });
            }
        }
        Ok(())
    }

    /// Refuses a claim that would hide files which a slot has written, and a volume whose directory is a claim's.
    fn check_directories(&self, spec: &Application, claims: &Claims) -> Result<(), Refusal> {
        let mounted = directories(spec).filter_map(|(_, it)| claims.get(it.claim_name.as_ref()?));
        let mounted: BTreeSet<_> = mounted.collect();
        for (first, volume) in directories(spec).take_while(|_| !claims.is_empty()) {
            let (service, name) = (&first.service, &volume.name);
            let known = self.services.get(service);
            let problem = match volume.claim_name.as_ref().and_then(|it| claims.get(it)) {
                None if mounted.contains(&VolumeId::of(&first, name)) => Some("has the name of a directory that a claim has taken over: give the volume or the service another name".to_owned()),
                Some(held) if !volume.read_only && known.is_none_or(|it| !it.template.borrowed.contains_key(name)) => {
                    let is_hidden = |it: &VolumeRecord| it.name == *name && it.state == VolumeState::Current && it.bytes > Some(0);
                    let mut slots = self.volumes.range(service.slots()).filter(|(slot, _)| !claims.values().any(|it| *it == VolumeId::of(slot, name)));
                    slots.find(|(_, records)| records.iter().any(is_hidden)).map(|(slot, _)| format!(
                        "would be the directory of {}, and hide the files that {slot} has written to its own: give it a volume of another claim, or save them with weft cp, scale the service to 0 and run weft volume delete {service}/{} --name {name}",
                        held.service, slot.instance
                    ))
                }
                _ => None,
            };
            if let Some(problem) = problem {
                let path = format!("spec.services.{}.volumes.{name}", service.service);
                return Err(Refusal::Invalid { path, problem });
            }
        }
        Ok(())
    }

    /// The agent's own nodes have one data directory.
    pub(crate) fn are_on_one_host(&self, a: &VolumeRecord, b: &VolumeRecord) -> bool {
        let is_worker = |it: &VolumeRecord| self.worker(&it.cluster, &it.node).is_some();
        a.cluster == b.cluster
            && (a.node == b.node
                || a.node.is_empty()
                || b.node.is_empty()
                || !is_worker(a) && !is_worker(b))
    }

    /// The other slots that claims tie to the slot's node.
    #[must_use]
    pub fn partners(&self, slot: &Slot) -> Vec<Slot> {
        let Some(state) = self.applications.get(&slot.service.app()) else {
            return Vec::new();
        };
        let spec = &state.spec;
        let slots = spec
            .sharing(&slot.service.service)
            .into_iter()
            .flat_map(|name| {
                (0..spec.services[name].replicas).map(|it| spec.name.service(name).slot(it))
            });
        slots.filter(|it| it != slot).collect()
    }

    /// The slot's group, for its agent.
    pub(crate) fn group(&self, slot: &Slot, binding: &Binding) -> Option<Group> {
        let mut slots = self.partners(slot);
        slots.first()?;
        slots.push(slot.clone());
        let mut group = Group {
            name: slots.iter().min()?.service.to_string(),
            ..Group::default()
        };
        if self.volume_node(slot, binding).is_some() {
            return Some(group);
        }
        let creates = self.may_create_folders(slot, binding);
        for goal in slots.iter().filter_map(|it| self.goal(&it.service)) {
            let runtime = &goal.runtime;
            group.requests = group.requests.plus(goal.requests);
            group.node_selector.extend(runtime.node_selector.clone());
            let common = &group.arch & &runtime.arch;
            if !runtime.arch.is_empty() {
                group.arch = if common.is_empty() {
                    runtime.arch.clone()
                } else {
                    common
                };
            }
            let volumes = runtime.volumes.iter().filter(|it| !(creates && it.create));
            let paths = volumes.filter_map(|it| it.host_path.as_ref());
            group
                .host_paths
                .extend(paths.chain(runtime.options().devices.values()).cloned());
        }
        Some(group)
    }

    /// True if no other host can have the slot's folders: it is tied to this one, there is no other, or all have refused.
    /// An update creates them too, since a refusal would undo it.
    fn may_create_folders(&self, slot: &Slot, binding: &Binding) -> bool {
        let has_one_host = || {
            let nodes = self.clusters.values().flat_map(|it| it.nodes.values());
            self.clusters.len() == 1 && !nodes.into_iter().any(super::Node::is_worker)
        };
        self.services
            .get(&slot.service)
            .is_some_and(|it| it.creates_folders)
            || self.volume_node(slot, binding).is_some()
            || self.updates.contains_key(&slot.service)
            || has_one_host()
    }

    /// The volumes whose `hostPath` an instance may create.
    pub(crate) fn new_folders(&self, slot: &Slot, binding: &Binding) -> Vec<Name> {
        let volumes = self
            .goal(&slot.service)
            .into_iter()
            .flat_map(|it| &it.runtime.volumes);
        let is_new = |volume: &&Volume| {
            let mut records = self.volumes_of(slot).iter();
            let path = volume.host_path.as_deref().unwrap_or_default();
            // A folder that is only read has no record.
            let was_there = match volume.creates_untied() {
                true => (self.services.get(&slot.service)).is_some_and(|it| it.versions.has_worked),
                false => {
                    records.any(|it| it.is_used && it.is_home() && it.host_path == volume.host_path)
                }
            };
            VOLATILE.iter().any(|it| path.starts_with(it)) || !was_there
        };
        let new = volumes.filter(|it| it.create).filter(is_new);
        new.filter(|_| self.may_create_folders(slot, binding))
            .map(|it| it.name.clone())
            .collect()
    }

    /// After a refusal: if no cluster is left that might have the folders, tries all again and lets them create those.
    pub(super) fn note_missing_folders(&mut self, slot: &Slot) {
        let slots = [self.partners(slot), vec![slot.clone()]].concat();
        let goals = slots.iter().filter_map(|it| self.goal(&it.service));
        let is_due = self.supports(Feature::SharedVolumes)
            && goals.flat_map(|it| &it.runtime.volumes).any(|it| it.create)
            && self
                .services
                .get(&slot.service)
                .is_some_and(|it| !it.creates_folders);
        if !is_due {
            return;
        }
        self.settle();
        let is_untried = |cluster| {
            let view = View::around(self, self.log_time_ms, slot, cluster);
            let mut reasons = view.refusals(slot, cluster, Reservation::New);
            // The records of partners that have yet to be refused.
            reasons.retain(|it| !matches!(it, crate::eligibility::Unfit::Volume(_)));
            let mut obstacles = Vec::new();
            if let Some(goal) = self.goal(&slot.service) {
                view.constraints(&slot.service, goal, cluster, &mut obstacles);
            }
            // A host that is away may have them.
            let is_away = self.is_lost(cluster)
                || self.clusters[cluster]
                    .nodes
                    .values()
                    .any(|it| it.is_worker() && !it.report.ready);
            reasons.is_empty() || is_away && obstacles.is_empty()
        };
        if self.clusters.keys().any(is_untried) {
            return;
        }
        for slot in slots {
            if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
                service.creates_folders = true;
                service.refused_by.clear();
            }
            self.touch_service(&slot.service, Touch::Bindings);
        }
    }

    /// True if a slot that never started must follow a partner which its cluster has refused.
    #[must_use]
    pub fn has_refused_partner(&self, slot: &Slot, cluster: &Name, now_ms: u64) -> bool {
        let is_refused = |it: &Slot| {
            let refused = self
                .services
                .get(&it.service)
                .and_then(|it| it.refused_by.get(cluster));
            refused.is_some_and(|it| it.counts(now_ms))
        };
        self.partners(slot).iter().any(is_refused) && !self.is_tied(slot, cluster)
    }
}
