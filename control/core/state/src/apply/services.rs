//! Commands about applications: checking goals, putting them in force, and removing slots.

use std::{borrow::Cow, sync::Arc};

use control_model::{
    feature::Feature,
    goal::{self, Application},
    mover::{MOVERS_PREFIX, is_reserved},
    name::{AppName, ServiceName, Slot},
    table::BindingState,
};

use super::{claims, fleets, namespaces, recovery::orphans, restarts, slots, updates};
use crate::{
    applications::{AppState, Applications, ScaleCause, Services, services_of, template},
    base::KnowledgeBase,
    bindings::migration::DRAIN_MS,
    numbers::Numbers,
    outcome::{Applied, Outcome, Refusal},
    template::Claims,
    volumes::Volumes,
};

/// The services of the largest benchmark, and a tenth more.
pub const MAX_SERVICES: usize = 110_000;
/// The limit before [`Feature::LargeMeshes`].
const FORMER_MAX_SERVICES: usize = 50_000;

pub(super) fn prune_project(applications: &mut Applications, volumes: &Volumes, app: &AppName) {
    if !applications.contains_key(app) && volumes.volumes_of_app(app).next().is_none() {
        applications.forget_project(app);
    }
}

/// The services that have exited, and that applying `spec` starts again, as `docker compose up` does. A cluster that
/// keeps the goal applies it unasked.
#[must_use]
pub fn exited_services(kb: &KnowledgeBase, spec: &Application) -> Vec<ServiceName> {
    if spec.project.is_none() || kb.declared.owners.contains_key(&spec.name) {
        return Vec::new();
    }
    let names = spec.services.keys().map(|it| spec.name.service(it));
    names
        .filter(|it| (kb.applications.service(it)).is_some_and(|it| !it.completed.is_empty()))
        .collect()
}

/// Starts the exited replicas of a service, and leaves those alone that run.
fn start_exited(kb: &mut KnowledgeBase, name: &ServiceName) {
    if !kb.applications.clear_some_completions(name) {
        // Only a mover refuses, and that has no project.
        let _ = restarts::restart(kb, name);
    }
}

/// Checks that `spec` would be accepted now; changes nothing.
///
/// # Errors
/// The refusal that [`Command::Apply`](crate::command::Command::Apply) would get.
pub fn check_application(kb: &KnowledgeBase, spec: &Application) -> Result<(), Refusal> {
    if spec.fleet.is_some() {
        return fleets::check_fleet(kb, spec);
    }
    spec.check()?;
    fleets::check_kind(kb, spec)?;
    check_service_count(kb, spec)?;
    namespaces::check_quota(kb, spec)?;
    kb.access.check_published(&kb.applications, spec)?;
    namespaces::check_privileges(kb, spec)?;
    check_bandwidths(kb, spec)?;
    claims::check_claims(kb, spec)?;
    kb.applications.check_networks(spec)?;
    check_reserved_names(kb, spec)?;
    numbered_all(
        kb,
        &kb.applications.scaled(spec),
        &claims::claims_for(kb, spec),
    )
    .map(|_| ())
}

/// Refuses a new service whose name, or whose objects' names on Kubernetes, a mover may need.
fn check_reserved_names(kb: &KnowledgeBase, spec: &Application) -> Result<(), Refusal> {
    let mut names = spec.services.keys().map(|it| spec.name.service(it));
    match names.find(|it| is_reserved(it) && !kb.applications.services().contains_key(it)) {
        Some(name) if kb.meta.supports(Feature::Generations) => Err(Refusal::Invalid {
            path: "metadata.name".to_owned(),
            problem: format!(
                "{}-{} begins with {MOVERS_PREFIX} and a number, as the movers of volumes do: rename the application",
                name.application, name.service
            ),
        }),
        _ => Ok(()),
    }
}

/// Refuses an excessive bandwidth, unless the link has it already.
fn check_bandwidths(kb: &KnowledgeBase, spec: &Application) -> Result<(), Refusal> {
    let known = kb.applications.get(&spec.name);
    let known = known.map_or(&[][..], |it| &it.spec.links[..]);
    let is_known = |link: &goal::Link| {
        let key = (&link.from, &link.to, link.bandwidth);
        known
            .iter()
            .any(|it| (&it.from, &it.to, it.bandwidth) == key)
    };
    let mut excessive = spec.excessive_bandwidths();
    match excessive.find(|(link, ..)| !is_known(link)) {
        Some((_, path, problem)) if kb.meta.supports(Feature::Uplinks) => {
            Err(Refusal::Invalid { path, problem })
        }
        _ => Ok(()),
    }
}

