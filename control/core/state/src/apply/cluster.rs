//! Commands about clusters.

use std::collections::BTreeSet;

use control_model::{
    facts::{
        ClusterFacts,
        stated::{Fact, StatedFacts},
    },
    feature::Feature,
    name::{Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
    text::shortened,
};
use ipnet::IpNet;

use super::{
    declarations, failback, jobs, nodes, slots,
    volumes::{self, deletion},
};
use crate::{
    access::Access,
    base::KnowledgeBase,
    bindings::Binding,
    clusters::{ClusterState, Clusters, FactChange, Statement, check_stated, max_clusters},
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
    query::{data, fencing, joins},
};

/// The limit on clusters with stated facts.
fn max_statements(meta: &Meta) -> usize {
    (2 * max_clusters(meta)).max(10_000)
}

/// The limit on each value in the description of a change.
const MAX_VALUE_BYTES: usize = 100;

pub(super) fn register_cluster(
    kb: &mut KnowledgeBase,
    name: &Name,
    session: u64,
    facts: &ClusterFacts,
) -> Outcome {
    let facts = accepted_facts(kb, name, facts)?;
    let without_ipv4 = collision(&kb.meta, name, &facts)?;
    joins::check_registration(kb, name)?;
    kb.access.confirm_use(name);
    if let Some(applied) = kb.clusters.refresh_cluster(name, session, &facts) {
        return Ok(applied);
    }
    let fact_change = audit_facts(&kb.meta, &kb.clusters, &mut kb.access, name, &facts);
    let replaced = kb.clusters.put_cluster(
        &kb.meta,
        &mut kb.numbers,
        (name, session),
        (facts, fact_change),
        without_ipv4,
    );
    failback::fail_back(kb, name, replaced);
    Ok(Applied::Changed)
}

/// The facts to store for a cluster. After an agent's restart, the last readings hold until it has new ones.
fn accepted_facts(
    kb: &KnowledgeBase,
    name: &Name,
    facts: &ClusterFacts,
) -> Result<ClusterFacts, Refusal> {
    let mut facts = facts.clone();
    crate::clusters::limit_facts(&mut facts, &kb.meta);
    if let Some(problem) = facts.details_problem() {
        let path = format!("cluster {name}");
        return Err(Refusal::Invalid { path, problem });
    } else if let Some(known) = kb.clusters.get(name) {
        facts.inherit_readings(&known.facts);
    }
    Ok(facts)
}

/// Checks the cluster's prefixes against the mesh's. An IPv4 overlap returns the reason to turn IPv4 off; an IPv6
/// overlap is an error.
fn collision(meta: &Meta, name: &Name, facts: &ClusterFacts) -> Result<Option<String>, Refusal> {
    let Some(mesh) = meta.mesh() else {
        return Err(Refusal::NoMesh);
    };
    let mut without_ipv4 = None;
    for prefix in &facts.prefixes {
        match (prefix, mesh.prefix4) {
            (IpNet::V6(own), _) if overlap(IpNet::V6(*own), IpNet::V6(mesh.prefix6)) => {
                return Err(Refusal::PrefixCollision {
                    cluster: name.clone(),
                    prefix: own.to_string(),
                    mesh: mesh.prefix6.to_string(),
                });
            }
            (IpNet::V4(own), Some(ours)) if overlap(IpNet::V4(*own), IpNet::V4(ours)) => {
                without_ipv4 = Some(format!(
                    "its prefix {own} overlaps the mesh's {ours}: it is reached by IPv6 only"
                ));
            }
            _ => {}
        }
    }
    Ok(without_ipv4)
}

pub(super) fn lost(kb: &mut KnowledgeBase, name: &Name, session: u64) -> Outcome {
    if let Err(refusal) = kb.clusters.session(name, session) {
        return match refusal {
            Refusal::UnknownCluster(_) => Err(refusal),
            _ => Ok(Applied::Unchanged),
        };
    }
    kb.clusters.lose(&kb.meta, name);
    update_paths(kb, name);
    kb.settle();
    let on_their_way_out = |slot: &Slot, _, binding: &Binding| match binding.state {
        BindingState::Stopping => true,
        BindingState::Draining { .. } => kb.bindings.migrating(slot).is_none(),
        BindingState::Active | BindingState::Probing => false,
    };
    for (slot, epoch) in kb.bindings_in(name, on_their_way_out) {
        slots::stop_binding(kb, &slot, epoch);
    }
    Ok(Applied::Changed)
}

pub(super) fn measure_round_trips(kb: &mut KnowledgeBase, pairs: &[(Name, Name)]) -> Applied {
    let mut applied = Applied::Unchanged;
    for (a, b) in pairs {
        if kb.clusters.request_round_trip(&kb.meta, a, b) == Applied::Changed {
            applied = Applied::Changed;
        }
    }
    applied
}

pub(super) fn drain_cluster(kb: &mut KnowledgeBase, name: &Name, drain: bool) -> Outcome {
    if !kb.clusters.set_drained(&kb.meta, name, drain)? {
        return Ok(match drain && jobs::end_jobs_in(kb, name) {
            true => Applied::Changed,
            false => Applied::Unchanged,
        });
    }
    match drain {
        true => _ = jobs::end_jobs_in(kb, name),
        false => volumes::keep_volumes(kb, name),
    }
    Ok(Applied::Changed)
}

/// A cluster is to leave the mesh: it is drained, if it is not already.
pub(super) fn leave_cluster(kb: &mut KnowledgeBase, name: &Name) -> Outcome {
    // A slot whose data is there holds the cluster up by itself.
    let copies = (kb.volumes.volumes_in(name)).filter(|(slot, _)| !data::is_tied(kb, slot, name));
    if let Some(problem) = deletion::last_copy_among(kb, copies) {
        let cluster = name.clone();
        return Err(Refusal::ClusterInUse { cluster, problem });
    }
    if !kb.clusters.begin_leaving(&kb.meta, name)? {
        return Ok(Applied::Unchanged);
    }
    jobs::end_jobs_in(kb, name);
    Ok(Applied::Changed)
}

/// Removes a lost cluster, and revokes it. Unconfirmed stops block this unless `abandon` is set. If an abandoned cluster joins again,
/// its instances that were placed elsewhere are stopped, and those of deleted applications keep running.
pub(super) fn forget_cluster(kb: &mut KnowledgeBase, name: &Name, abandon: bool) -> Outcome {
    kb.settle();
    let cluster = kb
        .clusters
        .get(name)
        .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
    let in_use = |problem: String| {
        Err(Refusal::ClusterInUse {
            cluster: name.clone(),
            problem,
        })
    };
    let ClusterState::Lost { since_ms } = cluster.state else {
        return in_use("its agent is connected: stop the agent first".to_owned());
    };
    let is_due = |_: &Slot, _, it: &Binding| it.phase != Phase::Completed;
    if let Some((slot, _)) = kb.bindings_in(name, is_due).first() {
        return in_use(if data::is_tied(kb, slot, name) {
            format!(
                "{slot} waits for its data there: if that is gone for good, run weft cluster drain {name} --abandon-data"
            )
        } else if kb.bindings.live(slot).is_some_and(|(_, it)| it.runs_once()) {
            format!("job {slot} may still run there: weft cluster drain {name} gives it up")
        } else {
            format!(
                "{slot} is bound there: wait until it is placed elsewhere; weft explain {} says what keeps it",
                slot.service
            )
        });
    }
    if let Some(owed) = kb.bindings.owed_stops().get(name).filter(|_| !abandon) {
        let first = owed.first();
        let first = first.map(|id| format!("{}/{}", id.service, id.instance));
        return in_use(format!(
            "it has not said that {} of its instances have stopped ({}): if its machines are gone for good, add \
             --abandon",
            owed.len(),
            first.unwrap_or_default()
        ));
    }
    if let Some(doubt) =
        deletion::last_copy_among(kb, kb.volumes.volumes_in(name).filter(|_| !abandon))
    {
        return in_use(format!("{doubt}; --abandon gives it up"));
    }
    // The cluster's record is the only source for how long its instances may still write.
    let fenced_ms = since_ms + kb.meta.fence_margin_ms(fencing::longest_fence_ms(kb, name));
    if kb.bindings.owed_stops().contains_key(name) && fenced_ms > kb.meta.log_time_ms() {
        return in_use(format!(
            "{} {} s: wait so long",
            Refusal::STILL_WRITES,
            (fenced_ms - kb.meta.log_time_ms()).div_ceil(1_000)
        ));
    }
    if kb.meta.supports(Feature::Successions) {
        kb.access.revoke_cluster(&kb.meta, &kb.clusters, name);
    } else if cluster.leaving_since_ms.is_some() && kb.meta.supports(Feature::RevokeOnLeave) {
        kb.access.revoke_hosts_of(&kb.meta, &kb.clusters, name);
    }
    if kb.meta.supports(Feature::JoinLimits) {
        kb.access.drop_used_invitation(name);
    }
    for (slot, epoch) in kb.bindings_in(name, |_, _, _| true) {
        kb.bindings.remove_binding(&slot, epoch);
    }
    volumes::forget_volumes(kb, name);
    kb.clusters.remove_cluster(&kb.meta, &mut kb.numbers, name);
    update_paths(kb, name);
    kb.bindings.forget_owed_stops(name);
    kb.fleets.forget_values(name);
    kb.recovery.take_orphans(|_, it| it.cluster == *name);
    declarations::prune_declared(kb);
    Ok(Applied::Changed)
}

/// Frees numbers whose quarantine is over, and forgets nodes that are removed or long absent.
pub(super) fn rest(kb: &mut KnowledgeBase) {
    let now = kb.meta.log_time_ms();
    kb.access.drop_expired_seals(&kb.meta);
    kb.clusters.drop_absent_nodes(&kb.meta, &mut kb.numbers);
    kb.clusters.update_anchors(&kb.meta);
    nodes::end_node_drains(kb);
    let drained = |(service, before): &(ServiceName, u64)| {
        let mut slots = kb.bindings.range(service.slots());
        let bound = slots.any(|(_, bindings)| bindings.keys().any(|epoch| epoch < before));
        let owed = kb
            .bindings
            .owed_stops()
            .values()
            .flatten()
            .any(|id| id.epoch < *before && id.service == service.to_string());
        !bound && !owed
    };
    kb.numbers.wake(now, drained);
}

/// Judges the pairs that `cluster` has faults with, or had. Below [`Feature::QuietLog`] each cluster reports every few seconds,
/// so a fault that only the other one names is judged in that one's turn.
pub(super) fn update_paths(kb: &mut KnowledgeBase, cluster: &Name) {
    let nodes = kb.clusters.ready_nodes(cluster);
    let peers = nodes.flat_map(|it| it.node.report.paths.keys());
    let peers: BTreeSet<u32> = peers.copied().collect();
    if !peers.is_empty() {
        kb.settle();
    }
    let named = peers.iter().filter_map(|it| kb.node_by_number(*it));
    let others = named
        .map(|it| it.cluster)
        .chain(kb.clusters.paths().relayed.partners(cluster))
        .chain(kb.clusters.paths().unreachable.partners(cluster));
    let own = kb
        .clusters
        .ready_nodes(cluster)
        .map(|it| it.node.number)
        .filter(|_| kb.meta.supports(Feature::QuietLog));
    let others = others.chain(kb.clusters.missing(own));
    let others: BTreeSet<Name> = others.filter(|it| *it != cluster).cloned().collect();
    for other in &others {
        kb.clusters.update_pair(&kb.meta, cluster, other);
    }
}

pub(super) fn state_facts(kb: &mut KnowledgeBase, statement: &Statement) -> Outcome {
    let name = &statement.cluster;
    let known = kb.clusters.stated().get(name);
    if known.is_none() {
        if !kb.clusters.contains_key(name) && !kb.access.security().invitations.contains_key(name) {
            return Err(Refusal::UnknownCluster(name.clone()));
        }
        if kb.clusters.stated().len() >= max_statements(&kb.meta) {
            return Err(Refusal::Exhausted {
                what: "clusters with stated facts".to_owned(),
                size: max_statements(&kb.meta) as u64,
            });
        }
    }
    let facts = statement.facts(&kb.clusters);
    check_stated(&kb.meta, &facts)?;
    let before = known.cloned().unwrap_or_default();
    let stated = before.clone().updated(&facts, &statement.unset);
    let accepts_change = !kb
        .clusters
        .pending_facts(name)
        .is_disjoint(&statement.unset);
    if stated == before && !accepts_change {
        return Ok(Applied::Unchanged);
    }
    kb.clusters.put_statement(
        &kb.meta,
        &kb.bindings,
        &kb.applications,
        name,
        (stated, &statement.unset),
    );
    Ok(Applied::Changed)
}

/// Audits the difference between a cluster's earlier facts and those that it now reports. Returns its last change.
fn audit_facts(
    meta: &Meta,
    clusters: &Clusters,
    access: &mut Access,
    name: &Name,
    facts: &ClusterFacts,
) -> Option<Box<FactChange>> {
    let known = clusters.get(name);
    let known = known.filter(|_| meta.supports(Feature::StatedFacts))?;
    let (before, after) = (
        StatedFacts::of(&known.reported_facts()),
        StatedFacts::of(facts),
    );
    let short = |text: Option<String>| match text {
        Some(text) => shortened(&text, MAX_VALUE_BYTES).into_owned(),
        None => "unset".to_owned(),
    };
    let mut changes = Vec::new();
    for fact in Fact::ALL {
        let (from, to) = (before.text(fact), after.text(fact));
        if from != to {
            let is_stated = clusters
                .stated()
                .get(name)
                .and_then(|it| it.text(fact))
                .is_some();
            let effect = if is_stated {
                " (the stated value holds)"
            } else if meta.supports(Feature::Sites) && Fact::RECORDED.contains(&fact) {
                " (it counts only if an admin accepts it)"
            } else {
                ""
            };
            let (fact, from, to) = (fact.as_str(), short(from), short(to));
            changes.push(format!("{fact} from {from} to {to}{effect}"));
        }
    }
    // A vehicle's moves would push all else out of the audit and the events.
    if known.facts.is_mobile != facts.is_mobile {
        let [from, to] =
            [known.facts.is_mobile, facts.is_mobile].map(|it| if it { "mobile" } else { "fixed" });
        changes.push(format!("location from {from} to {to}"));
    }
    if known.facts.location != facts.location && !facts.is_mobile {
        let [from, to] =
            [known.facts.location, facts.location].map(|it| short(it.map(|it| it.to_string())));
        changes.push(format!("location from {from} to {to}"));
    }
    if changes.is_empty() {
        return known.fact_change.clone();
    }
    let (at_ms, what) = (meta.log_time_ms(), changes.join("; "));
    access.audit_fact_change(meta, name, &what);
    Some(Box::new(FactChange { at_ms, what }))
}

fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}
