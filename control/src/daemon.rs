//! The `weft lead` daemon, and setup shared by all daemons.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    num::{NonZeroU32, NonZeroU64},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use control_model::goal::{Bytes, time};
use netmanager_api::dial::HostPort;
use tokio::{
    runtime::{Builder, Runtime},
    signal::unix::{SignalKind, signal},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use weft_console::Assets;
use weft_identity::is_node_name;
use weft_lead::{
    CertificateFiles, ConsoleOptions, DATABASE, Options, PodOptions, REQUESTS, Timers,
};

pub(crate) mod agent;
mod heap;
pub(crate) mod relay;
pub(crate) mod worker;

/// Retry interval for host names that do not resolve.
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Threads of a daemon: enough that one may wait for the disk; more would only cost memory.
const THREADS: usize = 2;

pub(crate) static ASSETS: Assets = Assets {
    index: include_bytes!("../console/dist/index.html.gz"),
    script: include_bytes!("../console/dist/console.js.gz"),
    style: include_bytes!("../console/dist/console.css.gz"),
    icon: include_bytes!("../console/dist/icon.svg.gz"),
};

/// The options of a lead.
#[derive(Debug, Args)]
pub(crate) struct Daemon {
    /// The lead's name, as in its certificate.
    #[arg(long)]
    name: String,
    /// The directory of the lead's database.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The folder with tls.crt, tls.key and ca.crt, role lead.
    #[arg(long, value_name = "DIR")]
    credentials: PathBuf,
    /// The address to listen on for users, agents and leads.
    #[arg(long, value_name = "IP:PORT")]
    listen: SocketAddr,
    /// The name or address at which other leads and joining clusters reach this lead; defaults to --listen, or to its --peer entry if --listen is a
    /// wildcard.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<HostPort>,
    /// For the chart: the Kubernetes cluster that runs this lead.
    #[arg(long, hide = true, value_name = "NAME", requires = "advertise_file")]
    pod_cluster: Option<String>,
    /// For the chart: a file whose HOST:PORT replaces --advertise, also while the lead runs.
    #[arg(long, hide = true, value_name = "FILE", requires = "pod_cluster")]
    advertise_file: Option<PathBuf>,
    /// For the chart: leave the shared namespaces as other leads have set them.
    #[arg(long, hide = true, requires = "pod_cluster", conflicts_with = "shares")]
    keep_shares: bool,
    /// For the chart: give the shared namespaces to this cluster alone, unless the mesh has them for all.
    #[arg(long, hide = true, requires = "pod_cluster")]
    share_only_with: Option<control_model::name::Name>,
    /// A further name or IP address by which clients such as curl verify this lead, as behind a load balancer or NAT;
    /// nodes/CLUSTER stands for the addresses of that cluster's nodes.
    #[arg(long = "tls-san", value_name = "HOST", env = "WEFT_TLS_SAN", value_delimiter = ',', value_parser = tls_san)]
    tls_sans: Vec<String>,
    /// The address to listen on for control API requests with tokens (weft token) and for the web console; off by default.
    #[arg(long, value_name = "IP:PORT")]
    listen_tokens: Option<SocketAddr>,
    /// Serve Prometheus metrics on this address, without authentication; off by default.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Serve GET /readyz on this address, without authentication: 200 once this lead has caught up with its group; off by
    /// default.
    #[arg(long, value_name = "IP:PORT")]
    health: Option<SocketAddr>,
    /// The file of trusted OpenID Connect issuers and the access that their tokens grant on --listen-tokens
    /// (docs/security.md); none by default.
    #[arg(long, value_name = "FILE", requires = "listen_tokens")]
    oidc: Option<PathBuf>,
    /// A host name at which browsers reach the console on --listen-tokens, besides IP addresses, localhost and the lead's
    /// own names.
    #[arg(long = "console-host", value_name = "NAME", value_delimiter = ',', value_parser = host_name, requires = "listen_tokens")]
    console_hosts: Vec<String>,
    /// The certificate chain (PEM) that --listen-tokens shows to browsers, reloaded on change; by default one from the mesh's CA.
    #[arg(long, value_name = "FILE", requires_all = ["listen_tokens", "console_key"])]
    console_cert: Option<PathBuf>,
    /// The private key (PEM) of --console-cert.
    #[arg(long, value_name = "FILE", requires = "console_cert")]
    console_key: Option<PathBuf>,
    /// The mesh.json file from `weft init`; needed on the lead's first start.
    #[arg(long, value_name = "FILE")]
    mesh: Option<PathBuf>,
    /// A member of a new Raft group of leads, including this lead; the first start needs the same list on every lead. On later starts
    /// it helps to find leads whose addresses changed.
    #[arg(long = "peer", value_name = "NAME=HOST:PORT", value_parser = peer, value_delimiter = ',', conflicts_with = "join")]
    peers: Vec<(String, HostPort)>,
    /// A lead of the group that this one joins; needed on the first start of a lead that was added.
    #[arg(long, value_name = "NAME=HOST:PORT", value_parser = peer, value_delimiter = ',')]
    join: Vec<(String, HostPort)>,
    /// The time without contact after which a cluster counts as lost; read on the first start only.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    lease: Duration,
    /// The leader's minimum heartbeat interval and timeout; it grows when the leads are far apart.
    #[arg(long, value_name = "TIME", default_value = "250ms", value_parser = duration)]
    heartbeat: Duration,
    /// The minimum election timeout; at least three heartbeats.
    #[arg(long, value_name = "TIME", default_value = "750ms", value_parser = duration)]
    election: Duration,
    /// Disk space to keep free. Below it a leader hands over, and changes are refused unless a majority has more.
    /// Defaults to 256Mi, or a twentieth of a smaller disk.
    #[arg(long, value_name = "SIZE")]
    disk_reserve: Option<Bytes>,
    /// The rate limit per user, token or agent at this lead; bursts may be twice as large.
    #[arg(long, value_name = "COUNT", default_value_t = REQUESTS)]
    requests_per_second: NonZeroU32,
    /// A namespace in which Kubernetes clusters may export Services and keep goals: every cluster, or the one named. `*` stands
    /// for all namespaces. A lead that starts with another setting than before sets it for all leads.
    #[arg(
        long = "share",
        value_name = "NAMESPACE[@CLUSTER]",
        value_delimiter = ','
    )]
    shares: Vec<weft_lead::Share>,
    /// The time after its expiry for which an agent or a node that was not removed may renew its certificate, as in 30d; 0s
    /// allows none.
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = time::duration)]
    renew_expired_for: Duration,
    /// Do not relay between nodes that have no direct path. Use the same setting on all leads.
    #[arg(long)]
    no_relay: bool,
    /// The cap of all traffic that this lead relays; keep it below the bandwidth of its link.
    #[arg(long, value_name = "BANDWIDTH", default_value = "200Mbps", value_parser = relay::rate)]
    relay_rate: NonZeroU64,
    /// The cap of the relayed traffic that one node sends through this lead.
    #[arg(long, value_name = "BANDWIDTH", default_value = "100Mbps", value_parser = relay::rate)]
    relay_node_rate: NonZeroU64,
}

