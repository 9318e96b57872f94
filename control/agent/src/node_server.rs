//! The gRPC server for this cluster's NetManagers and workers.
//!
//! Mutual TLS admits only nodes of this cluster, identified by the name in their certificate: any worker, and the
//! NetManager of a known node. A connection closes when its certificate stops being valid. A NetManager's newer stream
//! replaces its older one.

use std::{
    collections::BTreeMap,
    io,
    num::NonZeroU32,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use control_api::protocol::check_release;
use control_api::{
    call::call_door_server::CallDoorServer,
    line::{BUSY_PING, HANDSHAKE_TIMEOUT},
    permits::{KeyedPermit, KeyedSemaphore, host},
    preface::PrefaceTimeout,
    rates::Rates,
    worker::workers_server::WorkersServer,
};
use futures::{Stream, StreamExt};
use netmanager_api::{
    conditions::Conditions,
    stream::{
        FromNode, Hello, MESSAGE_LIMIT, Pods, ToNode,
        node_door_server::{NodeDoor, NodeDoorServer},
    },
};
use rustls::ServerConfig;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpListener,
    sync::{Semaphore, mpsc, watch},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tokio_util::sync::CancellationToken;
use tonic::{
    Request, Response, Status, Streaming,
    transport::{Server, server::Connected},
};
use weft_agent_driver::Capacity;
use weft_identity::{
    CertificateInfo, Identity, RevocationKey, Revoked, RevokedList, Role, VerifiedStream,
};

pub use self::call_router::{CallRouter, CallRoutes, PendingCalls};
use crate::{
    calls::{CALL_WINDOW, CALLS, CALLS_WINDOW},
    connector::LeadConnection,
    event::Event,
    heard::Heard,
};

mod call_router;
mod workers;

/// Timeout for a node's hello.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// Limit of concurrent handshakes.
const HANDSHAKES: usize = 64;
/// Limit of concurrent handshakes per address, so that one address cannot take them all.
const HANDSHAKES_OF_ONE: u32 = 16;
/// Limit of connections per node. A NetManager needs one, a worker two, and each as many again while they break.
const CONNECTIONS: u32 = 8;
/// Limit of streams per connection. A worker needs one for each call.
const STREAMS: u32 = CALLS as u32;
/// Messages read per second from each node, with bursts of four times as many; far above a healthy node's rate.
const MESSAGES: NonZeroU32 = NonZeroU32::new(100).unwrap();
const FOUR_TIMES: NonZeroU32 = NonZeroU32::new(4).unwrap();
/// Just above the interval of a NetManager's heartbeats, which then make pings needless.
const PING_INTERVAL: Duration = Duration::from_millis(1_050);
/// A node is away once a ping has had no answer for this long. Its connection stays, since the line may be merely slow.
const KEEPALIVE: Duration = Duration::from_secs(1);

/// Authenticates nodes and forwards their messages to the engine.
#[derive(Debug)]
pub struct NodeServer {
    /// The agent's own identity: mesh and cluster.
    pub identity: Identity,
    pub nodes: watch::Receiver<Capacity>,
    /// The pod-to-instance mapping per node, if a scheduler provides one.
    pub pods: Option<watch::Receiver<Arc<BTreeMap<String, Pods>>>>,
    pub events: mpsc::Sender<Event>,
    pub revoked: RevokedList,
    pub calls: Arc<PendingCalls>,
    streams: AtomicU64,
    /// Message rate limits per node.
    rates: Arc<Rates<String>>,
}

impl NodeServer {
    #[must_use]
    pub fn new(
        identity: Identity,
        nodes: watch::Receiver<Capacity>,
        events: mpsc::Sender<Event>,
        revoked: RevokedList,
    ) -> Self {
        Self {
            identity,
            nodes,
            pods: None,
            events,
            revoked,
            calls: Arc::default(),
            streams: AtomicU64::new(0),
            rates: Arc::new(Rates::new(MESSAGES, FOUR_TIMES)),
        }
    }

    /// Serves until `shutdown`.
    pub async fn serve(
        self,
        listener: TcpListener,
        tls: Arc<ServerConfig>,
        shutdown: CancellationToken,
    ) -> Result<(), tonic::transport::Error> {
        let (sender, receiver) = mpsc::channel(8);
        let revoked = self.revoked.clone();
        let accepting = accept(listener, TlsAcceptor::from(tls), revoked, sender);
        let serving = self.serve_connections(receiver);
        tokio::select! {
            // Streams never end by themselves, so shutdown cuts them.
            () = shutdown.cancelled() => Ok(()),
            result = serving => result,
            never = accepting => match never {},
        }
    }

    /// Serves connections whose peers are authenticated.
    pub async fn serve_connections(
        self,
        connections: mpsc::Receiver<Connection>,
    ) -> Result<(), tonic::transport::Error> {
        let server = Arc::new(self);
        let nodes = NodeDoorServer::from_arc(server.clone());
        let workers = WorkersServer::from_arc(server.clone());
        Server::builder()
            .http2_keepalive_interval(Some(PING_INTERVAL))
            .http2_keepalive_timeout(Some(BUSY_PING))
            .max_concurrent_streams(Some(STREAMS))
            .initial_stream_window_size(CALL_WINDOW)
            .initial_connection_window_size(CALLS_WINDOW)
            .add_service(nodes.max_decoding_message_size(MESSAGE_LIMIT))
            .add_service(workers)
            .add_service(CallDoorServer::from_arc(server))
            .serve_with_incoming(ReceiverStream::new(connections).map(io::Result::Ok))
            .await
    }

    /// Authorizes a NetManager and returns its node's name.
    fn admit(&self, caller: Option<&Caller>) -> Result<String, Status> {
        let node = self.identify(caller)?;
        let Some(Caller { identity, .. }) =
            caller.filter(|_| !self.nodes.borrow().contains_key(&node))
        else {
            return Ok(node);
        };
        let why = match self.pods {
            Some(_) => {
                "is not a node of this Kubernetes cluster; wait a moment if the Node is new, or else register it again"
            }
            None => {
                "is not a node of this agent's configuration, and has no worker: start \
                 weft-worker on its host, or add it to driver.local.nodes"
            }
        };
        Err(Status::permission_denied(format!("{identity} {why}")))
    }

    /// The name of the caller, if it is a node of this cluster.
    fn identify(&self, caller: Option<&Caller>) -> Result<String, Status> {
        let Some(Caller { identity, .. }) = caller else {
            return Err(Status::unauthenticated(
                "the client presented no certificate",
            ));
        };
        let own = match &self.identity.role {
            Role::Agent { cluster } => cluster,
            _ => {
                return Err(Status::internal(
                    "this server's certificate is not an agent's",
                ));
            }
        };
        match &identity.role {
            Role::Node { cluster, node }
                if cluster == own && identity.mesh == self.identity.mesh =>
            {
                Ok(node.clone())
            }
            _ => Err(Status::permission_denied(format!(
                "{identity} is not authorised: this server accepts only weft://{}/node/{own}/NODE",
                self.identity.mesh
            ))),
        }
    }
}

#[tonic::async_trait]
impl NodeDoor for NodeServer {
    type FollowStream = Pin<Box<dyn Stream<Item = Result<ToNode, Status>> + Send>>;

    async fn follow(
        &self,
        request: Request<Streaming<FromNode>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let admitted = self.admit(caller.as_ref());
        let node = admitted.inspect_err(|status| {
            tracing::warn!(
                reason = status.message(),
                help =
                    "correct that node's --agent, --node and credentials, or start its weft-worker",
                "the agent refused a client that is not authorised as a node of this cluster"
            );
        })?;
        let mut messages = request.into_inner();
        let hello = first_word(&node, &mut messages).await;
        let hello = hello.inspect_err(|status| {
            tracing::warn!(
                node,
                reason = status.message(),
                help = "check that NetManager's --node, credentials and version",
                "refused a node's NetManager: its handshake message is missing or invalid"
            );
        })?;
        let stream = self.streams.fetch_add(1, Ordering::Relaxed) + 1;
        let (tables, table) = watch::channel(None);
        let (conditions, condition) = watch::channel(Conditions::default());
        let bytes = caller
            .as_ref()
            .map_or_else(Heard::new, |it| it.heard.clone());
        let connected = Event::Connected {
            node: node.clone(),
            stream,
            hello,
            marks: caller.map_or_else(Vec::new, |caller| caller.marks),
            tables,
            conditions,
        };
        let closing = |_| Status::unavailable("the agent is stopping");
        self.events.send(connected).await.map_err(closing)?;
        let heard = (self.rates.clone(), self.events.clone());
        tokio::spawn(listen(node.clone(), stream, (messages, bytes), heard));
        let out = WatchStream::new(table).filter_map(|table| async move {
            let table = table?;
            Some(Ok(ToNode::Table(Box::new((*table).clone()))))
        });
        let conditions = WatchStream::from_changes(condition);
        let conditions = conditions.map(|conditions| Ok(ToNode::Conditions(conditions)));
        let revoked = WatchStream::new(self.revoked.watch());
        let revoked = revoked.map(|revoked| Ok(ToNode::Revoked(for_nodes(&revoked))));
        let pods = self.pods.clone().map(|pods| pods_of(node.clone(), pods));
        let pods = futures::stream::iter(pods).flatten();
        let others = futures::stream::select(conditions, revoked);
        let others = futures::stream::select(others, pods);
        Ok(Response::new(Box::pin(ends_with(out, others))))
    }
}

/// Streams a node's pod-to-instance mapping on every change.
fn pods_of(
    node: String,
    pods: watch::Receiver<Arc<BTreeMap<String, Pods>>>,
) -> impl Stream<Item = Result<ToNode, Status>> + Send {
    let own =
        WatchStream::new(pods).filter_map(move |pods| std::future::ready(pods.get(&node).cloned()));
    let mut last_sent = None;
    let changed = own.filter(move |pods| {
        let is_new = last_sent.as_ref() != Some(pods);
        last_sent = Some(pods.clone());
        std::future::ready(is_new)
    });
    changed.map(|pods| Ok(ToNode::Pods(pods)))
}

/// The revocations that concern nodes: those of the servers they dial, and of those servers' issuers.
pub(crate) fn for_nodes(revoked: &Revoked) -> Revoked {
    let concerns = |holder: &str| {
        let holder: Result<Identity, _> = holder.parse();
        holder.is_ok_and(|it| !matches!(it.role, Role::Node { .. } | Role::User { .. }))
    };
    Revoked::of(&revoked.holders, &revoked.certificates, concerns)
}

/// Merges two streams until the first ends. It takes precedence.
fn ends_with<T: Send + 'static>(
    first: impl Stream<Item = T> + Send + 'static,
    second: impl Stream<Item = T> + Send + 'static,
) -> impl Stream<Item = T> + Send {
    let ending = first.map(Some).chain(futures::stream::iter([None]));
    futures::stream::select_with_strategy(ending, second.map(Some), |(): &mut ()| {
        futures::stream::PollNext::Left
    })
    .take_while(|item| std::future::ready(item.is_some()))
    .filter_map(std::future::ready)
}

