//! The versions of leads and nodes, and the feature level.

use std::collections::BTreeMap;

use control_model::feature::LEVEL;

use super::{Findings, Inventory, missing, names, node_name};
use crate::diagnose::snapshot::{MeshView, Snapshot};

const OWN: &str = env!("CARGO_PKG_VERSION");

const FINISH_UPGRADE: &str = "finish the upgrade: first the leads, then the agents, then the nodes";

/// Names by version.
type Versions<'a> = BTreeMap<&'a str, Vec<String>>;

fn describe(versions: &Versions<'_>) -> String {
    let all = versions.iter();
    let all = all.map(|(version, holders)| format!("{version} ({})", names(holders)));
    all.collect::<Vec<_>>().join(" and ")
}

pub(super) fn check(snapshot: &Snapshot, inventory: Option<&Inventory<'_>>, found: &mut Findings) {
    let Some(mesh) = &snapshot.mesh else {
        return found.not_checked("no lead answers", "");
    };
    leads(snapshot, mesh, found);
    match inventory {
        Some(mesh) => nodes(mesh, found),
        None => found.not_checked(format!("versions of nodes: {}", missing(snapshot)), ""),
    }
}

fn leads(snapshot: &Snapshot, mesh: &MeshView, found: &mut Findings) {
    let replies = snapshot.replies();
    let (mut versions, mut unknown) = (Versions::new(), Vec::new());
    for name in mesh.status.members.iter().map(|it| &it.name) {
        let listed = mesh.members().iter().find(|it| it.name == *name);
        let reply = replies.iter().find(|it| it.status.lead == *name);
        let version = listed.and_then(|it| it.version.as_ref());
        match version.or(reply.map(|it| &it.status.version)) {
            Some(version) => versions.entry(version).or_default().push(name.clone()),
            None => unknown.push(name),
        }
    }
    let (version, level) = (&mesh.status.version, mesh.status.level);
    if !unknown.is_empty() {
        let message = format!(
            "these leads did not report their version: {}",
            names(&unknown)
        );
        found.not_checked(message, "start or upgrade them");
    }
    if versions.len() > 1 {
        let versions = describe(&versions);
        let message = format!("the leads run {versions}, at feature level {level}");
        found.warning(message, FINISH_UPGRADE);
    } else if version != OWN {
        found.warning(
            format!("the leads run {version} at feature level {level}, and this command is {OWN}"),
            "upgrade whichever is older",
        );
    } else if level < LEVEL {
        found.warning(
            format!("the mesh's feature level is {level}, but version {OWN} supports {LEVEL}"),
            "the feature level rises once every lead is reachable and upgraded",
        );
    } else if unknown.is_empty() {
        found.ok(format!(
            "every lead runs {version}, at feature level {level}"
        ));
    }
}

fn nodes(mesh: &Inventory<'_>, found: &mut Findings) {
    if mesh.live.is_empty() {
        return;
    }
    let mut versions = Versions::new();
    for node in &mesh.live {
        let version = node.version.as_deref().unwrap_or("an unknown version");
        versions.entry(version).or_default().push(node_name(node));
    }
    let open = mesh.live.iter().filter(|it| !it.checks_callers);
    let open = Vec::from_iter(open.map(|it| node_name(it)));
    if !open.is_empty() {
        found.warning(
            format!(
                "these nodes do not check their callers yet, so root on any peer reaches their instances: {}",
                names(&open)
            ),
            FINISH_UPGRADE,
        );
    }
    let leads = &mesh.status.version;
    versions.remove(leads.as_str());
    if versions.is_empty() {
        mesh.ok(format!("every ready node runs {leads}"), found);
    } else {
        let message = format!(
            "the leads run {leads}, but nodes run {}",
            describe(&versions)
        );
        found.warning(message, FINISH_UPGRADE);
    }
}
