//! Services that are degraded, paths that lose packets, and full uplinks. All are the leader's measurements.

use std::collections::{BTreeMap, BTreeSet};

use control_api::http::ObjectKind;

use super::{
    Findings, Inventory,
    paths::{sorted, title},
};
use crate::{diagnose::snapshot::MeshView, show::units::bandwidth};

pub(super) fn check(mesh: &Inventory<'_>, found: &mut Findings) {
    let Ok(loads) = &mesh.view.loads else {
        return found.not_checked(
            "the measurements could not be read",
            "remove the findings about the leads, and diagnose again",
        );
    };
    if let Some(warning) = loads.warnings.first() {
        return found.not_checked(warning, "");
    }
    let problems = mesh.view.problems.iter().flat_map(|it| &it.items);
    let causes = problems.filter(|it| it.effect.is_some());
    let explained = BTreeSet::from_iter(causes.filter_map(|it| it.name.split('#').next()));
    for load in &loads.items {
        let Some(cause) = load
            .degraded
            .as_ref()
            .filter(|_| !explained.contains(&*load.service))
        else {
            continue;
        };
        let message = format!("{} is degraded: {}", load.service, cause.text);
        let remedy = match cause.code.as_str() {
            "failing_calls" => {
                "weft top shows which instances fail or are overloaded, and weft logs their output"
            }
            "kept_connections" => {
                "limit the age of connections in the callers or the server, or restart the callers"
            }
            _ => "read that replica's weft logs, or replace it with weft restart",
        };
        match load.responses.is_some_and(|it| it.is_failing) {
            true => found.fault(message, remedy),
            false => found.warning(message, remedy),
        }
        let ejected = load.instances.iter().find(|it| !it.ejections.is_empty());
        found.about(
            ObjectKind::Service,
            ejected.map_or(&load.service, |it| &it.slot),
        );
    }
    if found.is_empty() {
        match mesh.view.losses {
            Ok(_) if !explained.is_empty() => mesh.ok("no other service is degraded", found),
            Ok(_) => mesh.ok("no service is degraded", found),
            Err(_) => found.not_checked("the paths' losses could not be read", ""),
        }
    }
}

/// Reports the worst path of each pair of clusters.
pub(super) fn losses(mesh: &MeshView, found: &mut Findings) {
    let mut worst = BTreeMap::new();
    for loss in mesh.losses.iter().flat_map(|it| &it.items) {
        let clusters = [&loss.from, &loss.to].map(|it| it.split('/').next().unwrap_or_default());
        let known = worst.entry(sorted(clusters)).or_insert(loss);
        if loss.percent > known.percent {
            *known = loss;
        }
    }
    for (clusters, loss) in worst {
        let (title, percent) = (title(clusters), loss.percent);
        found.warning(
            format!("{title} loses packets: {percent}% of round trips fail ({} to {})", loss.from, loss.to),
            "check the link between them for congestion and errors; closest and greenest avoid it meanwhile",
        );
        found.about(ObjectKind::Cluster, clusters[0]);
    }
}

pub(super) fn full_uplinks(mesh: &Inventory<'_>, found: &mut Findings) {
    for cluster in mesh.clusters {
        for it in cluster.measured_uplink.iter().filter(|it| it.is_full) {
            let capacity = it.capacity_bps.into_iter().chain(cluster.uplink_bps).min();
            found.warning(
                format!(
                    "the uplink of {} is full: its {} traffic needs more than {}",
                    cluster.name,
                    it.direction,
                    capacity.map_or_else(|| "it carries".to_owned(), bandwidth)
                ),
                "services leave it if they may; else see weft get links, and allow them another cluster or set limits.egressBandwidth",
            );
            found.about(ObjectKind::Cluster, &cluster.name);
        }
    }
}
