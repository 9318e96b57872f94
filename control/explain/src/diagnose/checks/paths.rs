//! The paths between every pair of clusters, and inside each.
//!
//! A pair of nodes has the worse of the states that its two ends report, and a pair of clusters the worst of its pairs
//! of nodes.

use std::collections::{BTreeMap, BTreeSet};

use control_api::http::{Node, NodePath, ObjectKind};
use control_model::placement::SMALL_MESH;
use netmanager_api::table::PathState;

use super::{Findings, Inventory, names, node_name};
use crate::{
    diagnose::report::{Pair, Verdict, milliseconds},
    show::units::counted,
};

/// Up to this many nodes in a small mesh, each measures every other.
const FULL_MESH_NODES: usize = 64;

/// One node's report on one peer.
#[derive(Clone, Copy)]
pub(super) struct Route<'a> {
    pub(super) from: &'a Node,
    pub(super) to: &'a Node,
    pub(super) path: &'a NodePath,
}

impl Route<'_> {
    fn badness(&self) -> (PathState, bool, Option<u32>) {
        (
            self.path.state,
            !self.path.is_between_nats,
            self.path.rtt_us,
        )
    }
}

/// By pair of clusters, then by pair of node numbers; the smaller first in both.
pub(super) type Routes<'a> = BTreeMap<[&'a str; 2], BTreeMap<[u32; 2], Route<'a>>>;

pub(super) fn sorted<T: Ord>(mut pair: [T; 2]) -> [T; 2] {
    pair.sort();
    pair
}

/// The reports of live nodes on live peers, if either is selected. A dead peer is reported once, as a node that is not ready.
pub(super) fn reported<'a>(mesh: &Inventory<'a>) -> Vec<Route<'a>> {
    let live: BTreeMap<_, _> = mesh.peers.iter().map(|it| (node_name(it), *it)).collect();
    let selected = BTreeSet::from_iter(mesh.clusters.iter().map(|it| &it.name));
    let mut all = Vec::new();
    for &from in &mesh.peers {
        all.extend(from.paths.iter().filter_map(|path| {
            let to = *live.get(&path.peer)?;
            (selected.contains(&from.cluster) || selected.contains(&to.cluster)).then_some(Route {
                from,
                to,
                path,
            })
        }));
    }
    all
}

pub(super) fn measure<'a>(mesh: &Inventory<'a>) -> Routes<'a> {
    let mut routes = Routes::new();
    for route in reported(mesh) {
        let clusters = sorted([route.from.cluster.as_str(), route.to.cluster.as_str()]);
        let nodes = sorted([route.from.number, route.to.number]);
        let known = routes.entry(clusters).or_default().entry(nodes);
        let known = known.or_insert(route);
        if route.badness() > known.badness() {
            *known = route;
        }
    }
    routes
}

/// Each pair of clusters, with its worst route.
fn summaries<'a>(routes: &Routes<'a>) -> impl Iterator<Item = (Pair, Route<'a>)> {
    routes.iter().filter_map(|(clusters, routes)| {
        let worst = *routes.values().max_by_key(|it| it.badness())?;
        let (state, _, rtt_us) = worst.badness();
        let pair = Pair {
            clusters: clusters.map(str::to_owned),
            state,
            rtt_us,
            measured: routes.len(),
            in_state: routes.values().filter(|it| it.path.state == state).count(),
        };
        Some((pair, worst))
    })
}

pub(super) fn pairs(routes: &Routes<'_>) -> Vec<Pair> {
    summaries(routes).map(|(pair, _)| pair).collect()
}

pub(super) fn title([first, second]: [&str; 2]) -> String {
    match first == second {
        true => format!("inside {first}"),
        false => format!("{first} <-> {second}"),
    }
}

pub(super) fn check(mesh: &Inventory<'_>, routes: &Routes<'_>, found: &mut Findings) {
    let (mut direct, mut between_nats) = (Vec::new(), 0);
    for (pair, worst) in summaries(routes) {
        let verdict = match pair.state {
            PathState::Direct => {
                direct.push(pair);
                continue;
            }
            PathState::Relayed if worst.path.is_between_nats => {
                between_nats += pair.in_state;
                continue;
            }
            PathState::Relayed => Verdict::Warning,
            PathState::Unreachable => Verdict::Fault,
        };
        let remedy = worst.path.remedy.as_deref().unwrap_or_default();
        found.add(verdict, problem(&pair, worst), remedy);
        found.about(ObjectKind::Cluster, &worst.from.cluster);
    }
    congestion(mesh, routes, found);
    unmeasured(mesh, routes, found);
    if between_nats > 0 {
        let pairs = counted(between_nats, "pair");
        mesh.ok(
            format!("paths between two NATs use a relay: {pairs} of nodes"),
            found,
        );
    }
    if !direct.is_empty() {
        let slowest = direct.iter().filter_map(|it| it.rtt_us).max();
        let slowest = slowest.map(|us| format!(", with round trips of up to {}", milliseconds(us)));
        let pairs = counted(direct.iter().map(|it| it.measured).sum(), "pair");
        let scope = match direct.len() == routes.len() {
            true => "all measured paths",
            false => "the other measured paths",
        };
        let slowest = slowest.unwrap_or_default();
        mesh.ok(
            format!("{scope} are direct: {pairs} of nodes{slowest}"),
            found,
        );
    } else if found.is_empty() {
        found.not_checked("the mesh has fewer than two ready nodes", "");
    }
}

