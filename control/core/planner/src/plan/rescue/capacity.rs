//! The capacity of one cluster, node by node, once the instances that are leaving it have gone.

use std::collections::BTreeMap;

use control_model::{
    goal::Spread,
    host::{HostFacts, NodeNeeds},
    name::{Atom, Name, ServiceName, Slot},
    placement::Load,
};
use control_state::{
    base::KnowledgeBase,
    bindings::{Binding, migration::Reason},
};

use crate::plan::reservations::{is_leaving, occupants};

#[derive(Clone, Debug)]
pub(super) struct Room {
    /// The nodes that take new instances.
    nodes: BTreeMap<Atom, NodeRoom>,
    /// Reservations that have no node yet.
    floating: Load,
    /// The part of `accepts.total` that pending pods and the instances on drained nodes leave.
    lent: Load,
    /// The instances that stay unless they are made to leave.
    pub(super) tenants: Vec<Tenant>,
    /// True if an instance is leaving already.
    pub(super) is_emptying: bool,
}

#[derive(Clone, Debug)]
struct NodeRoom {
    host: HostFacts,
    capacity: Load,
    taken: Load,
}

impl NodeRoom {
    fn free(&self) -> Load {
        self.capacity.minus(self.taken)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Tenant {
    pub(super) slot: Slot,
    pub(super) epoch: u64,
    pub(super) node: Atom,
    pub(super) load: Load,
}

/// The capacity that a slot lacks on one node, and on all nodes that can run it together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Shortage {
    on_node: Load,
    in_cluster: Load,
}

impl Shortage {
    pub(super) fn is_met(self) -> bool {
        self == Self::default()
    }

    /// The shortage of `node` once a tenant has left.
    pub(super) fn without(self, tenant: &Tenant, node: &Atom) -> Self {
        Self {
            on_node: match tenant.node == *node {
                true => self.on_node.minus(tenant.load),
                false => self.on_node,
            },
            in_cluster: self.in_cluster.minus(tenant.load),
        }
    }
}

/// A key that orders loads by their scarcest resource first.
pub(super) fn size(load: Load) -> [u64; 4] {
    [load.gpus, load.cpu_milli, load.memory, load.disk]
}

fn needs(kb: &KnowledgeBase, service: &ServiceName) -> Load {
    let goal = kb.applications().goal(service);
    goal.map(|it| Load::of(&it.requests)).unwrap_or_default()
}

fn node_needs<'a>(kb: &'a KnowledgeBase, service: &ServiceName) -> Option<NodeNeeds<'a>> {
    let known = kb.applications().service(service)?;
    Some(NodeNeeds::of(
        known.template.image.as_deref(),
        &known.template.command,
        &known.template.runtime,
        known.versions.image.as_deref(),
    ))
}

impl Room {
    /// Linear in the cluster's nodes and instances.
    pub(super) fn of(kb: &KnowledgeBase, name: &Name) -> Option<Self> {
        let cluster = kb.clusters().get(name)?;
        let nodes = cluster.nodes.iter();
        let nodes = nodes
            .filter(|(node, it)| it.report.ready && !cluster.drained_nodes.contains_key(*node));
        let nodes = nodes.map(|(node, it)| {
            let room = NodeRoom {
                host: it.report.host.clone(),
                capacity: it.report.capacity(),
                taken: Load::default(),
            };
            (node.clone(), room)
        });
        let mut room = Self {
            nodes: nodes.collect(),
            floating: Load::default(),
            lent: cluster.facts.total.free(Load::default()),
            tenants: Vec::new(),
            is_emptying: false,
        };
        for occupant in occupants(kb, name) {
            if is_leaving(kb, occupant) {
                room.is_emptying = true;
            } else if !kb.clusters().is_on_drained_node(occupant.2)
                && occupant.2.node_wait.is_none()
            {
                room.add(occupant);
            } else {
                room.lent = room.lent.minus(Load::of(&occupant.2.template.requests));
            }
        }
        for (slot, planned) in kb
            .bindings()
            .moves()
            .iter()
            .filter(|(_, it)| it.to == *name)
        {
            let load = needs(kb, &slot.service);
            let mut nodes = room.nodes.values_mut();
            let is_claim = planned.reason == Reason::MakeRoom;
            // An earlier claim has the first call on the room that was made for it.
            match nodes.find(|it| is_claim && it.free().covers(load)) {
                Some(node) => node.taken = node.taken.plus(load),
                None => room.floating = room.floating.plus(load),
            }
        }
        Some(room)
    }

