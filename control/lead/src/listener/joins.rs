//! Serves clusters that join with a token and have no certificate yet.
//!
//! ```text
//!  TCP --> TLS (ALPN weft-join/1; the lead shows its certificate and the authorities) --> JoinDoor/Join
//! ```
//!
//! These connections share the main port, but reach a single route, and are few and short-lived.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{Extension, Router};
use control_api::{
    join::ALPN,
    permits::{KeyedSemaphore, host},
};
use rustls::{ServerConfig, server::ClientHello};
use tokio::{net::TcpStream, sync::Semaphore, time::timeout};
use tokio_rustls::server::TlsStream;
use tower::Layer;
use weft_identity::{Credentials, IdentityError};
use weft_lead_access::caller::Peer;

use crate::listener::speak;

/// Maximum concurrent connections. Further ones are closed, so that they cannot fill the main listener.
const CONNECTIONS: usize = 32;
/// Maximum concurrent connections from one address.
const CONNECTIONS_OF_ONE: u32 = 8;
/// Lifetime of a connection: enough to find a leader and commit.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(15);

pub(crate) struct JoinListener {
    pub(super) tls: Arc<ServerConfig>,
    routes: Router,
    room: Arc<Semaphore>,
    addresses: Arc<KeyedSemaphore<IpAddr>>,
}

pub(crate) fn tls(credentials: &Credentials) -> Result<Arc<ServerConfig>, IdentityError> {
    credentials.server_that_introduces(&[ALPN])
}

/// Whether the client offers only the join protocol.
pub(super) fn is_asked_for(hello: &ClientHello<'_>) -> bool {
    hello
        .alpn()
        .is_some_and(|mut names| names.all(|name| name == ALPN))
}

impl JoinListener {
    pub(crate) fn new(tls: Arc<ServerConfig>, routes: Router) -> Self {
        Self {
            tls,
            routes,
            room: Arc::new(Semaphore::new(CONNECTIONS)),
            addresses: KeyedSemaphore::new(CONNECTIONS_OF_ONE),
        }
    }

    pub(super) async fn serve(&self, stream: TlsStream<TcpStream>, peer: SocketAddr) {
        let place = self.addresses.take(host(peer.ip()));
        let place = place.zip(self.room.clone().try_acquire_owned().ok());
        let Some(_place) = place else {
            return tracing::warn!(
                %peer,
                help = "harmless if rare; else check what the peer is doing",
                "connection refused: too many concurrent join requests from new clusters or hosts"
            );
        };
        let routes = Extension(Peer(peer)).layer(self.routes.clone());
        if timeout(CONNECTION_LIFETIME, speak(stream, peer, routes))
            .await
            .is_err()
        {
            tracing::warn!(
                %peer,
                help = "harmless if rare; else check the peer and its link",
                "closing a connection: a host's request to join the mesh timed out"
            );
        }
    }
}
