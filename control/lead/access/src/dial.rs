//! Client connections to a lead: HTTP/2 over mutual TLS, reconnected on failure.
//!
//! Users may dial a name and go through a proxy. Leads dial each other directly, by the addresses in the membership.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::Future,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use axum::body::{Body, BodyDataStream};
use bytes::{Bytes, BytesMut};
use control_api::line;
pub use control_raft::DialError;
use control_raft::{Boxed, Wire};
use futures::StreamExt;
use http::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use netmanager_api::dial::{HostPort, TIMEOUT, allowance, connect_with};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::{net::TcpStream, sync::mpsc};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tower::{Service, ServiceExt};
use weft_identity::{
    CertificateInfo, Credentials, IdentityError, RevokedList, Role, SERVER_NAME, VerifiedStream,
};
use weft_scavenger::Scavenger;

/// The limit of one connection attempt between leads, TLS included.
const CONNECT: Duration = Duration::from_secs(2);
/// Keep-alive interval and timeout.
const PROBE: Duration = Duration::from_secs(2);
/// Maximum time that data may stay unacknowledged.
const SILENCE: Duration = Duration::from_secs(10);
/// Larger messages to another lead take a connection of their own, bytes: no heartbeat waits behind them.
const BULK: usize = 64 << 10;

/// The largest answer that is read, bytes.
const ANSWER_LIMIT: usize = 64 << 20;

type Connecting =
    Pin<Box<dyn Future<Output = io::Result<TokioIo<VerifiedStream<TlsStream<TcpStream>>>>> + Send>>;

#[derive(Clone, Debug)]
enum Route {
    BetweenLeads(SocketAddr, Option<Scavenger>),
    FromUser(HostPort),
}

/// A lazy connection to a server whose role passes `accept`. It closes when the server's certificate expires or is
/// revoked.
///
/// # Errors
/// When the credentials do not serve for TLS.
pub fn dial(
    credentials: &Credentials,
    address: SocketAddr,
    accept: impl Fn(&Role) -> bool + Send + Sync + 'static,
) -> Result<Channel, IdentityError> {
    dial_yielding(credentials, address, accept, None)
}

/// A lazy connection to a server whose role passes `accept`, which `scavenger` watches.
///
/// # Errors
/// When the credentials do not serve for TLS.
pub fn dial_yielding(
    credentials: &Credentials,
    address: SocketAddr,
    accept: impl Fn(&Role) -> bool + Send + Sync + 'static,
    scavenger: Option<Scavenger>,
) -> Result<Channel, IdentityError> {
    let tls = credentials.client(&[b"h2"], accept)?;
    let ping = scavenger.as_ref().map_or(PROBE, |_| line::BUSY_PING);
    let route = Route::BetweenLeads(address, scavenger);
    Ok(lazily(tls, credentials.revoked(), route, ping))
}

/// A lazy connection for a user, who has no revocation list.
pub fn dial_by(tls: Arc<ClientConfig>, address: impl Into<HostPort>) -> Channel {
    dial_for(tls, address, 0)
}

/// A user's lazy connection, whose pings allow for the time to send `upload` bytes.
pub fn dial_for(tls: Arc<ClientConfig>, address: impl Into<HostPort>, upload: usize) -> Channel {
    let address = address.into();
    let ping = PROBE + line::transfer_time(upload).min(line::BUSY_PING) + allowance(&address);
    lazily(tls, RevokedList::default(), Route::FromUser(address), ping)
}

/// A user's lazy connection for a call that no other lead could continue, so that nothing is gained by giving up early.
pub fn dial_for_call(tls: Arc<ClientConfig>, address: impl Into<HostPort>) -> Channel {
    let route = Route::FromUser(address.into());
    lazily(tls, RevokedList::default(), route, line::BUSY_PING)
}

