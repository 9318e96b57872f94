//! The machines behind the nodes, and the registry that they pull from.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    assignment::{Assignment, Want},
    fake_cluster::Node,
    host::{HostFacts, ManagedBy, NodeNeeds, NodeOrder, NodePath},
    image::ResolvedImage,
    name::{InstanceId, Slot},
    report::{InstanceReport, NodeWait, Phase, Report},
};
use control_state::base::KnowledgeBase;

use super::World;

/// The state of the pulls that have not ended.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Pull {
    #[default]
    Ends,
    Advances,
    Fails,
}

#[derive(Default)]
pub struct Registry {
    tags: BTreeMap<String, ResolvedImage>,
    pub pull: Pull,
    /// The instances that have written to their image's `VOLUME`; `None` if no image has one.
    pub written: Option<BTreeSet<InstanceId>>,
    /// The digest that each instance has resolved its tag to.
    resolved: BTreeMap<InstanceId, ResolvedImage>,
    pulled: BTreeSet<InstanceId>,
}

impl Registry {
    /// Points a tag at the digest that consists of `digit`.
    pub fn push(&mut self, image: &str, digit: char, architectures: &[&str]) {
        let resolved = ResolvedImage {
            is_pushed: false,
            digest: format!("sha256:{}", digit.to_string().repeat(64)),
            architectures: architectures.iter().map(|it| (*it).to_owned()).collect(),
            is_loaded: false,
            is_stale: false,
        };
        self.tags.insert(image.to_owned(), resolved);
    }

    /// Adds its image to an instance's report: the pinned digest, or else that of its tag when it started.
    pub(super) fn pull(&mut self, kb: &KnowledgeBase, report: &mut InstanceReport) {
        let (id, slot) = (&report.id, Slot::of(&report.id).unwrap());
        let binding = kb.bindings().binding(&slot, id.epoch);
        let tagged = binding.and_then(|it| self.tags.get(it.template.image.as_ref()?));
        let (Some(binding), Some(tagged), false) = (binding, tagged, report.node.is_empty()) else {
            return;
        };
        if self.pull == Pull::Ends {
            self.pulled.insert(id.clone());
        }
        if !self.pulled.contains(id) {
            (report.phase, report.endpoint) = (Phase::Starting, None);
            report.image.is_pulling = self.pull == Pull::Advances;
            if self.pull == Pull::Fails {
                return "the registry is down".clone_into(&mut report.reason);
            }
        }
        let own = self
            .resolved
            .entry(id.clone())
            .or_insert_with(|| tagged.clone());
        let image = kb
            .applications()
            .pinned_image(&slot.service, binding)
            .unwrap_or(own);
        let nodes = kb.clusters()[&binding.cluster].nodes.values();
        let mut archs = nodes.map(|it| &it.report.host.arch);
        if !archs.any(|it| it.is_empty() || image.architectures.contains(it)) {
            (report.phase, report.endpoint) = (Phase::Refused, None);
            "it is built for another platform".clone_into(&mut report.reason);
        }
        report.image.resolved = Some(image.clone());
        report.image.has_data = self.written.as_ref().map(|it| it.contains(id));
    }
}

/// True if an agent may start the instance on the node.
pub(super) fn may_run(
    (assignments, orders): (&[Assignment], &BTreeMap<String, NodeOrder>),
    id: &InstanceId,
    (name, node): (&String, &Node),
) -> bool {
    let order = assignments.iter().find(|it| it.id == *id);
    let Some(Want::Run(run)) = order.map(|it| &it.want) else {
        return false;
    };
    let needs = NodeNeeds::of(
        run.image.as_deref(),
        &run.command,
        &run.runtime,
        run.pinned_image.as_ref(),
    );
    let is_worker = node.report.host.managed_by == Some(ManagedBy::Worker);
    needs.admits(&node.report.host)
        && match &run.volume_node {
            Some(home) if is_worker => home == name,
            _ => !orders.contains_key(name),
        }
}

/// Reports the assigned instances that have found no node.
pub(super) fn add_waiting(assignments: &[Assignment], wait: NodeWait, report: &mut Report) {
    for Assignment { id, .. } in assignments {
        if report.instances.iter().all(|it| it.id != *id) {
            report.instances.push(InstanceReport {
                node_wait: Some(wait),
                ..InstanceReport::new(id.clone(), "", Phase::Starting, "Insufficient cpu")
            });
        }
    }
}

impl World {
    /// The node `CLUSTER/NODE`.
    pub fn machine(&mut self, path: &str) -> &mut Node {
        let NodePath { cluster, node } = path.parse().unwrap();
        self.agent(cluster.as_str()).cluster.node(&node)
    }

    pub fn host(&mut self, path: &str) -> &mut HostFacts {
        &mut self.machine(path).report.host
    }

    /// Makes every node a joined amd64 host with a container runtime.
    pub fn use_workers(&mut self) {
        let nodes = self
            .agents
            .values_mut()
            .flat_map(|it| it.cluster.nodes.values_mut());
        for node in nodes {
            node.report.host = HostFacts {
                arch: "amd64".to_owned(),
                runtime: "runc 1.1".to_owned(),
                managed_by: Some(ManagedBy::Worker),
                ..HostFacts::default()
            };
        }
        self.step();
    }

    /// The nodes of a service's live bindings, by slot.
    pub fn places(&self, service: &str) -> Vec<String> {
        let slots = self
            .kb
            .bindings()
            .range(control_state::fixture::service(service).slots());
        let live = slots.filter_map(|(slot, _)| self.kb.bindings().live(slot));
        live.map(|(_, it)| format!("{}/{}", it.cluster, it.node))
            .collect()
    }
}