pub(super) fn apply_application(kb: &mut KnowledgeBase, spec: &Application) -> Outcome {
    if spec.fleet.is_some() {
        return fleets::apply_fleet(kb, spec);
    }
    fleets::check_kind(kb, spec)?;
    let applied = change_application(
        kb,
        &kb.access.with_secret_revisions(&kb.applications, spec),
        ScaleCause::Goal,
    )?;
    kb.access
        .prune_secrets(&kb.bindings, &kb.applications, &spec.name);
    for name in exited_services(kb, spec) {
        start_exited(kb, &name);
    }
    Ok(applied)
}

/// `cause` is recorded for the replicas that change.
pub(super) fn change_application(
    kb: &mut KnowledgeBase,
    spec: &Application,
    cause: ScaleCause,
) -> Outcome {
    spec.check()?;
    let known = kb.applications.get(&spec.name);
    if known.is_some_and(|known| known.written() == spec) {
        kb.applications.forget_failures(&spec.name);
        return Ok(Applied::Unchanged);
    }
    check_service_count(kb, spec)?;
    namespaces::check_quota(kb, spec)?;
    kb.access.check_published(&kb.applications, spec)?;
    namespaces::check_privileges(kb, spec)?;
    check_bandwidths(kb, spec)?;
    claims::check_claims(kb, spec)?;
    kb.applications.check_networks(spec)?;
    check_reserved_names(kb, spec)?;
    respecify(kb, spec, cause)
}

/// Refuses a goal that adds services beyond [`MAX_SERVICES`].
fn check_service_count(kb: &KnowledgeBase, spec: &Application) -> Result<(), Refusal> {
    let known = kb.applications.get(&spec.name);
    let added = (spec.services.len()).saturating_sub(known.map_or(0, |it| it.spec.services.len()));
    check_room_for(kb, added)
}

pub(super) fn check_room_for(kb: &KnowledgeBase, added: usize) -> Result<(), Refusal> {
    let present = kb.applications.services().len();
    let most = match kb.meta.supports(Feature::LargeMeshes) {
        true => MAX_SERVICES,
        false => FORMER_MAX_SERVICES,
    };
    if added == 0 || present + added <= most || !kb.meta.supports(Feature::Anchors) {
        return Ok(());
    }
    Err(Refusal::Invalid {
        path: "spec.services".to_owned(),
        problem: format!(
            "adds {added} services to the mesh's {present}, and a mesh holds {most}: delete applications that are no longer needed, or start a second mesh"
        ),
    })
}

/// Gives an application a new generation with a checked specification, as its owner would write it.
pub(super) fn respecify(
    kb: &mut KnowledgeBase,
    written: &Application,
    cause: ScaleCause,
) -> Outcome {
    let scaled = kb.applications.scaled(written);
    let unscaled = matches!(scaled, Cow::Owned(_)).then(|| Arc::new(written.clone()));
    let spec: &Application = &scaled;
    let known = kb.applications.get(&spec.name);
    let generation = known.map_or(1, |known| known.generation.saturating_add(1));
    let claims = claims::claims_for(kb, spec);
    let (numbers, services) = numbered_all(kb, spec, &claims)?;
    let gone: Vec<ServiceName> = known
        .into_iter()
        .flat_map(|known| services_of(known))
        .filter(|name| !services.contains_key(name))
        .collect();
    if let Cow::Owned(numbers) = numbers {
        kb.numbers = numbers;
    }
    kb.applications.put_project(spec, &claims);
    kb.volumes.put_claims(&spec.name, claims);
    for service in gone {
        end_service(kb, &service);
    }
    let replaced = services.iter().filter_map(|(name, service)| {
        let before = &kb.applications.service(name)?.template;
        (!Arc::ptr_eq(before, &service.template)).then(|| (name.clone(), before.clone()))
    });
    let replaced: Vec<_> = replaced.collect();
    let state = AppState {
        spec: spec.clone(),
        generation,
        changed_ms: kb.meta.log_time_ms(),
        failed: None,
        unscaled,
    };
    kb.bindings.forget_moves(&spec.name);
    if let Some(before) = kb
        .applications
        .put_application(&kb.meta, state, services, cause)
    {
        for (name, template) in replaced {
            updates::begin_version(kb, &name, template, &before.spec);
        }
    }
    scale_down(kb, spec);
    orphans::adopt_orphans(kb, &spec.name);
    kb.recovery.revise(&kb.meta, &kb.applications, &spec.name);
    Ok(Applied::Generation(generation))
}

pub(super) fn delete_application(kb: &mut KnowledgeBase, name: &AppName) -> Outcome {
    if kb.fleets.contains_key(name) {
        return fleets::delete_fleet(kb, name);
    }
    let Some(state) = kb.applications.remove_application(name) else {
        return Err(Refusal::UnknownApplication(name.clone()));
    };
    kb.bindings.forget_moves(name);
    claims::prune_claims(&mut kb.applications, &mut kb.volumes, name);
    for service in services_of(&state) {
        end_service(kb, &service);
    }
    kb.access
        .prune_secrets(&kb.bindings, &kb.applications, name);
    Ok(Applied::Changed)
}

