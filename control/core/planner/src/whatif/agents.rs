//! Agents and nodes for which everything works at once: instances start, are reached, drain and stop.
//!
//! Instances enter the Knowledge Base by real reports. The nodes' acknowledgements are written directly, since no index
//! depends on them and a report of a node repeats all its round trips.

use std::{cmp::Reverse, collections::BTreeMap};

use control_model::{
    host::NodeNeeds,
    mover::{MoverPhase, MoverStatus},
    name::{Atom, InstanceId, Name, ServiceName, Slot},
    placement::Load,
    publish::PortStatus,
    report::{Changes, InstanceReport, NodeWait, Phase},
    table::BindingState,
};
use control_state::{
    apply,
    base::KnowledgeBase,
    bindings::Binding,
    command::{Batch, Command},
    query::data,
    table,
    volumes::Stage,
};

/// Makes every ready node acknowledge all tables to come.
pub(super) fn acknowledge_all_tables(kb: &mut KnowledgeBase) {
    for cluster in Vec::from_iter(kb.clusters().keys().cloned()) {
        let reports = kb.simulated_clusters().simulated_reports(&cluster);
        for (_, report) in reports.filter(|it| it.1.ready) {
            report.applied = (u64::MAX, u64::MAX);
        }
    }
}

/// One cluster's part of a step.
#[derive(Default)]
struct Work {
    /// The bindings to start or stop.
    bindings: Vec<(Slot, u64)>,
    /// The nodes that probe or drain a binding.
    watchers: Vec<(Atom, Slot, u64)>,
}

/// Lets each cluster that is not lost act and report once. Returns true if that changed anything.
pub(super) fn act(kb: &mut KnowledgeBase, now_ms: u64) -> bool {
    apply::dependencies::skip_dependencies(kb);
    let mut has_changed = copy_volumes(kb, now_ms);
    for (cluster, work) in work(kb) {
        for (node, slot, epoch) in &work.watchers {
            has_changed |= observe(kb, (&cluster, node), slot, *epoch);
        }
        for (slot, _) in &work.bindings {
            let groups: Vec<_> = kb.index().groups_of(&slot.service).cloned().collect();
            for service in groups.iter().chain([&slot.service]) {
                open_ports(kb, &cluster, service);
            }
        }
        let instances = reports(kb, &cluster, &work.bindings);
        let Some(known) = kb
            .clusters()
            .get(&cluster)
            .filter(|_| !instances.is_empty())
        else {
            continue;
        };
        let report = Command::ReportChanges {
            session: known.session,
            after: known.reported_index,
            cluster,
            changes: Box::new(Changes {
                instances,
                ..Changes::default()
            }),
        };
        let batch = Batch {
            log_time_ms: now_ms,
            commands: vec![report],
        };
        has_changed |= kb
            .apply(kb.meta().index() + 1, &batch)
            .iter()
            .all(Result::is_ok);
    }
    has_changed
}

/// Lets each transfer's copy reach its next phase. Returns true if one did.
fn copy_volumes(kb: &mut KnowledgeBase, log_time_ms: u64) -> bool {
    apply::transfers::copies::assume_incoming_copies(kb);
    let commands = Vec::from_iter(kb.volumes().transfers().iter().filter_map(|(number, it)| {
        let phase = match it.stage {
            Stage::Copying => MoverPhase::CaughtUp,
            Stage::Finishing => MoverPhase::Finished,
            _ => return None,
        };
        (phase != it.status.phase).then(|| Command::ReportTransfer {
            transfer: *number,
            status: MoverStatus {
                phase,
                message: String::new(),
            },
        })
    }));
    !commands.is_empty()
        && kb
            .apply(
                kb.meta().index() + 1,
                &Batch {
                    log_time_ms,
                    commands,
                },
            )
            .iter()
            .all(Result::is_ok)
}

