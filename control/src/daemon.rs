//! The `weft lead` daemon, and setup shared by all daemons.

use std::{collections::BTreeMap, net::SocketAddr, num::NonZeroU32, path::PathBuf, time::Duration};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use control_core::goal::{Bytes, time};
use tokio::{
    net::lookup_host,
    runtime::{Builder, Runtime},
    signal::unix::{SignalKind, signal},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use weft_lead::{DATABASE, Options, REQUESTS, Timers};

use crate::heap;

/// Retry interval for host names that do not resolve.
const AGAIN: Duration = Duration::from_secs(1);

/// Threads of a daemon: enough that one may wait for the disk; more would only cost memory.
const THREADS: usize = 2;

/// The options of a lead.
#[derive(Debug, Args)]
pub(crate) struct Daemon {
    /// Its name, as in its certificate.
    #[arg(long)]
    name: String,
    /// The directory of its database.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The folder with tls.crt, tls.key and ca.crt, role lead.
    #[arg(long, value_name = "DIR")]
    credentials: PathBuf,
    /// The address to listen on for users, agents and leads.
    #[arg(long, value_name = "IP:PORT")]
    listen: SocketAddr,
    /// The address at which other leads reach it; defaults to --listen, or to its --peer entry if --listen is a
    /// wildcard.
    #[arg(long, value_name = "HOST:PORT", value_parser = host)]
    advertise: Option<String>,
    /// The address to listen on for control API requests with tokens (weft token); off by default.
    #[arg(long, value_name = "IP:PORT")]
    listen_tokens: Option<SocketAddr>,
    /// Serve Prometheus metrics on this address, without authentication; off by default.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// The file of trusted OpenID Connect issuers and the access that their tokens grant on --listen-tokens
    /// (docs/security.md); none by default.
    #[arg(long, value_name = "FILE", requires = "listen_tokens")]
    oidc: Option<PathBuf>,
    /// The mesh file; needed on the first start.
    #[arg(long, value_name = "FILE")]
    mesh: Option<PathBuf>,
    /// A member of a new group, including this lead; the first start needs the same list on every lead. On later starts
    /// it helps to find leads whose addresses changed.
    #[arg(long = "peer", value_name = "NAME=HOST:PORT", value_parser = peer, conflicts_with = "join")]
    peers: Vec<(String, String)>,
    /// A lead of the group that this one joins; needed on the first start of a lead that was added.
    #[arg(long, value_name = "NAME=HOST:PORT", value_parser = peer, value_delimiter = ',')]
    join: Vec<(String, String)>,
    /// The time after which a silent cluster is lost; read on the first start only.
    #[arg(long, default_value = "10s", value_parser = duration)]
    lease: Duration,
    /// The leader's minimum heartbeat interval and timeout; it grows when the leads are far apart.
    #[arg(long, default_value = "250ms", value_parser = duration)]
    heartbeat: Duration,
    /// The minimum election timeout; at least three heartbeats.
    #[arg(long, default_value = "750ms", value_parser = duration)]
    election: Duration,
    /// Disk space to keep free. Below it a leader hands over, and changes are refused unless a majority has more.
    /// Defaults to 256Mi, or a twentieth of a smaller disk.
    #[arg(long, value_name = "SIZE")]
    disk_reserve: Option<Bytes>,
    /// The rate limit per user, token or agent at this lead; bursts may be twice as large.
    #[arg(long, value_name = "COUNT", default_value_t = REQUESTS)]
    requests_per_second: NonZeroU32,
    /// A namespace in which Kubernetes clusters may export Services and keep goals: every cluster, or the one named. Give all
    /// leads the same.
    #[arg(
        long = "share",
        value_name = "NAMESPACE[@CLUSTER]",
        value_delimiter = ','
    )]
    shares: Vec<weft_lead::Share>,
}

