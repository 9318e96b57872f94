//! The node's metrics, served through `netmanager_api::metrics`.
//!
//! `docs/metrics.md` lists them. The counters live in pinned maps, so they survive a restart.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};

use netmanager_api::{
    causes::chain,
    metrics,
    table::{PeerPath, Revision},
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, oneshot, watch},
    task::spawn_blocking,
};

use crate::{
    clock::monotonic,
    datapath::{Counts, DatapathError, LogCounters, Reasons},
    observe::{DaemonQuery, Names},
};

mod families;
mod render;

use render::{Reading, render};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gauges {
    /// Attached endpoints.
    pub endpoints: u64,
    /// Entries of `VIPS`.
    pub vips: u64,
    /// The table that the kernel matches.
    pub applied: Revision,
    /// Arrival of the last table, on the kernel's monotonic clock.
    pub table_since: Option<Duration>,
    /// Whether the kernel does not match the table.
    pub has_trouble: bool,
    /// Peers whose last probes failed.
    pub unreachable: usize,
    /// Round-trip times by node number, microseconds.
    pub rtt_us: BTreeMap<u32, u32>,
    /// Paths by node number; `None` is direct.
    pub paths: BTreeMap<u32, Option<PeerPath>>,
    /// The largest packet that the tunnel takes, bytes; 0 while there is none.
    pub tunnel_mtu: u32,
    /// Entries in use, of the maps that user space fills.
    pub map_entries: BTreeMap<&'static str, u64>,
    /// Entries kept in the flow maps at the last whole pass, by map.
    pub flows: BTreeMap<&'static str, u64>,
    /// Flows that the janitor removed.
    pub flows_removed: u64,
    /// Capacity of each map.
    pub map_sizes: BTreeMap<&'static str, u32>,
}

/// The counters in the kernel.
pub struct Counters {
    pub reasons: Reasons,
    pub counts: Counts,
    pub log: LogCounters,
}

/// Serves scrapers one after the other, until the daemon is gone.
pub async fn serve(
    listener: TcpListener,
    counters: Counters,
    asks: mpsc::Sender<DaemonQuery>,
    gauges: watch::Receiver<Gauges>,
) {
    let counters = Arc::new(counters);
    let mut gone = gauges.clone();
    let scrape = || {
        let (counters, asks) = (counters.clone(), asks.clone());
        let known = gauges.borrow().clone();
        async move { scrape(&counters, &asks, &known).await }
    };
    tokio::select! {
        () = metrics::serve(listener, scrape) => {}
        _ = gone.wait_for(|_| false) => {}
    }
}

/// Binds the metrics' address.
///
/// # Errors
/// When the address cannot be bound.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::bind(address).await
}

/// Fetches the names and reads the counters on a separate thread, since that is slow on a large node.
async fn scrape(
    counters: &Arc<Counters>,
    asks: &mpsc::Sender<DaemonQuery>,
    gauges: &Gauges,
) -> String {
    let (sender, receiver) = oneshot::channel();
    let asked = asks.send(DaemonQuery::Names(sender)).await;
    let names = match asked {
        Ok(()) => receiver.await.unwrap_or_default(),
        Err(_) => Arc::default(),
    };
    let (counters, wanted) = (counters.clone(), names.clone());
    let reading = spawn_blocking(move || counters.read(&wanted)).await;
    let reading = match reading {
        Ok(Ok(reading)) => reading,
        Ok(Err(error)) => {
            tracing::warn!(
                error = chain(&error),
                "failed to read the eBPF counters for metrics"
            );
            Reading::default()
        }
        Err(error) => {
            tracing::error!(%error, "the task that reads the eBPF counters failed");
            Reading::default()
        }
    };
    render(&names, gauges, &reading, monotonic())
}

impl Counters {
    fn read(&self, names: &Names) -> Result<Reading, DatapathError> {
        Ok(Reading {
            reasons: self.reasons.read()?,
            vips: names
                .vips
                .keys()
                .map(|counter| Ok((*counter, self.counts.vip(*counter)?)))
                .collect::<Result<_, DatapathError>>()?,
            backends: names
                .backends
                .keys()
                .map(|index| Ok((*index, self.counts.backend(*index)?)))
                .collect::<Result<_, DatapathError>>()?,
            refused: self.counts.refused()?,
            log: self.log.read()?,
        })
    }
}

#[cfg(test)]
mod tests;