fn work(kb: &KnowledgeBase) -> BTreeMap<Name, Work> {
    let mut all: BTreeMap<Name, Work> = BTreeMap::new();
    for (slot, bindings) in kb.bindings().iter() {
        for (epoch, binding) in bindings {
            if binding.state == BindingState::Stopping || binding.phase == Phase::Starting {
                let work = all.entry(binding.cluster.clone()).or_default();
                work.bindings.push((slot.clone(), *epoch));
            }
            if let BindingState::Probing | BindingState::Draining { .. } = binding.state {
                for (cluster, node) in table::concerned(kb, &slot.service) {
                    let work = all.entry(cluster).or_default();
                    work.watchers.push((node, slot.clone(), *epoch));
                }
            }
        }
    }
    for cluster in kb.bindings().owed_stops().keys() {
        all.entry(cluster.clone()).or_default();
    }
    all.retain(|cluster, _| !kb.clusters().is_lost(cluster));
    all
}

fn binding<'a>(kb: &'a KnowledgeBase, slot: &Slot, epoch: u64) -> Option<&'a Binding> {
    kb.bindings().get(slot)?.get(&epoch).map(|it| &**it)
}

/// A node reaches a ready target, or counts no flows to a draining source. Returns true if that is news.
fn observe(
    kb: &mut KnowledgeBase,
    (cluster, node): (&Name, &Atom),
    slot: &Slot,
    epoch: u64,
) -> bool {
    let state = binding(kb, slot, epoch).map(|it| (it.state, it.phase));
    let report = kb.simulated_clusters().simulated_report(cluster, node);
    let Some(report) = report.filter(|it| it.ready) else {
        return false;
    };
    let id = slot.at(epoch);
    match state {
        Some((BindingState::Probing, Phase::Ready)) => add(&mut report.reached, id),
        Some((BindingState::Draining { .. }, _)) => add(&mut report.draining_flows, (id, 0)),
        _ => false,
    }
}

/// Returns false if the list has the item already.
fn add<T: PartialEq>(list: &mut Vec<T>, item: T) -> bool {
    let is_new = !list.contains(&item);
    if is_new {
        list.push(item);
    }
    is_new
}

/// Opens a service's published ports on the nodes of a cluster. An agent that reports no architecture is too old for it.
fn open_ports(kb: &mut KnowledgeBase, cluster: &Name, service: &ServiceName) {
    let published = kb
        .applications()
        .goal(service)
        .map(|it| it.published.clone());
    for port in published.into_iter().flatten() {
        let status = PortStatus {
            service: service.to_string(),
            protocol: port.protocol,
            port: port.port,
            addresses: Vec::new(),
            error: String::new(),
        };
        let reports = kb.simulated_clusters().simulated_reports(cluster);
        let hosts = reports.map(|it| &mut it.1.host);
        for host in hosts.filter(|it| !it.arch.is_empty()) {
            add(&mut host.ports, status.clone());
        }
    }
}

/// The reports of a cluster that has stopped and then started what it was told to.
fn reports(kb: &KnowledgeBase, cluster: &Name, bindings: &[(Slot, u64)]) -> Vec<InstanceReport> {
    let report = |id: InstanceId, phase, node: &str, reason: &str| {
        InstanceReport::new(id, node, phase, reason)
    };
    let owed = kb
        .bindings()
        .owed_stops()
        .get(cluster)
        .into_iter()
        .flatten()
        .cloned();
    let mut reports: Vec<_> = owed.map(|id| report(id, Phase::Stopped, "", "")).collect();
    let mut nodes = None;
    let has_scheduler = kb.clusters().is_kubernetes(kb.meta(), cluster);
    for (slot, epoch) in bindings {
        let (Some(binding), id) = (binding(kb, slot, *epoch), slot.at(*epoch)) else {
            continue;
        };
        reports.push(if binding.state == BindingState::Stopping {
            report(id, Phase::Stopped, "", "")
        } else if !binding.node.is_empty() {
            report(id, Phase::Ready, &binding.node, "")
        } else {
            let nodes = nodes.get_or_insert_with(|| Nodes::of(kb, cluster));
            match nodes.take(slot, binding) {
                Some(node) => report(id, Phase::Ready, node, ""),
                None if binding.node_wait.is_some() => continue,
                None if has_scheduler => InstanceReport {
                    node_wait: Some(NodeWait::Unschedulable),
                    ..report(
                        id,
                        Phase::Starting,
                        "",
                        "no present or declared node has room for it",
                    )
                },
                None => report(
                    id,
                    Phase::Refused,
                    "",
                    "no node of the cluster has enough free capacity",
                ),
            }
        });
    }
    reports
}