/// `ping` is the limit of a ping's answer.
fn lazily(tls: Arc<ClientConfig>, revoked: RevokedList, route: Route, ping: Duration) -> Channel {
    let (address, limit) = match &route {
        Route::BetweenLeads(address, _) => (address.to_string(), CONNECT),
        Route::FromUser(address) => (address.to_string(), TIMEOUT),
    };
    Endpoint::from_shared(format!("https://{address}"))
        .expect("an address and a scheme are a URI")
        .connect_timeout(limit)
        .http2_keep_alive_interval(PROBE)
        .keep_alive_timeout(ping)
        .keep_alive_while_idle(true)
        .tcp_nodelay(true)
        .connect_with_connector_lazy(tower::service_fn(move |_| {
            connect(tls.clone(), revoked.clone(), route.clone())
        }))
}

/// Sends `request` and reads the whole answer.
///
/// # Errors
/// When the connection cannot be made or breaks, or the answer is larger than 64 MiB.
pub async fn exchange(
    channel: Channel,
    request: Request<Bytes>,
) -> Result<(StatusCode, Bytes), DialError> {
    let (status, body) = send(channel, request).await?;
    Ok((status, axum::body::to_bytes(body, ANSWER_LIMIT).await?))
}

/// Sends `request` and reads the answer line by line.
///
/// # Errors
/// When the connection cannot be made.
pub async fn follow(
    channel: Channel,
    request: Request<Bytes>,
) -> Result<(StatusCode, Lines), DialError> {
    Ok(Lines::of(stream(channel, request).await?))
}

/// Streams the request body while reading the response.
///
/// # Errors
/// When the connection cannot be made.
pub async fn talk(
    channel: Channel,
    request: Request<mpsc::Receiver<Bytes>>,
) -> Result<(StatusCode, Lines), DialError> {
    let body = |parts| Body::from_stream(ReceiverStream::new(parts).map(Ok::<_, Infallible>));
    Ok(Lines::of(stream(channel, request.map(body)).await?))
}

async fn send(
    channel: Channel,
    request: Request<impl Into<Body>>,
) -> Result<(StatusCode, Body), DialError> {
    let response = stream(channel, request).await?;
    Ok((response.status(), response.into_body()))
}

/// Sends `request` and returns the response as soon as its headers arrive.
///
/// # Errors
/// When the connection cannot be made.
pub async fn stream(
    mut channel: Channel,
    request: Request<impl Into<Body>>,
) -> Result<Response<Body>, DialError> {
    let request = request.map(|body| tonic::body::Body::new(body.into()));
    let answer = channel.ready().await?.call(request).await?;
    Ok(answer.map(Body::new))
}

/// An answer that comes line by line.
#[derive(Debug)]
pub struct Lines {
    pub headers: HeaderMap,
    body: BodyDataStream,
    /// Buffered bytes.
    read: BytesMut,
}

impl Lines {
    fn of(response: Response<Body>) -> (StatusCode, Self) {
        let (head, body) = response.into_parts();
        (
            head.status,
            Self {
                headers: head.headers,
                body: body.into_data_stream(),
                read: BytesMut::new(),
            },
        )
    }

