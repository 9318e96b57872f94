//! The paths to an application's services from outside it.
//!
//! Only an `ingress` cluster without a path to any instance holds up a rollout. Every other caller that is cut off
//! gives a warning, so that one stranded caller does not fail each update of a service with many.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use control_model::{
    goal::Grantee,
    name::{AppName, Name, ServiceName, Slot},
    report::Phase,
};
use control_state::{
    base::KnowledgeBase,
    clusters::{NodePair, NodeRef},
    paths::link_paths,
};

use super::MAX_NAMED;

/// Ready nodes by number.
type Nodes<'a> = BTreeMap<u32, NodeRef<'a>>;

/// An `ingress` cluster that has a break with the cluster of every ready instance.
pub(super) struct IngressFault {
    pub(super) reason: String,
    pub(super) is_lasting: bool,
}

/// The faults of a service's `ingress`. A path that is not measured yet is no fault.
pub(super) fn ingress_faults(kb: &KnowledgeBase, service: &ServiceName) -> Vec<IngressFault> {
    let fault = |from: &Name| {
        let hosts = hosts(kb, slots(kb, service));
        let breaks = hosts.values().map(|host| {
            let found = kb.clusters().paths().unreachable.get(from, host.cluster);
            found.map(|it| (host.cluster, it))
        });
        let breaks = breaks.collect::<Option<Vec<_>>>()?;
        let (to, first) = breaks.first()?;
        let (reason, remedy) = (first.cause.reason(), first.cause.remedy());
        Some(IngressFault {
            reason: format!(
                "ingress {from} -> {}: {from} reaches no instance, and has no path to {to}: {reason} (reported by {}); {remedy}",
                service.service, first.reporter
            ),
            is_lasting: breaks.iter().all(|(_, it)| it.is_lasting),
        })
    };
    // A break outlives the nodes that reported it.
    let clusters = ingress(kb, service).filter(|it| !ready_nodes(kb, it).is_empty());
    clusters.filter_map(fault).collect()
}

/// One warning for each service and each caller from outside the application that misses an instance of it; of many
/// the first 16, with grants last.
#[must_use]
pub fn caller_warnings(kb: &KnowledgeBase, name: &AppName) -> Vec<String> {
    let Some(app) = kb.applications().get(name) else {
        return Vec::new();
    };
    let (mut named, mut granted) = (Vec::new(), Vec::new());
    let mut grantees = BTreeMap::new();
    let site = app.spec.member.as_ref().map(|it| &it.cluster);
    for short in app.spec.services.keys() {
        let service = name.service(short);
        let hosts = hosts(kb, slots(kb, &service));
        if hosts.is_empty() {
            continue;
        }
        for cluster in ingress(kb, &service) {
            let nodes = ready_nodes(kb, cluster);
            let effect = match nodes.is_empty() {
                true => Some("fail: it has no ready node; see weft get clusters".to_owned()),
                false => effect(&nodes, &hosts),
            };
            named.extend(effect.map(|it| format!("calls from ingress {cluster} to {short} {it}")));
        }
        named.extend(container_warning(kb, &service));
        named.extend(foreign_links(kb, &service));
        let grants = app.spec.grants.iter();
        for grant in grants.filter(|it| it.services.is_empty() || it.services.contains(short)) {
            let entry = grantees.entry(&grant.to);
            let (from, nodes) = entry.or_insert_with(|| grantee(kb, &grant.to, site));
            let effect = effect(nodes, &hosts);
            granted.extend(effect.map(|it| format!("calls from {from} to {short} {it}")));
        }
    }
    named.into_iter().chain(granted).take(MAX_NAMED).collect()
}

/// The first warning that a ready instance of an image reports, such as one of data outside its volumes.
fn container_warning(kb: &KnowledgeBase, service: &ServiceName) -> Option<String> {
    kb.applications().goal(service)?.image.as_ref()?;
    kb.bindings().range(service.slots()).find_map(|(slot, _)| {
        let (_, live) = kb.bindings().live(slot)?;
        let reason = &*live.reason;
        (live.phase == Phase::Ready && !reason.is_empty())
            .then(|| format!("{}: {reason}", service.service))
    })
}

/// The broken links from the namespace's other applications. A link from another namespace counts under its grant.
fn foreign_links(kb: &KnowledgeBase, service: &ServiceName) -> Vec<String> {
    let mut texts = Vec::new();
    let callers = kb.callers_of(service).into_iter();
    for caller in callers.filter(|it| it.app() != service.app()) {
        let paths = link_paths(kb, &caller).into_iter();
        let broken = paths.filter(|it| it.link.to == *service && it.pair.is_unreachable());
        let to = &service.service;
        texts.extend(broken.map(|it| format!("calls from {caller} to {to} may fail: {}", it.pair)));
    }
    texts
}

