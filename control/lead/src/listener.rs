//! The lead's TLS listeners and their routes. Users, agents and leads share one port.
//!
//! ```text
//!  TCP --> TLS (certificate of this mesh required, not revoked) --> HTTP/2 or HTTP/1.1
//!      --> roles::admit(who, where) --> /v1/...  LeadDoor  RenewDoor  /raft/v1/...
//!                                         '--> roles::authorise(access, permission, namespace)
//! ```
//!
//! A client that selects the join protocol by ALPN presents no certificate and reaches only the routes of [`joins`].
//! One that selects the renewal protocol may present an expired certificate, and reaches only those of [`renewals`].
//! One that selects the relay protocol moves to the relay's thread before the handshake, and counts against its limits.
//! An agent names itself in the same way, and may have to wait for [`admission`].
//!
//! Every request is checked against the connection's certificate. A connection closes when that expires or is revoked.

pub(crate) mod admission;
pub(crate) mod joins;
mod refusals;
mod renewals;
pub(crate) mod server_names;

use std::{
    convert::Infallible,
    future::pending,
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use axum::{
    Extension, Router,
    extract::{Request, State},
    http::HeaderMap,
    middleware::{Next, from_fn_with_state},
    response::Response,
};
use control_api::{
    http::{EXPIRES, LEADS},
    join::{RENEW_ALPN, address_list},
    line,
    permits::{KeyedPermit, KeyedSemaphore, host},
    preface::PrefaceTimeout,
};
use control_raft::Boxed;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use rustls::{ServerConfig, server::Acceptor};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower::{Layer, Service, service_fn, util::BoxCloneService};
use weft_identity::{
    CertificateInfo, Credentials, Identity, IdentityError, RevokedList, SERVER_NAME, VerifiedStream,
};
use weft_lead_access::{
    caller::{Caller, Peer},
    limits::Limits,
    problem::Refusal,
    roles,
    tokens::AuthDeadline,
};
use weft_lead_leader::{Lead, metrics::Area};
use weft_relay::RelayThread;

use self::{
    admission::{Admission, MANY_CONNECTIONS},
    joins::JoinListener,
    server_names::ServerNames,
};

/// Maximum concurrent requests per connection.
const STREAMS: u32 = 256;
/// Keep-alive interval.
const PROBE: Duration = Duration::from_secs(5);
/// Back-off after a failed accept.
const EXHAUSTED: Duration = Duration::from_millis(100);

/// Connection limit of the main listener: the agents of a full mesh, with headroom.
pub(crate) const CONNECTIONS: usize = 12_288;
/// Connection limit of the token listener. It is low because its clients start unauthenticated.
pub(crate) const CONNECTIONS_BY_TOKEN: usize = 256;

pub(crate) struct Listener {
    pub(crate) listener: TcpListener,
    pub(crate) tls: Arc<ServerConfig>,
    /// `None` if `tls` has a certificate for ordinary clients.
    pub(crate) names: Option<ServerNames>,
    /// `None` on the token listener, which asks for no certificate.
    pub(crate) revoked: Option<RevokedList>,
    pub(crate) routes: Router,
    /// The join service on the same port.
    pub(crate) joins: Option<JoinListener>,
    /// TLS for members whose certificate has expired.
    pub(crate) renewals: Option<Arc<ServerConfig>>,
    pub(crate) relay: Option<LeadRelay>,
    /// Maximum concurrent connections; further clients wait.
    pub(crate) connections: usize,
    /// Maximum connections without a certificate per address.
    pub(crate) strangers: u32,
    pub(crate) limits: Arc<Limits>,
    pub(crate) admission: Arc<Admission>,
}

/// The relay on the same port.
pub(crate) struct LeadRelay {
    pub(crate) thread: Arc<RelayThread>,
    pub(crate) lead: Arc<Lead>,
}

pub(crate) fn tls(credentials: &Credentials) -> Result<Arc<ServerConfig>, IdentityError> {
    credentials.server(&[b"h2", b"http/1.1"])
}

/// TLS without client certificates.
pub(crate) fn tls_for_tokens(
    credentials: &Credentials,
) -> Result<Arc<ServerConfig>, IdentityError> {
    credentials.server_for_all(&[b"h2", b"http/1.1"])
}

/// Puts `routes` behind the role check, the rate limit and the request counters.
pub(crate) fn guard(lead: &Arc<Lead>, routes: Router) -> Router {
    routes.layer(from_fn_with_state(lead.clone(), count))
}

async fn count(State(lead): State<Arc<Lead>>, request: Request, next: Next) -> Response {
    let area = Area::of(request.uri().path());
    let answer = admit(&lead, request, next).await;
    lead.counters.answered(area, answer.status());
    answer
}

async fn admit(lead: &Lead, mut request: Request, next: Next) -> Response {
    let identity = request
        .extensions()
        .get::<Identity>()
        .expect("every connection has one");
    let limits = request.extensions().get::<Arc<Limits>>();
    if let Some(Err(refusal)) = limits.map(|limits| limits.ask_as(identity)) {
        tracing::debug!(%identity, path = request.uri().path(), "refused: too many requests");
        return refusal.answer();
    }
    if let Err(expected) = roles::admit(&identity.role, request.uri().path()) {
        tracing::warn!(
            %identity,
            path = request.uri().path(),
            required = expected,
            help = "the caller needs a certificate of the required role, from weft cert issue --role",
            "request refused: the certificate has the wrong role"
        );
        return Refusal::role(identity, expected).answer();
    }
    let mut wants_leads = false;
    if let Some(caller) = Caller::of(identity) {
        request.extensions_mut().insert(caller);
        wants_leads = request.headers().contains_key(LEADS);
    }
    let mut response = next.run(request).await;
    if wants_leads {
        describe_leads(lead, response.headers_mut());
    }
    response
}

/// Adds the leads' addresses and this lead's expiry.
fn describe_leads(lead: &Lead, headers: &mut HeaderMap) {
    if let Ok(leads) = address_list(&lead.addresses()).try_into() {
        headers.insert(LEADS, leads);
    }
    let issuer = lead.issuer.get().into_iter();
    let ends = issuer.flat_map(|it| [it.ends_ms(), it.holder_ends_ms()]);
    if let Some(ends_ms) = ends.flatten().min() {
        headers.insert(EXPIRES, ends_ms.into());
    }
}

impl Listener {
    /// Serves until `shutdown`; connections are ended then.
    pub(crate) async fn serve(self, shutdown: CancellationToken) {
        let tasks = TaskTracker::new();
        let state = Arc::new(ListenerState {
            tls: self.tls,
            names: self.names,
            revoked: self.revoked,
            routes: self.routes,
            joins: self.joins,
            renewals: self.renewals,
            relay: self.relay,
            strangers: KeyedSemaphore::new(self.strangers),
            limits: self.limits,
            admission: self.admission,
            tasks: tasks.clone(),
        });
        let room = Arc::new(Semaphore::new(self.connections));
        loop {
            let accepted = tokio::select! {
                accepted = accept(&self.listener, &room) => accepted,
                () = shutdown.cancelled() => break,
            };
            let (place, tcp, peer) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(
                        %error,
                        help = "if it is out of file descriptors, raise LimitNOFILE= in its unit",
                        "the lead failed to accept a connection"
                    );
                    tokio::time::sleep(EXHAUSTED).await;
                    continue;
                }
            };
            // Checked before the spawn, so that the newest connections are the ones refused.
            let Some(stranger) = state.strangers.take(host(peer.ip())) else {
                // At this level, so that a flood does not fill the log.
                tracing::debug!(%peer, "connection refused: too many unauthenticated connections from this address");
                continue;
            };
            let (state, shutdown) = (state.clone(), shutdown.clone());
            tasks.spawn(async move {
                let _place = place;
                tokio::select! {
                    () = state.connection(tcp, peer, stranger) => {}
                    () = shutdown.cancelled() => {}
                }
            });
        }
        tasks.close();
        tasks.wait().await;
    }
}