    /// The next chunk, regardless of line ends.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn part(&mut self) -> Result<Option<Bytes>, DialError> {
        if !self.read.is_empty() {
            return Ok(Some(self.read.split().freeze()));
        }
        Ok(self.body.next().await.transpose()?)
    }

    /// All the rest, however long it takes while something comes at least every `silence`.
    ///
    /// # Errors
    /// When the connection breaks or falls silent, or the answer is larger than 64 MiB.
    pub async fn rest(mut self, silence: Duration) -> Result<Bytes, DialError> {
        let mut all = BytesMut::new();
        let silent = |_| format!("the response stalled for {silence:?}");
        while let Some(part) = tokio::time::timeout(silence, self.part())
            .await
            .map_err(silent)??
        {
            if all.len() + part.len() > ANSWER_LIMIT {
                return Err("the response is larger than 64 MiB".into());
            }
            all.extend_from_slice(&part);
        }
        Ok(all.freeze())
    }

    /// The next line, without its newline. Cancel-safe.
    ///
    /// # Errors
    /// When the connection breaks, or a line is larger than 64 MiB.
    pub async fn next(&mut self) -> Result<Option<Bytes>, DialError> {
        let mut looked_at = 0;
        loop {
            let new = &self.read[looked_at..];
            if let Some(end) = new.iter().position(|byte| *byte == b'\n') {
                let mut line = self.read.split_to(looked_at + end + 1);
                line.truncate(looked_at + end);
                return Ok(Some(line.freeze()));
            }
            looked_at = self.read.len();
            if looked_at > ANSWER_LIMIT {
                return Err("a line of the response is too long".into());
            }
            match self.body.next().await.transpose()? {
                Some(more) => self.read.extend_from_slice(&more),
                None if self.read.is_empty() => return Ok(None),
                None => return Ok(Some(self.read.split().freeze())),
            }
        }
    }
}

/// The connections to the other leads: to each one for small messages and one for large ones.
#[derive(Debug)]
pub struct Connections {
    credentials: Arc<Credentials>,
    /// With the generation of the credentials that each was made with.
    channels: Mutex<BTreeMap<(String, bool), (u64, Channel)>>,
}

impl Connections {
    pub fn new(credentials: Arc<Credentials>) -> Self {
        Self {
            credentials,
            channels: Mutex::default(),
        }
    }

    fn channel(&self, lead: &str, address: SocketAddr, size: usize) -> Channel {
        let is_bulk = size > BULK;
        let key = (format!("{lead}@{address}"), is_bulk);
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let connect = || {
            let lead = lead.to_owned();
            let is_it = move |role: &Role| matches!(role, Role::Lead { name } if *name == lead);
            let tls = self.credentials.client(&[b"h2"], is_it);
            let tls = tls.expect("the credentials opened this lead's own listener before");
            let ping = if is_bulk { line::BUSY_PING } else { PROBE };
            lazily(
                tls,
                self.credentials.revoked(),
                Route::BetweenLeads(address, None),
                ping,
            )
        };
        // Requests in flight finish on the old connection.
        let now = self.credentials.generation();
        match channels.get(&key) {
            Some((made, channel)) if *made == now => channel.clone(),
            _ => {
                let channel = connect();
                channels.insert(key, (now, channel.clone()));
                channel
            }
        }
    }
}

impl Wire for Connections {
    fn exchange(
        &self,
        name: &str,
        address: SocketAddr,
        request: Request<Bytes>,
    ) -> Boxed<'_, Result<(StatusCode, Bytes), DialError>> {
        Box::pin(exchange(
            self.channel(name, address, request.body().len()),
            request,
        ))
    }
}

fn connect(tls: Arc<ClientConfig>, revoked: RevokedList, route: Route) -> Connecting {
    Box::pin(async move {
        let silence = match route {
            Route::BetweenLeads(..) => SILENCE,
            Route::FromUser(_) => line::STALL_TIMEOUT,
        };
        let handshake = |tcp: TcpStream| {
            let tls = TlsConnector::from(tls.clone());
            async move {
                line::tune(&tcp, silence)?;
                let name = ServerName::try_from(SERVER_NAME).expect("it is a DNS name");
                tls.connect(name, tcp).await
            }
        };
        let stream = match route {
            Route::BetweenLeads(address, scavenger) => {
                let tcp = TcpStream::connect(address).await?;
                scavenger.inspect(|it| it.watch(&tcp));
                handshake(tcp).await?
            }
            Route::FromUser(address) => connect_with(&address, handshake).await?,
        };
        let shown = CertificateInfo::of_peer(stream.get_ref().1).map_err(io::Error::other)?;
        Ok(TokioIo::new(VerifiedStream::new(
            stream,
            Arc::new(shown),
            revoked,
        )))
    })
}
