//! Chooses the host that a transfer goes to.

use control_model::{
    feature::Feature,
    goal::{Bytes, Requests},
    host::NodePath,
    name::{Atom, Name, Slot},
    placement::{Load, Reservation},
    text::listed,
};

use crate::{
    base::KnowledgeBase,
    clusters::Node,
    eligibility::{Unfit, View},
    outcome::Refusal,
    query::{copies, data},
    volumes::{Host, Stage, Transfer, VolumeRecord, VolumeState},
};

pub(super) fn choose_target(kb: &KnowledgeBase, transfer: &Transfer) -> Result<Host, Refusal> {
    let (request, own) = (&transfer.request, &transfer.from.cluster);
    let cluster = request.cluster.as_ref().unwrap_or(own);
    // A claim needs a user's word: it may cost money, and only its cluster knows whether it can be had.
    let mut others = kb
        .clusters
        .keys()
        .filter(|it| request.cluster.is_none() && !kb.clusters.is_kubernetes(&kb.meta, it));
    target_in(kb, transfer, cluster).or_else(|refusal| {
        others
            .find_map(|it| target_in(kb, transfer, it).ok())
            .ok_or(refusal)
    })
}

fn target_in(kb: &KnowledgeBase, transfer: &Transfer, name: &Name) -> Result<Host, Refusal> {
    let cluster = kb
        .clusters
        .get(name)
        .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
    let refuse = |slot: &Slot, reasons: Vec<String>| {
        Err(Refusal::Ineligible {
            slot: slot.clone(),
            cluster: name.clone(),
            reasons: reasons.into(),
        })
    };
    let (slot, wanted, from) = (
        &transfer.request.slot,
        transfer.request.node.as_ref(),
        &transfer.from.cluster,
    );
    if let Some(node) = wanted.filter(|it| !cluster.nodes.contains_key(*it)) {
        return Err(Refusal::UnknownNode(NodePath {
            cluster: name.clone(),
            node: node.clone(),
        }));
    }
    for slot in transfer.slots.keys() {
        let held = if name == from {
            Reservation::Already
        } else {
            Reservation::New
        };
        let mut reasons =
            View::around(kb, kb.meta.log_time_ms(), slot, name).refusals(slot, name, held);
        let moves_along = |service: &Name| {
            transfer
                .slots
                .keys()
                .any(|it| it.service.service == *service)
        };
        reasons.retain(|it| match it {
            Unfit::Latency { from, to, .. } | Unfit::Unmeasured { from, to, .. } => {
                from == to || !moves_along(from) || !moves_along(to)
            }
            other => !matches!(other, Unfit::Volume(_) | Unfit::Budget { .. }),
        });
        if !reasons.is_empty() {
            return refuse(slot, reasons.iter().map(ToString::to_string).collect());
        }
    }
    if !transfer.is_restore() && kb.clusters.paths().is_broken(from, name) {
        return refuse(
            slot,
            vec![format!("path: {from} does not reach it: see weft diagnose")],
        );
    }
    let is_kubernetes = kb.clusters.is_kubernetes(&kb.meta, name);
    if is_kubernetes && (wanted.is_some() || transfer.is_restore()) {
        return refuse(slot, vec!["Kubernetes chooses the node itself, and restores no backup: name the cluster alone, or a plain host".to_owned()]);
    }
    let (mut fit, mut objections) = (Vec::new(), Vec::new());
    for (node_name, node) in cluster
        .nodes
        .iter()
        .filter(|(it, _)| wanted.is_none_or(|wanted| wanted == *it))
    {
        let host = Host {
            cluster: name.clone(),
            node: node_name.clone(),
        };
        let has_copy = kb
            .volumes
            .records_of(&transfer.volumes[0].id)
            .any(|it| data::is_on(kb, it, &host));
        // A restore stays on the slot's own host if it can.
        let is_own = kb.meta.supports(Feature::Generations) && host == transfer.from;
        match copy_objection(kb, transfer, &host)
            .or_else(|| node_objection(kb, transfer, &host, node))
        {
            Some(objection) => objections.push(format!("node {node_name} {objection}")),
            None => fit.push(((is_own, has_copy, node.report.host.free_disk), host)),
        }
    }
    match fit.into_iter().rev().max_by_key(|it| it.0) {
        Some((_, host)) if is_kubernetes => Ok(Host {
            node: Atom::default(),
            ..host
        }),
        Some((_, host)) => Ok(host),
        None => {
            let objections = listed(objections.iter().map(String::as_str));
            refuse(
                slot,
                [objections]
                    .into_iter()
                    .chain(deletion_advice(kb, transfer, name))
                    .collect(),
            )
        }
    }
}

