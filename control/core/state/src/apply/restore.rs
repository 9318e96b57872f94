//! Restore and recovery: a backup's state in a new incarnation.
//!
//! Leads that know what runs take only the backup's goals and settings. Any others take all of it, and then
//! [learn](super::recovery) the rest from the clusters. Below [`Feature::Relearning`], goals come from the backup and clusters and
//! bindings from the present, if it has any.
//!
//! A restored state knows less than the clusters do. Therefore:
//! - its incarnation is higher, so agents and nodes treat it as newer whatever the index;
//! - its counters skip all numbers that can have been issued since the backup;
//! - an adopted instance counts as the current version until its agent, which compares the templates' hashes, says otherwise.

use control_model::{
    feature::Feature,
    name::{Atom, Name, Slot},
    report::{InstanceReport, Phase},
    table::BindingState,
};

use super::{
    admission::{self, Admission, Origin},
    declarations, images, namespaces,
    recovery::{self, records},
    transfers,
    volumes::{self, stamps},
};
use crate::{
    access::Grants,
    base::KnowledgeBase,
    bindings::{Arrival, Binding},
    meta::{LAST, Mesh, REST_MS},
    outcome::{Applied, Outcome, Refusal},
    query::{relearning, slots},
    recovery::LossCause,
};

/// Upper bound on the nodes that joined since a backup.
const NODES: u32 = 1 << 16;

impl KnowledgeBase {
    /// Continues from this state in a new incarnation, after `lead` survived the permanent loss of a majority.
    pub fn recover(&mut self, lead: &str) {
        reincarnate(self);
        recovery::begin_relearning(self, LossCause::Recovery);
        let what = format!("begin anew with what lead {lead} has");
        self.access
            .audit(&self.meta, "weft lead recover".to_owned(), what);
        self.settle();
    }
}

/// Begins a new incarnation.
pub(super) fn reincarnate(kb: &mut KnowledgeBase) {
    kb.meta.next_incarnation();
    kb.numbers.last_node = kb.numbers.last_node.saturating_add(NODES);
    kb.clusters.count_epochs(&kb.meta);
    kb.applications.age_all_uploads(&kb.meta);
    transfers::forget_transfers(kb);
    stamps::doubt_copies(kb);
}

pub(super) fn restore(kb: &mut KnowledgeBase, backup: &KnowledgeBase) -> Outcome {
    may_restore(kb, backup)?;
    namespaces::check_restored(kb, backup)?;
    if let Some(slot) = kb
        .bindings
        .migrations()
        .keys()
        .find(|it| slots::activity(kb, it).is_transfer())
    {
        return Err(Refusal::WrongEvent {
            slot: slot.clone(),
            problem: "is moving with its data: wait for that, or end it with weft migrate --cancel"
                .to_owned(),
        });
    }
    let knows_clusters = !kb.clusters.is_empty();
    let is_own_past = kb.recovery.has_origin_of(&backup.recovery) && !kb.recovery.is_relearning();
    let relearns = kb.meta.supports(Feature::Relearning);
    if relearns && knows_clusters && is_own_past {
        return restore_in_place(kb, backup);
    }
    let mut new = backup.sketch();
    new.meta.continue_log(&kb.meta);
    new.applications
        .end_refusals(&new.meta, backup.meta.level());
    new.memory = std::mem::take(&mut kb.memory);
    new.access
        .take_credentials(&new.meta, &mut kb.access, &backup.access);
    new.declared.drop_unsupported_declarations(&new.meta);
    if relearns {
        new.numbers.last_node = new.numbers.last_node.max(kb.numbers.last_node);
        new.recovery.note_restore(&new.meta);
    }
    if relearns || !knows_clusters {
        new.clusters.forget_sessions(&new.meta);
        new.bindings.settle_restored();
    } else {
        merge_running_mesh(&mut new, kb);
        declarations::restore_declared(&mut new, kb.declared.declared());
    }
    new.clusters
        .keep_statements(&kb.meta, &new.bindings, &new.applications, &kb.clusters);
    new.access
        .keep_restrictions(&kb.access, |it| namespaces::host_users(kb, it).is_none());
    if !kb.meta.supports(Feature::Paths) {
        new.clusters.clear_paths();
    }
    new.applications.close_all_gaps();
    clear_unsupported_records(&mut new);
    volumes::record_running_volumes(&mut new);
    reincarnate(&mut new);
    recovery::begin_relearning(&mut new, LossCause::Restore);
    // Only now, so that it stamps no application: the clusters' records must still count as newer.
    if new.meta.supports(Feature::MigratedRestores) && backup.meta.level() < new.meta.level() {
        new.settle();
        super::migrate(&mut new, backup.meta.level());
        // The end of the relearning records them where they run.
        volumes::untie_host_paths(&mut new, backup);
    }
    *kb = new;
    Ok(Applied::Changed)
}

