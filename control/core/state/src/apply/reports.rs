//! Applies the clusters' reports of their nodes and instances.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    name::{InstanceId, Name, Slot},
    report::{Changes, InstanceReport, NodeReport, Phase, Report},
    table::BindingState,
};

use super::{
    claims, cluster, failures, gaps, images, jobs, nodes, recovery::orphans, restore, slots,
    updates, volumes,
};
use crate::{
    base::KnowledgeBase,
    bindings::{Binding, InstanceNews},
    clusters::Node,
    meta::LAST,
    outcome::{Applied, Outcome, Refusal},
};

pub(super) fn report(
    kb: &mut KnowledgeBase,
    name: &Name,
    session: u64,
    report: &Report,
) -> Outcome {
    kb.clusters.session(name, session)?;
    let is_gone = |node: &str| !report.nodes.contains_key(node);
    report_nodes(kb, name, &report.nodes, is_gone);
    let listed = BTreeSet::from_iter(report.instances.iter().map(|it| &it.id));
    kb.recovery
        .take_orphans(|_, it| it.cluster == *name && !listed.contains(&it.report.id));
    report_instances(kb, name, &report.instances);
    for (slot, epoch) in unreported(kb, name, &report.instances) {
        kb.bindings.forget_instance(&kb.meta, name, &slot, epoch);
    }
    nodes::clear_nodes(kb, name);
    Ok(Applied::Changed)
}

pub(super) fn report_changes(
    kb: &mut KnowledgeBase,
    name: &Name,
    (session, after): (u64, u64),
    changes: &Changes,
) -> Outcome {
    let last = kb.clusters.session(name, session)?.reported_index;
    if last != after {
        return Err(Refusal::Invalid {
            path: "after".to_owned(),
            problem: format!("is entry {after}, and the last report is entry {last}: report all"),
        });
    }
    let is_gone = |node: &str| changes.gone_nodes.iter().any(|gone| gone == node);
    report_nodes(kb, name, &changes.nodes, is_gone);
    report_instances(kb, name, &changes.instances);
    for id in &changes.gone {
        if let Ok(slot) = Slot::of(id) {
            kb.recovery.take_orphan(name, &slot, id.epoch);
            kb.bindings.forget_instance(&kb.meta, name, &slot, id.epoch);
        }
    }
    nodes::clear_nodes(kb, name);
    Ok(Applied::Changed)
}

/// Applies the node part of a report.
fn report_nodes(
    kb: &mut KnowledgeBase,
    name: &Name,
    reports: &BTreeMap<String, NodeReport>,
    is_gone: impl Fn(&str) -> bool,
) {
    let (is_relearning, awaits_restore) =
        (kb.recovery.is_relearning(), kb.recovery.awaits_restore());
    // A free block may be that of a node which has yet to report.
    let gets_blocks = |node: &Node| !is_relearning || awaits_restore && node.report.is_blank();
    let news = kb.clusters.put_reports(
        &kb.meta,
        &mut kb.numbers,
        name,
        (reports, is_gone),
        gets_blocks,
    );
    if news.has_other_health {
        // The instances that are unready at this point decide whether tables change.
        kb.settle();
    }
    if news.has_recovered {
        kb.applications.retry_refused(&kb.meta, name);
    }
    cluster::update_paths(kb, name);
}

fn report_instances(kb: &mut KnowledgeBase, cluster: &Name, instances: &[InstanceReport]) {
    let epochs = instances.iter().map(|it| it.id.epoch);
    let latest = epochs.filter(|epoch| *epoch < LAST).max().unwrap_or(0);
    if latest >= kb.meta.next_epoch() {
        // Another mesh issued this epoch, and possibly earlier ones.
        kb.meta.set_next_epoch(latest + 1);
        kb.clusters.count_epochs(&kb.meta);
    }
    for instance in instances {
        report_instance(kb, cluster, instance);
    }
    kb.clusters.note_first_epoch(&kb.meta, cluster);
}

