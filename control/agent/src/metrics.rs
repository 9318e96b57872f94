//! The agent's Prometheus metrics (`netmanager_api::metrics`), listed in `docs/metrics.md`.

mod families;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use control_model::report::{Phase, Report};
use netmanager_api::metrics::{self, Text};
use tokio::{net::TcpListener, sync::watch};
use weft_agent_driver::lease::now;
use weft_identity::Credentials;

#[derive(Clone, Debug, Default)]
pub struct Gauges {
    /// Lease expiry; `None` before the first lease.
    pub lease_ends: Option<Instant>,
    /// Acknowledged renewals.
    pub renewals: u64,
    /// Streams to a lead that it welcomed.
    pub streams: u64,
    pub report: Arc<Report>,
}

pub(crate) struct Exporter {
    pub(crate) cluster: String,
    pub(crate) gauges: watch::Receiver<Gauges>,
    pub(crate) credentials: Arc<Credentials>,
}

impl Exporter {
    /// Serves scrapers; runs until it is dropped.
    pub(crate) async fn serve(self, listener: TcpListener) {
        let scrape = || {
            let left = self.credentials.shown().expires_in();
            let text = render(&self.cluster, &self.gauges.borrow(), left, now());
            async { text }
        };
        metrics::serve(listener, scrape).await;
    }
}

/// Serves scrapers of an agent on standby; runs until it is dropped.
pub(crate) async fn serve_standby(listener: TcpListener, cluster: &str) {
    let scrape = || {
        let mut text = Text::of("cluster", cluster);
        text.single(&families::ACTIVE, 0_u32);
        std::future::ready(text.end())
    };
    metrics::serve(listener, scrape).await;
}

/// Renders all metrics in the text format.
fn render(cluster: &str, gauges: &Gauges, certificate_left: Duration, now: Instant) -> String {
    let report = &gauges.report;
    let phases = [
        ("starting", Phase::Starting),
        ("ready", Phase::Ready),
        ("not_ready", Phase::NotReady),
        ("refused", Phase::Refused),
        ("stopped", Phase::Stopped),
    ];
    let instances = phases.map(|(name, phase)| {
        let of = report.instances.iter().filter(|it| it.phase == phase);
        ([name.to_owned()], of.count())
    });
    let nodes = [("ready", true), ("away", false)].map(|(name, ready)| {
        let of = report.nodes.values().filter(|node| node.ready == ready);
        ([name.to_owned()], of.count())
    });
    let mut text = Text::of("cluster", cluster);
    text.single(&families::ACTIVE, 1_u32);
    let lease = gauges.lease_ends;
    let left = lease.map(|end| end.saturating_duration_since(now).as_secs_f64());
    text.maybe(&families::LEASE, left);
    text.single(&families::RENEWALS, gauges.renewals);
    text.single(&families::STREAMS, gauges.streams);
    text.family(&families::INSTANCES, instances);
    text.family(&families::NODES, nodes);
    text.single(&families::CERTIFICATE, certificate_left.as_secs());
    text.end()
}

#[cfg(test)]
mod tests;
