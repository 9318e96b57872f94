//! Reads the devices' peers and sets their endpoints, off the thread that forwards.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use tokio::{
    sync::{mpsc, oneshot, watch},
    task::spawn_blocking,
    time::timeout,
};

use super::control::DeviceConfig;
use crate::{
    key::PublicKey,
    wireguard::{PeerReport, read_peers, set_endpoints},
};

const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Each poll wakes three threads, which is much of an idle node's CPU time. Keepalives are late by at most this.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_millis(2_500);
/// A poll reads every peer, so many peers stretch the interval.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(4);

/// One device's peers.
pub(super) struct Poll {
    pub(super) device: DeviceConfig,
    pub(super) peers: BTreeMap<PublicKey, PeerReport>,
    pub(super) reply: oneshot::Sender<Reply>,
}

#[derive(Default)]
pub(super) struct Reply {
    /// The endpoints to set.
    pub(super) endpoints: Vec<(PublicKey, SocketAddr)>,
    /// True if the next poll can wait for [`IDLE_INTERVAL`].
    pub(super) is_idle: bool,
}

/// Polls periodically, and at once when `devices` is marked as changed.
pub(super) async fn run(
    mut devices: watch::Receiver<Vec<DeviceConfig>>,
    polls: mpsc::Sender<Poll>,
) {
    loop {
        let (mut peers, mut least) = (0, POLL_INTERVAL);
        let current = devices.borrow_and_update().clone();
        for device in current {
            match poll(&device, &polls).await {
                Ok((count, pause)) => (peers, least) = (peers + count, pause),
                // The daemon restarts a dead device and reports it.
                Err(error) => {
                    tracing::debug!(device = device.name, %error, "failed to poll the path manager's sockets")
                }
            }
        }
        let interval = least.max(INTERVAL_PER_PEER * peers);
        if let Ok(Err(_)) = timeout(interval, devices.changed()).await {
            return;
        }
    }
}

/// Returns the number of peers, and the least pause before the next poll.
async fn poll(
    device: &DeviceConfig,
    polls: &mpsc::Sender<Poll>,
) -> std::io::Result<(u32, Duration)> {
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
    let Reply { endpoints, is_idle } = replied.await.unwrap_or_default();
    if !endpoints.is_empty() {
        let name = device.name.clone();
        spawn_blocking(move || set_endpoints(&name, kind, &endpoints)).await??;
    }
    Ok((
        count,
        if is_idle {
            IDLE_INTERVAL
        } else {
            POLL_INTERVAL
        },
    ))
}
