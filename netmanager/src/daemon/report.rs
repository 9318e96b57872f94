//! The node's reports: flows to draining backends, round-trip times, reached backends, endpoints.

use std::collections::BTreeSet;

use ebpf_common::{
    addr::Mesh6,
    layout::{Addr, CONFIG_ADMISSION},
};
use netmanager_api::{
    causes::chain,
    stream::{DrainingFlows, Hello, InstanceRef, Measured},
    table::{Backend, BackendState, Peer, Service, Table},
};
use weft_identity::{CertificateInfo, Role};

use super::{monotonic, node::Node};
use crate::{
    follow::Outbox,
    probe::{Probes, Targets, rtt::Interest},
};

impl Node {
    /// The cluster in this node's certificate; `None` without an agent.
    pub(super) fn cluster_name(&self) -> Option<String> {
        let certificate = self
            .parts
            .settings
            .agent
            .as_ref()?
            .credentials
            .join("tls.crt");
        match CertificateInfo::of_file(&certificate).ok()?.identity.role {
            Role::Node { cluster, .. } => Some(cluster),
            _ => None,
        }
    }

    /// Probes what the table names, from the endpoint that it gives this node. Without probes the node goes on
    /// and takes every peer for reachable.
    pub(super) async fn probe(&mut self, table: &Table) {
        let Some(mesh) = Mesh6::new(table.mesh.prefix6.network().to_bits()) else {
            return; // Such a table was refused with its addresses.
        };
        if self.probes.is_none() {
            let shutdown = self.parts.shutdown.clone();
            match Probes::start(mesh, table.node.number, shutdown).await {
                Ok(probes) => {
                    let observed = probes.observed();
                    self.probes = Some((probes, observed));
                }
                Err(error) => {
                    tracing::warn!(
                        error = chain(&error),
                        "failed to start latency and reachability probes to peer nodes"
                    )
                }
            }
        }
        let Some((probes, _)) = &self.probes else {
            return;
        };
        let mut reach = self.new_callees.targets.clone();
        for service in &table.services {
            for backend in &service.backends {
                if backend.state == BackendState::Probing {
                    reach.insert(instance_of(service, backend), backend.addr6);
                }
            }
        }
        let services = table.services.iter();
        let backends = services.flat_map(|service| &service.backends);
        let in_use: BTreeSet<u32> = backends.map(|backend| backend.node).collect();
        let cluster = self.cluster_name();
        self.activity.set_peers(&table.peers, monotonic());
        self.activity.set_serving(in_use.clone(), monotonic());
        let interest = |peer: &Peer| match self.activity.of(peer.number) {
            Some(_) if in_use.contains(&peer.number) => Interest::InUse,
            Some(_) => Interest::Known,
            None if cluster.is_none()
                || self.activity.has_flows(peer.number)
                || Some(peer.cluster()) == cluster.as_deref() =>
            {
                Interest::Sibling
            }
            None => Interest::Idle,
        };
        let peers = table.peers.iter();
        probes.set(Targets {
            nodes: peers.map(|peer| (peer.number, interest(peer))).collect(),
            reach,
        });
    }

    /// Waits until the probes found something new.
    pub(super) async fn observed(&mut self) {
        if let Some((_, observed)) = &mut self.probes
            && observed.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// The draining backends, with their index in the kernel.
    pub(super) fn draining(&self) -> impl Iterator<Item = (InstanceRef, Option<u32>)> + '_ {
        let services = self.table.iter().flat_map(|table| &table.services);
        let services = services.filter(|service| service.members.is_empty());
        let backends = services.flat_map(|service| {
            service
                .backends
                .iter()
                .map(move |backend| (service, backend))
        });
        backends
            .filter(|(_, backend)| backend.state == BackendState::Draining)
            .map(|(service, backend)| {
                let addr = Addr::from_v6(backend.addr6.to_bits());
                (instance_of(service, backend), self.planner.index_of(addr))
            })
    }

    /// Tells the agent and the metrics what changed.
    pub(super) fn publish(&self) {
        let draining_flows = match &self.census {
            // Report no count before the first sweep: the agent would read it as drained.
            None => Vec::new(),
            Some(census) => self
                .draining()
                .map(|(instance, index)| {
                    let flows = index.and_then(|index| census.by_backend.get(&index).copied());
                    DrainingFlows {
                        instance,
                        flows: flows.unwrap_or(0),
                    }
                })
                .collect(),
        };
        let applied = self.parts.outbox.borrow().applied;
        let lacks_table = applied != self.table.as_ref().map(|it| it.revision);
        let measured = Measured {
            table_failure: self
                .trouble
                .clone()
                .filter(|_| lacks_table)
                .unwrap_or_default(),
            checks_callers: (self.planner.have().config)
                .is_some_and(|it| it.flags & CONFIG_ADMISSION != 0),
            rtt_us: self.sight.rtt_us.clone(),
            unreachable: self.sight.unreachable.iter().copied().collect(),
            reached: self.reached.iter().cloned().collect(),
            draining_flows,
            coordinate: self.coordinate,
            paths: self.peer_paths(),
            flaws: self.path_flaws(),
            candidates: self.candidates(),
            tunnel_mtu: self.tunnel().map_or(0, |tunnel| tunnel.mtu),
            path_mtu: self.paths.narrow.borrow().clone(),
            misbound_ports: self.listeners.misbound_ports(),
            image_volumes: self.image_volumes.mount_points(),
            traffic: self.traffic.clone(),
        };
        let hello = self.hello();
        let endpoints = self.attachments.endpoints();
        self.parts.gauges.send_modify(|gauges| {
            gauges.endpoints = endpoints.len() as u64;
            gauges.vips = self.planner.have().vips.len() as u64;
            gauges.applied = applied.unwrap_or_default();
            gauges.table_since = self.table_since;
            gauges.has_trouble = self.trouble.is_some();
            gauges.unreachable = self.sight.unreachable.len();
            gauges.rtt_us.clone_from(&self.sight.rtt_us);
            gauges.paths = self.known_paths();
            gauges.tunnel_mtu = measured.tunnel_mtu;
            gauges.map_entries = self.map_entries();
            if gauges.map_sizes.is_empty() {
                gauges.map_sizes = self.parts.datapath.map_sizes();
            }
        });
        self.parts.outbox.send_if_modified(|outbox| {
            let is_wanted = self.pods.as_ref().is_some_and(|it| it.wants_table);
            let now = Outbox {
                table: self.received.clone().filter(|_| is_wanted),
                hello,
                endpoints,
                measured,
                applied,
            };
            let is_new = *outbox != now;
            *outbox = now;
            is_new
        });
    }

    fn hello(&self) -> Option<Hello> {
        let device = self.parts.tunnel.announced()?;
        Some(Hello {
            node: self.parts.settings.node.clone(),
            public_key: device.public_key.to_string(),
            tunnel_port: device.port,
            underlay: self.parts.underlay.clone(),
            applied: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        })
    }
}

pub(super) fn instance_of(service: &Service, backend: &Backend) -> InstanceRef {
    InstanceRef {
        service: service.name.clone(),
        instance: backend.instance,
        epoch: backend.epoch,
    }
}
