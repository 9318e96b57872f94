//! The state of a simulated machine, as the checks read it.

use std::{collections::BTreeMap, net::Ipv6Addr, path::PathBuf, sync::Arc};

use control_model::{assignment::Run, goal::Writers, name::InstanceId, volume::VolumeId};
use netmanager_api::table::Table;

use super::{Plant, Process, programs::Program};
use crate::network::HostId;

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

/// A process, as someone on its host sees it.
#[derive(Clone, Debug)]
pub(crate) struct ProcessView {
    pub(crate) id: InstanceId,
    pub(crate) host: HostId,
    /// Tells the successive processes of an instance apart.
    pub(crate) life: u64,
    pub(crate) addr6: Option<Ipv6Addr>,
    pub(crate) endpoint: Option<u32>,
    pub(crate) accepts: bool,
    pub(crate) is_ending: bool,
    pub(crate) program: Program,
    pub(crate) run: Run,
    pub(crate) digest: String,
    pub(crate) volumes: Vec<(VolumeId, PathBuf)>,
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

    pub(crate) fn processes(&self, host: HostId) -> Vec<ProcessView> {
        let inner = self.inner();
        let all = inner.instances.iter().filter_map(|(id, it)| {
            let process = it.process?;
            Some(ProcessView {
                id: id.clone(),
                host,
                life: it.lives,
                addr6: inner.nodes.get(&it.node)?.address(id),
                endpoint: inner.nodes.get(&it.node)?.endpoint(id),
                accepts: process.answers_at <= inner.now,
                is_ending: process.ends_at.is_some(),
                program: Program::of(&it.run),
                run: it.run.clone(),
                digest: it
                    .image
                    .resolved
                    .as_ref()
                    .map_or(String::new(), |it| it.digest.clone()),
                volumes: it.volumes.clone(),
            })
        });
        all.collect()
    }

    /// The services that have an open port here.
    pub(crate) fn published(&self) -> Vec<String> {
        self.inner()
            .published
            .iter()
            .map(|it| it.service.clone())
            .collect()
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

    /// The applied tables of the nodes that are connected to their agent.
    pub(crate) fn connected_tables(&self) -> BTreeMap<String, Arc<Table>> {
        let mut tables = self.tables();
        tables.retain(|node, _| self.inner().nodes[node].is_connected());
        tables
    }
}
