//! The place of a slot's data, and the slots that share it.
//!
//! Volumes that no instance mounts now go along when a slot moves, since a rollback or a returning service would otherwise
//! find them on another host than the rest.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    feature::Feature,
    goal::runtime::Volume,
    mover::is_reserved,
    name::{Atom, Name, ServiceName, Slot},
    placement::CONTAINER_DATA,
    volume::VolumeId,
};

use super::copies;
use crate::{
    base::KnowledgeBase,
    bindings::{Binding, migration::Reason},
    clusters::Clusters,
    template::Template,
    volumes::{Host, Mounted, Objection, Stage, VolumeRecord, VolumeState, Volumes},
};

/// The agent's own nodes have one data directory.
pub(crate) fn are_on_one_host(clusters: &Clusters, a: &VolumeRecord, b: &VolumeRecord) -> bool {
    let is_worker = |it: &VolumeRecord| clusters.worker(&it.cluster, &it.node).is_some();
    a.cluster == b.cluster
        && (a.node == b.node
            || a.node.is_empty()
            || b.node.is_empty()
            || !is_worker(a) && !is_worker(b))
}

/// True if a slot that never started must follow a partner which its cluster has refused.
#[must_use]
pub fn has_refused_partner(kb: &KnowledgeBase, slot: &Slot, cluster: &Name, now_ms: u64) -> bool {
    let is_refused = |it: &Slot| {
        let refused = kb
            .applications
            .service(&it.service)
            .and_then(|it| it.refused_by.get(cluster));
        refused.is_some_and(|it| it.counts(now_ms))
    };
    kb.applications.partners(slot).iter().any(is_refused) && !is_tied(kb, slot, cluster)
}

/// The space of the volumes that would move with the slot; `None` if one is a `hostPath` or is not measured.
#[must_use]
pub fn data_bytes(kb: &KnowledgeBase, slot: &Slot) -> Option<u64> {
    let unmounted = unmounted_volumes(kb, slot);
    let unmounted = unmounted
        .iter()
        .filter_map(|it| kb.volumes.data_copy(it)?.bytes);
    let unmounted = unmounted.fold(0, u64::saturating_add);
    group_volumes(kb, slot)
        .iter()
        .try_fold(unmounted, |sum: u64, volume| {
            Some(
                sum.saturating_add(
                    kb.volumes
                        .volumes_of(&volume.holder)
                        .iter()
                        .find(|it| it.is_of(volume) && it.is_home())?
                        .bytes?,
                ),
            )
        })
}

/// The local volumes of the slot and of those that share one with it, each once.
pub(crate) fn group_volumes(kb: &KnowledgeBase, slot: &Slot) -> Vec<Mounted> {
    let slots = kb
        .applications
        .partners(slot)
        .into_iter()
        .chain([slot.clone()]);
    let volumes = slots
        .flat_map(|it| wanted_volumes(kb, &it))
        .map(|it| (it.id(), it));
    BTreeMap::from_iter(volumes).into_values().collect()
}

/// True for the old copy of a volume that has moved. It is deleted after a day.
#[must_use]
pub fn is_moved(kb: &KnowledgeBase, record: &VolumeRecord) -> bool {
    let transfer = record
        .transfer
        .and_then(|it| kb.volumes.transfers().get(&it));
    record.state == VolumeState::Abandoned
        && !record.is_aside()
        && transfer.is_some_and(|it| {
            matches!(it.stage, Stage::Committed | Stage::Done)
                && !it.is_restore()
                && is_on(kb, record, &it.from)
        })
}

/// An agent's own nodes share their volumes, and so do those of a Kubernetes cluster.
pub(crate) fn is_on(kb: &KnowledgeBase, record: &VolumeRecord, host: &Host) -> bool {
    let is_shared = |node: &Atom| {
        kb.clusters.is_kubernetes(&kb.meta, &host.cluster)
            || node.is_empty()
            || kb
                .clusters
                .get(&host.cluster)
                .and_then(|it| it.nodes.get(node))
                .is_some_and(|it| !it.is_worker())
    };
    record.cluster == host.cluster
        && (record.node == host.node || is_shared(&record.node) && is_shared(&host.node))
}

