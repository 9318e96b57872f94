//! Reads the devices' peers and sets their endpoints, off the thread that forwards.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use tokio::{
    sync::{mpsc, oneshot, watch},
    task::spawn_blocking,
    time::timeout,
};

use super::control::DeviceConfig;
use crate::wireguard::{PeerReport, key::PublicKey, read_peers, set_endpoints};

const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// A poll reads every peer, so many peers stretch the interval.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(4);

/// One device's peers. The reply lists the endpoints to set.
pub(super) struct Poll {
    pub(super) device: DeviceConfig,
    pub(super) peers: BTreeMap<PublicKey, PeerReport>,
    pub(super) reply: oneshot::Sender<Vec<(PublicKey, SocketAddr)>>,
}

/// Polls periodically, and at once when `devices` is marked as changed.
pub(super) async fn run(
    mut devices: watch::Receiver<Vec<DeviceConfig>>,
    polls: mpsc::Sender<Poll>,
) {
    loop {
        let mut peers = 0;
        let current = devices.borrow_and_update().clone();
        for device in current {
            match poll(&device, &polls).await {
                Ok(count) => peers += count,
                // The daemon restarts a dead device and reports it.
                Err(error) => {
                    tracing::debug!(device = device.name, %error, "failed to poll the path manager's sockets")
                }
            }
        }
        let interval = POLL_INTERVAL.max(INTERVAL_PER_PEER * peers);
        if let Ok(Err(_)) = timeout(interval, devices.changed()).await {
            return;
        }
    }
}

/// Returns the number of peers.
async fn poll(device: &DeviceConfig, polls: &mpsc::Sender<Poll>) -> std::io::Result<u32> {
    let (name, kind) = (device.name.clone(), device.kind);
    let peers = spawn_blocking(move || read_peers(&name, kind)).await??;
    let count = peers.len() as u32;
    let (reply, replied) = oneshot::channel();
    let poll = Poll {
        device: device.clone(),
        peers,
        reply,
    };
    let _ = polls.send(poll).await;
    let endpoints = replied.await.unwrap_or_default();
    if !endpoints.is_empty() {
        let name = device.name.clone();
        spawn_blocking(move || set_endpoints(&name, kind, &endpoints)).await??;
    }
    Ok(count)
}
