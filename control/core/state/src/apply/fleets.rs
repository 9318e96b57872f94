//! Commands about fleets: their goals, and the members that follow from those.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    goal::{Application, fleet::member_name},
    image::ResolvedImage,
    name::{AppName, Name, ServiceName},
};

pub(super) use self::renewals::{push_image, replace_secret, set_secret};
use super::{namespaces, recovery::orphans, restarts, services};
use crate::{
    access::{invalid, short},
    applications::{AppState, ScaleCause},
    base::KnowledgeBase,
    clusters::max_clusters,
    fleets::{FleetState, FleetStep, Site},
    outcome::{Applied, Outcome, Refusal},
    query::fleets::{self, Readiness},
};

mod renewals;

/// Refuses a goal that would turn a fleet into an application or back, and a fleet that no site could take.
pub(super) fn check_kind(kb: &KnowledgeBase, spec: &Application) -> Result<(), Refusal> {
    let name = &spec.name;
    let (is, hint) = match spec.fleet {
        Some(_) if kb.applications.contains_key(name) => ("an application", "remove spec.fleet"),
        None if kb.fleets.contains_key(name) => ("a fleet", "add spec.fleet, or --fleet"),
        _ => return Ok(()),
    };
    let problem = format!("{name} is {is}: {hint}, choose another name, or delete it first");
    Err(invalid("metadata.name", problem))
}

pub(super) fn check_fleet(kb: &KnowledgeBase, spec: &Application) -> Result<(), Refusal> {
    spec.check()?;
    check_kind(kb, spec)?;
    namespaces::check_privileges(kb, spec)?;
    let namespace = spec.name.namespace.clone();
    let mut services = spec.services.iter();
    if let Some((name, _)) = services.find(|(_, it)| !it.published.is_empty())
        && !kb.access.may_publish(&namespace)
    {
        let path = format!("spec.services.{name}.ports");
        return Err(Refusal::MayNotPublish { path, namespace });
    }
    let added = fleets::matching(kb, spec).map(|(cluster, _)| {
        let known = fleets::member(kb, &spec.name, cluster);
        (spec.services.len()).saturating_sub(known.map_or(0, |it| it.spec.services.len()))
    });
    services::check_room_for(kb, added.sum())
}

/// The highest revision that any member has, which may be from a lost history.
fn highest_revision(kb: &KnowledgeBase, name: &AppName) -> u64 {
    let members = (kb.clusters.keys()).filter_map(|it| fleets::member(kb, name, it));
    members.map(|it| fleets::revision_of(it)).max().unwrap_or(0)
}

/// Applying the same goal again is a new attempt for the sites that have failed or are blocked.
pub(super) fn apply_fleet(kb: &mut KnowledgeBase, spec: &Application) -> Outcome {
    check_fleet(kb, spec)?;
    let (name, now_ms) = (&spec.name, kb.meta.log_time_ms());
    let highest = highest_revision(kb, name);
    let secrets = fleets::secret_revisions(kb, spec);
    let mut applied = kb.fleets.put_goal(&kb.meta, spec, secrets, highest);
    renewals::prune_secrets(kb, &name.namespace);
    let has_failed = |cluster| {
        let state = fleets::member(kb, name, cluster).map(|it| fleets::readiness(kb, it, now_ms));
        matches!(state, Some(Readiness::Failed(_)))
    };
    let sites = kb.fleets.get(name).into_iter().flat_map(|it| &it.sites);
    let stuck = sites.filter(|(cluster, it)| it.refusal.is_some() || has_failed(cluster));
    for cluster in Vec::from_iter(stuck.map(|it| it.0.clone())) {
        kb.fleets.outdate_site(name, &cluster);
        if kb.meta.supports(Feature::Renewals) {
            // The new attempt decides anew. Without a rollout there is no hold to end.
            let _ = kb.fleets.steer(&kb.meta, name, &FleetStep::Hold(None));
        }
        if applied == Applied::Unchanged {
            applied = Applied::Changed;
        }
    }
    Ok(applied)
}

pub(super) fn delete_fleet(kb: &mut KnowledgeBase, name: &AppName) -> Outcome {
    let members = kb.applications.values().map(|it| &it.spec);
    let members = members.filter(|it| it.fleet_name().as_ref() == Some(name));
    for member in Vec::from_iter(members.map(|it| it.name.clone())) {
        delete_member(kb, &member);
    }
    kb.fleets.remove_fleet(name);
    renewals::prune_secrets(kb, &name.namespace);
    Ok(Applied::Changed)
}