    fn add(&mut self, (slot, epoch, binding): (&Slot, u64, &Binding)) {
        let load = Load::of(&binding.template.requests);
        let Some(node) = self.nodes.get_mut(&binding.node) else {
            return self.reserve(load);
        };
        node.taken = node.taken.plus(load);
        self.tenants.push(Tenant {
            slot: slot.clone(),
            epoch,
            node: binding.node.clone(),
            load,
        });
    }

    /// Books an instance whose node is not known.
    pub(super) fn reserve(&mut self, load: Load) {
        self.floating = self.floating.plus(load);
    }

    /// A copy without the tenants of nodes that cannot run the service: their room is of no use to it.
    pub(super) fn for_service(&self, kb: &KnowledgeBase, service: &ServiceName) -> Option<Self> {
        let wanted = node_needs(kb, service)?;
        let mut room = self.clone();
        room.tenants.retain(|tenant| {
            let node = self.nodes.get(&tenant.node);
            node.is_some_and(|it| wanted.admits(&it.host))
        });
        Some(room)
    }

    /// The nodes that can run a service if they have the room, each with its shortage; the smallest first.
    pub(super) fn shortages(
        &self,
        kb: &KnowledgeBase,
        service: &ServiceName,
    ) -> Vec<(Atom, Shortage)> {
        let Some((goal, wanted)) = kb.applications().goal(service).zip(node_needs(kb, service))
        else {
            return Vec::new();
        };
        let needs = Load::of(&goal.requests);
        let admitted = self.nodes.iter().filter(|(_, it)| wanted.admits(&it.host));
        let [capacity, taken] = admitted.clone().fold(
            [Load::default(), self.floating],
            |[capacity, taken], (_, it)| [capacity.plus(it.capacity), taken.plus(it.taken)],
        );
        let all_taken = (self.nodes.values()).fold(self.floating, |sum, it| sum.plus(it.taken));
        // A total that was lowered is short only of the resources that the service needs.
        let over_total = all_taken
            .plus(needs)
            .minus(self.lent)
            .or_less(needs.times(u64::MAX));
        let has_sibling = |node: &Atom| {
            let mut tenants = self.tenants.iter();
            tenants.any(|it| it.node == *node && it.slot.service == *service)
        };
        let is_apart = |node: &Atom| goal.spread != Some(Spread::Node) || !has_sibling(node);
        let nodes = admitted.filter(|(node, it)| it.capacity.covers(needs) && is_apart(node));
        let shortage = |(node, it): (&Atom, &NodeRoom)| {
            let shortage = Shortage {
                on_node: it.taken.plus(needs).minus(it.capacity),
                in_cluster: taken.plus(needs).minus(capacity).or_more(over_total),
            };
            (node.clone(), shortage)
        };
        let mut shortages: Vec<_> = nodes.map(shortage).collect();
        shortages.sort_by_key(|(_, it)| size(it.on_node));
        shortages
    }

    /// Gives `node` to an instance, after `victims` have left the cluster.
    pub(super) fn exchange(&mut self, victims: &[&Tenant], node: &Atom, load: Load) {
        for victim in victims {
            self.tenants.retain(|it| it.epoch != victim.epoch);
            self.is_emptying = true;
            if let Some(node) = self.nodes.get_mut(&victim.node) {
                node.taken = node.taken.minus(victim.load);
            }
        }
        if let Some(node) = self.nodes.get_mut(node) {
            node.taken = node.taken.plus(load);
        }
    }
}
