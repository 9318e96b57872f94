//! Reads the traffic counters for the agent, and evicts the idle ones.

use std::collections::BTreeSet;

use ebpf_common::layout::Addr;
use netmanager_api::{
    causes::chain,
    stream::{CallerTraffic, NodeTraffic},
};

use super::{monotonic, node::Node};
use crate::{datapath::DatapathError, traffic::DestinationTotals};

impl Node {
    /// Takes one reading. After an error the node reports no traffic rather than old rates.
    pub(super) fn measure_traffic(&mut self) {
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
                "too many active pairs of caller and VIP: further ones are forwarded, but not measured"
            );
        }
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
            let totals = self.read_destinations(callers.as_deref().unwrap_or_default())?;
            self.destinations.record(totals, monotonic());
        }
        Ok(callers.map(|callers| NodeTraffic {
            callers,
            is_partial,
            refused: self.destinations.refused.clone(),
            peers: self.destinations.peers.clone(),
            responses: self.balancer.callers.clone(),
            backends: self.balancer.backends.clone(),
            loss: self.sight.loss.clone(),
        }))
    }

    fn read_destinations(
        &self,
        callers: &[CallerTraffic],
    ) -> Result<DestinationTotals, DatapathError> {
        let (mut totals, have) = (DestinationTotals::default(), self.planner.have());
        totals.refused.extend(self.counts.refused()?);
        if !totals.refused.is_empty() {
            let vips = have.vips.values();
            totals.services = vips.map(|it| (it.counter, it.service)).collect();
        }
        if let Some(table) = self.table.as_ref().filter(|_| !callers.is_empty()) {
            let called: BTreeSet<_> = callers.iter().map(|it| it.service).collect();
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