impl Daemon {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let count = self.peers.len();
        let peers: BTreeMap<_, _> = self.peers.into_iter().collect();
        ensure!(peers.len() == count, "--peer names a lead twice");
        let join: BTreeMap<_, _> = self.join.into_iter().collect();
        let pod = self.pod_cluster.zip(self.advertise_file);
        let pod = pod.map(|(cluster, advertise_file)| PodOptions {
            cluster,
            advertise_file,
            sets_shares: !self.keep_shares,
            shares_only_with: self.share_only_with,
        });
        let own = pod
            .as_ref()
            .and_then(PodOptions::advertised)
            .or(self.advertise);
        let own = BTreeMap::from_iter(own.map(|it| (self.name.clone(), it)));
        let hosts = peers.iter().chain(&join).chain(&own);
        let hosts = hosts
            .map(|(name, host)| (name.clone(), host.to_string()))
            .collect();
        heap::be_fast();
        let runtime = runtime()?;
        let places = async {
            // Only a first start needs them all.
            let is_first = !self.data.join(DATABASE).exists();
            let is_name = |host: &HostPort| host.to_string().parse::<SocketAddr>().is_err();
            let is_listed_by_name = peers.get(&self.name).is_some_and(is_name);
            let mut peers = addresses(peers, self.listen, is_first).await;
            let join = addresses(join, self.listen, is_first).await;
            let own = addresses(own, self.listen, true).await.remove(&self.name);
            // After a move its name may still lead to its old address, as a cached record of its last pod does.
            if let Some(own) = own.filter(|_| is_listed_by_name && !is_first) {
                peers.insert(self.name.clone(), own);
            }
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
            pod,
            tls_sans: self.tls_sans,
            tokens: self.listen_tokens,
            metrics: self.metrics,
            health: self.health,
            oidc: self.oidc,
            console: ConsoleOptions {
                assets: ASSETS,
                hosts: self.console_hosts,
                certificate: self
                    .console_cert
                    .zip(self.console_key)
                    .map(|(chain, key)| CertificateFiles { chain, key }),
            },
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
            renew_expired_for: self.renew_expired_for,
            relay: (!self.no_relay).then(|| weft_relay::Limits {
                rate_bps: Some(self.relay_rate),
                node_rate_bps: Some(self.relay_node_rate),
                ..weft_relay::Limits::default()
            }),
        };
        runtime.block_on(async {
            let shutdown = CancellationToken::new();
            end_on_signal(shutdown.clone())?;
            Ok(weft_lead::run(options, shutdown).await?)
        })
    }
}

