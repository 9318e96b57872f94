//! A lead's options.

use std::{collections::BTreeMap, net::SocketAddr, num::NonZeroU32, path::PathBuf, time::Duration};

use control_raft::Timers;
use weft_console::Assets;
use weft_lead_access::shares::Share;

use crate::pod::PodOptions;

#[derive(Clone, Debug)]
pub struct Options {
    /// Its name; must be the one in its certificate.
    pub name: String,
    /// The data directory.
    pub data: PathBuf,
    /// The directory with its certificate and key.
    pub credentials: PathBuf,
    pub listen: SocketAddr,
    /// The address for the other leads; defaults to `listen`.
    pub advertise: Option<SocketAddr>,
    /// Set in a pod of the Helm chart.
    pub pod: Option<PodOptions>,
    /// Further DNS names and IP addresses by which ordinary HTTPS clients verify it.
    pub tls_sans: Vec<String>,
    /// Address of the token listener.
    pub tokens: Option<SocketAddr>,
    pub metrics: Option<SocketAddr>,
    /// Address of `GET /readyz`.
    pub health: Option<SocketAddr>,
    /// The OIDC configuration file for the token listener.
    pub oidc: Option<PathBuf>,
    pub console: ConsoleOptions,
    /// The mesh file; only used by the first command of the log.
    pub mesh: Option<PathBuf>,
    /// Every lead of the group, this one among them; only used on the first start of a new group.
    pub peers: BTreeMap<String, SocketAddr>,
    /// Leads of a group that this one joins; only used on a first start.
    pub join: BTreeMap<String, SocketAddr>,
    /// `HOST:PORT` by lead name, tried when a lead does not answer at its known address.
    pub hosts: BTreeMap<String, String>,
    /// The clusters' lease; only used by the first command of the log.
    pub lease: Duration,
    pub timers: Timers,
    /// Disk space in bytes below which changes are refused. Default: 256 MiB, or a twentieth of a smaller disk.
    pub reserve: Option<u64>,
    /// Rate limit per user, token or agent.
    pub requests_per_second: NonZeroU32,
    /// The namespaces in which clusters may export Services and keep goals.
    pub shares: Vec<Share>,
    /// The time after its expiry for which an agent or a node may renew its certificate.
    pub renew_expired_for: Duration,
    /// `None` turns the relay on its port off.
    pub relay: Option<weft_relay::Limits>,
}

/// The console on the token listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsoleOptions {
    pub assets: Assets,
    /// Host names at which it is served, besides the lead's own.
    pub hosts: Vec<String>,
    /// Without it, browsers get the lead's certificate.
    pub certificate: Option<CertificateFiles>,
}

/// Paths of PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    pub chain: PathBuf,
    pub key: PathBuf,
}