fn problem(pair: &Pair, Route { from, path, .. }: Route<'_>) -> String {
    let title = title(pair.clusters.each_ref().map(String::as_str));
    let mut text = format!("{title} is {}", pair.state);
    if let Some(relay) = &path.relay {
        text += &format!(" by {relay}");
    }
    if let Some(us) = path.rtt_us.filter(|_| pair.state == PathState::Relayed) {
        text += &format!(" in {}", milliseconds(us));
    }
    text += &format!(" ({} to {}", node_name(from), path.peer);
    if pair.measured > 1 {
        text += &format!("; {} of {} pairs of nodes", pair.in_state, pair.measured);
    }
    text += ")";
    if let Some(reason) = &path.reason {
        text += &format!(": {reason}");
    }
    text
}

/// Reports a cluster whose paths to all others are congested as one, since its own line is the likely cause.
fn congestion(mesh: &Inventory<'_>, routes: &Routes<'_>, found: &mut Findings) {
    let mut queues: BTreeMap<[&str; 2], u32> = BTreeMap::new();
    for Route { from, to, path } in reported(mesh) {
        if let Some(queue_ms) = path.queue_ms {
            let worst = queues
                .entry(sorted([&*from.cluster, &*to.cluster]))
                .or_default();
            *worst = queue_ms.max(*worst);
        }
    }
    let mut warn = |subject: String, cluster: &str, queue_ms: u32| {
        found.warning(
            format!("{subject} is congested: round trips take {queue_ms} ms longer than at best"),
            "limit the traffic that fills the line, or turn on queue management (SQM) in its router",
        );
        found.about(ObjectKind::Cluster, cluster);
    };
    let mut sites = BTreeSet::new();
    let mut outward = BTreeMap::<&str, Vec<_>>::new();
    for pair in routes.keys().filter(|[a, b]| a != b) {
        for site in pair {
            outward
                .entry(*site)
                .or_default()
                .push(queues.get(pair).copied());
        }
    }
    for site in mesh.clusters.iter().map(|it| it.name.as_str()) {
        let all: Option<Vec<u32>> = outward.remove(site).into_iter().flatten().collect();
        if let Some(queue_ms) = all
            .filter(|it| it.len() > 1)
            .and_then(|it| it.into_iter().min())
        {
            warn(format!("the line of {site}"), site, queue_ms);
            sites.insert(site);
        }
    }
    for (pair, queue_ms) in queues {
        if !pair.iter().any(|it| sites.contains(it)) {
            warn(title(pair), pair[0], queue_ms);
        }
    }
}

fn unmeasured(mesh: &Inventory<'_>, routes: &Routes<'_>, found: &mut Findings) {
    let mut live: BTreeMap<&str, usize> = BTreeMap::new();
    for node in &mesh.live {
        *live.entry(&node.cluster).or_default() += 1;
    }
    // An offline site has its one finding.
    let all = mesh
        .clusters
        .iter()
        .filter(|it| !it.is_offline)
        .map(|it| it.name.as_str());
    let idle: BTreeSet<_> = all.filter(|it| !live.contains_key(it)).collect();
    if !idle.is_empty() {
        let idle = names(&Vec::from_iter(idle));
        found.not_checked(
            format!("not measured, for lack of a ready node: {idle}"),
            "start the nodes that weft get nodes shows as not ready",
        );
    }
    let mut missing = Vec::new();
    if mesh.size <= FULL_MESH_NODES && mesh.cluster_count <= SMALL_MESH {
        for (&first, &nodes) in &live {
            let seconds = live.range(first..).map(|(second, _)| *second);
            let pairs = seconds.filter(|second| *second != first || nodes > 1);
            let pairs = pairs.map(|second| [first, second]);
            missing.extend(pairs.filter(|it| !routes.contains_key(it)).map(title));
        }
    } else if mesh.peers.len() > 1 {
        // Most pairs of a large mesh are no peers, but every cluster has some.
        let measured = BTreeSet::from_iter(routes.keys().flatten().copied());
        let alone = live.into_keys().filter(|it| !measured.contains(it));
        missing.extend(alone.map(str::to_owned));
    }
    if !missing.is_empty() {
        found.not_checked(
            format!("not measured yet: {}", names(&missing)),
            "try again in a few seconds",
        );
    }
}