pub(crate) fn runtime() -> anyhow::Result<Runtime> {
    netmanager_api::beat::align();
    Builder::new_multi_thread()
        .worker_threads(THREADS)
        .enable_all()
        .build()
        .context("failed to start the async runtime")
}

pub(crate) fn end_on_signal(shutdown: CancellationToken) -> anyhow::Result<()> {
    let catch = |kind| signal(kind).context("failed to install the signal handlers");
    let (mut interrupt, mut terminate) = (
        catch(SignalKind::interrupt())?,
        catch(SignalKind::terminate())?,
    );
    tokio::spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        tracing::info!("shutting down on SIGINT or SIGTERM");
        shutdown.cancel();
    });
    Ok(())
}

fn host_name(text: &str) -> anyhow::Result<String> {
    let name = text.to_ascii_lowercase();
    ensure!(
        is_node_name(&name),
        "expected a DNS name without scheme, port or wildcard, as in weft.example.com"
    );
    Ok(name)
}

/// A port is ignored, and an empty item adds no name.
fn tls_san(text: &str) -> anyhow::Result<String> {
    if let Some(cluster) = text.strip_prefix(weft_lead::NODES_OF) {
        cluster.parse::<control_model::name::Name>()?;
        return Ok(text.to_owned());
    }
    match (text.parse::<std::net::IpAddr>(), text.parse()) {
        (Ok(address), _) => Ok(address.to_string()),
        (_, Ok(address)) => Ok(host_of(&address)),
        _ if text.is_empty() => Ok("localhost".to_owned()),
        _ => host_name(text),
    }
}

pub(crate) fn host_of(address: &HostPort) -> String {
    let name = || {
        address
            .name()
            .unwrap_or_default()
            .trim_end_matches('.')
            .to_owned()
    };
    address
        .socket_addr()
        .map_or_else(name, |it| it.ip().to_string())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn peer(text: &str) -> anyhow::Result<(String, HostPort)> {
    let (name, place) = text
        .split_once('=')
        .ok_or_else(|| anyhow!("expected NAME=HOST:PORT"))?;
    Ok((name.to_owned(), place.parse()?))
}

/// Resolves the leads' hosts, by lead name, preferring the family of `listen`. With `all`, retries until every host
/// resolves.
async fn addresses(
    hosts: BTreeMap<String, HostPort>,
    listen: SocketAddr,
    all: bool,
) -> BTreeMap<String, SocketAddr> {
    let mut found = BTreeMap::new();
    for (lead, host) in hosts {
        let mut has_logged = false;
        loop {
            if let Ok(place) = host.resolve_like(listen).await {
                found.insert(lead, place);
                break;
            }
            if !all {
                break;
            }
            if !std::mem::replace(&mut has_logged, true) {
                tracing::warn!(
                    lead,
                    %host,
                    help = "correct the name in --peer or --join, or DNS; on Kubernetes this is normal until all leads' pods exist",
                    "failed to resolve the lead's host name; retrying"
                );
            }
            sleep(RESOLVE_RETRY_DELAY).await;
        }
    }
    found
}

/// A positive time with its unit, as in `250ms`, `10s` or `1h30m`.
pub(crate) fn duration(text: &str) -> anyhow::Result<Duration> {
    let time = time::duration(text)?;
    ensure!(!time.is_zero(), "the duration must be greater than zero");
    Ok(time)
}

/// A [`duration`] in minutes, for an API field that counts them.
pub(crate) fn whole_minutes(text: &str) -> anyhow::Result<u64> {
    duration(text)?;
    Ok(time::minutes(text)?)
}

/// A [`duration`] in days, for an API field that counts them.
pub(crate) fn whole_days(text: &str) -> anyhow::Result<u64> {
    duration(text)?;
    Ok(time::days(text)?)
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
            assert_eq!((&*name, &*place.to_string()), ("a", good));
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
