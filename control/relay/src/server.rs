//! Admits connections: the limits, the TLS handshake and the role.

mod connection;

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use control_api::{
    line,
    permits::{KeyedPermit, KeyedSemaphore, host},
};
use netmanager_api::relay::{ALPN, Welcome};
use rustls::{ServerConfig, server::ClientHello};
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::{Accept, TlsAcceptor};
use weft_identity::{
    CertificateInfo, Credentials, IdentityError, RevokedList, Role, VerifiedStream,
};

use crate::router::{Limits, Router};

/// Back-off after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Concurrent handshakes per address, as at a lead.
const HANDSHAKES_PER_ADDRESS: u32 = 256;
/// Connections per node. Behind a load balancer it may dial one relay several times before it has found the others.
const CONNECTIONS_PER_NODE: u32 = 16;
/// Connections that wait for `accept`.
const BACKLOG: u32 = 1_024;

/// Clones share one relay.
#[derive(Clone, Debug)]
pub struct Relay(pub(crate) Arc<State>);

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) tls: Arc<ServerConfig>,
    revoked: RevokedList,
    router: Mutex<Router>,
    connections: Arc<Semaphore>,
    handshakes: Arc<KeyedSemaphore<IpAddr>>,
    nodes: Arc<KeyedSemaphore<String>>,
    pub(crate) refused: AtomicU64,
}

/// A connection within the limits, before its handshake.
#[derive(Debug)]
pub(crate) struct Admission {
    peer: SocketAddr,
    connection: OwnedSemaphorePermit,
    handshake: KeyedPermit<IpAddr>,
}

/// True if the client offers only the relay protocol.
#[must_use]
pub fn is_asked_for(hello: &ClientHello<'_>) -> bool {
    let names = hello.alpn();
    names.is_some_and(|mut names| names.all(|name| name == ALPN))
}

/// Binds a listener. `[::]` serves IPv4 too, whatever `net.ipv6.bindv6only` says.
///
/// # Errors
/// When the address cannot be bound.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv6() {
        let socket = TcpSocket::new_v6()?;
        SockRef::from(&socket).set_only_v6(false)?;
        socket
    } else {
        TcpSocket::new_v4()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

impl Relay {
    /// A relay that admits the nodes of the credentials' mesh, except those in [`Credentials::revoked`].
    ///
    /// # Errors
    /// When the key and the certificates do not belong together.
    pub fn new(credentials: &Credentials, limits: Limits) -> Result<Self, IdentityError> {
        Ok(Self(Arc::new(State {
            tls: credentials.server(&[ALPN])?,
            revoked: credentials.revoked(),
            router: Mutex::new(Router::new(limits, Instant::now())),
            connections: Arc::new(Semaphore::new(limits.connections)),
            handshakes: KeyedSemaphore::new(HANDSHAKES_PER_ADDRESS),
            nodes: KeyedSemaphore::new(CONNECTIONS_PER_NODE),
            refused: AtomicU64::new(0),
        })))
    }

    /// Serves `listener`. Dropping the future closes all its connections.
    pub async fn serve(self, listener: TcpListener) -> Infallible {
        let mut tasks = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                Some(_) = tasks.join_next() => continue,
            };
            match accepted {
                Ok((tcp, peer)) => {
                    if let Some(admission) = self.admit(peer) {
                        // Tuning is best effort.
                        let _ = line::tune(&tcp, line::STALL_TIMEOUT);
                        let handshake = TlsAcceptor::from(self.0.tls.clone()).accept(tcp);
                        tasks.spawn(self.clone().attend(handshake, admission, 1));
                    }
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        help = "if it is out of file descriptors, raise LimitNOFILE= in its unit",
                        "the relay failed to accept a connection"
                    );
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    pub(crate) fn router(&self) -> MutexGuard<'_, Router> {
        self.0.router.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn admit(&self, peer: SocketAddr) -> Option<Admission> {
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        let connection = self.0.connections.clone().try_acquire_owned().ok();
        let permits = connection.zip(self.0.handshakes.take(host(peer.ip())));
        let Some((connection, handshake)) = permits else {
            self.0.refused.fetch_add(1, Ordering::Relaxed);
            // At this level, so that a flood does not fill the log.
            tracing::debug!(%peer, "relay connection limit reached");
            return None;
        };
        Some(Admission {
            peer,
            connection,
            handshake,
        })
    }

    /// Finishes the handshake and serves the node.
    pub(crate) async fn attend(
        self,
        handshake: Accept<TcpStream>,
        admission: Admission,
        group_size: u32,
    ) {
        let (peer, _connection) = (admission.peer, admission.connection);
        let refuse = |reason: &dyn std::fmt::Display| {
            self.0.refused.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                %peer,
                %reason,
                help = "if the peer is one of your nodes, check its clock, its certificate and its link",
                "the relay refused a connection"
            );
        };
        let stream = match timeout(line::HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(stream)) => stream,
            // A port probe.
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return,
            Ok(Err(error)) => return refuse(&error),
            Err(_) => return refuse(&"the TLS handshake took too long"),
        };
        drop(admission.handshake);
        let shown = match CertificateInfo::of_peer(stream.get_ref().1) {
            Ok(shown) => Arc::new(shown),
            Err(error) => return refuse(&error),
        };
        let identity = &shown.identity;
        let Role::Node { cluster, node } = &identity.role else {
            return refuse(&format!("{identity} is not a node"));
        };
        let node = format!("{cluster}/{node}");
        let Some(_permit) = self.0.nodes.take(node.clone()) else {
            return refuse(&format!("{identity} has too many connections"));
        };
        let welcome = Welcome {
            observed: peer,
            group_size,
            rests: true,
        };
        let stream = VerifiedStream::new(stream, shown, self.0.revoked.clone());
        match connection::serve(&self, stream, node.clone(), welcome).await {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                tracing::info!(node, %peer, %error, "a node's connection to the relay ended with an error");
            }
            _ => tracing::debug!(node, %peer, "a node left the relay"),
        }
    }
}