/// The volumes of `template` whose data is on one host. A writable `hostPath` without `shared` is among them, except beside
/// a backup: its own volume ties that slot, which must be able to restore on another host.
pub(crate) fn local_volumes<'a>(
    kb: &'a KnowledgeBase,
    service: &ServiceName,
    template: &'a Template,
) -> impl Iterator<Item = &'a Volume> + use<'a> {
    let goal = kb.applications.goal(service);
    let goal = goal.filter(|it| {
        kb.meta.supports(Feature::SafeData)
            && (it.backup.is_none() || it.moves_data)
            && it.runtime.volumes.iter().any(|it| it.host_path.is_some())
            && !is_reserved(service)
    });
    // A template does not tell `shared: true` from its absence.
    let is_unshared = move |volume: &Volume| {
        let mut stated = goal.into_iter().flat_map(|it| &it.runtime.volumes);
        stated.any(|it| it.host_path == volume.host_path && it.shared != Some(true))
    };
    let volumes = template.runtime.volumes.iter();
    volumes.filter(move |it| it.is_local() || it.is_sharing_unstated() && is_unshared(it))
}

/// True if a `hostPath` ties the service's next instances to their hosts.
#[must_use]
pub fn has_own_host_path(kb: &KnowledgeBase, name: &ServiceName) -> bool {
    let service = kb.applications.service(name);
    service.is_some_and(|it| local_volumes(kb, name, &it.template).any(|it| it.host_path.is_some()))
}

/// The local volumes that an instance of `template` mounts in the slot.
pub(crate) fn mounted(kb: &KnowledgeBase, slot: &Slot, template: &Template) -> Vec<Mounted> {
    let declared = local_volumes(kb, &slot.service, template);
    let of_image = image_volumes(kb, slot).next().map(|it| Mounted {
        is_of_image: true,
        ..Mounted::held(slot, &it.name)
    });
    declared
        .map(|it| Mounted::of(slot, template, it))
        .chain(of_image)
        .collect()
}

/// Those of the slot's next instance.
pub(crate) fn wanted_volumes(kb: &KnowledgeBase, slot: &Slot) -> Vec<Mounted> {
    let service = kb.applications.service(&slot.service);
    service.map_or_else(Vec::new, |it| mounted(kb, slot, &it.template))
}

fn image_volumes<'a>(
    kb: &'a KnowledgeBase,
    slot: &'a Slot,
) -> impl Iterator<Item = &'a VolumeRecord> {
    kb.volumes.volumes_of(slot).iter().filter(|it| {
        it.is_of_image()
            && kb
                .applications
                .goal(&slot.service)
                .is_some_and(|it| it.keeps_image_volumes)
    })
}

/// True if the slot has data in the `VOLUME`s of its image.
#[must_use]
pub fn has_image_volumes(kb: &KnowledgeBase, slot: &Slot) -> bool {
    image_volumes(kb, slot).any(VolumeRecord::is_home)
}

/// True if the binding has written data that is in no volume of its slot.
#[must_use]
pub fn has_container_data(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    binding.has_data == Some(true) && !has_image_volumes(kb, slot)
}

/// The reason why data forbids a move from `source` for this reason. An instance that does not serve must be replaced anyway.
#[must_use]
pub fn data_at_stake(
    kb: &KnowledgeBase,
    (slot, source): (&Slot, u64),
    reason: Reason,
) -> Option<&'static str> {
    let source = kb.bindings.binding(slot, source)?;
    (has_container_data(kb, slot, source) && reason.is_optional() && kb.clusters.is_ready(source))
        .then_some(CONTAINER_DATA)
}

