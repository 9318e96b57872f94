//! `weft relay`.

use std::{net::SocketAddr, num::NonZeroU64, path::PathBuf};

use anyhow::Context;
use control_model::goal::Bandwidth;
use netmanager_api::dial::HostPort;
use tokio_util::sync::CancellationToken;
use weft_relay::{Limits, Listeners, Options};

use crate::daemon::{end_on_signal, runtime};

#[derive(Debug, clap::Args)]
pub(crate) struct Relay {
    /// The address to listen on for nodes.
    #[arg(long, value_name = "IP:PORT")]
    listen: SocketAddr,
    /// An address at which nodes reach the relay; up to 4.
    #[arg(long, value_name = "HOST:PORT", required = true, value_delimiter = ',')]
    advertise: Vec<HostPort>,
    /// The folder with tls.crt, tls.key and ca.crt, role relay.
    #[arg(long, value_name = "DIR")]
    credentials: PathBuf,
    /// A lead's address; name several, so that one may fail.
    #[arg(
        long = "lead",
        value_name = "HOST:PORT",
        required = true,
        value_delimiter = ','
    )]
    leads: Vec<HostPort>,
    /// Serve Prometheus metrics on this address, without authentication; off by default.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// The cap of all relayed traffic, as in 500Mbps; none by default.
    #[arg(long, value_name = "BANDWIDTH", value_parser = rate)]
    relay_rate: Option<NonZeroU64>,
    /// The cap of the relayed traffic that one node sends; none by default.
    #[arg(long, value_name = "BANDWIDTH", value_parser = rate)]
    relay_node_rate: Option<NonZeroU64>,
}

impl Relay {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let options = Options {
            credentials: self.credentials,
            advertise: self.advertise,
            leads: self.leads,
            limits: Limits {
                rate_bps: self.relay_rate,
                node_rate_bps: self.relay_node_rate,
                ..Limits::default()
            },
        };
        runtime()?.block_on(async {
            let shutdown = CancellationToken::new();
            end_on_signal(shutdown.clone())?;
            let listeners = Listeners::bind(self.listen, self.metrics)?;
            let running = shutdown.run_until_cancelled(weft_relay::run(options, listeners));
            running.await.transpose()?;
            Ok(())
        })
    }
}

/// A positive bandwidth with its unit; bits per second.
pub(crate) fn rate(text: &str) -> anyhow::Result<NonZeroU64> {
    let rate: Bandwidth = text.parse()?;
    NonZeroU64::new(rate.as_bps())
        .context("a relay's bandwidth limit must be above zero, as in 50Mbps")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_positive_and_has_a_unit() {
        assert_eq!(rate("50Mbps").unwrap().get(), 50_000_000);
        for bad in ["0Mbps", "50", "50MB"] {
            assert!(rate(bad).is_err(), "{bad:?}");
        }
    }
}
