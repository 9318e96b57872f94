//! The cluster's hosts: the agent's own, and those of its workers.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use control_api::worker::{FromWorker, Grant, Hello, Order, Refusal, StandbySettings, Want};
use control_model::{
    host::{HostFacts, ManagedBy, NodeOrder},
    report::Report,
};
use weft_agent_driver::{Capacity, Hosts, VolumeList};

use super::Cluster;
use crate::{
    nodes::{EXPECTATION, host_facts},
    reconcile::Contact,
};

/// The engine runs at least every two seconds. After a longer gap the agent itself has stalled.
const STALL: Duration = Duration::from_millis(2_500);

/// The settings that describe the agent's own nodes.
#[derive(Clone, Debug, Default)]
pub struct OwnHost {
    /// The labels of each node.
    pub labels: BTreeMap<String, BTreeMap<String, String>>,
    /// The port for nodes, if other hosts can reach it.
    pub agent_port: Option<u16>,
    /// Set if a worker may take over from this agent.
    pub standby: Option<StandbySettings>,
    /// As [`HostFacts::agent_settings`].
    pub settings: String,
}

impl Cluster {
    #[must_use]
    pub fn capacity(&self) -> Capacity {
        let nodes = self.nodes.iter();
        nodes
            .map(|(name, it)| (name.clone(), it.capacity))
            .collect()
    }

    /// Takes the driver's description of its nodes.
    pub fn set_hosts(&mut self, hosts: &Hosts) {
        let own = self.nodes.iter_mut().filter(|(_, it)| it.worker.is_none());
        for (name, node) in own {
            let facts = hosts.get(name).cloned();
            node.host = match self.has_scheduler {
                true => facts.unwrap_or_default(),
                false => HostFacts {
                    agent_port: self.own_host.agent_port,
                    agent_settings: self.own_host.settings.clone(),
                    managed_by: Some(ManagedBy::Agent),
                    is_standby: true,
                    ..host_facts(name, facts, self.own_host.labels.get(name))
                },
            };
        }
    }

    /// Offers no host as a standby unless this agent may be replaced, and every worker would find its successor.
    pub(super) fn confirm_standbys(&self, report: &mut Report) {
        let mut heard = self
            .workers
            .roster()
            .workers
            .values()
            .filter(|it| !it.id.is_empty());
        if self.own_host.standby.is_none() || !heard.all(|it| it.host.is_standby) {
            report
                .nodes
                .values_mut()
                .for_each(|it| it.host.is_standby = false);
        }
    }

    /// Admits a worker.
    ///
    /// # Errors
    /// If this cluster takes no workers, or the node's name is taken or being removed.
    pub fn worker_connected(
        &mut self,
        (name, stream, hello): (&str, u64, Hello),
        now: Instant,
    ) -> Result<(), Refusal> {
        if self.has_scheduler {
            return Err(Refusal {
                reason: "Kubernetes runs this cluster: add the host to it as a node".to_owned(),
                is_displaced: true,
            });
        }
        self.removal(name).map_or(Ok(()), Err)?;
        let has_orders = self.orders.is_some();
        let workers = &mut self.workers;
        workers.connected((name, stream, hello), &mut self.nodes, has_orders, now)
    }

    pub fn handle_worker_message(&mut self, message: (&str, u64, FromWorker), now: Instant) {
        self.workers.handle_message(message, &mut self.nodes, now);
    }

    /// Handles a worker's disconnect; returns `false` if `stream` is superseded.
    pub fn worker_broke(&mut self, name: &str, stream: u64, now: Instant) -> bool {
        self.workers.broke(name, stream, &mut self.nodes, now)
    }

    /// The answer to a worker that the leads are removing.
    #[must_use]
    pub fn removal(&self, name: &str) -> Option<Refusal> {
        let order = self.lead_session.orders.as_ref()?.nodes.get(name)?;
        (*order == NodeOrder::Remove).then(|| Refusal {
            reason: format!("node {name} was removed: weft node join adds the host again"),
            is_displaced: true,
        })
    }

    /// Forgets the workers that the leads remove, each once nothing of it can run. Returns their names.
    pub fn remove_workers(&mut self, now: Instant) -> Vec<String> {
        let orders = self.lead_session.orders.iter().flat_map(|it| &it.nodes);
        let mut removed = Vec::new();
        for (name, _) in orders.filter(|(_, order)| **order == NodeOrder::Remove) {
            if self.workers.remove(name, self.lead_session.lease, now) {
                self.nodes.remove(name);
                removed.push(name.clone());
            } else if let Some(link) = self.nodes.get_mut(name).and_then(|it| it.worker.as_mut()) {
                link.close(now);
            }
        }
        removed
    }

    /// Lets an agent that started without state wait for the nodes that the leads' first tables name.
    pub(super) fn expect_unheard(&mut self, now: Instant) {
        if !self.is_blank || self.has_scheduler {
            return;
        }
        for name in self.tables.unamended().keys() {
            if self.removal(name).is_none() {
                self.workers.expect_unheard(name, &mut self.nodes, now);
            }
        }
        if let Some(orders) = &self.orders {
            let newest = orders.keys().map(|id| id.epoch).max();
            let (since, epoch) = *self.first_orders.get_or_insert((now, newest.unwrap_or(0)));
            self.workers.doubt(epoch);
            // The tables of a large cluster may follow its first orders.
            self.is_blank = now < since + EXPECTATION;
        }
    }

    /// Discounts the time in which the agent could hear no host.
    pub(super) fn discount_stall(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(std::mem::replace(&mut self.looked, now));
        if gap > STALL {
            self.nodes.values_mut().for_each(|it| it.stalled(gap, now));
        }
    }

    #[must_use]
    pub fn worker_orders(&self, name: &str) -> Vec<Order> {
        let orders = self.orders.as_ref();
        let mut own = self.workers.orders(name, orders, &self.policy);
        for order in own.iter_mut().filter(|_| self.awaits_first_orders) {
            // An old order would start on an old copy. A worker would call a job lost that it has yet to get.
            if let Want::Run(run) = &order.want
                && run.runtime.restart.is_always()
                && run.runtime.local_volumes().next().is_some()
            {
                order.want = Want::Keep;
            }
        }
        own
    }

    /// Answers a worker's renewal with the rest of the cluster's lease. Send the current orders first.
    pub fn grant(&mut self, name: &str, now: Instant) -> Option<Grant> {
        let sequence = self.workers.take_renewal(name)?;
        // A cluster that was lost must learn first which of its writers have been replaced.
        let is_in_doubt =
            self.lead_session.cut_off && self.lead_session.contact == Contact::AwaitsOrders;
        let node = self.nodes.get(name);
        let may_write = node.is_some_and(|it| it.away_since(now).is_none())
            && self.orders.is_some()
            && !is_in_doubt;
        let mut left_ms = 0;
        if let Some(ends) = self.lease_ends.filter(|_| may_write) {
            self.workers.granted(name, ends);
            let left = ends.saturating_duration_since(now);
            left_ms = u64::try_from(left.as_millis()).unwrap_or(0);
        }
        Some(Grant { sequence, left_ms })
    }

    /// The volumes of all hosts, given those of the agent's own; `None` while that cannot list them.
    #[must_use]
    pub fn volumes(&self, own: VolumeList) -> VolumeList {
        if self.workers.volumes().next().is_none() {
            return own;
        }
        let own = own?;
        let all = own.iter().chain(self.workers.volumes());
        Some(all.cloned().collect())
    }
}