async fn first_word(node: &str, messages: &mut Streaming<FromNode>) -> Result<Hello, Status> {
    let first = timeout(HANDSHAKE, messages.message())
        .await
        .map_err(|_| Status::deadline_exceeded("no hello within 5 s"))??;
    match first {
        Some(FromNode::Hello(hello)) if hello.node == node => {
            check_release("NetManager", &hello.version).map_err(Status::failed_precondition)?;
            Ok(hello)
        }
        Some(FromNode::Hello(hello)) => Err(Status::permission_denied(format!(
            "the hello says node {:?}, the certificate says {node:?}",
            hello.node
        ))),
        _ => Err(Status::invalid_argument(
            "the first message must be a hello",
        )),
    }
}

/// Waits for a stream's next message, and tells the engine if its connection falls silent meanwhile.
async fn next_message<T>(
    (node, stream): (&str, u64),
    (messages, heard): (&mut Streaming<T>, &Heard),
    allowance: Duration,
    events: &mpsc::Sender<Event>,
) -> Result<Option<T>, Status> {
    tokio::select! {
        biased;
        message = messages.message() => return message,
        () = heard.silence(PING_INTERVAL, || KEEPALIVE + allowance) => {}
    }
    let node = node.to_owned();
    // An engine that has ended needs no word.
    let _ = events.send(Event::Silent { node, stream }).await;
    messages.message().await
}