/// `generation` is that of the fleet when the leader decided; a user's step has none.
pub(super) fn step(
    kb: &mut KnowledgeBase,
    name: &AppName,
    generation: Option<u64>,
    step: &FleetStep,
) -> Outcome {
    let unknown = || Refusal::UnknownFleet(name.clone());
    let fleet = kb.fleets.get(name).ok_or_else(unknown)?;
    if let Some(named) = generation.filter(|it| *it != fleet.generation) {
        return Err(Refusal::StaleGeneration {
            application: name.clone(),
            current: fleet.generation,
            named,
        });
    }
    let leaving = match step {
        FleetStep::Update(sites) => {
            for (cluster, revision) in sites {
                update_site(kb, name, cluster, *revision);
            }
            return Ok(Applied::Changed);
        }
        FleetStep::Remove(clusters) => {
            let deselected = clusters
                .iter()
                .filter(|it| fleets::is_deselected(kb, fleet, it));
            let count = deselected.count();
            if count > 0 && kb.meta.supports(Feature::Renewals) {
                kb.fleets.count_departures(&kb.meta, name, Some(count));
            }
            clusters.clone()
        }
        FleetStep::Check(sites) => {
            sites.iter().for_each(|it| run_check(kb, name, it));
            return Ok(Applied::Changed);
        }
        // The last attempt of a blocked site names a revision that it does not run.
        FleetStep::Pin(site, None) if let Some(member) = fleets::member(kb, name, site) => {
            let step = FleetStep::Pin(site.clone(), Some(fleets::revision_of(member)));
            return kb.fleets.steer(&kb.meta, name, &step);
        }
        FleetStep::Restart { .. } => {
            let (before, highest) = (kb.fleets.clone(), highest_revision(kb, name));
            kb.fleets.skip_numbers(name, highest);
            return kb
                .fleets
                .steer(&kb.meta, name, step)
                .inspect_err(|_| kb.fleets = before);
        }
        FleetStep::ForgetDepartures => {
            kb.fleets.count_departures(&kb.meta, name, None);
            return Ok(Applied::Changed);
        }
        FleetStep::Prune => {
            let unconfirmed = fleets::departures(kb, fleet).unconfirmed;
            let unconfirmed = Vec::from_iter(unconfirmed.into_iter().cloned());
            if fleet.departed.is_some() {
                kb.fleets.count_departures(&kb.meta, name, None);
            }
            unconfirmed
        }
        FleetStep::Condemn(reason) => {
            let what = format!("undo revision {} of {name}: {reason}", fleet.target());
            let applied = kb.fleets.steer(&kb.meta, name, step)?;
            kb.access.audit(&kb.meta, "leader".to_owned(), short(&what));
            return Ok(applied);
        }
        _ => return kb.fleets.steer(&kb.meta, name, step),
    };
    for cluster in &leaving {
        if fleets::member(kb, name, cluster).is_some() {
            delete_member(kb, &member_name(name, cluster));
        }
        kb.fleets.put_site(name, cluster, None);
    }
    Ok(match leaving.is_empty() {
        true => Applied::Unchanged,
        false => Applied::Changed,
    })
}

fn delete_member(kb: &mut KnowledgeBase, member: &AppName) {
    let _ = services::delete_application(kb, member);
    kb.recovery.note_edit(&kb.meta, &kb.applications, member);
}