/// The copies of these volumes, in the order of their records.
fn copies<'a>(all_volumes: &'a Volumes, volumes: &[Mounted]) -> Vec<&'a VolumeRecord> {
    let holders: BTreeSet<&Slot> = volumes.iter().map(|it| &it.holder).collect();
    let records = holders.into_iter().flat_map(|holder| {
        let records = all_volumes.volumes_of(holder).iter();
        records.filter(move |record| {
            volumes
                .iter()
                .any(|it| it.holder == *holder && record.is_of(it))
        })
    });
    records.collect()
}

/// The data that the slot's next instance must run beside and that no user has abandoned: its own, then its partners'.
fn current_data<'a>(
    kb: &'a KnowledgeBase,
    slot: &Slot,
) -> impl Iterator<Item = &'a VolumeRecord> + use<'a> {
    let (own, slot) = (copies(&kb.volumes, &wanted_volumes(kb, slot)), slot.clone());
    let partners = std::iter::once(slot).flat_map(|it| kb.applications.partners(&it));
    let theirs = partners.flat_map(|it| copies(&kb.volumes, &wanted_volumes(kb, &it)));
    own.into_iter()
        .chain(theirs)
        .filter(|it| it.state == VolumeState::Current)
}

/// The reason why the slot's next instance must not start in `cluster`, if its volumes give one.
#[must_use]
pub fn volume_objection(kb: &KnowledgeBase, slot: &Slot, cluster: &Name) -> Option<Objection> {
    let volumes = wanted_volumes(kb, slot);
    volumes.first()?;
    let own = copies::conflict(kb, slot, &volumes).or_else(|| {
        let mut volumes = volumes.iter();
        volumes.find_map(|it| objection(kb.volumes.volumes_of(&it.holder), it, cluster))
    });
    own.or_else(|| {
        let data = data_of(kb, slot).filter(|it| it.cluster != *cluster)?;
        Some(Objection::Elsewhere {
            volume: data.name.clone(),
            cluster: data.cluster.clone(),
        })
    })
}

/// The volumes without `hostPath` that an instance must find in its cluster.
pub(crate) fn existing_volumes(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> Vec<Name> {
    let mut volumes = mounted(kb, slot, &binding.template);
    volumes.retain(|volume| {
        let mut records = kb.volumes.volumes_of(&volume.holder).iter();
        volume.host_path.is_none()
            && records.any(|it| it.is_of(volume) && it.is_seen_by(binding) && it.is_used)
    });
    volumes.into_iter().map(|it| it.own_name).collect()
}

/// The node on which a binding finds the slot's data, or else its partners'.
pub fn volume_node(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> Option<String> {
    let is_located =
        |it: &&VolumeRecord| it.is_home() && !it.node.is_empty() && it.is_seen_by(binding);
    let own = copies(&kb.volumes, &mounted(kb, slot, &binding.template));
    let own = own
        .into_iter()
        .filter(is_located)
        .min_by_key(|it| !it.is_used);
    let shared = || {
        kb.applications
            .partners(slot)
            .first()
            .and_then(|_| current_data(kb, slot).find(is_located))
    };
    own.or_else(shared).map(|it| it.node.to_string())
}

/// The last transfer that has left the slot's data where it is.
pub(crate) fn last_transfer(kb: &KnowledgeBase, slot: &Slot) -> Option<u64> {
    copies(&kb.volumes, &wanted_volumes(kb, slot))
        .iter()
        .filter(|it| it.is_home())
        .filter_map(|it| it.transfer)
        .max()
}

/// Like [`data_of`], but one whose node is known.
fn located_data<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Option<&'a VolumeRecord> {
    current_data(kb, slot).find(|it| !it.node.is_empty())
}

/// True if the slot's data keeps it on a drained node of `cluster`.
#[must_use]
pub fn is_tied_to_drained_node(kb: &KnowledgeBase, slot: &Slot, cluster: &Name) -> bool {
    let has_drains = kb
        .clusters
        .get(cluster)
        .is_some_and(|it| !it.drained_nodes.is_empty());
    let data = has_drains.then(|| located_data(kb, slot)).flatten();
    data.is_some_and(|it| {
        it.cluster == *cluster && kb.clusters.node_drain(cluster, &it.node).is_some()
    })
}

/// True if the slot's data is on a worker that is not ready.
#[must_use]
pub fn is_data_away(kb: &KnowledgeBase, slot: &Slot) -> bool {
    let worker = located_data(kb, slot).and_then(|it| kb.clusters.worker(&it.cluster, &it.node));
    worker.is_some_and(|it| !it.report.ready)
}

/// The reason why the slot's data keeps it on a node that is away or drained, with the way out.
#[must_use]
pub fn node_data_wait(kb: &KnowledgeBase, slot: &Slot) -> Option<String> {
    let record @ VolumeRecord {
        name,
        cluster,
        node,
        ..
    } = located_data(kb, slot)?;
    let (state, which) = if is_data_away(kb, slot) {
        ("waits for", "not ready")
    } else {
        kb.clusters
            .node_drain(cluster, node)
            .map(|_| ("stays with", "drained"))?
    };
    Some(format!(
        "it {state} its volume {name} on node {cluster}/{node}, which is {which}; {}weft node drain {cluster}/{node} --abandon-data starts it without",
        way_with_data(kb, record)
    ))
}

/// The advice that goes before `--abandon-data`; empty if nothing saves the data.
fn way_with_data(kb: &KnowledgeBase, record: &VolumeRecord) -> &'static str {
    if copies::is_reachable(&kb.clusters, record)
        && !record.is_gone()
        && record.host_path.is_none()
        && kb.meta.supports(Feature::Transfers)
    {
        "weft migrate moves it with its data, and "
    } else if record
        .backup
        .as_ref()
        .is_some_and(|it| it.taken_s.is_some())
    {
        "weft volume restore starts it with its backup, and "
    } else {
        ""
    }
}