/// Forwards a node's messages until its stream breaks or the engine stops.
async fn listen(
    node: String,
    stream: u64,
    (mut messages, heard): (Streaming<FromNode>, Heard),
    (rates, events): (Arc<Rates<String>>, mpsc::Sender<Event>),
) {
    loop {
        rates.wait(&node).await;
        let message = next_message(
            (&node, stream),
            (&mut messages, &heard),
            Duration::ZERO,
            &events,
        )
        .await;
        let event = match message {
            Ok(Some(message)) => Event::NodeMessage {
                node: node.clone(),
                stream,
                message,
            },
            Ok(None) | Err(_) => Event::Broke {
                node: node.clone(),
                stream,
            },
        };
        let broke = matches!(event, Event::Broke { .. });
        if events.send(event).await.is_err() || broke {
            return;
        }
    }
}

/// Accepts connections forever and yields those that complete the TLS handshake.
async fn accept(
    listener: TcpListener,
    tls: TlsAcceptor,
    revoked: RevokedList,
    sender: mpsc::Sender<Connection>,
) -> std::convert::Infallible {
    let slots = Arc::new(Semaphore::new(HANDSHAKES));
    let addresses = KeyedSemaphore::new(HANDSHAKES_OF_ONE);
    let connections = KeyedSemaphore::new(CONNECTIONS);
    loop {
        let slot = slots.clone().acquire_owned().await;
        let (tcp, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(
                    %error,
                    help = "if the agent is out of file descriptors, raise LimitNOFILE= in its unit",
                    "failed to accept a connection on the agent's port for nodes"
                );
                tokio::time::sleep(Duration::from_millis(100)).await; // Out of descriptors: let some close.
                continue;
            }
        };
        let Some(place) = addresses.take(host(peer.ip())) else {
            // At this level, so that a flood does not fill the log.
            tracing::debug!(%peer, "refused a connection: too many concurrent handshakes from its address");
            continue;
        };
        let (tls, revoked, sender) = (tls.clone(), revoked.clone(), sender.clone());
        let connections = connections.clone();
        tokio::spawn(async move {
            let _places = (slot, place);
            let handshake = async {
                tcp.set_nodelay(true)?;
                tls.accept(tcp).await
            };
            match timeout(HANDSHAKE_TIMEOUT, handshake).await {
                Ok(Ok(stream)) => match CertificateInfo::of_peer(stream.get_ref().1) {
                    Ok(shown) => {
                        let Some(place) = connections.take(shown.identity.to_string()) else {
                            tracing::warn!(
                                %peer,
                                who = %shown.identity,
                                help = "if it repeats, find out why that client opens so many",
                                "refused a connection: the client has too many connections"
                            );
                            return;
                        };
                        let caller = Caller {
                            identity: shown.identity.clone(),
                            marks: shown.marks(),
                            is_for_kubernetes: shown.is_for_kubernetes(),
                            heard: Heard::new(),
                        };
                        let stream = VerifiedStream::new(
                            PrefaceTimeout::new(stream),
                            Arc::new(shown),
                            revoked,
                        );
                        let connection = Connection {
                            stream: caller.heard.count(stream),
                            caller,
                            _place: Some(place),
                        };
                        let _ = sender.send(connection).await;
                    }
                    Err(error) => {
                        tracing::warn!(
                            %peer,
                            %error,
                            help = "if the peer is your host, check its clock, and renew its certificate or join it again",
                            "refused a connection to the agent: invalid client certificate"
                        )
                    }
                },
                // A port check, such as a TCP probe.
                Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    tracing::debug!(%peer, "a client disconnected before the TLS handshake");
                }
                Ok(Err(error)) => {
                    tracing::warn!(
                        %peer,
                        %error,
                        help = "harmless from a port scan; if the peer is your host, check its clock, and renew its certificate or join it again",
                        "refused a connection at the TLS handshake"
                    )
                }
                Err(_) => {
                    tracing::warn!(
                        %peer,
                        help = "harmless if rare; else check the peer and its link",
                        "refused a connection: the TLS handshake timed out"
                    )
                }
            }
        });
    }
}

