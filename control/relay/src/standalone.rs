//! A relay in a process of its own. It keeps a stream to one lead ([`control_api::announce`]).
//!
//! It stores nothing, so it serves only once a lead has sent the revocations. From then on it needs no lead.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    convert::Infallible,
    error::Error,
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use control_api::{
    announce::{Announcement, MAX_ADDRESSES, RegistryClient},
    stream::MESSAGE_LIMIT,
};
use hyper_util::rt::TokioIo;
use netmanager_api::{
    beat,
    causes::chain,
    conditions::REPEAT,
    dial::{self, AddressBook, HostPort},
    metrics,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Notify,
    time::{interval, sleep, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_stream::{StreamExt, wrappers::IntervalStream};
use tonic::{Status, transport::Endpoint};
use weft_identity::{
    CertificateInfo, Credentials, IdentityError, RevokedList, Role, SERVER_NAME, VerifiedStream,
};

use crate::{
    router::Limits,
    server::{Relay, listen},
};

/// Limit of the wait for a lead's first answer, for which it asks the leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Keep-alive interval and timeout. The next lead must be found before the leader forgets the relay.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval between warnings while no lead answers.
const WARN_INTERVAL: Duration = Duration::from_secs(30);
/// Descriptors for the listeners, the lead, scrapers and files.
const OWN_DESCRIPTORS: usize = 64;

#[derive(Clone, Debug)]
pub struct Options {
    /// The directory with its certificate and key.
    pub credentials: PathBuf,
    /// The addresses at which nodes reach it.
    pub advertise: Vec<HostPort>,
    /// Tried in turn.
    pub leads: Vec<HostPort>,
    pub limits: Limits,
}

#[derive(Debug)]
pub struct Listeners {
    pub nodes: TcpListener,
    pub metrics: Option<TcpListener>,
}

impl Listeners {
    /// # Errors
    /// When an address cannot be bound.
    pub fn bind(nodes: SocketAddr, metrics: Option<SocketAddr>) -> Result<Self, RelayError> {
        let bind =
            |address| listen(address).map_err(|source| RelayError::Listen { address, source });
        Ok(Self {
            nodes: bind(nodes)?,
            metrics: metrics.map(bind).transpose()?,
        })
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    #[error("failed to load the credentials in {}", dir.display())]
    Credentials {
        dir: PathBuf,
        #[source]
        source: IdentityError,
    },
    #[error("the certificate is {0}, not a relay's: issue one with weft cert issue --role relay")]
    OtherRole(String),
    #[error("--advertise names {count} addresses: give 1 to {limit}")]
    Addresses { count: usize, limit: usize },
    #[error("--lead is missing: name at least one lead as HOST:PORT")]
    NoLead,
    #[error("failed to listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
}

/// Runs a relay until the future is dropped.
///
/// # Errors
/// When the options or the credentials are wrong.
pub async fn run(mut options: Options, listeners: Listeners) -> Result<Infallible, RelayError> {
    let (count, limit) = (options.advertise.len(), MAX_ADDRESSES);
    if !(1..=limit).contains(&count) {
        return Err(RelayError::Addresses { count, limit });
    }
    if options.leads.is_empty() {
        return Err(RelayError::NoLead);
    }
    let bad_credentials = |source| RelayError::Credentials {
        dir: options.credentials.clone(),
        source,
    };
    let credentials = Credentials::load(&options.credentials).map_err(bad_credentials)?;
    let Role::Relay { name } = &credentials.identity.role else {
        return Err(RelayError::OtherRole(credentials.identity.to_string()));
    };
    options.limits.connections = raise_descriptors(options.limits.connections);
    let relay = Relay::new(&credentials, options.limits).map_err(bad_credentials)?;
    let tls = credentials.client(&[b"h2"], |role| matches!(role, Role::Lead { .. }));
    let announcer = Announcer {
        tls: tls.map_err(bad_credentials)?,
        revoked: credentials.revoked(),
        addresses: options.advertise.iter().map(HostPort::to_string).collect(),
        has_list: Notify::new(),
    };
    let serving = async {
        tracing::info!(
            name,
            "the relay is waiting for a lead's list of revoked certificates before it serves nodes"
        );
        announcer.has_list.notified().await;
        tracing::info!(name, "relay started");
        relay.clone().serve(listeners.nodes).await
    };
    let exporting = async {
        if let Some(listener) = listeners.metrics {
            metrics::serve(listener, || std::future::ready(relay.metrics(name).end())).await;
        }
    };
    let announcing = announcer.run(options.leads.clone().into());
    Ok(tokio::join!(
        serving,
        announcing,
        exporting,
        credentials.follow(beat::sleep)
    )
    .0)
}

/// Raises the soft limit of descriptors for `wanted` connections, and returns how many fit.
fn raise_descriptors(wanted: usize) -> usize {
    let needed = (wanted + OWN_DESCRIPTORS) as u64;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let limit = current.unwrap_or(u64::MAX);
    let reachable = maximum.unwrap_or(u64::MAX).min(needed).max(limit);
    let current = Some(reachable);
    let limit =
        setrlimit(Resource::Nofile, Rlimit { current, maximum }).map_or(limit, |()| reachable);
    if limit >= needed {
        return wanted;
    }
    let connections = (limit as usize).saturating_sub(OWN_DESCRIPTORS);
    tracing::warn!(
        limit,
        connections,
        "the open file limit is low: raise the hard limit (LimitNOFILE= of systemd)"
    );
    connections
}

struct Announcer {
    tls: Arc<ClientConfig>,
    revoked: RevokedList,
    addresses: Vec<String>,
    has_list: Notify,
}

impl Announcer {
    async fn run(&self, leads: AddressBook) {
        let mut warned: BTreeMap<String, Instant> = BTreeMap::new();
        for lead in std::iter::repeat_with(|| leads.known()).flatten() {
            let Err(error) = self.follow(&lead, &leads).await;
            warned.retain(|_, at| at.elapsed() < WARN_INTERVAL);
            if let Entry::Vacant(entry) = warned.entry(lead.to_string()) {
                entry.insert(Instant::now());
                let status = error.downcast_ref::<Status>();
                let error = status.map_or_else(|| error.to_string(), |it| it.message().to_owned());
                tracing::warn!(
                    %lead,
                    error,
                    help = "normal while a lead restarts; else check the relay's --lead and its certificate",
                    "the relay failed to register with a lead, or lost its connection to it; retrying"
                );
            }
            drop(error);
            sleep(RETRY_DELAY).await;
        }
    }

    async fn follow(
        &self,
        lead: &HostPort,
        leads: &AddressBook,
    ) -> Result<Infallible, Box<dyn Error + Send + Sync>> {
        let (tls, revoked, address) = (self.tls.clone(), self.revoked.clone(), lead.clone());
        let connector =
            tower::service_fn(move |_| connect(tls.clone(), revoked.clone(), address.clone()));
        let channel = Endpoint::from_shared(format!("https://{SERVER_NAME}"))?
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE + dial::allowance(lead))
            .connect_with_connector(connector)
            .await
            .map_err(|error| chain(&error))?;
        let announcement = Announcement {
            addresses: self.addresses.clone(),
        };
        let announcements =
            IntervalStream::new(interval(REPEAT)).map(move |_| announcement.clone());
        let mut client = RegistryClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
        let answer = timeout(
            ANSWER_TIMEOUT + dial::allowance(lead),
            client.announce(announcements),
        )
        .await??;
        let mut messages = answer.into_inner();
        tracing::info!(%lead, "the relay connected to a lead");
        while let Some(mut message) = messages.message().await? {
            // Merged, because this lead may lag behind the last one.
            message.revoked.join(self.revoked.watch().borrow().clone());
            self.revoked.set(message.revoked);
            self.has_list.notify_one();
            leads.learn(lead, message.leads);
        }
        Err("the lead ended the stream".into())
    }
}

async fn connect(
    tls: Arc<ClientConfig>,
    revoked: RevokedList,
    address: HostPort,
) -> io::Result<TokioIo<VerifiedStream<TlsStream<TcpStream>>>> {
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    let tls = TlsConnector::from(tls);
    let stream = dial::connect_with(&address, |tcp| tls.connect(name.clone(), tcp)).await?;
    let shown = CertificateInfo::of_peer(stream.get_ref().1).map_err(io::Error::other)?;
    let stream = VerifiedStream::new(stream, Arc::new(shown), revoked);
    Ok(TokioIo::new(stream))
}