/// A volume that the slot's next instance needs and that no user has abandoned.
#[must_use]
pub fn data_of<'a>(kb: &'a KnowledgeBase, slot: &Slot) -> Option<&'a VolumeRecord> {
    current_data(kb, slot).next()
}

/// The reason why the slot's data keeps it from failing over or from leaving a drained cluster, with the way out.
#[must_use]
pub fn data_wait(kb: &KnowledgeBase, slot: &Slot) -> Option<String> {
    let record @ VolumeRecord { name, cluster, .. } = data_of(kb, slot)?;
    let is_unbound = kb.bindings.live(slot).is_none() && kb.bindings.migrating(slot).is_none();
    let (state, which) = match kb.clusters.get(cluster) {
        None => ("waits for", ", which has left the mesh"),
        // A member cannot start elsewhere, with its data or without.
        Some(_)
            if kb.clusters.is_lost(cluster) && kb.applications.site_of(&slot.service).is_some() =>
        {
            return None;
        }
        Some(_) if kb.clusters.is_lost(cluster) => ("waits for", ", which is lost"),
        Some(it) if it.drained_since_ms.is_some() => ("stays with", ", which is drained"),
        Some(_) => match node_data_wait(kb, slot) {
            None if is_unbound => match copies::data_problem(kb, slot) {
                None => ("waits to start beside", ""),
                problem => return problem,
            },
            wait => return wait,
        },
    };
    let (service, instance) = (&slot.service, slot.instance);
    Some(format!(
        "it {state} its volume {name} in cluster {cluster}{which}; {}weft migrate {service}/{instance} --to CLUSTER --abandon-data starts it without",
        way_with_data(kb, record)
    ))
}

