//! The worker's stream to its agent.

use std::{
    io,
    path::PathBuf,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use control_api::{
    line::{BUSY_PING, STALL_TIMEOUT, tune},
    stream::MESSAGE_LIMIT,
    worker::{FromWorker, Hello, Refusal, ToWorker, WorkerOrders, WorkersClient},
};
use control_model::name::InstanceId;
use futures::{FutureExt, future::BoxFuture};
use netmanager_api::beat;
use netmanager_api::{
    backoff::{doubled, jittered, random},
    causes::chain,
    dial::{self, AddressBook, BookSources, HostPort},
    round_trip::allowance,
};
use rustls::{AlertDescription, ClientConfig};
use tokio::{
    io::AsyncBufReadExt,
    net::TcpStream,
    sync::{mpsc, watch},
    time::{self, sleep, sleep_until, timeout},
};
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use weft_agent_driver::lease::now;
use weft_identity::{CertificateInfo, RevokedList, SERVER_NAME, VerifiedStream};

use weft_atomic_file::{AtomicFile, Fsync};

use super::AgentRecord;
use crate::{
    calls::{CALL_WINDOW, CALLS_WINDOW, CallHandler},
    connector::{Connection, LeadConnection, LeadConnector, connector},
    heard::Heard,
    renewals::Renewals,
};

/// The longest interval between renewals, which are also the heartbeat.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest one, under a very short lease.
const MIN_RENEW_INTERVAL: Duration = Duration::from_millis(50);
/// An agent that answers no renewal for this long is left.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Pauses between attempts. A restarted agent must hear from its workers well within their leases.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The pause after a refusal.
const REFUSED_DELAY: Duration = Duration::from_secs(2);
/// Time for the agent's first bytes after the TLS handshake.
const GREETING_TIMEOUT: Duration = Duration::from_secs(1);

/// The authenticated agent's verdict on this node's certificate.
#[derive(Debug, thiserror::Error)]
#[error("this node's certificate is revoked: weft node join adds the host again")]
struct CertificateRevoked;

impl CertificateRevoked {
    /// Recognises the agent's TLS alert. Only for errors after the handshake: before it, anybody can send an alert.
    fn from_alert(error: io::Error) -> io::Error {
        let alert = rustls::Error::AlertReceived(AlertDescription::CertificateRevoked);
        match error.get_ref().and_then(|it| it.downcast_ref()) == Some(&alert) {
            true => io::Error::other(Self),
            false => error,
        }
    }

    fn is_cause_of(error: &(dyn std::error::Error + 'static)) -> bool {
        io_errors(error)
            .filter_map(io::Error::get_ref)
            .any(|it| it.is::<Self>())
    }
}

/// A message from the agent.
#[derive(Debug)]
pub(super) enum AgentEvent {
    Ordered(Box<WorkerOrders>),
    /// The lease lasts until then.
    Granted(Instant),
    Refused(Refusal),
}

/// Mutual TLS over TCP. The agent is in the same cluster, so no proxy is used.
#[derive(Clone, Debug)]
pub struct TlsAgentConnector {
    /// TLS that accepts only the cluster's agent.
    pub tls: Arc<ClientConfig>,
    pub revoked: RevokedList,
}

impl LeadConnector for TlsAgentConnector {
    fn dial(&self, agent: HostPort) -> BoxFuture<'static, io::Result<Box<dyn LeadConnection>>> {
        let Self { tls, revoked } = self.clone();
        Box::pin(async move {
            let tls = &TlsConnector::from(tls);
            let handshake = |tcp: TcpStream| async move {
                tune(&tcp, STALL_TIMEOUT)?;
                let name = SERVER_NAME.try_into().map_err(io::Error::other)?;
                tls.connect(name, tcp).await
            };
            let mut stream = dial::connect_directly(&agent, handshake).await?;
            // TLS 1.3 rejects a client's certificate only now. Otherwise the agent sends its HTTP/2 settings.
            if let Ok(Err(error)) = timeout(GREETING_TIMEOUT, stream.fill_buf()).await {
                return Err(CertificateRevoked::from_alert(error));
            }
            let shown = CertificateInfo::of_peer(stream.get_ref().1).map_err(io::Error::other)?;
            let stream = VerifiedStream::new(stream, Arc::new(shown), revoked);
            Ok(Box::new(stream) as Box<dyn LeadConnection>)
        })
    }

    fn timeout(&self) -> Duration {
        dial::TIMEOUT
    }
}

/// The last signs of the agent.
#[derive(Clone, Copy, Debug)]
pub(super) struct AgentContact {
    /// Its host has answered, if only by refusing a connection.
    pub(super) answered: Instant,
    pub(super) leased: Instant,
}

fn io_errors<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a io::Error> {
    std::iter::successors(Some(error), |it| it.source()).filter_map(|it| it.downcast_ref())
}

#[derive(Debug)]
pub(super) struct AgentClient {
    /// The configured addresses.
    pub(super) agents: Vec<HostPort>,
    pub(super) record: watch::Receiver<AgentRecord>,
    pub(super) contact: watch::Sender<AgentContact>,
    /// See [`Failover`](super::Failover).
    pub(super) redirect: Option<PathBuf>,
    pub(super) roamed: Option<PathBuf>,
    pub(super) connector: Arc<dyn LeadConnector>,
    /// The hello with the newest report; `None` before the first.
    pub(super) hello: watch::Receiver<Option<Hello>>,
    pub(super) usage: watch::Receiver<Vec<(InstanceId, u32)>>,
    pub(super) events: mpsc::Sender<AgentEvent>,
    pub(super) calls: Option<CallHandler>,
}

#[derive(Debug, thiserror::Error)]
enum Disconnect {
    #[error("failed to connect to the agent: {0}")]
    Connect(String),
    #[error("the connection to the agent broke: {0}")]
    Broke(String),
    #[error("the agent refused this worker: {0}")]
    Refused(String),
    #[error("the agent does not answer")]
    Silent,
    #[error("the worker's connection to the agent was closed")]
    Ended,
}

impl From<tonic::Status> for Disconnect {
    fn from(status: tonic::Status) -> Self {
        match status.code() {
            tonic::Code::PermissionDenied => Self::Refused(status.message().to_owned()),
            _ => Self::Broke(status.message().to_owned()),
        }
    }
}

impl AgentClient {
    /// Follows the agent until it is dropped.
    pub(super) async fn run(mut self) {
        let mut delay = MIN_RETRY_DELAY;
        let mut logged = String::new();
        while self.hello.wait_for(Option::is_some).await.is_ok() {
            let mut was_admitted = false;
            let mut record = self.record.clone();
            let term = record.borrow().term;
            let Err(disconnect) = tokio::select! {
                biased;
                Ok(()) = async { record.wait_for(|it| it.term != term).await.map(drop) } => {
                    delay = MIN_RETRY_DELAY;
                    continue;
                }
                ended = self.follow(&mut was_admitted) => ended,
            };
            let reason = disconnect.to_string();
            if was_admitted || reason != logged {
                tracing::warn!(
                    reason,
                    help = "start the agent, and open its port, by default TCP 7001; a host that the agent refuses must join again under a name of its own; see workers.md",
                    "this worker node has no connection to the agent of its cluster: retrying"
                );
            }
            logged = reason;
            delay = match disconnect {
                Disconnect::Refused(_) => REFUSED_DELAY,
                _ if was_admitted => MIN_RETRY_DELAY,
                _ => doubled(delay, MAX_RETRY_DELAY),
            };
            sleep(jittered(delay, random())).await;
        }
    }

    /// Dials all addresses at once, so that a dead one costs no time.
    async fn dial(&self) -> Result<Connection, Disconnect> {
        let sources = BookSources {
            roamed: self.roamed.clone(),
            ..BookSources::default()
        };
        let agents = AddressBook::open(self.record.borrow().addresses(&self.agents), sources).all();
        if agents.is_empty() {
            return Err(Disconnect::Connect(
                "the leads know no address of it".to_owned(),
            ));
        }
        let dials = agents.into_iter().map(|agent| {
            let (lines, contact) = (self.connector.clone(), self.contact.clone());
            let dial = async move {
                match Connection::open(&agent, lines).await {
                    Ok(connection) => Ok(Some(connection)),
                    Err(error) if CertificateRevoked::is_cause_of(&error) => Ok(None),
                    Err(error) => {
                        if io_errors(&error).any(|it| {
                            matches!(
                                it.kind(),
                                io::ErrorKind::ConnectionRefused | io::ErrorKind::InvalidData
                            )
                        }) {
                            contact.send_modify(|it| it.answered = now());
                        }
                        Err(format!("{agent}: {}", chain(&error)))
                    }
                }
            };
            dial.boxed()
        });
        let first = futures::future::select_ok(dials).await;
        if let Some(connected) = first.map(|(it, _)| it).map_err(Disconnect::Connect)? {
            return Ok(connected);
        }
        // The agent gives this host's instances up, and can send it no stop.
        let reason = CertificateRevoked.to_string();
        let refusal = Refusal {
            reason: reason.clone(),
            is_displaced: true,
        };
        // The worker is ending if nobody listens.
        let _ = self.events.send(AgentEvent::Refused(refusal)).await;
        Err(Disconnect::Refused(reason))
    }

    /// The NetManager keeps its own setting for the configured agent.
    fn redirect_netmanager(&self, agent: &HostPort) {
        let Some(path) = &self.redirect else { return };
        if self.agents.contains(agent) {
            // Mostly there is none.
            let _ = std::fs::remove_file(path);
        } else if let Err(error) = path
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| {
                AtomicFile::new(path, Fsync::Nothing).write(agent.to_string().as_bytes())
            })
        {
            tracing::error!(path = %path.display(), %error, "failed to tell the NetManager the agent's address");
        }
    }

    /// A second connection, made at the first call, so that no output queues before a renewal.
    fn call_channel(&self, agent: &HostPort) -> Channel {
        Endpoint::from_static("http://weft.internal")
            .connect_timeout(self.connector.timeout())
            .initial_stream_window_size(CALL_WINDOW)
            .initial_connection_window_size(CALLS_WINDOW)
            .http2_keep_alive_interval(BUSY_PING / 3)
            .keep_alive_timeout(BUSY_PING)
            .connect_with_connector_lazy(connector(agent, self.connector.clone(), Heard::new()))
    }

    async fn follow(
        &self,
        was_admitted: &mut bool,
    ) -> Result<std::convert::Infallible, Disconnect> {
        let mut connection = self.dial().await?;
        loop {
            connection = self.exchange(&connection, was_admitted).await?;
        }
    }

    /// Dials while `current` is silent, which may be merely slow. Returns the connection that is open before its next byte.
    async fn spare(
        &self,
        current: &Connection,
        allowance: watch::Receiver<Duration>,
    ) -> Connection {
        let dialling = async || loop {
            match self.dial().await {
                Ok(connection) => break connection,
                Err(_) => sleep(jittered(MAX_RETRY_DELAY, random())).await,
            }
        };
        loop {
            current.silence(|| *allowance.borrow()).await;
            tokio::select! {
                biased;
                () = current.heard.next() => {}
                connection = dialling() => return connection,
            }
        }
    }

    /// Runs one stream until it fails, or has a replacement.
    async fn exchange(
        &self,
        connection: &Connection,
        was_admitted: &mut bool,
    ) -> Result<Connection, Disconnect> {
        let (agent, channel) = (&connection.address, connection.channel.clone());
        let (mut hellos, mut usage) = (self.hello.clone(), self.usage.clone());
        self.contact.send_modify(|it| it.answered = now());
        self.redirect_netmanager(agent);
        let mut client = WorkersClient::new(channel).max_decoding_message_size(4 * MESSAGE_LIMIT);
        let (sender, receiver) = mpsc::channel(4);
        let hello = hellos.borrow_and_update().clone().unwrap_or_default();
        let hello = FromWorker::Hello(Box::new(hello));
        sender.send(hello).await.map_err(|_| Disconnect::Ended)?;
        let limit = ANSWER_TIMEOUT + allowance(connection.round_trip);
        let opened = timeout(limit, client.follow(ReceiverStream::new(receiver))).await;
        let mut messages = opened.map_err(|_| Disconnect::Silent)??.into_inner();
        let mut renewals = Renewals::new(ANSWER_TIMEOUT, now(), connection.round_trip);
        let (allowed, watched) = watch::channel(renewals.allowance());
        let mut spare = pin!(self.spare(connection, watched));
        let (mut renew_at, mut interval) = (time::Instant::now(), RENEW_INTERVAL);
        let (mut has_renewal, mut has_report, mut has_usage) = (false, false, false);
        // A new session starts without usage, and that of idle instances never changes.
        usage.mark_changed();
        let mut call_channel = None;
        loop {
            let event = tokio::select! {
                biased;
                message = messages.message() => match message?.ok_or(Disconnect::Ended)? {
                    ToWorker::Orders(orders) => {
                        if !std::mem::replace(was_admitted, true) {
                            tracing::info!(%agent, "connected to the agent");
                        }
                        AgentEvent::Ordered(orders)
                    }
                    ToWorker::Granted(grant) => {
                        let sent = renewals.counted(grant.sequence, now());
                        allowed.send_replace(renewals.allowance());
                        let left = Duration::from_millis(grant.left_ms);
                        let ends = sent.and_then(|sent| sent.checked_add(left));
                        self.contact.send_modify(|it| {
                            it.answered = now();
                            it.leased = if left.is_zero() { it.leased } else { it.answered };
                        });
                        let Some(ends) = ends.filter(|_| !left.is_zero()) else {
                            // There is no lease left to save.
                            interval = RENEW_INTERVAL;
                            continue;
                        };
                        interval = (left / 8).clamp(MIN_RENEW_INTERVAL, RENEW_INTERVAL);
                        renew_at = renew_at.min(time::Instant::now() + interval);
                        AgentEvent::Granted(ends)
                    }
                    ToWorker::Call(call) => {
                        if let Some(calls) = &self.calls {
                            let channel = call_channel.get_or_insert_with(|| self.call_channel(agent));
                            calls.answer_on(agent.clone(), channel.clone(), call);
                        }
                        continue;
                    }
                    ToWorker::Refused(refusal) => {
                        let reason = refusal.reason.clone();
                        // The worker is ending if nobody listens.
                        let _ = self.events.send(AgentEvent::Refused(refusal)).await;
                        return Err(Disconnect::Refused(reason));
                    }
                },
                spare = &mut spare => return Ok(spare),
                () = sleep_until(renew_at) => {
                    renew_at = beat::next(interval);
                    if renewals.is_overdue(1, now()) {
                        return Err(Disconnect::Silent);
                    }
                    has_renewal = true;
                    continue;
                }
                // The agent closes this side before it sends a refusal, so a failure here ends nothing.
                Ok(permit) = sender.reserve(), if has_renewal || has_report || has_usage => {
                    // First, or a stream of reports on a slow link would let the lease run out.
                    if std::mem::take(&mut has_renewal) {
                        let (sequence, round_trip_ms) = renewals.send(now());
                        permit.send(FromWorker::Renew { sequence, round_trip_ms });
                    } else if std::mem::take(&mut has_report) {
                        let hello = hellos.borrow_and_update().clone().unwrap_or_default();
                        permit.send(FromWorker::Report(Box::new(hello.report)));
                    } else {
                        has_usage = false;
                        permit.send(FromWorker::Usage(usage.borrow_and_update().clone()));
                    }
                    continue;
                }
                Ok(()) = hellos.changed() => {
                    has_report = true;
                    continue;
                }
                Ok(()) = usage.changed() => {
                    has_usage = true;
                    continue;
                }
            };
            let sent = self.events.send(event).await;
            sent.map_err(|_| Disconnect::Ended)?;
        }
    }
}
