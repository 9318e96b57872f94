//! The state of a simulated machine, as the checks read it.

use std::{collections::BTreeMap, net::Ipv6Addr, sync::Arc};

use control_model::{goal::Writers, name::InstanceId};
use netmanager_api::table::Table;

use super::{Plant, Process};

#[derive(Clone, Debug)]
pub(crate) struct Running {
    pub(crate) id: InstanceId,
    pub(crate) has_one_writer: bool,
    pub(crate) serves: bool,
}

/// An instance with a process and an interface, on a node that is connected to its agent.
#[derive(Clone, Debug)]
pub(crate) struct Attached {
    pub(crate) id: InstanceId,
    pub(crate) node: String,
    pub(crate) addr6: Ipv6Addr,
    pub(crate) serves: bool,
    /// The orders call it live, and it is not being stopped.
    pub(crate) is_live: bool,
    /// It has neither a volume nor a single writer.
    pub(crate) is_movable: bool,
}

impl Process {
    fn serves(self, now: u64) -> bool {
        self.answers_at <= now && self.ends_at.is_none()
    }
}

impl Plant {
    pub(crate) fn runs(&self, id: &InstanceId) -> bool {
        self.inner().runs(id)
    }

    /// True if the agent's orders call the instance live.
    pub(crate) fn is_live(&self, id: &InstanceId) -> bool {
        self.inner().live.contains_key(id)
    }

    pub(crate) fn has_leads(&self) -> bool {
        self.inner().contact.since.is_some()
    }

    /// True if the agent has lost its state, and with it its tables.
    pub(crate) fn is_blank(&self) -> bool {
        self.inner().contact.is_blank
    }

    /// True if the agent has a new contact with the leads, and waits for its orders or for their stops.
    pub(crate) fn owes_stops(&self, runs: impl Fn(&InstanceId) -> bool) -> bool {
        let stops = self.inner().contact.stops.clone();
        self.has_leads() && stops.is_none_or(|stops| stops.iter().any(runs))
    }

    pub(crate) fn running(&self) -> Vec<Running> {
        let inner = self.inner();
        let running = inner.instances.iter().filter_map(|(id, instance)| {
            let process = instance.process?;
            Some(Running {
                id: id.clone(),
                has_one_writer: instance.run.writers == Writers::One,
                serves: process.serves(inner.now),
            })
        });
        running.collect()
    }

    pub(crate) fn attached(&self) -> Vec<Attached> {
        let inner = self.inner();
        let attached = inner.instances.iter().filter_map(|(id, instance)| {
            let node = inner
                .nodes
                .get(&instance.node)
                .filter(|it| it.is_connected())?;
            Some(Attached {
                id: id.clone(),
                node: instance.node.clone(),
                addr6: node.address(id)?,
                serves: instance.process?.serves(inner.now),
                is_live: inner.live.contains_key(id) && !instance.stopping,
                is_movable: instance.run.writers == Writers::Many
                    && !instance.has_volume()
                    && instance.run.mover.is_none(),
            })
        });
        attached.collect()
    }

    /// The tables that its nodes have applied, by node.
    pub(crate) fn tables(&self) -> BTreeMap<String, Arc<Table>> {
        let inner = self.inner();
        let nodes = inner.nodes.iter();
        let tables = nodes.filter_map(|(name, node)| Some((name.clone(), node.table.clone()?)));
        tables.collect()
    }

    /// The same for the nodes that are connected to their agent.
    pub(crate) fn connected_tables(&self) -> BTreeMap<String, Arc<Table>> {
        let mut tables = self.tables();
        tables.retain(|node, _| self.inner().nodes[node].is_connected());
        tables
    }
}
