//! Flow sweeps: collect garbage, correct the quota accounts, count flows to draining backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ebpf_common::layout::ACCOUNT_TCP;
use ebpf_common::layout::{PROTO_UDP, Settled, VIP_FOLLOW, Vip, VipKey};
use netmanager_api::causes::chain;

use super::{monotonic, node::Node};
use crate::{
    datapath::DatapathError,
    janitor::{Census, Facts},
    reaper::{Clients, Usage},
    tickle::{self, DeadBackends},
};

/// Pages of 1,024 flows per tick, which bounds CPU use. Full maps of the default size take fourteen sweeps, or four
/// while a backend drains or an endpoint is near its quota.
const PAGES: usize = 16;
const PAGES_WHILE_AWAITED: usize = 64;
/// Ticks between sweeps, unless a backend drains or an endpoint is near its quota.
const SWEEP_TICKS: u64 = 5;

impl Node {
    /// Sweeps the next pages.
    pub(super) fn sweep(&mut self) {
        if let Err(error) = self.reap(0).and(self.reap(1)).and(self.try_sweep()) {
            tracing::warn!(
                error = chain(&error),
                "failed to scan the eBPF connection-tracking table"
            );
        }
    }

    /// Removes the flows that a reaper's last round has found, and starts the next if it is due. `table` is 0 for
    /// connections and 1 for datagrams.
    fn reap(&mut self, table: usize) -> Result<(), DatapathError> {
        let removed = self.reapers[table].remove_dead();
        let count = removed.values().sum::<u64>();
        if count > 0 {
            self.parts
                .gauges
                .send_modify(|it| it.flows_removed += count);
        }
        let collected = self.books.collect(&removed);
        self.settle(collected)?;
        let mut flows = self.books.usage(&self.accounts.counted()?);
        flows.retain(|it, _| usize::from(it.1 != ACCOUNT_TCP) == table);
        let usage = Usage {
            flows,
            quota: self.parts.settings.quota,
            connections: self.parts.settings.sizes.flows / 2,
        };
        if self.reapers[table].is_due(&usage, monotonic()) {
            let endpoints = self.planner.have().endpoints.values();
            let namespaces = self.attachments.iter();
            let clients = Clients {
                endpoints: endpoints.map(|it| (it.number, *it)).collect(),
                namespaces: namespaces.map(|it| (it.number, it.netns.clone())).collect(),
            };
            let flows = Vec::from(self.parts.datapath.flow_tables()?).swap_remove(table);
            self.reapers[table].start(flows, clients, usage);
        }
        Ok(())
    }

    fn try_sweep(&mut self) -> Result<(), DatapathError> {
        let is_awaited = !self.pressed.is_empty() || self.draining().next().is_some();
        if !is_awaited && !self.ticks.is_multiple_of(SWEEP_TICKS) {
            return Ok(());
        }
        let pages = if is_awaited {
            PAGES_WHILE_AWAITED
        } else {
            PAGES
        };
        let present = self.endpoint_numbers();
        for _ in 0..pages {
            if self.janitor.is_at_start() {
                self.books.begin(self.accounts.counted()?);
            }
            let step = self.janitor.step(Facts {
                backends: &self.planner.have().backends,
                permits: &self.planner,
                admission: self.admission.rules.as_ref(),
                endpoints: &present,
                pressed: &self.pressed,
                is_ending: self.deaths.borrow().count > *self.ended.borrow(),
                now: monotonic(),
            });
            let endpoints = self.planner.have().endpoints.values();
            let denied = self.janitor.take_denied();
            // A client that only reads gets its reset too.
            if let Err(error) = tickle::provoke(&denied, endpoints, tickle::segment) {
                tracing::warn!(error = chain(&error), "failed to reset denied connections");
            }
            let collected = self.books.collect(&self.janitor.take_removed());
            self.settle(collected)?;
            if let Some(census) = step? {
                return self.close_walk(census);
            }
        }
        Ok(())
    }

    fn close_walk(&mut self, census: Census) -> Result<(), DatapathError> {
        let counted = self.accounts.counted()?;
        let vanished = self.books.end(&counted, &census.found);
        self.settle(vanished)?;
        for number in self.books.close(&counted, &self.endpoint_numbers()) {
            self.accounts.close(number)?;
        }
        self.pressed = self.books.pressed(&counted, self.parts.settings.quota);
        self.parts.gauges.send_modify(|gauges| {
            gauges.flows = census.kept.clone();
            gauges.flows_removed += census.removed;
        });
        self.census = Some(census);
        Ok(())
    }

    pub(super) fn endpoint_numbers(&self) -> BTreeSet<u32> {
        let endpoints = self.planner.have().endpoints.values();
        endpoints.map(|endpoint| endpoint.number).collect()
    }

    /// Starts ending the flows of backends that died since the last call.
    pub(super) fn mourn(&mut self, died: bool) {
        let before = self.deaths.borrow().count;
        // After a restart it is unknown which clients the previous daemon notified.
        if !died && before > 0 {
            return;
        }
        let have = self.planner.have();
        let endpoints = have.endpoints.values();
        let follows = |key: &VipKey, vip: &Vip| {
            (key.proto == PROTO_UDP && vip.flags & VIP_FOLLOW != 0)
                .then_some((key.addr, key.port_be))
        };
        self.deaths.send_replace(Arc::new(DeadBackends {
            count: before + 1,
            taken: monotonic(),
            following: have
                .vips
                .iter()
                .filter_map(|(key, vip)| follows(key, vip))
                .collect(),
            backends: have.backends.clone(),
            endpoints: endpoints
                .map(|endpoint| (endpoint.number, *endpoint))
                .collect(),
        }));
    }

    fn settle(&mut self, changed: BTreeMap<u32, Settled>) -> Result<(), DatapathError> {
        changed
            .into_iter()
            .try_for_each(|(number, settled)| self.accounts.settle(number, settled))
    }
}
