//! The engine's ends of the workers' streams.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use control_api::{
    stream::Call,
    worker::{Hello, WorkerOrders},
};
use control_model::name::InstanceId;
use tokio::sync::{mpsc, watch};

use super::old_copies::OldCopies;
use crate::{
    cluster::Cluster,
    event::{Downlink, WorkerSenders},
    node_server::{CallRoutes, for_nodes},
    remote_hosts::Roster,
    store::Store,
};

#[derive(Debug)]
pub(super) struct WorkerStreams {
    streams: BTreeMap<String, (u64, WorkerSenders)>,
    /// The roster that the store was given last.
    kept: Roster,
    /// By the leads' word to this process. A stored order may be out of date.
    old_copies: OldCopies,
    /// The last [`Cluster::suspects`].
    suspects: BTreeMap<InstanceId, String>,
    /// True if the workers' orders may have changed.
    is_stale: bool,
    /// [`Cluster::awaits_first_orders`] at the last flush.
    was_waiting: bool,
}

impl WorkerStreams {
    pub(super) fn new(cluster: &Cluster) -> Self {
        Self {
            streams: BTreeMap::new(),
            kept: cluster.workers.roster().clone(),
            old_copies: OldCopies::default(),
            suspects: BTreeMap::new(),
            is_stale: true,
            was_waiting: false,
        }
    }

    pub(super) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    pub(super) fn ordered(&mut self, old_copies: OldCopies) {
        self.old_copies = old_copies;
        self.invalidate();
    }

    /// Passes the suspects on to their workers, and returns the new ones.
    pub(super) fn set_suspects(
        &mut self,
        suspects: BTreeMap<InstanceId, String>,
    ) -> Vec<InstanceId> {
        let before = std::mem::replace(&mut self.suspects, suspects);
        self.is_stale |= before != self.suspects;
        let new = self.suspects.keys().filter(|id| !before.contains_key(id));
        new.cloned().collect()
    }

    pub(super) fn connected(
        &mut self,
        cluster: &mut Cluster,
        (node, stream, hello): (String, u64, Hello),
        senders: WorkerSenders,
        now: Instant,
    ) {
        let version: String = hello.version.chars().take(64).collect();
        match cluster.worker_connected((&node, stream, hello), now) {
            Ok(()) => {
                tracing::info!(node, version, "a worker connected to the agent");
                self.streams.insert(node, (stream, senders));
                self.invalidate();
            }
            Err(refusal) => {
                tracing::warn!(
                    node,
                    reason = refusal.reason,
                    help = "if the host was removed or shares its name with another, join it again under a name of its own; see workers.md",
                    "the agent refused a worker node's connection"
                );
                let downlink = senders.downlink;
                downlink.send_modify(|it| it.refusal = Some(refusal));
            }
        }
    }

    /// Stores the roster, and sends each worker its orders and then its grant.
    pub(super) fn flush(
        &mut self,
        cluster: &mut Cluster,
        store: &Store,
        routes: &watch::Sender<CallRoutes>,
        now: Instant,
    ) {
        if *cluster.workers.roster() != self.kept {
            self.kept.clone_from(cluster.workers.roster());
            store.keep_roster(&self.kept);
            self.invalidate();
        }
        self.streams.retain(|node, (stream, senders)| {
            let is_current = cluster.workers.stream(node) == Some(*stream);
            if !is_current {
                let refusal = cluster.removal(node);
                senders.downlink.send_modify(|it| it.refusal = refusal);
                self.is_stale = true;
            }
            is_current
        });
        self.is_stale |= std::mem::replace(&mut self.was_waiting, cluster.awaits_first_orders)
            != self.was_waiting;
        let is_stale = std::mem::take(&mut self.is_stale);
        for (node, (_, senders)) in &self.streams {
            let orders = is_stale.then(|| self.orders(cluster, node)).flatten();
            let grant = cluster.grant(node, now);
            senders.downlink.send_if_modified(|sent: &mut Downlink| {
                let orders = orders.filter(|it| sent.orders.as_deref() != Some(it));
                let is_new = orders.is_some() || grant.is_some();
                sent.orders = orders.map(Arc::new).or(sent.orders.take());
                sent.grant = grant.or(sent.grant);
                is_new
            });
        }
        if is_stale {
            routes.send_replace(self.routes());
        }
    }

    /// `None` until the agent has orders itself; the worker's last ones stand meanwhile.
    fn orders(&self, cluster: &Cluster, node: &str) -> Option<WorkerOrders> {
        let assignments = cluster.lead_session().orders.as_ref()?;
        let suspects = self.suspects.iter().filter(|it| it.1 == node);
        Some(WorkerOrders {
            instances: cluster.worker_orders(node),
            suspects: suspects.map(|it| it.0.clone()).collect(),
            delete_volumes: self.old_copies.deletions(&[node]),
            retirements: self.old_copies.retirements(&[node]),
            published: assignments.published.clone(),
            revoked: for_nodes(&assignments.revoked),
            leads: cluster.relays.leads(),
            standby: cluster.own_host.standby.clone().map(Box::new),
        })
    }

    fn routes(&self) -> CallRoutes {
        let calls = |node: &str| -> Option<mpsc::Sender<Call>> {
            Some(self.streams.get(node)?.1.calls.clone())
        };
        let placements = self.kept.placements.iter();
        let routes = placements.map(|(id, it)| {
            let node = &it.status.node;
            (id.clone(), (node.clone(), calls(node)))
        });
        routes.collect()
    }
}