fn update_site(kb: &mut KnowledgeBase, name: &AppName, cluster: &Name, revision: u64) {
    let Some(fleet) = kb.fleets.get(name) else {
        return;
    };
    let now_ms = kb.meta.log_time_ms();
    let member = fleets::member(kb, name, cluster);
    let earlier = fleet.sites.get(cluster);
    let earlier = earlier.filter(|it| it.revision == revision && it.refusal.is_none());
    let rollout = fleet.rollout.as_ref().filter(|it| it.revision == revision);
    // The state of a site that runs an untried revision is that revision's doing, so its earlier state counts.
    let untried = fleet
        .sites
        .get(cluster)
        .filter(|it| fleet.is_untried(it.revision));
    let untried = untried.filter(|_| rollout.is_some() && kb.meta.supports(Feature::Renewals));
    let mut excused = match (earlier, member) {
        (Some(earlier), _) => earlier.excused.clone(),
        (None, Some(member)) if rollout.is_some() && kb.meta.supports(Feature::Renewals) => {
            broken_and_unchanged(kb, fleet, member, revision)
        }
        _ => BTreeSet::new(),
    };
    excused.retain(|name| untried.is_none_or(|it| it.excused.contains(name)));
    let is_ready =
        |it| fleets::readiness_before_check(kb, it, &excused, now_ms) == Readiness::Ready;
    let mut site = Site {
        revision,
        wave: rollout.map(|it| it.wave),
        since_ms: now_ms,
        was_ready: earlier.or(untried).is_some_and(|it| it.was_ready)
            || member.is_some_and(|it| is_ready(it)),
        refusal: None,
        is_outdated: false,
        excused,
        checked_ms: None,
        is_second_check: false,
    };
    site.refusal = put_member(kb, name, cluster, revision).err();
    kb.fleets.put_site(name, cluster, Some(site));
}

/// Gives a member's check its replicas, and a new run.
fn run_check(kb: &mut KnowledgeBase, name: &AppName, cluster: &Name) {
    let spec = fleets::member(kb, name, cluster).and_then(|member| {
        let check = member.spec.member.as_ref()?.check.as_ref()?;
        let revision = kb
            .fleets
            .get(name)?
            .revisions
            .get(&fleets::revision_of(member))?;
        let mut spec = member.written().clone();
        spec.services.get_mut(check)?.replicas = revision.goal.services.get(check)?.replicas;
        Some((
            spec.name.service(check),
            spec,
            fleets::awaits_second_check(kb, member),
        ))
    });
    let Some((check, spec, is_second)) = spec else {
        return;
    };
    let started = restarts::restart(kb, &check)
        .and_then(|_| services::change_application(kb, &spec, ScaleCause::Goal));
    // Its failure speaks against the revision, and must not bring its own earlier version back.
    kb.applications.end_trial(&check);
    kb.recovery
        .note_edit(&kb.meta, &kb.applications, &spec.name);
    kb.fleets.note_check(
        &kb.meta,
        name,
        (cluster, is_second),
        started.err().map(|it| it.to_string()),
    );
}

/// The services of a member that are not ready, and that a revision leaves as they are.
fn broken_and_unchanged(
    kb: &KnowledgeBase,
    fleet: &FleetState,
    member: &AppState,
    revision: u64,
) -> BTreeSet<Name> {
    let [old, new] = [fleets::revision_of(member), revision].map(|it| fleet.revisions.get(&it));
    let (Some(old), Some(new)) = (old, new) else {
        return BTreeSet::new();
    };
    let cluster = member.spec.member.as_ref().map(|it| &it.cluster);
    let next = cluster.and_then(|it| expand(kb, &new.goal, it, revision).ok());
    let broken = member.spec.services.iter().filter(|(name, goal)| {
        let state = fleets::service_readiness(kb, member, name, kb.meta.log_time_ms());
        // A check that still runs has not failed.
        let is_open =
            fleets::check_of(member) == Some(*name) && !matches!(state, Readiness::Failed(_));
        // A value may change it too.
        let next = next.as_ref().and_then(|it| it.services.get(*name));
        let has_same_texts = next.is_some_and(|it| it.has_texts_of(goal));
        state != Readiness::Ready && !is_open && !new.changes(old, name) && has_same_texts
    });
    broken.map(|it| it.0.clone()).collect()
}

/// A cluster's member for a fleet's goal.
///
/// # Errors
/// The reason why the site is blocked.
pub fn expand(
    kb: &KnowledgeBase,
    goal: &Application,
    cluster: &Name,
    revision: u64,
) -> Result<Application, String> {
    let values = kb.fleets.site_values().get(cluster).cloned();
    let spec = goal.member(cluster, revision, &values.unwrap_or_default())?;
    let is_taken = kb.applications.contains_key(&spec.name) || kb.fleets.contains_key(&spec.name);
    match is_taken && fleets::member(kb, &goal.name, cluster).is_none() {
        true => Err(format!(
            "its member's name {} is another application's: delete that, or rename the fleet",
            spec.name
        )),
        false => Ok(spec),
    }
}

