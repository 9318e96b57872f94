//! Serves agents and nodes whose certificate expired while they were off or cut off. They reach only the renewal.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    extract::Request,
    http::StatusCode,
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::server::TlsStream;
use tower::Layer;
use weft_identity::CertificateInfo;

use super::speak;

const ROUTES: [&str; 2] = [
    "/weft.agent.v1.RenewDoor/Renew",
    "/weft.host.v1.Membership/Renew",
];
/// Enough to find a leader and commit.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(20);

pub(super) async fn serve(stream: TlsStream<TcpStream>, peer: SocketAddr, routes: Router) {
    let Ok(shown) = CertificateInfo::of_peer(stream.get_ref().1) else {
        return;
    };
    let routes = Extension(shown.identity.clone()).layer(routes.layer(from_fn(confine)));
    let routes = Extension(Arc::new(shown)).layer(routes);
    // A client that is cut short asks again.
    let _ = timeout(CONNECTION_LIFETIME, speak(stream, peer, routes)).await;
}

async fn confine(request: Request, next: Next) -> Response {
    match ROUTES.contains(&request.uri().path()) {
        true => next.run(request).await,
        false => StatusCode::FORBIDDEN.into_response(),
    }
}
