//! Applies the objects that clusters [declare](crate::declared).

use control_model::{
    declared::{Export, MAX_PORTS, exports_of},
    feature::Feature,
    goal::{Application, PolicyName},
    name::{AppName, Name, ServiceName},
};
use ebpf_common::addr::Policy;

use super::services;
use crate::{
    access::without_foreign_holder,
    base::KnowledgeBase,
    declared::{Declaration, Declared, Steering},
    fleets::FleetStep,
    outcome::{Applied, Outcome, Refusal},
    query::fleets,
};

pub fn declare(kb: &mut KnowledgeBase, cluster: &Name, declaration: &Declaration) -> Outcome {
    match declaration {
        Declaration::Export(service, export) => self::export(kb, cluster, service, export.clone()),
        Declaration::Clients(namespace, nodes) => {
            kb.declared.put_clients(cluster, namespace, nodes);
            Ok(Applied::Changed)
        }
        Declaration::Ingress(service, ingress) => {
            kb.declared.put_ingress(cluster, service, ingress.clone());
            Ok(Applied::Changed)
        }
        Declaration::Notices(notices) => {
            kb.declared.put_notices(cluster, notices.clone());
            Ok(Applied::Changed)
        }
        Declaration::Elected(at_ms) => {
            kb.declared.note_election(cluster, *at_ms);
            Ok(Applied::Changed)
        }
        Declaration::Apply(spec) => {
            may_keep(kb, cluster, spec)?;
            kb.access.check_grants(&kb.meta, spec)?;
            let hide = |it| without_foreign_holder(it, &spec.name.namespace);
            let applied = services::apply_application(kb, spec).map_err(hide)?;
            kb.recovery
                .note_declaration(&kb.meta, &kb.applications, &spec.name, &applied);
            Ok(match kb.declared.set_owner(&spec.name, Some(cluster)) {
                None if applied == Applied::Unchanged => Applied::Changed,
                _ => applied,
            })
        }
        Declaration::Steer(fleet, steering) => match due_step(kb, cluster, fleet, *steering) {
            Some(step) => super::fleets::step(kb, fleet, None, &step),
            None => Ok(Applied::Unchanged),
        },
        Declaration::Delete(app) | Declaration::Release(app)
            if kb.declared.owners.get(app) != Some(cluster) =>
        {
            Ok(Applied::Unchanged)
        }
        Declaration::Delete(app) => {
            kb.declared.set_owner(app, None);
            let applied = services::delete_application(kb, app)?;
            kb.recovery
                .note_declaration(&kb.meta, &kb.applications, app, &applied);
            Ok(applied)
        }
        Declaration::Release(app) => {
            kb.declared.set_owner(app, None);
            Ok(Applied::Changed)
        }
    }
}

/// The step that a cluster's word means, if the cluster keeps the fleet and the rollout is at the point that it names.
#[must_use]
pub fn due_step(
    kb: &KnowledgeBase,
    cluster: &Name,
    name: &AppName,
    steering: Steering,
) -> Option<FleetStep> {
    let is_allowed =
        kb.meta.supports(Feature::Renewals) && kb.declared.owners.get(name) == Some(cluster);
    let fleet = kb.fleets.get(name).filter(|_| is_allowed)?;
    let rollout = fleet.rollout.as_ref()?;
    match steering {
        Steering::Abort { revision } => (revision == rollout.revision).then_some(FleetStep::Abort),
        Steering::Promote {
            revision,
            wave,
            is_forced,
        } => {
            let has_passed = rollout.hold.is_none()
                && fleet.revisions.get(&revision)?.verdicts.contains_key(&wave);
            // A promote of a paused rollout resumes it within its wave, so a repetition would end that.
            let is_there =
                (revision, wave) == (rollout.revision, rollout.wave) && !rollout.is_paused;
            (is_there && (has_passed || is_forced)).then_some(FleetStep::Promote)
        }
    }
}

/// Checks that a cluster may keep a goal: a new one, its own, or one that it takes over unchanged.
///
/// # Errors
/// With the application's present source.
pub fn may_keep(kb: &KnowledgeBase, cluster: &Name, spec: &Application) -> Result<(), Refusal> {
    let name = &spec.name;
    if kb.declared.owners.get(name) == Some(cluster) {
        return Ok(());
    }
    check_unowned(kb, name)?;
    match fleets::requested(kb, name) {
        Some(known) if *known != *kb.access.with_secret_revisions(&kb.applications, spec) => {
            Err(conflict(format!(
                "{name} is in the mesh with another spec: write the same one to take it over, or choose another name"
            )))
        }
        _ => Ok(()),
    }
}