/// Restores a backup of these leads' own past. They know what runs, and all of that stays.
fn restore_in_place(kb: &mut KnowledgeBase, backup: &KnowledgeBase) -> Outcome {
    let mut new = kb.clone();
    new.settle();
    records::restore_goals(&mut new, backup)?;
    super::fleets::restore_fleets(&mut new, backup)?;
    new.access.restore_rules(&new.meta, &backup.access);
    adopt_grants(&mut new, backup);
    // Its ports would close.
    for app in kb
        .applications
        .keys()
        .filter(|it| relearning::publishes(kb, it))
    {
        let _ = namespaces::allow_publishing(&mut new, &app.namespace);
    }
    new.clusters.restore_statements(&backup.clusters);
    new.applications.restore_pushed(&backup.applications);
    new.clusters
        .keep_statements(&kb.meta, &new.bindings, &new.applications, &kb.clusters);
    new.access
        .keep_restrictions(&kb.access, |it| namespaces::host_users(kb, it).is_none());
    reincarnate(&mut new);
    *kb = new;
    Ok(Applied::Changed)
}

/// Gives the goals of an old backup the grants that they use.
fn adopt_grants(kb: &mut KnowledgeBase, backup: &KnowledgeBase) {
    if kb.meta.supports(Feature::Grants) && !backup.meta.supports(Feature::Grants) {
        kb.access.adopt_grants(&kb.meta, Grants::used_in(backup));
    }
}

/// Drops the records of a backup that a lead of an older version would not read.
fn clear_unsupported_records(kb: &mut KnowledgeBase) {
    kb.applications.clear_unsupported_history(&kb.meta);
    if !kb.meta.supports(Feature::Generations) {
        kb.volumes.clear_stamps();
    }
    kb.clusters.clear_unsupported_facts(&kb.meta);
}

fn may_restore(kb: &KnowledgeBase, backup: &KnowledgeBase) -> Result<(), Refusal> {
    let (Some(own), Some(theirs)) = (kb.meta.mesh(), backup.meta.mesh()) else {
        return Err(Refusal::OtherBackup("it holds no mesh".to_owned()));
    };
    let same = |mesh: &Mesh| (mesh.name.clone(), mesh.prefix6, mesh.prefix4, mesh.seed);
    if same(own) != same(theirs) {
        return Err(Refusal::OtherBackup(format!(
            "it is of mesh {:?} with {}, this is {:?} with {}",
            theirs.name, theirs.prefix6, own.name, own.prefix6
        )));
    }
    Ok(())
}

/// Merges the running mesh, `present`, into the restored state: its clusters, volumes and numbers, and the instances
/// that the restored goals still want.
fn merge_running_mesh(kb: &mut KnowledgeBase, present: &KnowledgeBase) {
    kb.clusters.adopt_present_clusters(&present.clusters);
    kb.bindings
        .adopt_present_bindings(&present.bindings, |slot| kb.applications.is_wanted(slot));
    volumes::merge_volumes(kb, present);
    let until = kb.meta.log_time_ms().saturating_add(REST_MS);
    let numbers = &mut kb.numbers;
    numbers.last_node = numbers.last_node.max(present.numbers.last_node);
    numbers.blocks4 = present.numbers.blocks4.clone();
    for (own, theirs) in [
        (&mut numbers.services6, &present.numbers.services6),
        (&mut numbers.services4, &present.numbers.services4),
        (&mut numbers.instances4, &present.numbers.instances4),
    ] {
        own.quarantine(theirs, until);
    }
    kb.applications
        .merge_present_services(&present.applications);
}