impl Daemon {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let count = self.peers.len();
        let peers: BTreeMap<_, _> = self.peers.into_iter().collect();
        ensure!(peers.len() == count, "--peer names a lead twice");
        let join: BTreeMap<_, _> = self.join.into_iter().collect();
        let hosts = peers.clone().into_iter().chain(join.clone()).collect();
        heap::be_fast();
        let runtime = runtime()?;
        let places = async {
            // Only a first start needs them all.
            let is_first = !self.data.join(DATABASE).exists();
            let peers = addresses(peers, is_first).await;
            let join = addresses(join, is_first).await;
            let own = BTreeMap::from_iter(self.advertise.map(|it| (self.name.clone(), it)));
            let own = addresses(own, true).await.remove(&self.name);
            let listed = peers.get(&self.name).copied();
            let own = own.or(listed.filter(|_| self.listen.ip().is_unspecified()));
            (peers, join, own)
        };
        let (peers, join, advertise) = runtime.block_on(places);
        let options = Options {
            name: self.name,
            data: self.data,
            credentials: self.credentials,
            listen: self.listen,
            advertise,
            tokens: self.listen_tokens,
            metrics: self.metrics,
            oidc: self.oidc,
            mesh: self.mesh,
            peers,
            join,
            hosts,
            lease: self.lease,
            timers: Timers {
                heartbeat_ms: millis(self.heartbeat),
                lease_ms: millis(self.election),
            },
            reserve: self.disk_reserve.map(Bytes::get),
            requests_per_second: self.requests_per_second,
            shares: self.shares,
        };
        runtime.block_on(async {
            let shutdown = CancellationToken::new();
            end_on_signal(shutdown.clone())?;
            Ok(weft_lead::run(options, shutdown).await?)
        })
    }
}

pub(crate) fn runtime() -> anyhow::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(THREADS)
        .enable_all()
        .build()
        .context("failed to start the runtime")
}

fn end_on_signal(shutdown: CancellationToken) -> anyhow::Result<()> {
    let catch = |kind| signal(kind).context("failed to wait for signals");
    let (mut interrupt, mut terminate) = (
        catch(SignalKind::interrupt())?,
        catch(SignalKind::terminate())?,
    );
    tokio::spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        tracing::info!("ending");
        shutdown.cancel();
    });
    Ok(())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn peer(text: &str) -> anyhow::Result<(String, String)> {
    let (name, place) = text
        .split_once('=')
        .ok_or_else(|| anyhow!("expected NAME=HOST:PORT"))?;
    Ok((name.to_owned(), host(place)?))
}

/// An address or the name of a host, with a port.
fn host(text: &str) -> anyhow::Result<String> {
    let (name, port) = text.rsplit_once(':').context("expected HOST:PORT")?;
    let is_name = |part: &str| {
        (1..=63).contains(&part.len())
            && part
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    };
    let is_host = || {
        let mut parts = name.strip_suffix('.').unwrap_or(name).split('.');
        let is_address = name.bytes().all(|it| it.is_ascii_digit() || it == b'.');
        name.len() < 256 && !is_address && parts.all(is_name)
    };
    ensure!(
        text.parse::<SocketAddr>().is_ok() || port.parse::<u16>().is_ok() && is_host(),
        "expected an address or the name of a host, and a port"
    );
    Ok(text.to_owned())
}

/// Resolves the leads' hosts, by lead name. With `all`, retries until every host resolves.
async fn addresses(hosts: BTreeMap<String, String>, all: bool) -> BTreeMap<String, SocketAddr> {
    let mut found = BTreeMap::new();
    for (lead, host) in hosts {
        let mut said = false;
        loop {
            let looked = lookup_host(&host).await.map(|mut places| places.next());
            if let Ok(Some(place)) = looked {
                found.insert(lead, place);
                break;
            }
            if !all {
                break;
            }
            if !std::mem::replace(&mut said, true) {
                tracing::warn!(lead, host, "waiting for the address of this host");
            }
            sleep(AGAIN).await;
        }
    }
    found
}

/// A positive time with its unit, as in `250ms`, `10s` or `1h30m`.
pub(crate) fn duration(text: &str) -> anyhow::Result<Duration> {
    let time = time::duration(text)?;
    ensure!(!time.is_zero(), "it must be more than nothing");
    Ok(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_a_unit() {
        assert_eq!(duration("250ms").unwrap(), Duration::from_millis(250));
        assert_eq!(duration("10s").unwrap(), Duration::from_secs(10));
        assert_eq!(duration("2m").unwrap(), Duration::from_secs(120));
        assert_eq!(duration("1h").unwrap(), Duration::from_secs(3_600));
        for bad in ["", "10", "s", "-1s", "0s", "99999999999999999999s"] {
            assert!(duration(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_peer_has_a_name_and_an_address() {
        for good in ["[::1]:7", "192.0.2.1:7", "weft-0.weft.svc:7", "host:7"] {
            let (name, place) = peer(&format!("a={good}")).unwrap();
            assert_eq!((&*name, &*place), ("a", good));
        }
        for bad in [
            "a",
            "a=",
            "a=1.2.3.4",
            "a=1.2.3:7",
            "a=:7",
            "a=a b:7",
            "a=host:x",
            "a=::1:7",
        ] {
            assert!(peer(bad).is_err(), "{bad:?}");
        }
    }
}