/// A warning if the service's running update mounts other storage where the version that worked had its data.
pub fn storage_change(kb: &KnowledgeBase, name: &ServiceName) -> Option<String> {
    let mut data = current_data(kb, &name.slot(0)).filter(|it| it.is_used);
    if let Some(own) = data.next()
        && let Some(other) = data.find(|it| !are_on_one_host(&kb.clusters, own, it))
        && !kb.applications.partners(&name.slot(0)).is_empty()
    {
        if own.name != other.name {
            return Some(format!(
                "spec.services.{}.volumes: its claims tie it to one host, but {} is on {}/{} and {} on {}/{}: bring them together with weft migrate",
                name.service,
                own.name,
                own.cluster,
                own.node,
                other.name,
                other.cluster,
                other.node
            ));
        }
        return Some(format!(
            "spec.services.{}.volumes.{}: is not shared, because its data is on {}/{} and that of a service with the same claim on {}/{}: copy it there, scale {name} to 0, run weft volume delete {name}/0, and scale it back",
            name.service, own.name, own.cluster, own.node, other.cluster, other.node
        ));
    }
    let (update, service) = (
        kb.applications.updates().get(name)?,
        kb.applications.service(name)?,
    );
    let before = &service.versions.get(update.fallback)?.template;
    let old = &before.runtime.volumes;
    let directory = |template: &Template, volume: &Volume| {
        let Mounted { holder, name, .. } = Mounted::of(&name.slot(0), template, volume);
        (holder, name)
    };
    let is_replaced_by = |old: &Volume, new: &Volume| {
        let is_same = old.host_path == new.host_path
            && (old.host_path.is_some()
                || directory(before, old) == directory(&service.template, new));
        old.mount_path == new.mount_path
            && !old.read_only
            && !old.empty_dir
            && (!is_same || new.empty_dir)
    };
    let mut new = service.template.runtime.volumes.iter();
    let new = new.find(|new| old.iter().any(|old| is_replaced_by(old, new)))?;
    Some(format!(
        "spec.services.{}.volumes.{}: {} is another directory than before, and the data is not copied: weft rollback {name} goes back",
        name.service, new.name, new.mount_path
    ))
}

/// Whether the slot's data keeps it in `cluster`.
#[must_use]
pub fn is_tied(kb: &KnowledgeBase, slot: &Slot, cluster: &Name) -> bool {
    data_of(kb, slot).is_some_and(|it| it.cluster == *cluster)
}

/// Whether an instance has the copy mounted, or a slot of a goal will.
#[must_use]
pub fn is_volume_in_use(kb: &KnowledgeBase, slot: &Slot, record: &VolumeRecord) -> bool {
    let is_it = |it: &Mounted| it.holder == *slot && record.is_of(it);
    let app = slot.service.app();
    // Any slot of the application may have borrowed it.
    let claims = kb
        .volumes
        .claims()
        .get(&app)
        .into_iter()
        .flat_map(|it| it.values());
    let is_claim = claims
        .into_iter()
        .any(|it| *it == VolumeId::of(slot, &record.name));
    let first = app.service(&Name::least()).slot(0);
    let bound = kb.bindings.range(first..).map(|(it, _)| it.clone());
    let bound = bound.take_while(|it| is_claim && it.service.is_of(&app));
    let wanted = kb
        .applications
        .siblings(&slot.service)
        .take_while(|_| is_claim)
        .map(|it| it.slot(0));
    [slot.clone()]
        .into_iter()
        .chain(bound)
        .chain(wanted)
        .any(|user| {
            let is_wanted = kb.applications.is_wanted(&user);
            let mut bindings = kb
                .bindings
                .get(&user)
                .into_iter()
                .flat_map(|it| it.values());
            is_wanted && record.is_home() && wanted_volumes(kb, &user).iter().any(is_it)
                || bindings.any(|it| {
                    record.is_seen_by(it) && mounted(kb, &user, &it.template).iter().any(is_it)
                })
        })
}

/// The volumes that the agent of `cluster` must delete on one node only, by node. Another node has a copy that stays.
#[must_use]
pub fn copies_to_delete(kb: &KnowledgeBase, cluster: &Name) -> BTreeMap<String, Vec<VolumeId>> {
    let mut copies = BTreeMap::<_, Vec<_>>::new();
    for (slot, record) in kb
        .volumes
        .volumes_in(cluster)
        .filter(|(slot, it)| it.is_deleted_by_name() && kb.volumes.has_kept_twin(slot, it))
    {
        let Some(node) = copies::copy_name(kb, record).node else {
            continue;
        };
        copies
            .entry(node.to_string())
            .or_default()
            .push(VolumeId::of(slot, &record.name));
    }
    copies
}