fn put_member(
    kb: &mut KnowledgeBase,
    name: &AppName,
    cluster: &Name,
    revision: u64,
) -> Result<(), String> {
    let revisions = kb.fleets.get(name).map(|it| &it.revisions);
    let new = revisions
        .and_then(|it| it.get(&revision))
        .ok_or("its revision is gone")?;
    let mut spec = expand(kb, &new.goal, cluster, revision)?;
    for used in spec
        .services
        .values_mut()
        .flat_map(|it| &mut it.runtime.secrets)
    {
        used.revision = new.secrets.get(&used.name).copied().or(used.revision);
    }
    let member = fleets::member(kb, name, cluster);
    let renews = kb.meta.supports(Feature::Renewals);
    // A member from a lost history may have the number of another revision. The site's record has its last known one.
    let recorded = kb.fleets.get(name).and_then(|it| it.sites.get(cluster));
    let recorded = recorded.filter(|it| renews && it.refusal.is_none());
    // Such a doubt runs no job again.
    let serves = |service: &Name| spec.services[service].runtime.restart.is_always();
    let images = new.images.clone();
    let restarted = spec.services.keys().filter(|service| {
        let recorded = recorded.filter(|_| serves(service));
        let own = member.and_then(|it| revisions?.get(&fleets::revision_of(it)));
        let old = recorded.map_or(own, |it| revisions?.get(&it.revision));
        let is = new.restarts.get(*service);
        // The record may be the older of the two.
        let differs = old.and_then(|it| it.restarts.get(*service)) != is
            || own.is_some_and(|it| it.restarts.get(*service) != is);
        member.is_some_and(|it| {
            // A site that has undone its restart tries it again.
            let has_failed =
                (it.failed.as_ref()).is_some_and(|it| it.reasons.contains_key(*service));
            it.spec.services.contains_key(*service) && (differs || has_failed && is.is_some())
        })
    });
    let restarted = Vec::from_iter(restarted.map(|it| spec.name.service(it)));
    let applied = services::change_application(kb, &spec, ScaleCause::Goal);
    let applied = applied.map_err(|it| it.to_string())?;
    if orphans::stop_orphans(kb, &spec.name, applied) != Applied::Unchanged {
        kb.recovery
            .note_edit(&kb.meta, &kb.applications, &spec.name);
    }
    for service in restarted {
        restarts::restart(kb, &service).map_err(|it| it.to_string())?;
    }
    for service in spec.services.keys() {
        let name = spec.name.service(service);
        share_image(kb, &name);
        // A restart in a lost history leaves another digest behind the same template. A stale one is all that its site can pull.
        let own = (kb.applications.service(&name)).and_then(|it| it.versions.image.as_ref());
        let differs = own.zip(images.get(service));
        let differs = differs.is_some_and(|(own, due)| own.digest != due.digest && !own.is_stale);
        if renews && differs && serves(service) {
            restarts::restart(kb, &name).map_err(|it| it.to_string())?;
        }
    }
    Ok(())
}

/// Gives a member's service its revision's digest. The first [credible] one to resolve the tag gives it to all sites.
pub(super) fn share_image(kb: &mut KnowledgeBase, name: &ServiceName) {
    let member = (kb.applications.get(&name.app())).filter(|it| it.failed.is_none());
    let Some((member, fleet_name)) = member.and_then(|it| Some((it, it.spec.fleet_name()?))) else {
        return;
    };
    let number = fleets::revision_of(member);
    let (Some(fleet), Some(service)) = (kb.fleets.get(&fleet_name), kb.applications.service(name))
    else {
        return;
    };
    let Some(revision) = fleet.revisions.get(&number) else {
        return;
    };
    // A member from a lost history may have this number, and another image.
    let has_image = |member: &AppState| {
        let [wanted, own] =
            [&*revision.goal, &member.spec].map(|it| it.services.get(&name.service));
        wanted.map(|it| &it.image) == own.map(|it| &it.image)
    };
    if !has_image(member) {
        return;
    }
    let (image, services) = match (revision.images.get(&name.service), &service.versions.image) {
        (Some(image), None) => (image.clone(), vec![name.clone()]),
        (None, Some(image)) => {
            let members = fleet.sites.keys();
            let members = members.filter_map(|it| fleets::member(kb, &fleet_name, it));
            let same = members.filter(|it| {
                fleets::revision_of(it) == number && it.failed.is_none() && has_image(it)
            });
            let services = Vec::from_iter(same.map(|it| it.spec.name.service(&name.service)));
            let Some(image) = credible(kb, name, image, &services) else {
                return;
            };
            kb.fleets
                .pin(&fleet_name, (number, &name.service), image.clone());
            (image, services)
        }
        _ => return,
    };
    for name in services {
        if let Some(template) = kb.applications.service(&name).map(|it| it.template.clone()) {
            kb.applications.pin(&name, &template, &image);
        }
    }
}

