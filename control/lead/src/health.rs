//! `GET /readyz`, for the kubelet and for load balancers.
//!
//! A lead is ready from the moment that it has rejoined its group, so a drain or rollout that waits for readiness keeps the
//! majority. It stays ready if it loses the group later, because its relay still carries traffic.

use std::{sync::Arc, time::Duration};

use axum::{Router, extract::State, http::StatusCode, routing::get};
use tokio::{
    net::TcpListener,
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use weft_lead_leader::{Lead, contact};

use crate::listener;

/// The port has no authentication, so its clients get few descriptors, and not for long.
const MAX_CLIENTS: usize = 16;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves until it is dropped.
pub(crate) async fn serve(listener: TcpListener, lead: Arc<Lead>) {
    let (readiness, is_ready) = watch::channel(false);
    let routes = Router::new().route("/readyz", get(answer));
    tokio::join!(accept(listener, routes.with_state(is_ready)), async {
        contact::rejoined(&lead).await;
        tracing::info!("caught up with the Raft leader");
        readiness.send_replace(true);
    });
}

async fn answer(State(is_ready): State<watch::Receiver<bool>>) -> (StatusCode, &'static str) {
    match *is_ready.borrow() {
        true => (StatusCode::OK, "ok\n"),
        false => (
            StatusCode::SERVICE_UNAVAILABLE,
            "this lead has not caught up with a leader since it started\n",
        ),
    }
}

async fn accept(listener: TcpListener, routes: Router) {
    let mut clients = JoinSet::new();
    loop {
        if clients.len() >= MAX_CLIENTS {
            clients.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, peer)) => {
                let serving = listener::speak(stream, peer, routes.clone());
                clients.spawn(timeout(CLIENT_TIMEOUT, serving));
            }
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}