/// The next connection, once there is room for it.
async fn accept(
    listener: &TcpListener,
    room: &Arc<Semaphore>,
) -> io::Result<(OwnedSemaphorePermit, TcpStream, SocketAddr)> {
    if room.available_permits() == 0 {
        tracing::warn!(
            help =
                "raise LimitNOFILE= in the lead's unit, and look for a client that opens too many",
            "connection limit reached: new connections wait until one closes"
        );
    }
    let place = room.clone().acquire_owned().await;
    let place = place.expect("nobody closes the semaphore");
    let (tcp, peer) = listener.accept().await?;
    Ok((place, tcp, peer))
}

/// State shared by a listener's connections.
struct ListenerState {
    names: Option<ServerNames>,
    tls: Arc<ServerConfig>,
    revoked: Option<RevokedList>,
    routes: Router,
    joins: Option<JoinListener>,
    renewals: Option<Arc<ServerConfig>>,
    relay: Option<LeadRelay>,
    strangers: Arc<KeyedSemaphore<IpAddr>>,
    limits: Arc<Limits>,
    admission: Arc<Admission>,
    /// One for each connection.
    tasks: TaskTracker,
}

impl ListenerState {
    /// The permit `stranger` is held until the client presents a certificate.
    async fn connection(&self, tcp: TcpStream, peer: SocketAddr, stranger: KeyedPermit<IpAddr>) {
        // Tuning is best effort.
        let _ = line::tune(&tcp, line::STALL_TIMEOUT);
        let (stream, joins) = match timeout(line::HANDSHAKE_TIMEOUT, self.accept(tcp, peer)).await {
            Ok(Ok(Some(accepted))) => accepted,
            Ok(Ok(None)) => return,
            // A port probe.
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return tracing::debug!(%peer, "the client disconnected before the TLS handshake");
            }
            Ok(Err(error)) => {
                return tracing::warn!(
                    %peer,
                    %error,
                    help = "harmless from a port scan or a load balancer; if the peer is your host, check its clock, and renew its certificate or join it again",
                    "incoming connection refused at the TLS handshake"
                );
            }
            Err(_) => {
                return tracing::warn!(
                    %peer,
                    help = "harmless if rare; else check the peer and its link",
                    "incoming connection refused: the TLS handshake took too long"
                );
            }
        };
        if let Some(joins) = joins {
            return joins.serve(stream, peer).await;
        }
        if stream.get_ref().1.alpn_protocol() == Some(RENEW_ALPN) {
            return renewals::serve(stream, peer, self.routes.clone()).await;
        }
        let Some(revoked) = self.revoked.clone() else {
            let welcome = AuthDeadline::default();
            let routes = Extension(Peer(peer)).layer(self.routes.clone());
            let routes = Extension(welcome.clone()).layer(routes);
            let routes = Extension(self.limits.clone()).layer(routes);
            return tokio::select! {
                () = speak_until(stream, peer, routes, welcome.drain()) => {}
                () = welcome.fails_to_come() => {
                    tracing::warn!(
                        %peer,
                        help = "this port takes only tokens: pass --token, or call the port for certificates",
                        "closing a connection: no valid token was presented in time"
                    );
                }
            };
        };
        let shown = match CertificateInfo::of_peer(stream.get_ref().1) {
            Ok(shown) => Arc::new(shown),
            Err(error) => {
                return tracing::warn!(
                    %peer,
                    %error,
                    help = "if the peer is your host, check its clock, and renew its certificate or join it again",
                    "connection refused: invalid client certificate"
                );
            }
        };
        drop(stranger);
        let identity = &shown.identity;
        let Some(_place) = self.limits.connect(identity) else {
            return tracing::warn!(
                %peer,
                %identity,
                help = "if it repeats, find out why that client opens so many",
                "connection refused: the holder of this client certificate has too many connections to this lead"
            );
        };
        let routes = Extension(self.limits.clone()).layer(self.routes.clone());
        let routes = Extension(shown.identity.clone()).layer(routes);
        let routes = Extension(shown.clone()).layer(routes);
        speak(VerifiedStream::new(stream, shown, revoked), peer, routes).await;
    }

    /// Runs the handshake. Also returns the join service if the client selected it. `None` if the relay took the
    /// connection, or an agent is turned away.
    async fn accept(
        &self,
        tcp: TcpStream,
        peer: SocketAddr,
    ) -> io::Result<Option<(TlsStream<TcpStream>, Option<&JoinListener>)>> {
        let local = tcp.local_addr()?.ip();
        let start = LazyConfigAcceptor::new(Acceptor::default(), tcp).await?;
        if let Some(LeadRelay { thread, lead }) = &self.relay
            && weft_relay::is_asked_for(&start.client_hello())
        {
            let leads = lead.members().len().max(1) as u32;
            return thread.take(start, peer, leads).map(|()| None);
        }
        if self.tasks.len() > MANY_CONNECTIONS
            && admission::is_agent(&start.client_hello())
            && !self.admission.admit().await
        {
            tracing::debug!(%peer, "an agent's connection is refused: the lead is busy");
            return Ok(None);
        }
        let joins = self
            .joins
            .as_ref()
            .filter(|_| joins::is_asked_for(&start.client_hello()));
        let is_renewal = start
            .client_hello()
            .alpn()
            .is_some_and(|mut names| names.all(|name| name == RENEW_ALPN));
        let renewals = self.renewals.as_ref().filter(|_| is_renewal);
        let is_member = start.client_hello().server_name() == Some(SERVER_NAME);
        let tls = match (joins.map(|joins| &joins.tls).or(renewals), &self.names) {
            (None, Some(names)) if !is_member => names.configure(&self.tls, local),
            (own, _) => own.unwrap_or(&self.tls).clone(),
        };
        Ok(Some((start.into_stream(tls).await?, joins)))
    }
}

