//! Claims: volumes of an application, and the slots that they tie to one node.
//!
//! A claim's directory is the volume of one slot, its holder, which need not exist any more. So a volume that becomes
//! a claim, and a claim whose service is renamed, stay where they are on disk.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    feature::Feature,
    goal::{Application, runtime::Volume},
    name::{AppName, Slot},
    placement::Reservation,
    volume::VolumeId,
};

use super::services;
use crate::{
    applications::{Applications, borrowed},
    base::KnowledgeBase,
    eligibility::{Unfit, View},
    outcome::Refusal,
    query::data,
    template::Claims,
    volumes::{VolumeRecord, VolumeState, Volumes},
};

/// The directories of the claims in `spec`, and of earlier ones that still have data.
pub(super) fn claims_for(kb: &KnowledgeBase, spec: &Application) -> Claims {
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
    let mut claims = kb
        .volumes
        .claims()
        .get(&spec.name)
        .cloned()
        .unwrap_or_default();
    claims.retain(|claim, held| mounts.contains_key(claim) || has_records(&kb.volumes, held));
    taken.extend(mounts.keys().filter_map(|it| claims.get(*it).cloned()));
    // In a project another claim is other data. Elsewhere it may be a new name for the same.
    if let Some(project) = spec
        .project
        .as_ref()
        .and(kb.applications.projects().get(&spec.name))
    {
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
        let kept = kb
            .volumes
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

/// Forgets the claims of a deleted application that have no data, and its project with the last.
pub(super) fn prune_claims(applications: &mut Applications, volumes: &mut Volumes, app: &AppName) {
    services::prune_project(applications, volumes, app);
    if let Some(claims) = volumes
        .claims()
        .get(app)
        .filter(|_| !applications.contains_key(app))
    {
        let mut claims = claims.clone();
        claims.retain(|_, held| has_records(volumes, held));
        volumes.put_claims(app, claims);
    }
}

fn has_records(volumes: &Volumes, id: &VolumeId) -> bool {
    volumes.records_of(id).next().is_some()
}

/// Refuses a new claim whose data is on another node than the service's other data.
pub(super) fn check_claims(kb: &KnowledgeBase, spec: &Application) -> Result<(), Refusal> {
    let claims = claims_for(kb, spec);
    check_directories(kb, spec, &claims)?;
    for (name, goal) in spec.services.iter().filter(|_| !claims.is_empty()) {
        let service = spec.name.service(name);
        let borrowed = borrowed(&service, goal, &claims);
        let known = kb.applications.service(&service);
        if borrowed.is_empty() || known.is_some_and(|it| it.template.borrowed == borrowed) {
            continue;
        }
        let is_data = |it: &&VolumeRecord| it.state == VolumeState::Current && it.is_used;
        let is_own = |record: &&VolumeRecord| {
            !borrowed.contains_key(&record.name)
                && (goal.runtime.local_volumes())
                    .any(|it| (&it.name, &it.host_path) == (&record.name, &record.host_path))
        };
        let own = kb
            .volumes
            .volumes_of(&service.slot(0))
            .iter()
            .filter(is_own);
        let mut data = borrowed
            .values()
            .flat_map(|it| kb.volumes.records_of(it))
            .chain(own)
            .filter(is_data);
        if let Some(first) = data.next()
            && let Some(other) = data.find(|it| !data::are_on_one_host(&kb.clusters, first, it))
        {
            return Err(Refusal::Invalid {
                path: format!("spec.services.{name}.volumes"),
                problem: format!(
                    "needs {} on {}/{} and {} on {}/{}: bring them to one host with weft migrate, or save one with weft cp, scale its service to 0, and remove it with weft volume delete",
                    first.name, first.cluster, first.node, other.name, other.cluster, other.node
                ),
            });
        }
    }
    Ok(())
}

/// Refuses a claim that would hide files which a slot has written, and a volume whose directory is a claim's.
fn check_directories(
    kb: &KnowledgeBase,
    spec: &Application,
    claims: &Claims,
) -> Result<(), Refusal> {
    let mounted = directories(spec).filter_map(|(_, it)| claims.get(it.claim_name.as_ref()?));
    let mounted: BTreeSet<_> = mounted.collect();
    for (first, volume) in directories(spec).take_while(|_| !claims.is_empty()) {
        let (service, name) = (&first.service, &volume.name);
        let known = kb.applications.service(service);
        let problem = match volume.claim_name.as_ref().and_then(|it| claims.get(it)) {
            None if mounted.contains(&VolumeId::of(&first, name)) => Some("has the name of a directory that a claim has taken over: give the volume or the service another name".to_owned()),
            Some(held) if !volume.read_only && known.is_none_or(|it| !it.template.borrowed.contains_key(name)) => {
                let is_hidden = |it: &VolumeRecord| it.name == *name && it.state == VolumeState::Current && it.bytes > Some(0);
                let mut slots = kb.volumes.range(service.slots()).filter(|(slot, _)| !claims.values().any(|it| *it == VolumeId::of(slot, name)));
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

/// After a refusal: if no cluster is left that might have the folders, tries all again and lets them create those.
pub(super) fn note_missing_folders(kb: &mut KnowledgeBase, slot: &Slot) {
    let slots = [kb.applications.partners(slot), vec![slot.clone()]].concat();
    let goals = slots
        .iter()
        .filter_map(|it| kb.applications.goal(&it.service));
    let is_due = kb.meta.supports(Feature::SharedVolumes)
        && goals.flat_map(|it| &it.runtime.volumes).any(|it| it.create)
        && kb
            .applications
            .service(&slot.service)
            .is_some_and(|it| !it.creates_folders);
    if !is_due {
        return;
    }
    kb.settle();
    let is_untried = |cluster| {
        let view = View::around(kb, kb.meta.log_time_ms(), slot, cluster);
        let mut reasons = view.refusals(slot, cluster, Reservation::New);
        // The records of partners that have yet to be refused.
        reasons.retain(|it| !matches!(it, Unfit::Volume(_)));
        let mut obstacles = Vec::new();
        if let Some(goal) = kb.applications.goal(&slot.service) {
            view.constraints(&slot.service, goal, cluster, &mut obstacles);
        }
        // A host that is away may have them.
        let is_away = kb.clusters.is_lost(cluster)
            || kb.clusters[cluster]
                .nodes
                .values()
                .any(|it| it.is_worker() && !it.report.ready);
        reasons.is_empty() || is_away && obstacles.is_empty()
    };
    if kb.clusters.keys().any(is_untried) {
        return;
    }
    for slot in slots {
        kb.applications.allow_new_folders(&slot);
    }
}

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