/// The instances on each node of a cluster.
struct Nodes<'a> {
    kb: &'a KnowledgeBase,
    instances: BTreeMap<&'a str, Vec<(&'a Slot, Load)>>,
}

impl<'a> Nodes<'a> {
    fn of(kb: &'a KnowledgeBase, cluster: &Name) -> Self {
        let mut instances: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        let index = kb.index();
        let services = index.within(cluster).into_iter();
        for (slot, bindings) in services.flat_map(|it| kb.bindings().range(it.slots())) {
            for it in bindings.values() {
                let has_node = !it.node.is_empty() || it.phase == Phase::Ready;
                if it.cluster == *cluster
                    && it.state != BindingState::Stopping
                    && !it.has_ended()
                    && has_node
                {
                    let on_node = instances.entry(it.node.as_str()).or_default();
                    on_node.push((slot, Load::of(&it.template.requests)));
                }
            }
        }
        Self { kb, instances }
    }

    /// Books the node that an agent chooses by default: the one with the slot's data, else one with the fewest replicas of
    /// the service and the most free CPU. The empty name stands for all nodes that its pools may get.
    fn take(&mut self, slot: &'a Slot, binding: &Binding) -> Option<&'a str> {
        let (kb, template) = (self.kb, &binding.template);
        let cluster = kb.clusters().get(&binding.cluster)?;
        let (image, load) = (template.image.as_deref(), Load::of(&template.requests));
        let pinned = kb.applications().pinned_image(&slot.service, binding);
        let needs = NodeNeeds::of(image, &template.command, &template.runtime, pinned);
        let home = data::volume_node(kb, slot, binding);
        let ranked = cluster.nodes.iter().filter_map(|(name, node)| {
            let (name, report) = (name.as_str(), &node.report);
            let there = self.instances.get(name).map_or(&[][..], Vec::as_slice);
            let free = there
                .iter()
                .fold(report.capacity(), |free, (_, it)| free.minus(*it));
            let is_sibling = |other: &Slot| other.service == slot.service && other != slot;
            let siblings = there.iter().filter(|(it, _)| is_sibling(it)).count();
            let is_home = home.as_deref() == Some(name);
            let fits = report.ready
                && (is_home || !cluster.drained_nodes.contains_key(name))
                && needs.admits(&report.host)
                && free.covers(load)
                && (siblings == 0 || !template.one_per_node);
            fits.then_some((!is_home, siblings, Reverse(free.cpu_milli), name))
        });
        let pooled = || {
            let present = || cluster.nodes.values().map(|it| &it.report.host);
            let pools = cluster
                .facts
                .node_pools
                .iter()
                .filter_map(|it| it.future(present()));
            let fitting =
                pools.filter(|(host, room)| needs.admits(host) && room.freest.covers(load));
            let room = fitting.fold(Load::default(), |sum, (_, it)| sum.plus(it.capacity));
            let taken = self.instances.get("").into_iter().flatten();
            let free = taken.fold(room, |free, (_, it)| free.minus(*it));
            (room != Load::default() && free.covers(load)).then_some("")
        };
        let name = ranked.min().map(|(.., name)| name).or_else(pooled)?;
        self.instances.entry(name).or_default().push((slot, load));
        Some(name)
    }
}