/// The description of a grantee, and the nodes that it calls from. `site` is that of a fleet's member.
fn grantee<'a>(kb: &'a KnowledgeBase, to: &Grantee, site: Option<&Name>) -> (String, Nodes<'a>) {
    match to {
        Grantee::HostsOf(name) => (format!("the hosts of {name}"), ready_nodes(kb, name)),
        Grantee::Namespace(name) => {
            let slots = kb
                .bindings()
                .keys()
                .filter(|it| it.service.namespace == *name);
            let mut nodes = hosts(kb, slots);
            nodes.retain(|_, it| site.is_none_or(|site| site == it.cluster));
            (format!("namespace {name}"), nodes)
        }
    }
}

/// The effect on the caller that misses the most hosts, with the reason; `None` if no caller misses any.
fn effect<'a>(callers: &Nodes<'a>, hosts: &Nodes<'a>) -> Option<String> {
    let mut missed: BTreeMap<u32, BTreeMap<u32, NodePair<'a>>> = BTreeMap::new();
    let there = unreachable(callers, hosts).map(|it| (it.reporter, it.peer, it));
    let back = unreachable(hosts, callers).map(|it| (it.peer, it.reporter, it));
    for (caller, host, pair) in there.chain(back) {
        let pairs = missed.entry(caller.node.number).or_default();
        pairs.entry(host.node.number).or_insert(pair);
    }
    let worst = missed.values().min_by_key(|it| Reverse(it.len()))?;
    let pair = worst.values().next()?;
    let stranded = missed.values().filter(|it| it.len() == hosts.len());
    Some(match stranded.count() {
        0 => format!("reach only some instances: {pair}"),
        count => format!("fail on {count} of {} nodes: {pair}", callers.len()),
    })
}

/// The unreachable pairs that `reporters` report of `peers`.
fn unreachable<'a>(reporters: &Nodes<'a>, peers: &Nodes<'a>) -> impl Iterator<Item = NodePair<'a>> {
    let pairs = reporters.values().flat_map(move |reporter| {
        let paths = reporter.node.report.paths.iter();
        paths.filter_map(move |(number, path)| {
            Some(NodePair {
                reporter: *reporter,
                peer: *peers.get(number)?,
                cause: path.cause,
            })
        })
    });
    pairs.filter(|it| it.is_unreachable() && it.reporter.node.number != it.peer.node.number)
}

/// The clusters that users call from: those of `ingress`, and those that a published port names.
fn ingress<'a>(kb: &'a KnowledgeBase, service: &ServiceName) -> impl Iterator<Item = &'a Name> {
    let entries = kb
        .applications()
        .goal(service)
        .into_iter()
        .flat_map(|it| &it.ingress);
    let mut clusters: Vec<_> = entries.map(|it| &it.cluster).collect();
    let ports = kb
        .applications()
        .goal(service)
        .into_iter()
        .flat_map(|it| &it.published);
    let named: BTreeSet<_> = ports.flat_map(|it| &it.clusters).collect();
    clusters.retain(|it| !named.contains(it));
    clusters.into_iter().chain(named)
}

pub(super) fn slots<'a>(
    kb: &'a KnowledgeBase,
    service: &ServiceName,
) -> impl Iterator<Item = &'a Slot> {
    let serving = kb.applications().members(service).chain([service.clone()]);
    serving
        .flat_map(|it| kb.bindings().range(it.slots()))
        .map(|(slot, _)| slot)
}

/// The ready nodes on which these slots are ready.
fn hosts<'a>(kb: &'a KnowledgeBase, slots: impl Iterator<Item = &'a Slot>) -> Nodes<'a> {
    let lives = slots.filter_map(|slot| kb.bindings().live(slot));
    let ready = lives.filter(|(_, it)| kb.clusters().is_ready(it));
    by_number(ready.filter_map(|(_, it)| kb.clusters().node(&it.cluster, &it.node)))
}

fn ready_nodes<'a>(kb: &'a KnowledgeBase, cluster: &Name) -> Nodes<'a> {
    let known = kb.clusters().get(cluster).into_iter();
    let names = known.flat_map(|it| it.nodes.keys());
    by_number(names.filter_map(|name| kb.clusters().node(cluster, name)))
}

fn by_number<'a>(nodes: impl Iterator<Item = NodeRef<'a>>) -> Nodes<'a> {
    let ready = nodes.filter(NodeRef::is_ready);
    ready.map(|it| (it.node.number, it)).collect()
}
