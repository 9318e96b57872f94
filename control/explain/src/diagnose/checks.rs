//! Turns a snapshot into findings, without I/O or a clock.
//!
//! Every check yields at least one finding. Missing or stale data is "not checked", never "ok".

mod calls;
mod certificates;
mod clocks;
mod clusters;
mod drops;
mod leads;
mod mtu;
mod paths;
mod prefixes;
mod services;
#[cfg(test)]
mod tests;
mod versions;

use std::collections::BTreeSet;

use control_api::{
    http::{Cluster, Node, ObjectKind, ObjectRef, Service, Status},
    rollout::Rollout,
};
use control_model::text::listed;

use super::{
    report::{Check, Finding, Report, Verdict},
    snapshot::{MeshView, Snapshot},
};
use crate::select::Selector;

const NEEDS_ANSWER: &str = "only running leads report this";

/// With a selector, it checks the leads, the selected clusters, and their services and paths.
pub fn run(snapshot: &Snapshot, selector: Option<&Selector>) -> Report {
    let mut findings = Vec::new();
    let whole = snapshot.mesh.as_ref();
    let selected = whole.zip(selector).map(|(view, it)| view.selected(it));
    let inventory = whole.and_then(|it| Inventory::of(selected.as_ref().unwrap_or(it), it));
    let inventory = inventory.as_ref();
    let routes = inventory.map(paths::measure).unwrap_or_default();
    for check in Check::ALL {
        let mut found = Findings::new(check);
        match (check, inventory) {
            (Check::Leads, _) => leads::check(snapshot, &mut found),
            (Check::Certificates, _) => certificates::check(snapshot, inventory, &mut found),
            (Check::Clocks, _) => clocks::check(snapshot, &mut found),
            (Check::Versions, _) => versions::check(snapshot, inventory, &mut found),
            (_, None) => found.not_checked(missing(snapshot), ""),
            (Check::Clusters, Some(mesh)) => clusters::check(mesh, &mut found),
            (Check::Paths, Some(mesh)) => {
                calls::full_uplinks(mesh, &mut found);
                paths::check(mesh, &routes, &mut found);
                calls::losses(mesh.view, &mut found);
            }
            (Check::Services, Some(mesh)) => services::check(mesh, &mut found),
            (Check::Calls, Some(mesh)) => {
                calls::check(mesh, &mut found);
                drops::check(mesh.view, &mut found);
            }
            (Check::Mtu, Some(mesh)) => mtu::check(mesh, &mut found),
            (Check::Prefixes, Some(mesh)) => prefixes::check(mesh, &mut found),
        }
        found.list.sort_by_key(|it| it.verdict);
        findings.append(&mut found.list);
    }
    let clusters = inventory.into_iter().flat_map(|it| it.clusters);
    Report {
        findings,
        clusters: clusters.map(|it| it.name.clone()).collect(),
        pairs: paths::pairs(&routes),
    }
}

/// The reason why there is no [`Inventory`].
fn missing(snapshot: &Snapshot) -> &'static str {
    match snapshot.mesh {
        Some(_) => "the clusters or nodes could not be read",
        None => "no lead answers",
    }
}

/// The clusters and nodes of the mesh.
struct Inventory<'a> {
    view: &'a MeshView,
    status: &'a Status,
    clusters: &'a [Cluster],
    nodes: &'a [Node],
    /// `None` if they could not be read.
    services: Option<&'a [Service]>,
    rollouts: &'a [Rollout],
    /// The ready nodes of clusters that are not lost. The reports of other nodes are out of date.
    live: Vec<&'a Node>,
    /// The live nodes of the whole mesh, selected or not.
    peers: Vec<&'a Node>,
    /// The numbers of nodes and of clusters of the whole mesh.
    size: usize,
    cluster_count: usize,
    is_stale: bool,
}

impl<'a> Inventory<'a> {
    fn of(mesh: &'a MeshView, whole: &'a MeshView) -> Option<Self> {
        let (clusters, nodes) = (mesh.clusters.as_ref().ok()?, mesh.nodes.as_ref().ok()?);
        let all_nodes = &whole.nodes.as_ref().ok()?.items;
        let lost = whole.clusters.as_ref().ok()?.items.iter();
        let lost: BTreeSet<_> = lost.filter(|it| is_lost(it)).map(|it| &it.name).collect();
        let is_live = |node: &&Node| node.ready && !lost.contains(&node.cluster);
        Some(Self {
            view: mesh,
            status: &mesh.status,
            clusters: &clusters.items,
            nodes: &nodes.items,
            services: mesh.services.as_ref().ok().map(|it| &it.items[..]),
            rollouts: &mesh.rollouts,
            live: nodes.items.iter().filter(is_live).collect(),
            peers: all_nodes.iter().filter(is_live).collect(),
            size: all_nodes.len(),
            cluster_count: whole.clusters.as_ref().ok()?.items.len(),
            is_stale: clusters.stale || nodes.stale,
        })
    }

    /// Records a good result, which a stale view cannot vouch for.
    fn ok(&self, message: impl Into<String>, found: &mut Findings) {
        let (lead, message) = (&self.status.lead, message.into());
        if self.is_stale {
            found.not_checked(format!("in the stale view of lead {lead}, {message}"), "");
        } else {
            found.ok(message);
        }
    }
}

fn is_lost(cluster: &Cluster) -> bool {
    cluster.lost_since_ms.is_some()
}

fn node_name(node: &Node) -> String {
    format!("{}/{}", node.cluster, node.name)
}

/// The first few names, as in `a, b and 20 more`.
fn names(names: &[impl AsRef<str>]) -> String {
    listed(names.iter().map(AsRef::as_ref))
}

/// The findings of one check.
struct Findings {
    check: Check,
    list: Vec<Finding>,
}

impl Findings {
    fn new(check: Check) -> Self {
        let list = Vec::new();
        Self { check, list }
    }

    fn add(&mut self, verdict: Verdict, message: impl Into<String>, remedy: &str) {
        self.list.push(Finding {
            check: self.check,
            verdict,
            message: message.into(),
            remedy: remedy.to_owned(),
            cause: String::new(),
            object: None,
        });
    }

    /// Names the object of the last finding.
    fn about(&mut self, kind: ObjectKind, name: impl Into<String>) {
        if let Some(last) = self.list.last_mut() {
            last.object = Some(ObjectRef {
                kind,
                name: name.into(),
            });
        }
    }

    fn ok(&mut self, message: impl Into<String>) {
        self.add(Verdict::Ok, message, "");
    }

    fn warning(&mut self, message: impl Into<String>, remedy: &str) {
        self.add(Verdict::Warning, message, remedy);
    }

    fn fault(&mut self, message: impl Into<String>, remedy: &str) {
        self.add(Verdict::Fault, message, remedy);
    }

    fn not_checked(&mut self, message: impl Into<String>, remedy: &str) {
        self.add(Verdict::NotChecked, message, remedy);
    }

    fn len(&self) -> usize {
        self.list.len()
    }

    fn is_empty(&self) -> bool {
        self.list.is_empty()
    }
}