/// Numbers the services of `spec`. The pools are copied on write, so that a refusal half-way leaves nothing behind.
fn numbered_all<'a>(
    kb: &'a KnowledgeBase,
    spec: &Application,
    claims: &Claims,
) -> Result<(Cow<'a, Numbers>, Services), Refusal> {
    let mut numbers = Cow::Borrowed(&kb.numbers);
    let mut services = Services::new();
    for (i, (name, goal)) in spec.services.iter().enumerate() {
        let name = spec.name.service(name);
        let path = format!("spec.services[{i}]");
        let service = kb.applications.numbered(
            &kb.meta,
            &kb.bindings,
            &mut numbers,
            &path,
            (&name, spec),
            (goal, template(spec, &name, goal, claims)),
        )?;
        services.insert(name, Arc::new(service));
    }
    Ok((numbers, services))
}

/// Removes a service: quarantines its addresses and stops its instances.
fn end_service(kb: &mut KnowledgeBase, name: &ServiceName) {
    if !kb
        .applications
        .remove_service(&kb.meta, &mut kb.numbers, name)
    {
        return;
    }
    kb.clusters.forget_replaced(name);
    let moved = kb.bindings.migrations().range(name.slots());
    for slot in Vec::from_iter(moved.map(|it| it.0.clone())) {
        kb.bindings.forget_migration(&slot);
    }
    for (slot, epoch) in kb.bindings.bindings_at(name.slots()) {
        slots::stop_binding(kb, &slot, epoch);
    }
}

/// Slots that the specification no longer has: they drain, then they stop.
pub(super) fn scale_down(kb: &mut KnowledgeBase, spec: &Application) {
    let beyond: Vec<_> = spec
        .services
        .iter()
        .map(|(service, goal)| {
            let service = spec.name.service(service);
            service.slot(goal.replicas)..=service.slot(u32::MAX)
        })
        .collect();
    let gone: Vec<Slot> = beyond
        .iter()
        .flat_map(|beyond| kb.bindings.range(beyond.clone()))
        .map(|(slot, _)| slot.clone())
        .collect();
    let deadline_ms = kb.meta.log_time_ms() + DRAIN_MS;
    for slot in gone {
        kb.bindings.forget_migration(&slot);
        for (slot, epoch) in kb.bindings.bindings_at(slot.clone()..=slot.clone()) {
            let binding = kb.bindings.binding(&slot, epoch);
            match binding {
                Some(binding) if binding.state == BindingState::Active => {
                    slots::set_state(kb, &slot, epoch, BindingState::Draining { deadline_ms });
                    if slots::unreachable(kb, &slot, epoch) {
                        slots::stop_binding(kb, &slot, epoch);
                    }
                }
                Some(binding) if binding.state == BindingState::Probing => {
                    slots::stop_binding(kb, &slot, epoch);
                }
                _ => {}
            }
        }
    }
    // A migration of a slot that is gone is gone too, also where nothing is bound any more.
    let gone: Vec<Slot> = beyond
        .into_iter()
        .flat_map(|beyond| kb.bindings.migrations().range(beyond))
        .map(|(slot, _)| slot.clone())
        .collect();
    for slot in gone {
        kb.bindings.forget_migration(&slot);
    }
}

#[cfg(test)]
mod tests {
    use control_model::{feature::LEVEL, goal::parse};

    use super::*;
    use crate::{
        command::Command,
        fixture::{apply, founded, service},
    };

    fn goal(services: &[&str]) -> Application {
        let services = services
            .iter()
            .map(|it| format!("{{ name: {it}, command: [x] }},"));
        let text = format!(
            "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app }}\nspec: {{ services: [{}] }}",
            String::from_iter(services)
        );
        parse(&text).unwrap().remove(0)
    }

    #[test]
    fn a_full_mesh_takes_no_further_service_but_every_other_change() {
        let mut kb = founded();
        apply(&mut kb, 0, Command::RaiseLevel { level: LEVEL }).unwrap();
        apply(&mut kb, 0, Command::Apply(goal(&["a"]).into())).unwrap();
        let known = kb.applications.services()[&service("default/app/a")].clone();
        let others = (2..MAX_SERVICES).map(|it| service(&format!("other/app/s{it}")));
        kb.raw()
            .services
            .extend(others.map(|it| (it, known.clone())));
        assert_eq!(check_application(&kb, &goal(&["a", "b"])), Ok(()));
        let mut change = |names| change_application(&mut kb, &goal(names), ScaleCause::Goal);
        let refusal = change(&["a", "b", "c"]).unwrap_err().to_string();
        assert!(
            refusal.contains("adds 2 services to the mesh's 109999"),
            "{refusal}"
        );
        change(&["a", "b"]).unwrap();
        change(&["a", "c"]).unwrap();
        assert!(check_application(&kb, &goal(&["a", "b", "c"])).is_err());
    }
}
