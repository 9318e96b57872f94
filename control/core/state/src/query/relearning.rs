//! Notices that the leads have lost the end of their log, as when the only lead's disk goes back to a snapshot.
//!
//! Members see only committed state, so a revision or an epoch that an up-to-date Knowledge Base lacks proves a loss. The
//! remedy is a new incarnation (`apply/restore.rs`). A replica that lags lacks them too: the caller must catch up with the
//! leader before it believes any [`Evidence`].

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    feature::Feature,
    name::{AppName, Name, ServiceName, Slot},
    report::{InstanceReport, NodeReport, Report},
};

use crate::{
    applications::ServiceRecord,
    base::KnowledgeBase,
    bindings::Binding,
    meta::{EPOCHS, Meta, REST_MS},
    recovery::AppRecord,
};

/// Limit on the incarnations that are skipped for one cluster's report. Each uses up epochs and node numbers.
const MAX_STEPS: u64 = 64;
/// The number of clusters that get an application's record, and of its instances among which those are looked for.
const KEEPERS: usize = 3;
const SEARCHED: usize = 100;
/// The window for adopting unknown instances. Agents report within seconds of reaching a lead.
const ADOPT_MS: u64 = REST_MS;

/// A sign that a member has seen more than the leads have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The leads' incarnation in which it was found.
    pub incarnation: u64,
    /// The number of new incarnations that takes the leads past the member.
    pub steps: u64,
    /// A clause for the audit log.
    pub seen: String,
}

/// True if a node has a later table than any of this state, so that it drops those.
#[must_use]
pub fn is_behind(meta: &Meta, node: &NodeReport) -> bool {
    node.applied > (meta.incarnation(), meta.tables_index())
}

/// Checks the newest revision that an agent has.
#[must_use]
pub fn evidence_in_revision(meta: &Meta, revision: (u64, u64)) -> Option<Evidence> {
    (revision > (meta.incarnation(), meta.index()))
        .then(|| evidence_of(meta, "its agent", revision))
}

/// Checks the stamps of the records that an agent has got up to this incarnation.
#[must_use]
pub fn evidence_in_stamps(
    kb: &KnowledgeBase,
    incarnation: u64,
    stamps: &BTreeMap<AppName, u64>,
) -> Option<Evidence> {
    // The record of another may be one that these leads cannot open.
    let mut known = stamps
        .iter()
        .filter(|it| kb.applications.contains_key(it.0));
    let (app, _) = known.find(|it| *it.1 > kb.recovery.stamp(it.0))?;
    (incarnation == kb.meta.incarnation())
        .then(|| evidence(&kb.meta, 1, format!("its agent has a later goal of {app}")))
}

/// Checks the tables of a cluster's nodes and the epochs of its instances.
#[must_use]
pub fn evidence_in_report(
    kb: &KnowledgeBase,
    cluster: &Name,
    report: &Report,
    earlier: &[InstanceReport],
) -> Option<Evidence> {
    let nodes = report
        .nodes
        .iter()
        .filter(|(_, it)| is_behind(&kb.meta, it));
    let tables = nodes.map(|(name, it)| evidence_of(&kb.meta, &format!("node {name}"), it.applied));
    let epochs = report.instances.iter().filter_map(|it| {
        let (epoch, service) = (it.id.epoch, &it.id.service);
        let steps = epoch.checked_sub(kb.meta.next_epoch())? / EPOCHS + 1;
        Some(evidence(
            &kb.meta,
            steps,
            format!("{service} has the unknown epoch {epoch}"),
        ))
    });
    let credible = tables.chain(epochs).filter(|it| it.steps <= MAX_STEPS);
    credible
        .max_by_key(|it| it.steps)
        .or_else(|| reused_epoch(kb, cluster, report, earlier))
}

/// Finds an epoch that two slots have. It shows a loss even after the leads' counters have passed the cluster's.
///
/// It may read all bindings, so it skips the `earlier` instances, which were examined in this incarnation.
fn reused_epoch(
    kb: &KnowledgeBase,
    cluster: &Name,
    report: &Report,
    earlier: &[InstanceReport],
) -> Option<Evidence> {
    let earlier = BTreeSet::from_iter(earlier.iter().map(|it| it.id.epoch));
    let first = kb.clusters.get(cluster)?.first_epoch;
    let ids = report.instances.iter().map(|it| &it.id);
    let unbound: BTreeMap<u64, Slot> = ids
        .filter(|id| first > 0 && id.epoch >= first && !earlier.contains(&id.epoch))
        .filter_map(|id| Some((id.epoch, Slot::of(id).ok()?)))
        .filter(|(epoch, slot)| {
            !kb.bindings
                .get(slot)
                .is_some_and(|it| it.contains_key(epoch))
        })
        .collect();
    if unbound.is_empty() {
        return None;
    }
    kb.bindings.iter().find_map(|(slot, bindings)| {
        let (epoch, other) = bindings.keys().find_map(|it| unbound.get_key_value(it))?;
        Some(evidence(
            &kb.meta,
            1,
            format!("{other} has epoch {epoch}, as {slot} does"),
        ))
    })
}

fn evidence_of(meta: &Meta, member: &str, (incarnation, index): (u64, u64)) -> Evidence {
    let ahead = incarnation.saturating_sub(meta.incarnation());
    let seen = format!("{member} has revision {incarnation}.{index}");
    evidence(meta, ahead.saturating_add(1), seen)
}

