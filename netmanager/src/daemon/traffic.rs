//! Reads the traffic counters for the agent, and evicts the idle ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ebpf_common::layout::Addr;
use futures::FutureExt;
use netmanager_api::{
    causes::chain,
    stream::{CallerTraffic, NodeTraffic},
};
use tokio::task::{JoinHandle, spawn_blocking};

use super::{monotonic, node::Node};
use crate::{
    datapath::DatapathError,
    key::PublicKey,
    traffic::{DestinationTotals, TunnelCounters},
    wireguard::{PeerReport, read_peers},
};

/// The tunnel's peers and the time of their counters. A userspace tunnel may hang, so nothing waits for it.
pub(super) type TunnelReading = JoinHandle<(BTreeMap<PublicKey, PeerReport>, Duration)>;

impl Node {
    /// Takes one reading. After an error the node reports no traffic rather than old rates.
    pub(super) fn measure_traffic(&mut self) {
        self.measure_tunnels();
        let was_partial = self.traffic.as_ref().is_some_and(|it| it.is_partial);
        self.traffic = self.read_traffic().unwrap_or_else(|error| {
            tracing::warn!(
                error = chain(&error),
                "failed to read this node's service traffic counters"
            );
            None
        });
        if !was_partial && self.traffic.as_ref().is_some_and(|it| it.is_partial) {
            tracing::warn!(
                limit = self.traffic_counts.capacity(),
                help = "weft top, placement and autoscaling miss them: raise --vips, of which the limit is half; see operations/nodes.md",
                "too many active pairs of caller and VIP: further ones are forwarded, but not measured"
            );
        }
    }

    /// Takes the reading that an earlier tick began, and begins the next if it is due. An idle node reads no counters.
    fn measure_tunnels(&mut self) {
        if let Some(reading) = self.tunnel_reading.take_if(|it| it.is_finished())
            && let Some(Ok((peers, at))) = reading.now_or_never()
        {
            self.record_tunnels(&peers, at);
        }
        if self.tunnel_reading.is_some() || !self.tunnel_meter.is_due(monotonic()) {
            return;
        }
        // During a renewal the bytes are divided between two devices.
        match <[_; 1]>::try_from(self.parts.tunnel.devices()) {
            Ok([device]) if !self.activity.is_idle() => {
                let read = move || {
                    (
                        read_peers(&device.name, device.kind).unwrap_or_default(),
                        monotonic(),
                    )
                };
                self.tunnel_reading = Some(spawn_blocking(read));
            }
            _ => self.record_tunnels(&BTreeMap::new(), monotonic()),
        }
    }

    fn record_tunnels(&mut self, reports: &BTreeMap<PublicKey, PeerReport>, at: Duration) {
        let own = (!reports.is_empty()).then(|| self.cluster_name()).flatten();
        let peers = self
            .table
            .iter()
            .flat_map(|it| &it.peers)
            .take_while(|_| own.is_some());
        let counters = peers.filter_map(|peer| {
            let cluster = Some(peer.cluster()).filter(|it| Some(*it) != own.as_deref())?;
            let report = reports.get(&peer.public_key.parse::<PublicKey>().ok()?)?;
            let (cluster, bytes) = (cluster.to_owned(), [report.tx_bytes, report.rx_bytes]);
            Some((peer.number, TunnelCounters { cluster, bytes }))
        });
        let replies = self.probes.as_ref().map(|(it, _)| it.take_replies());
        let meter = &mut self.tunnel_meter;
        meter.record(counters.collect(), replies.unwrap_or_default(), at);
        self.activity.measure(meter.probed(), monotonic());
    }

    fn read_traffic(&mut self) -> Result<Option<NodeTraffic>, DatapathError> {
        let totals = self.traffic_counts.read()?;
        let is_partial = totals.len() >= self.traffic_counts.capacity();
        self.meter.record(totals, monotonic());
        for key in self.meter.idle() {
            self.traffic_counts.remove(key)?;
            self.meter.forget(key);
        }
        let callers = self.meter.rates(&self.planner.have().vips);
        if self.destinations.is_due(monotonic()) {
            self.admission.read_refusals()?;
            let totals = self.read_destinations(callers.as_deref().unwrap_or_default())?;
            self.destinations.record(totals, monotonic());
        }
        Ok(callers.map(|callers| NodeTraffic {
            callers,
            is_partial,
            refused: self.destinations.refused.clone(),
            drops: self.destinations.drops.clone(),
            unadmitted: self.admission.example.clone(),
            peers: self.destinations.peers.clone(),
            responses: self.balancer.callers.clone(),
            backends: self.balancer.backends.clone(),
            loss: self.sight.loss.clone(),
            tunnels: self.tunnel_meter.rows.clone(),
            directions: self.destinations.directions.clone(),
        }))
    }

    fn read_destinations(
        &self,
        callers: &[CallerTraffic],
    ) -> Result<DestinationTotals, DatapathError> {
        let (mut totals, have) = (DestinationTotals::default(), self.planner.have());
        totals.drops.extend(self.reasons.read()?);
        totals.has_unadmitted = self.admission.example.is_some();
        totals.refused.extend(self.counts.refused()?);
        if !totals.refused.is_empty() {
            let vips = have.vips.values();
            totals.services = vips.map(|it| (it.counter, it.service)).collect();
        }
        if let Some(table) = self.table.as_ref().filter(|_| !callers.is_empty()) {
            let called: BTreeSet<_> = callers.iter().map(|it| it.service).collect();
            for vip in have.vips.values().filter(|it| called.contains(&it.service)) {
                let bytes = self.counts.vip(vip.counter)?.bytes;
                totals.vips.insert((vip.service, vip.counter), bytes);
            }
            let called = table
                .services
                .iter()
                .filter(|it| called.contains(&it.number));
            let backends = called.flat_map(|it| &it.backends);
            let addresses: BTreeSet<_> = backends
                .map(|it| Addr::from_v6(it.addr6.to_bits()))
                .collect();
            for (index, backend) in &have.backends {
                if backend.node != table.node.number && addresses.contains(&backend.addr6) {
                    let bytes = self.counts.backend(*index)?.bytes.iter().sum();
                    totals.backends.insert((backend.node, *index), bytes);
                }
            }
        }
        Ok(totals)
    }
}