fn report_instance(kb: &mut KnowledgeBase, cluster: &Name, report: &InstanceReport) {
    let id = &report.id;
    if report.phase == Phase::Stopped {
        slots::forgive_stop(&mut kb.bindings, &mut kb.clusters, cluster, id);
    }
    let Ok(slot) = Slot::of(id) else {
        return;
    };
    if report.has_other_template {
        kb.bindings
            .mark_outdated(&kb.meta, cluster, &slot, id.epoch);
    }
    let migrating = kb.bindings.migrating(&slot).is_some();
    let binding = kb.bindings.binding(&slot, id.epoch);
    let binding = binding.filter(|it| it.cluster == *cluster);
    let Some(binding) = binding else {
        report_unbound(kb, cluster, &slot, report);
        return;
    };
    if report.phase == Phase::Stopped
        && (binding.state == BindingState::Stopping
            || (matches!(binding.state, BindingState::Draining { .. }) && !migrating))
    {
        kb.bindings.remove_binding(&slot, id.epoch);
        return;
    }
    let listens = report.is_listening
        && kb
            .applications
            .service(&slot.service)
            .is_some_and(|it| it.template == binding.template);
    let InstanceNews { is_changed, before } = kb.bindings.take_report(&kb.meta, &slot, report);
    let (is_refused, is_news) = (report.phase == Phase::Refused, before.is_some());
    images::report_image(
        &kb.meta,
        &kb.clusters,
        &mut kb.bindings,
        &mut kb.applications,
        &slot,
        report,
    );
    if report.image.resolved.is_some() {
        super::fleets::share_image(kb, &slot.service);
    }
    restore::check_digest(kb, cluster, &slot, report);
    if listens {
        kb.applications.note_listening(&kb.meta, &slot);
    }
    let is_obsolete = |it: &Arc<Binding>| {
        !kb.applications
            .speaks_for_service(&kb.meta, &slot.service, it)
    };
    let is_obsolete = before.as_ref().is_some_and(is_obsolete);
    if is_refused && !is_obsolete && (is_news || !kb.meta.supports(Feature::Base)) {
        kb.applications
            .refused(&kb.meta, cluster, &slot.service, &report.reason);
    }
    if is_changed {
        gaps::end_gap(&kb.bindings, &mut kb.applications, &kb.clusters, &slot);
        volumes::locate_volumes(kb, &slot, id.epoch);
        slots::cancel_lossy_migration(kb, &slot);
    }
    if let Some(before) = before {
        failures::note_failure(kb, &slot, id.epoch, &before);
        volumes::note_volume_use(kb, &slot, &before, report.phase);
        if is_refused && !is_obsolete {
            claims::note_missing_folders(kb, &slot);
        }
        jobs::note_job_end(kb, &slot, &before, report);
        updates::judge_version(kb, &slot, &before, report);
    }
}

/// Handles a reported instance that is not bound there, as after a power failure that lost the agent's last
/// assignments. It is stopped if this Knowledge Base ended its binding, and left alone if it is unknown (after a
/// restore) and no other serves its slot.
fn report_unbound(kb: &mut KnowledgeBase, cluster: &Name, slot: &Slot, report: &InstanceReport) {
    if kb.meta.supports(Feature::Relearning) {
        return orphans::report_orphan(kb, cluster, slot, report);
    }
    let gone = matches!(report.phase, Phase::Stopped | Phase::Refused);
    let bound_later = kb
        .bindings
        .get(slot)
        .is_some_and(|bindings| bindings.keys().any(|epoch| *epoch > report.id.epoch));
    let known = kb.clusters.get(cluster);
    let is_ended = known.is_some_and(|it| {
        it.first_epoch > 0 && (it.first_epoch..kb.meta.next_epoch()).contains(&report.id.epoch)
    });
    let owed = kb.bindings.owed_stops().get(cluster);
    let is_given_up = kb.meta.supports(Feature::Duplicates)
        && (is_ended || owed.is_some_and(|it| it.contains(&report.id)));
    if !gone && !is_given_up && restore::adopt(kb, cluster, slot, report) {
        return;
    }
    // No table lists it, and no command would ever stop it.
    let is_duplicate = kb.meta.supports(Feature::Duplicates)
        && kb.bindings.live(slot).is_some_and(|(_, it)| {
            kb.clusters.is_ready(it)
                && kb
                    .clusters
                    .get(&it.cluster)
                    .is_some_and(|it| it.first_epoch > 0)
        });
    if !gone && (bound_later || is_ended || is_duplicate) {
        let known = kb.applications.service(&slot.service);
        let grace_ms = known.map_or(0, |it| it.template.runtime.fence_grace_ms());
        slots::owe_stop(
            &mut kb.bindings,
            &mut kb.clusters,
            cluster,
            report.id.clone(),
            grace_ms,
        );
    }
}

/// The cluster's bindings that its report omits.
fn unreported(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    reported: &[InstanceReport],
) -> Vec<(Slot, u64)> {
    let reported: BTreeSet<&InstanceId> = reported.iter().map(|report| &report.id).collect();
    kb.settle();
    kb.bindings_in(cluster, |slot, epoch, _| {
        !reported.contains(&slot.at(epoch))
    })
}