/// Serves HTTP until the connection ends. Per-connection extensions wrap `routes` from outside: router layers would
/// clone the routes for every request.
pub(crate) async fn speak<S, R>(stream: S, peer: SocketAddr, routes: R)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    R: Service<Request, Response = Response, Error = Infallible>,
    R: Clone + Send + 'static,
    R::Future: Send,
{
    speak_until(stream, peer, routes, pending()).await;
}

/// Like [`speak`], but takes no new request after `drain`.
async fn speak_until<S, R>(
    stream: S,
    peer: SocketAddr,
    routes: R,
    drain: impl Future<Output = ()> + Send,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    R: Service<Request, Response = Response, Error = Infallible>,
    R: Clone + Send + 'static,
    R::Future: Send,
{
    let routes = BoxCloneService::new(routes);
    serve_http(Box::new(stream), peer, routes, Box::pin(drain)).await;
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// Its arguments are boxed, so that the HTTP/1.1 and HTTP/2 servers are compiled once for all listeners.
async fn serve_http(
    stream: Box<dyn Stream>,
    peer: SocketAddr,
    routes: BoxCloneService<Request, Response, Infallible>,
    drain: Boxed<'_, ()>,
) {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS)
        .keep_alive_interval(PROBE)
        .keep_alive_timeout(line::BUSY_PING);
    builder.http1().timer(TokioTimer::new());
    let stream = TokioIo::new(PrefaceTimeout::new(stream));
    let routes = service_fn(move |request| refusals::respond(routes.clone(), request));
    let mut connection = pin!(builder.serve_connection(stream, TowerToHyperService::new(routes)));
    let served = tokio::select! {
        // A random order would disturb the seeded simulation.
        biased;
        served = &mut connection => served,
        () = drain => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%peer, error, "a client connection failed");
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_full_listener_takes_the_next_connection_when_one_has_left() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let room = Arc::new(Semaphore::new(1));
        let _first = TcpStream::connect(at).await.unwrap();
        let _next = TcpStream::connect(at).await.unwrap();
        let (place, _, _) = accept(&listener, &room).await.unwrap();
        let mut next = pin!(accept(&listener, &room));
        let early = timeout(Duration::from_millis(100), &mut next).await;
        assert!(early.is_err(), "{early:?}");
        drop(place);
        let (_place, _, _) = timeout(PROBE, next).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_handshake_and_a_join_have_15_s() {
        let ca = weft_testkit::authority::Authority::new();
        let own = ca.issue("lead/a");
        let state = ListenerState {
            admission: Arc::default(),
            tasks: TaskTracker::new(),
            names: None,
            tls: tls(&own).unwrap(),
            revoked: Some(own.revoked()),
            routes: Router::new(),
            joins: Some(JoinListener::new(joins::tls(&own).unwrap(), Router::new())),
            renewals: None,
            relay: None,
            strangers: KeyedSemaphore::new(1),
            limits: Arc::new(Limits::new(crate::REQUESTS)),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();

        let client = own.client(&[control_api::join::ALPN], |_| true).unwrap();
        let joining = TcpStream::connect(at).await.unwrap();
        let (tcp, peer) = listener.accept().await.unwrap();
        let name = SERVER_NAME.try_into().unwrap();
        let joining = tokio_rustls::TlsConnector::from(client).connect(name, joining);
        let (joining, accepted) = tokio::join!(joining, state.accept(tcp, peer));
        let (mut joining, (join, joins)) = (joining.unwrap(), accepted.unwrap().unwrap());
        let mut join = pin!(joins.unwrap().serve(join, peer));
        // A first response ends the shorter wait for the first bytes.
        let first = async {
            joining
                .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
                .await?;
            joining.read_u8().await
        };
        tokio::select! {
            () = &mut join => panic!("closed before its response"),
            first = first => drop(first.unwrap()),
        }

        let _silent = TcpStream::connect(at).await.unwrap();
        let (tcp, peer) = listener.accept().await.unwrap();
        let stranger = state.strangers.take(peer.ip()).unwrap();

        tokio::time::pause();
        let handshake = state.connection(tcp, peer, stranger);
        let both = async { tokio::join!(handshake, join) };
        timeout(Duration::from_secs(16), both).await.unwrap();
    }
}