/// The volumes that belong with the slot's and that nothing mounts, wherever they are.
pub(crate) fn unmounted_volumes(kb: &KnowledgeBase, slot: &Slot) -> Vec<Mounted> {
    if !kb.meta.supports(Feature::Generations) {
        return Vec::new();
    }
    let mut found = Vec::new();
    for holder in tied_holders(kb, slot) {
        let records = kb.volumes.volumes_of(&holder).iter();
        let names = records
            .filter(|it| it.host_path.is_none())
            .map(|it| &it.name);
        let volumes = BTreeSet::from_iter(names).into_iter();
        found.extend(
            volumes
                .map(|it| Mounted::held(&holder, it))
                .filter(|volume| {
                    // One that is merely found may be a directory that 0.3.0 has made for itself.
                    kb.volumes.data_copy(volume).is_some_and(|it| {
                        (it.is_home() || it.copy.stamp.is_some())
                            && !is_volume_in_use(kb, &holder, it)
                    })
                }),
        );
    }
    if !found.is_empty() {
        let mounted = group_volumes(kb, slot);
        found.retain(|it| mounted.iter().all(|own| own.id() != it.id()));
    }
    found
}

/// The slot, and those that share a claim with it or did so when they last ran.
fn tied_holders(kb: &KnowledgeBase, slot: &Slot) -> BTreeSet<Slot> {
    let (app, mut tied) = (slot.service.app(), BTreeSet::from([slot.clone()]));
    let Some(state) = kb
        .applications
        .get(&app)
        .filter(|_| kb.volumes.claims().contains_key(&app))
    else {
        return tied;
    };
    let sharing = state.spec.sharing(&slot.service.service);
    tied.extend(group_volumes(kb, slot).into_iter().map(|it| it.holder));
    let holders = kb.volumes.volumes_of_app(&app).map(|it| it.0);
    tied.extend(
        holders
            .filter(|it| sharing.contains(&it.service.service))
            .cloned(),
    );
    let homes = kb.volumes.volumes_of_app(&app).filter(|it| it.1.is_home());
    let pairs = homes.flat_map(|(holder, it)| it.beside.iter().map(move |other| [holder, other]));
    let mut open = Vec::from_iter(pairs);
    loop {
        let touches = |pair: &mut [&Slot; 2]| pair.iter().any(|it| tied.contains(*it));
        let reached = Vec::from_iter(open.extract_if(.., touches).flatten().cloned());
        if reached.is_empty() {
            return tied;
        }
        tied.extend(reached);
    }
}

fn objection(records: &[VolumeRecord], wanted: &Mounted, cluster: &Name) -> Option<Objection> {
    let name = &wanted.name;
    let volume = name.clone();
    let copies = || records.iter().filter(|record| record.is_of(wanted));
    let in_state = |state| copies().filter(move |record| record.state == state);
    let only_in = |home: &VolumeRecord| {
        (home.cluster != *cluster).then(|| Objection::Elsewhere {
            volume: name.clone(),
            cluster: home.cluster.clone(),
        })
    };
    if let Some(home) = in_state(VolumeState::Current).next() {
        return only_in(home);
    }
    let is_released = in_state(VolumeState::Released).next().is_some();
    let mut found = in_state(VolumeState::Found).filter(|it| it.may_hold_data());
    match (found.next(), found.next()) {
        _ if is_released => {}
        (Some(home), None) => return only_in(home),
        (Some(_), Some(_)) => return Some(Objection::Ambiguous { volume }),
        (None, _) => {}
    }
    let here = copies().find(|record| record.cluster == *cluster)?;
    match here.state {
        VolumeState::Deleting => Some(Objection::Deleting { volume }),
        VolumeState::Found | VolumeState::Abandoned if here.may_hold_data() => {
            Some(Objection::Stale { volume })
        }
        _ => None,
    }
}