/// A lost cluster keeps nothing from others: its applications must stay operable.
fn check_unowned(kb: &KnowledgeBase, app: &AppName) -> Result<(), Refusal> {
    if let Some((_, transfer)) = kb.volumes.transfer_by(app) {
        return Err(conflict(format!(
            "{app} holds the movers of {}: weft migrate --cancel ends them",
            transfer.request.slot
        )));
    }
    if let Some(fleet) = fleets::keeper(kb, app) {
        return Err(conflict(format!(
            "{app} is a member of fleet {fleet}: change that, or its values with weft cluster set"
        )));
    }
    if kb.declared.is_generated(app) {
        return Err(conflict(format!(
            "{app} holds the exported Services of its namespace: change those, or choose another name"
        )));
    }
    match kb.declared.owners.get(app) {
        Some(owner) if !kb.clusters.is_lost(owner) => Err(conflict(format!(
            "{app} is a MeshApplication in cluster {owner}: change or delete it there with kubectl"
        ))),
        _ => Ok(()),
    }
}

/// Carries out a user's change of an application, unless a cluster would undo it.
pub(super) fn edit(
    kb: &mut KnowledgeBase,
    app: &AppName,
    change: impl FnOnce(&mut KnowledgeBase) -> Outcome,
) -> Outcome {
    check_unowned(kb, app)?;
    let mut applied = change(kb)?;
    if applied != Applied::Unchanged {
        kb.declared.set_owner(app, None);
    } else if kb.recovery.is_relearning() {
        // A cluster may have yet to hand back another goal.
        applied = Applied::Changed;
    } else {
        return Ok(applied);
    }
    kb.recovery.note_edit(&kb.meta, &kb.applications, app);
    Ok(applied)
}

fn export(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    service: &ServiceName,
    mut export: Option<Export>,
) -> Outcome {
    if let Some(export) = &mut export
        && !kb.meta.supports(Feature::Multicluster)
    {
        export.clear_multicluster();
    }
    let known = kb.declared.export(service, cluster);
    if known == export.as_ref() {
        return Ok(Applied::Unchanged);
    }
    let has_same_spec = known
        .zip(export.as_ref())
        .is_some_and(|(a, b)| a.has_spec_of(b));
    if let Some(export) = &export {
        check_export(kb, service, export)?;
    }
    let key = (service, cluster);
    let replaced = kb.declared.put_export(&kb.meta, key, export);
    if !has_same_spec && let Err(refusal) = regenerate(kb, &service.app()) {
        kb.declared.put_back_export(key, replaced);
        return Err(refusal);
    }
    kb.declared.number_pods(&kb.meta, &mut kb.numbers, service);
    Ok(Applied::Changed)
}

fn check_export(kb: &KnowledgeBase, service: &ServiceName, export: &Export) -> Result<(), Refusal> {
    let app = service.app();
    if app != exports_of(&service.namespace) {
        return Err(conflict(format!("{service} is no exported Service's name")));
    }
    if kb.applications.contains_key(&app) && !kb.declared.is_generated(&app) {
        return Err(conflict(format!(
            "exported Services need the name of application {app}: give that application another"
        )));
    }
    let own = export.pods.iter().filter_map(|pod| pod.ports.as_ref());
    if own.chain([&export.ports]).any(|it| it.len() > MAX_PORTS)
        || export.policies.contains(&PolicyName(Policy::Instance))
    {
        return Err(Refusal::Invalid {
            path: "spec".to_owned(),
            problem: format!(
                "an exported Service has at most {MAX_PORTS} ports, and no policy instance"
            ),
        });
    }
    export
        .multicluster
        .as_ref()
        .map_or(Ok(()), |it| Ok(it.check()?))
}

fn regenerate(kb: &mut KnowledgeBase, app: &AppName) -> Outcome {
    let spec = kb.declared.generate(app);
    let applied = match spec.services.is_empty() {
        true => services::delete_application(kb, app)?,
        false => services::apply_application(kb, &spec)?,
    };
    kb.recovery
        .note_declaration(&kb.meta, &kb.applications, app, &applied);
    Ok(applied)
}

/// Drops the declarations of clusters that are not in the mesh. Their applications go on.
pub(super) fn prune_declared(kb: &mut KnowledgeBase) {
    kb.declared.forget_gone_clusters(&kb.clusters);
    for (service, parts) in kb.declared.exports.clone() {
        for cluster in parts.keys() {
            if !kb.clusters.contains_key(cluster) {
                // A withdrawal takes no number and no quota, so nothing refuses it.
                let _ = export(kb, cluster, &service, None);
            }
        }
    }
}

/// Takes the pods and owners of the present into a restored state: those of a backup are long gone.
pub(super) fn restore_declared(kb: &mut KnowledgeBase, present: &Declared) {
    kb.declared
        .merge_present_declarations(&kb.meta, &mut kb.numbers, &kb.applications, present);
    prune_declared(kb);
}

fn conflict(problem: String) -> Refusal {
    Refusal::Invalid {
        path: "metadata.name".to_owned(),
        problem,
    }
}