/// The certificate of a connection's peer.
#[derive(Clone, Debug)]
pub struct Caller {
    identity: Identity,
    marks: Vec<RevocationKey>,
    is_for_kubernetes: bool,
    heard: Heard,
}

/// A connection with its peer's identity.
pub struct Connection {
    stream: Box<dyn LeadConnection>,
    caller: Caller,
    _place: Option<KeyedPermit<String>>,
}

impl Connection {
    /// A connection of a transport that authenticates its peer without a certificate.
    #[must_use]
    pub fn new(stream: Box<dyn LeadConnection>, identity: Identity) -> Self {
        let caller = Caller {
            identity,
            marks: Vec::new(),
            is_for_kubernetes: false,
            heard: Heard::new(),
        };
        Self {
            stream: caller.heard.count(stream),
            caller,
            _place: None,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use netmanager_api::codec::JsonCodec;
    use tonic::{body::Body, codec::Codec};

    use super::*;

    #[tokio::test]
    async fn a_node_that_has_used_up_its_messages_is_not_read() {
        let rates = Arc::new(Rates::new(NonZeroU32::MIN, NonZeroU32::MIN));
        let (events, _received) = mpsc::channel(8);
        let is_read = || {
            let decoder = JsonCodec::<ToNode, FromNode>::default().decoder();
            let ended = Streaming::new_request(decoder, Body::empty(), None, None);
            let listening = listen(
                "n1".to_owned(),
                1,
                (ended, Heard::new()),
                (rates.clone(), events.clone()),
            );
            listening.now_or_never().is_some()
        };
        assert!(is_read());
        // The limit runs on the real clock, so a stalled machine may get a second message.
        assert!((0..3).any(|_| !is_read()));
    }
}