/// The image of a member's service, if the other members' `services` are to run it. No site decides that from its cache, and no
/// limited one without a witness.
fn credible(
    kb: &KnowledgeBase,
    name: &ServiceName,
    image: &Arc<ResolvedImage>,
    services: &[ServiceName],
) -> Option<Arc<ResolvedImage>> {
    if image.is_stale {
        return None;
    }
    if !kb
        .clusters
        .is_limited(&kb.meta, kb.applications.site_of(name)?)
    {
        return Some(image.clone());
    }
    let template = &kb.applications.service(name)?.template;
    let pushed = kb.applications.pushed_image(&name.namespace, template);
    if let Some(pushed) = pushed {
        return (pushed.digest == image.digest).then(|| pushed.into());
    }
    let others = services.iter().filter(|it| *it != name);
    let mut others = others.filter_map(|it| kb.applications.service(it)?.versions.image.as_ref());
    let witness = others.find(|it| it.digest == image.digest && !it.is_stale)?;
    Some(if witness == image {
        image.clone()
    } else {
        image.digest_only().into()
    })
}

pub(super) fn set_values(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    changes: &BTreeMap<String, Option<String>>,
) -> Outcome {
    let known = kb.fleets.site_values();
    match kb.clusters.contains_key(cluster) {
        false if !kb.meta.supports(Feature::Renewals) => {
            return Err(Refusal::UnknownCluster(cluster.clone()));
        }
        false if known.len() >= 2 * max_clusters(&kb.meta) && !known.contains_key(cluster) => {
            return Err(Refusal::Exhausted {
                what: "clusters with values".to_owned(),
                size: 2 * max_clusters(&kb.meta) as u64,
            });
        }
        _ => {}
    }
    kb.fleets.set_values(cluster, changes)
}

/// Applies the stable revision of each fleet of a backup, and adds the values that are not set now. A fleet that exists keeps
/// its sites and its added services, and goes through its waves.
pub(super) fn restore_fleets(
    kb: &mut KnowledgeBase,
    backup: &KnowledgeBase,
) -> Result<(), Refusal> {
    if !kb.meta.supports(Feature::Fleets) {
        return Ok(());
    }
    for (cluster, values) in backup.fleets.site_values() {
        let present = kb
            .fleets
            .site_values()
            .get(cluster)
            .cloned()
            .unwrap_or_default();
        let values = values
            .iter()
            .filter(|it| !present.contains_key(it.0))
            .map(|(key, it)| (key.clone(), Some(it.clone())));
        // The cluster may be gone.
        let _ = set_values(kb, cluster, &values.collect());
    }
    for (name, fleet) in backup.fleets.iter() {
        let Some(stable) = fleet.revisions.get(&fleet.stable) else {
            continue;
        };
        if kb.declared.owners.contains_key(name) || kb.applications.contains_key(name) {
            continue;
        }
        let mut goal = Application::clone(&stable.goal);
        let present = kb.fleets.get(name).unwrap_or(fleet);
        if let Some(settings) = &mut goal.fleet {
            let values = std::mem::take(&mut settings.values);
            // The check is one of the services, which are the backup's and those that the stable revision has added.
            let running = present.revisions.get(&present.stable);
            let check =
                (settings.check.take()).or_else(|| running?.goal.fleet.as_ref()?.check.clone());
            **settings = present.settings().clone();
            settings.check = check;
            settings.values.extend(values);
        }
        if let Some(present) = present.revisions.get(&present.stable) {
            super::recovery::records::keep_additions(&mut goal, &present.goal);
        }
        apply_fleet(kb, &goal)?;
    }
    Ok(())
}