/// A `weft restart` that the leads have lost changes no hash, but may have resolved the tag anew.
pub(super) fn check_digest(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    slot: &Slot,
    report: &InstanceReport,
) {
    if kb.meta.log_time_ms() < kb.meta.adopt_until_ms()
        && report.phase == Phase::Ready
        && let Some(resolved) = &report.image.resolved
        && let Some(binding) = kb.bindings.binding(slot, report.id.epoch)
        && kb
            .applications
            .pinned_image(&slot.service, binding)
            .is_some_and(|it| it.digest != resolved.digest)
    {
        kb.bindings
            .mark_outdated(&kb.meta, cluster, slot, report.id.epoch);
    }
}

/// Binds an unknown instance to its slot if the restore is recent and the slot has no working binding. Returns true
/// if it did.
pub(super) fn adopt(
    kb: &mut KnowledgeBase,
    cluster: &Name,
    slot: &Slot,
    report: &InstanceReport,
) -> bool {
    if kb.meta.log_time_ms() >= kb.meta.adopt_until_ms() || report.id.epoch >= LAST {
        return false;
    }
    let serves = kb.bindings.live(slot).is_some_and(|(epoch, binding)| {
        epoch > report.id.epoch || matches!(binding.phase, Phase::Ready | Phase::NotReady)
    });
    let wanted = kb.applications.is_wanted(slot);
    let runs = matches!(
        report.phase,
        Phase::Ready | Phase::NotReady | Phase::Starting
    );
    if serves || !wanted || !runs || kb.bindings.migrating(slot).is_some() {
        return false;
    }
    let Some(binding) = running_binding(kb, cluster, slot, report) else {
        return false;
    };
    let Ok(admission) = admission::admit(kb, slot, cluster, Origin::Running(&report.node)) else {
        return false;
    };
    if let Some((epoch, _)) = kb.bindings.live(slot) {
        super::slots::stop_binding(kb, slot, epoch);
    }
    put_running_binding(kb, admission, slot, binding, report);
    true
}

/// A binding of the current version for an instance that already runs.
pub(super) fn running_binding(
    kb: &KnowledgeBase,
    cluster: &Name,
    slot: &Slot,
    report: &InstanceReport,
) -> Option<Binding> {
    Some(Binding {
        closes_connections: false,
        started_hash: None,
        has_data: None,
        node_wait: None,
        is_withheld: false,
        checks: None,
        failures: None,
        cluster: cluster.clone(),
        session: kb.clusters.get(cluster)?.session,
        generation: kb.applications.get(&slot.service.app())?.generation,
        template: kb.applications.service(&slot.service)?.template.clone(),
        state: BindingState::Active,
        since_ms: kb.meta.log_time_ms(),
        phase: report.phase,
        phase_since_ms: kb.meta.log_time_ms(),
        reason: (&*report.reason).into(),
        node: (&*report.node).into(),
        endpoint: report.endpoint.clone(),
        digest: Atom::default(),
        pull: None,
        terminating: Vec::new(),
    })
}

pub(super) fn put_running_binding(
    kb: &mut KnowledgeBase,
    admission: Admission,
    slot: &Slot,
    binding: Binding,
    report: &InstanceReport,
) {
    let cluster = binding.cluster.clone();
    admission::put_binding(kb, admission, report.id.epoch, binding, Arrival::Running);
    // Its template is a guess, so an earlier image's digest would be pinned for the current version.
    let service = kb.applications.service(&slot.service);
    if kb.meta.supports(Feature::Sites)
        && let Some((service, image)) = service.zip(report.image.resolved.as_ref())
        && service.may_predate(&image.digest)
    {
        kb.bindings
            .mark_outdated(&kb.meta, &cluster, slot, report.id.epoch);
    }
    images::report_image(
        &kb.meta,
        &kb.clusters,
        &mut kb.bindings,
        &mut kb.applications,
        slot,
        report,
    );
    check_digest(kb, &cluster, slot, report);
    volumes::locate_volumes(kb, slot, report.id.epoch);
}