fn evidence(meta: &Meta, steps: u64, seen: String) -> Evidence {
    Evidence {
        incarnation: meta.incarnation(),
        steps,
        seen,
    }
}

/// The reason why a cluster's evidence begins no incarnation at `now_ms`.
#[must_use]
pub fn incarnation_obstacle(
    kb: &KnowledgeBase,
    cluster: &Name,
    steps: u64,
    now_ms: u64,
) -> Option<&'static str> {
    let backoff = kb.recovery.incarnation_backoffs().get(cluster);
    if !kb.meta.supports(Feature::LostHistory) {
        Some("not every lead has the feature level")
    } else if !(1..=MAX_STEPS).contains(&steps) {
        Some("the member is implausibly far ahead")
    } else if !kb.meta.supports(Feature::Relearning) && may_await_restore(kb, now_ms) {
        Some("the leads have no application, and may be waiting for weft restore")
    } else if backoff.is_some_and(|it| now_ms < it.until_ms) {
        Some("the cluster has caused one a short time ago")
    } else {
        None
    }
}

/// True for leads that may have started empty. Their tables would end the traffic that the nodes' last ones carry. Clusters
/// declare their own applications as soon as they connect, so those count only after a while.
pub(crate) fn may_await_restore(kb: &KnowledgeBase, now_ms: u64) -> bool {
    let has_deleted = kb
        .bindings
        .keys()
        .any(|it| !kb.applications.services().contains_key(&it.service));
    !has_deleted
        && kb.applications.iter().all(|(name, it)| {
            let is_declared =
                kb.declared.owners.contains_key(name) || kb.declared.is_generated(name);
            is_declared && now_ms < it.changed_ms.saturating_add(REST_MS)
        })
}

/// True if an agent goes on in the session that it presents. The leads have forgotten it, and have not replaced its instances.
#[must_use]
pub fn trusts_session(kb: &KnowledgeBase, cluster: &Name) -> bool {
    kb.clusters.is_unheard(&kb.meta, cluster)
        && (kb.recovery.is_relearning() || !kb.clusters.is_lost(cluster))
}

/// The applications whose records a cluster is to keep.
#[must_use]
pub fn kept_by(kb: &KnowledgeBase, cluster: &Name) -> BTreeSet<AppName> {
    let index = kb.index();
    let hosted = index.within(cluster).into_iter();
    let hosted = hosted.chain(kb.declared.exported_by(cluster));
    let mut apps = BTreeSet::from_iter(hosted.map(ServiceName::app));
    apps.retain(|app| {
        let all = kb
            .bindings
            .clusters_of(app)
            .chain(kb.declared.exporters(app));
        let mut keepers = BTreeSet::new();
        for it in all.take(SEARCHED) {
            if keepers.len() < KEEPERS {
                keepers.insert(it);
            }
        }
        keepers.contains(cluster) && kb.volumes.transfer_by(app).is_none()
    });
    apps
}

/// `None` for an application without a stamp of its own.
#[must_use]
pub fn record(kb: &KnowledgeBase, app: &AppName) -> Option<AppRecord> {
    kb.recovery.has_stamp(app).then(|| any_record(kb, app))
}

pub(crate) fn any_record(kb: &KnowledgeBase, app: &AppName) -> AppRecord {
    let state = kb.applications.get(app);
    let names = state.iter().flat_map(|it| it.spec.services.keys());
    let services = names.filter_map(|own| {
        let name = app.service(own);
        let service = kb.applications.service(&name)?;
        let record = ServiceRecord {
            number6: service.number6,
            number4: service.number4,
            instance4: service.instance4.clone(),
            restarts: service.restarts,
            image: service.versions.image.clone(),
            is_on_trial: kb.applications.is_on_trial(&name),
            by_hand: service.by_hand.clone(),
            completed: service.completed.clone(),
        };
        Some((own.clone(), record))
    });
    let mut volumes = BTreeMap::<_, Vec<_>>::new();
    for (slot, record) in kb.volumes.volumes_of_app(app) {
        (volumes.entry(slot.clone()).or_default()).push(record.clone());
    }
    AppRecord {
        name: app.clone(),
        stamp: kb.recovery.stamp(app),
        state: state.cloned(),
        is_generated: kb.declared.is_generated(app),
        owner: kb.declared.owners.get(app).cloned(),
        publishes: publishes(kb, app),
        services: services.collect(),
        claims: kb.volumes.claims().get(app).cloned().unwrap_or_default(),
        volumes,
        secrets: kb.access.revised_secrets(&kb.applications, app),
    }
}

pub(crate) fn publishes(kb: &KnowledgeBase, app: &AppName) -> bool {
    let mut services =
        (kb.applications.get(app).into_iter()).flat_map(|it| it.spec.services.values());
    services.any(|it| !it.published.is_empty()) && kb.access.may_publish(&app.namespace)
}

/// True if an update would start a version from before the leads' loss on data that a forgotten one has written.
#[must_use]
pub fn would_downgrade(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    let service = kb.applications.service(&slot.service);
    binding.template.is_forgotten()
        && service.is_some_and(|it| it.versions.since_ms + ADOPT_MS <= kb.meta.adopt_until_ms())
        && !kb.volumes.volumes_of(slot).is_empty()
}
