//! Reads the traffic counters for the agent, and evicts the idle ones.

use netmanager_api::stream::NodeTraffic;

use super::{monotonic, node::Node};
use crate::{datapath::DatapathError, follow::chain};

impl Node {
    /// Takes one reading. After an error the node reports no traffic rather than old rates.
    pub(super) fn measure_traffic(&mut self) {
        let was_partial = self.traffic.as_ref().is_some_and(|it| it.is_partial);
        self.traffic = self.read_traffic().unwrap_or_else(|error| {
            tracing::warn!(error = chain(&error), "failed to measure traffic");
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
        Ok(callers.map(|callers| NodeTraffic {
            callers,
            is_partial,
        }))
    }
}