/// The command that removes an old copy from the target, if the slot's data is confirmed to be newer and there.
fn deletion_advice(kb: &KnowledgeBase, transfer: &Transfer, cluster: &Name) -> Option<String> {
    let node = transfer.request.node.as_ref();
    transfer.volumes.iter().filter(|_| !transfer.is_restore()).find_map(|volume| {
        let (holder, copies) = (volume.id.slot()?, || kb.volumes.records_of(&volume.id));
        copies().find(|it| it.is_home() && copies::is_confirmed(kb, &holder, it))?;
        let is_there = |it: &VolumeRecord| {
            it.cluster == *cluster && node.is_none_or(|node| copies::copy_name(kb, it).node.as_ref() == Some(node))
        };
        let old = copies().find(|it| it.state == VolumeState::Abandoned && is_there(it))?;
        let (service, instance) = (&holder.service, holder.instance);
        Some(match kb.meta.supports(Feature::Generations) {
            true => format!("weft volume delete {service}/{instance} --copy {} removes that old copy", copies::copy_name(kb, old)),
            false => format!("weft volume delete {service}/{instance} --cluster {cluster} removes that old copy"),
        })
    })
}

/// A commit replaces no copy but the one that an earlier transfer has left on a host. A restore sets the others aside.
fn copy_objection(kb: &KnowledgeBase, transfer: &Transfer, host: &Host) -> Option<String> {
    let records = transfer
        .volumes
        .iter()
        .flat_map(|it| kb.volumes.records_of(&it.id));
    records
        .filter(|it| data::is_on(kb, it, host))
        .find_map(|it| match it.state {
            VolumeState::Deleting => Some(format!(
                "is deleting a copy of volume {}: wait for that",
                it.name
            )),
            _ if transfer.is_restore()
                || data::is_moved(kb, it)
                    && !kb.clusters.is_kubernetes(&kb.meta, &host.cluster) =>
            {
                None
            }
            _ if it.is_home() => Some(format!("has volume {} already", it.name)),
            _ => (it.bytes != Some(0)).then(|| format!("has another copy of volume {}", it.name)),
        })
}

fn node_objection(
    kb: &KnowledgeBase,
    transfer: &Transfer,
    host: &Host,
    node: &Node,
) -> Option<String> {
    let facts = &node.report.host;
    let view = View::around(
        kb,
        kb.meta.log_time_ms(),
        &transfer.request.slot,
        &host.cluster,
    );
    let mut others = kb.bindings_on(&NodePath {
        cluster: host.cluster.clone(),
        node: host.node.clone(),
    });
    others.retain(|(slot, _, it)| !it.has_ended() && !transfer.slots.contains_key(slot));
    let templates = others
        .iter()
        .map(|it| &it.2.template)
        .chain(transfer.slots.values());
    let requests = templates.fold(Requests::default(), |sum, it| sum.plus(it.requests));
    let arriving = kb
        .volumes
        .transfers()
        .values()
        .filter(|it| it.stage <= Stage::Committed && it.to == *host)
        .flat_map(|it| it.slots.keys());
    let mut neighbours = others.iter().map(|it| it.0).chain(arriving);
    let has_sibling = neighbours.any(|other| {
        transfer
            .slots
            .iter()
            .any(|(slot, it)| it.one_per_node && slot.service == other.service)
    });
    // The receiver checks the space that the files take.
    let new = transfer.volumes.iter().filter(|volume| {
        !kb.volumes
            .records_of(&volume.id)
            .any(|it| data::is_on(kb, it, host))
    });
    let size = new
        .filter_map(|it| it.size)
        .fold(0, |sum: u64, it| sum.saturating_add(it.get()));
    let objections = [
        (!node.report.ready, "is not ready"),
        (!facts.knows_options, "is older than 0.3.0"),
        (
            kb.clusters.node_drain(&host.cluster, &host.node).is_some(),
            "is drained",
        ),
        (facts.pressure.is_some(), "is short of disk or memory"),
        (
            transfer
                .slots
                .keys()
                .filter_map(|it| view.node_needs(&it.service))
                .any(|it| !it.admits(facts)),
            "lacks the architecture, labels or container runtime",
        ),
        (
            !node.report.capacity().covers(Load::of(&requests)),
            "has no room for its requests",
        ),
        (has_sibling, "has another replica (spread: node)"),
    ];
    objections
        .into_iter()
        .find(|it| it.0)
        .map(|it| it.1.to_owned())
        .or_else(|| {
            let free = facts.free_disk.filter(|free| *free < size)?;
            Some(format!(
                "has {} of disk free, and volumes[].size asks for {}",
                Bytes::new(free).rounded(),
                Bytes::new(size)
            ))
        })
}

/// A constraint, such as `residency`, that rules the target out by now.
pub(super) fn broken_constraint(kb: &KnowledgeBase, transfer: &Transfer) -> Option<String> {
    let (slot, to) = (&transfer.request.slot, &transfer.to.cluster);
    let (view, mut reasons) = (
        View::around(kb, kb.meta.log_time_ms(), slot, to),
        Vec::new(),
    );
    for goal in transfer
        .slots
        .keys()
        .filter_map(|it| kb.applications.goal(&it.service))
    {
        view.constraints(&slot.service, goal, to, &mut reasons);
    }
    // A round trip may be unknown for a while.
    reasons
        .into_iter()
        .find(|it| !matches!(it, Unfit::Ingress { .. }))
        .map(|it| format!("{to} no longer fits: {it}"))
}
