//! Reconciles the tunnel device and its peers with the table, in its own task because that may block.
//!
//! A peer is configured before any VIP points to it and stays until none does ([`TunnelHandle::carry`]), so no new flow
//! meets an unconfigured tunnel. During a renewal ([`generation`]) the node has two devices, and one of them sends.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use netmanager_api::{
    beat,
    causes::chain,
    table::{Peer, Table},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{DaemonError, Settings};
use crate::{
    key::PublicKey,
    paths::control::Status,
    store::Store,
    tunnel::key_path,
    wireguard::{
        Config, Device, Kind, Tunnels, TunnelsError, WireGuard,
        generation::{self, Generations},
        peers::{self, PeerOp, WantedPeer},
        shim_address,
    },
};

/// Records the existing devices, in the state directory.
const GENERATIONS_FILE: &str = "tunnel.json";
/// Maximum length of a link name: `IFNAMSIZ` (linux/if.h) less the NUL.
const MAX_NAME: usize = 15;

/// Interval of device checks: a userspace tunnel may have died.
const LOOK: Duration = Duration::from_secs(2);
/// While the device, the table and the MTU stay the same, only every so many checks read the peers.
const FULL_LOOKS: u32 = 5;
/// The interval during a renewal.
const LOOK_WHILE_MOVING: Duration = Duration::from_millis(250);
/// An old device that receives nothing for this long is unused, since peers probe every second.
const QUIET: Duration = Duration::from_secs(5);
/// Time from the daemon's start, or the end of a renewal, until it renews a tunnel of another version. Nodes that are
/// upgraded together then share one renewal.
const RENEWAL_DELAY: Duration = Duration::from_secs(30);
/// Maximum delay of map updates while a peer is configured. That takes milliseconds, or tens of them if a userspace
/// tunnel must start.
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct TunnelSettings {
    /// Name of the device, unique on this file system.
    pub device: String,
    /// UDP port; 0 takes a free one. A next generation of the device has the one above it.
    pub port: u16,
    /// The implementation of new devices; `None` detects kernel support.
    pub kind: Option<Kind>,
    /// Whether this start begins a next generation: another device, key and port.
    pub is_renewed: bool,
    /// Socket of the process that starts userspace tunnels on the daemon's behalf.
    pub keeper: Option<PathBuf>,
}

impl TunnelSettings {
    /// A generation's device configuration. Two alternate, because at most two devices exist at a time.
    #[must_use]
    pub fn place(&self, generation: u32, state: &Path, mtu: u16) -> Config {
        let is_second = generation % 2 == 1;
        let mut name = self.device.clone();
        let mut state = state.to_owned();
        let mut port = self.port;
        if is_second {
            name.truncate(MAX_NAME - 1);
            name.push('b');
            state.push("second");
            port = match port {
                0 => 0,
                u16::MAX => port - 1,
                _ => port + 1,
            };
        }
        Config {
            name,
            state,
            port,
            mtu,
            is_eager: false,
            kind: self.kind,
            program: PathBuf::from("/proc/self/exe"),
            keeper: self.keeper.clone(),
        }
    }
}

/// The devices and peers that the keeper has configured.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct TunnelStatus {
    /// The device that sends, once it exists.
    pub(super) device: Option<Device>,
    /// The newest device, which is advertised to peers.
    announced: Option<Device>,
    /// Every device that packets may come out of.
    devices: Vec<Device>,
    /// The table's peers that it has.
    peers: Vec<Peer>,
}

/// The daemon's handle to the keeper task.
pub(super) struct TunnelHandle {
    wanted: watch::Sender<Option<Arc<Table>>>,
    mtu: watch::Sender<u16>,
    carried: watch::Receiver<TunnelStatus>,
    /// Peers whose configuration timed out; they are not awaited again.
    late: Vec<Peer>,
}

impl TunnelHandle {
    /// The device, once it exists.
    pub(super) fn device(&self) -> Option<Device> {
        self.carried.borrow().device.clone()
    }

    /// The newest device, which is advertised to peers.
    pub(super) fn announced(&self) -> Option<Device> {
        self.carried.borrow().announced.clone()
    }

    /// Every device that packets may come out of, the newest last.
    pub(super) fn devices(&self) -> Vec<Device> {
        self.carried.borrow().devices.clone()
    }

    /// Subscribes to changes of the device and its peers.
    pub(super) fn watch(&self) -> watch::Receiver<TunnelStatus> {
        self.carried.clone()
    }

    /// The device's MTU from now on.
    pub(super) fn set_mtu(&self, mtu: u16) {
        self.mtu.send_replace(mtu);
    }

    /// Adds the peers of `table` and waits until they are configured, at most [`PATIENCE`].
    pub(super) async fn carry(&mut self, table: &Arc<Table>) {
        if self.carried.borrow().peers == table.peers {
            return;
        }
        let known = self.carried.borrow().peers.clone();
        let is_known = |peer: &Peer| known.contains(peer) || self.late.contains(peer);
        if table.peers.iter().all(is_known) {
            return;
        }
        let is_named = |peer: &&Peer| table.peers.iter().any(|new| new.number == peer.number);
        let leaving = known.iter().filter(|peer| !is_named(peer)).cloned();
        let mut both = Table::clone(table);
        both.peers.extend(leaving);
        self.wanted.send_replace(Some(Arc::new(both)));
        let is_there =
            |carried: &TunnelStatus| table.peers.iter().all(|peer| carried.peers.contains(peer));
        let waited = timeout(PATIENCE, self.carried.wait_for(is_there)).await;
        if !matches!(waited, Ok(Ok(_))) {
            tracing::warn!(
                help = "calls to new nodes may fail for a moment; if it repeats, look for the tunnel's warnings in this log",
                "not all WireGuard peers were configured in time: applying the service table anyway"
            );
            self.late.clone_from(&table.peers);
        }
    }

    /// Forgets the peers that `table` does not name.
    pub(super) fn settle(&mut self, table: &Arc<Table>) {
        self.late.retain(|peer| table.peers.contains(peer));
        self.wanted.send_if_modified(|known| {
            let is_new = known.as_ref() != Some(table);
            *known = Some(table.clone());
            is_new
        });
    }
}

/// Starts the keeper. With an agent, which needs the public key, the device is created at once; otherwise with the
/// first table that has peers.
///
/// # Errors
/// When the node's key cannot be had, or the kernel cannot be asked.
pub(super) fn spawn(
    tasks: &mut JoinSet<()>,
    settings: &Settings,
    (store, paths): (Arc<Store>, watch::Receiver<Option<Status>>),
    mtu: u16,
    shutdown: CancellationToken,
) -> Result<TunnelHandle, DaemonError> {
    let generations: Generations = store.load(GENERATIONS_FILE)?.unwrap_or_default();
    let (own, state) = (settings.tunnel.clone(), settings.state.clone());
    let open = move |generation, is_eager, mtu| {
        let place = own.place(generation, &state, mtu);
        make_folder(&place.state)?;
        WireGuard::open(Config { is_eager, ..place })
    };
    let tunnels = open(generations.current, false, mtu)?;
    let next = match generations.is_moving {
        true => Some(open(generations.current + 1, true, mtu)?),
        false => None,
    };
    let renew_at = if settings.tunnel.is_renewed && next.is_none() {
        Some(Instant::now())
    } else {
        let newest = next.as_ref().unwrap_or(&tunnels);
        newest
            .is_outdated()?
            .then(|| Instant::now() + RENEWAL_DELAY)
    };
    let (own, state) = (settings.tunnel.clone(), settings.state.clone());
    let forget_key = move |generation| {
        // It is made anew with the device.
        let _ = fs::remove_file(key_path(&own.place(generation, &state, 0).state));
    };
    let (wanted, wanting) = watch::channel(None);
    let (mtu, mtus) = watch::channel(mtu);
    let (sender, carried) = watch::channel(TunnelStatus::default());
    let keeper = Keeper {
        tunnels,
        next,
        generations,
        renew_at,
        open: Box::new(open),
        forget_key: Box::new(forget_key),
        store,
        paths,
        heard: None,
        is_needed: settings.agent.is_some(),
        carried: sender,
        trouble: None,
    };
    tasks.spawn(keeper.run(wanting, mtus, shutdown));
    Ok(TunnelHandle {
        wanted,
        mtu,
        carried,
        late: Vec::new(),
    })
}

/// Makes the device of a generation: its number, whether it is eager, its MTU.
type Open<T> = Box<dyn Fn(u32, bool, u16) -> Result<T, TunnelsError> + Send>;

struct Keeper<T> {
    /// The device that all peers know.
    tunnels: T,
    /// The one that the node moves to.
    next: Option<T>,
    generations: Generations,
    /// The start of a renewal, if the newest device is outdated or the operator asked for one.
    renew_at: Option<Instant>,
    open: Open<T>,
    forget_key: Box<dyn Fn(u32) + Send>,
    store: Arc<Store>,
    /// The path manager's status, while one runs.
    paths: watch::Receiver<Option<Status>>,
    /// The old device's received bytes, and the time they last changed.
    heard: Option<(u64, Instant)>,
    /// Stays true once the device was needed.
    is_needed: bool,
    carried: watch::Sender<TunnelStatus>,
    trouble: Option<String>,
}

impl<T: Tunnels> Keeper<T> {
    async fn run(
        mut self,
        mut wanting: watch::Receiver<Option<Arc<Table>>>,
        mut mtus: watch::Receiver<u16>,
        shutdown: CancellationToken,
    ) {
        let mut looks = 0;
        loop {
            let table = wanting.borrow_and_update().clone();
            let mtu = *mtus.borrow_and_update();
            self.tunnels.set_mtu(mtu);
            if let Some(next) = &mut self.next {
                next.set_mtu(mtu);
            }
            self.is_needed |= table.as_ref().is_some_and(|table| !table.peers.is_empty());
            if self.is_needed && (looks == 0 || !self.is_steady().await) {
                let trouble = match self.ensure(table.as_deref(), mtu).await {
                    Ok(bad) if bad.is_empty() => None,
                    Ok(bad) => Some(bad.join("; ")),
                    Err(error) => Some(chain(&error)),
                };
                if let Some(error) = trouble.as_ref().filter(|_| trouble != self.trouble) {
                    tracing::warn!(
                        %error,
                        help = "free the UDP port or set --tunnel-port, and run modprobe wireguard or modprobe tun; on Kubernetes, check the node's weft-tunnels pod",
                        "failed to configure the WireGuard tunnel or its peers"
                    );
                }
                self.trouble = trouble;
            }
            tokio::select! {
                // Recheck periodically even without a change.
                () = beat::sleep(self.rest()) => looks = (looks + 1) % FULL_LOOKS,
                changed = wanting.changed() => match changed {
                    Ok(()) => looks = 0,
                    Err(_) => return,
                },
                Ok(()) = mtus.changed() => looks = 0,
                () = shutdown.cancelled() => return,
            }
        }
    }

    /// True if nothing is under way, and the device is the one that has the peers.
    async fn is_steady(&mut self) -> bool {
        if self.next.is_some() || self.renew_at.is_some() || self.trouble.is_some() {
            return false;
        }
        let device = self.tunnels.ensure().await.ok();
        device.is_some() && device == self.carried.borrow().device
    }

    fn rest(&self) -> Duration {
        if self.next.is_some() {
            LOOK_WHILE_MOVING
        } else {
            LOOK
        }
    }

    /// Reconciles devices and peers. Returns the errors of skipped peers.
    async fn ensure(
        &mut self,
        table: Option<&Table>,
        mtu: u16,
    ) -> Result<Vec<String>, TunnelsError> {
        let device = self.tunnels.ensure().await?;
        let mut wrong = Vec::new();
        let mut carried = TunnelStatus {
            devices: vec![device.clone()],
            announced: Some(device.clone()),
            device: Some(device),
            peers: Vec::new(),
        };
        if let Some(table) = table {
            let (mut wanted, bad) = peers::wanted(table);
            self.start_on_shim(&mut wanted);
            wrong.extend(bad.iter().map(|peer| chain(peer)));
            if self.next.is_none() && self.must_move(&wanted).await? {
                self.begin(mtu)?;
            }
            if self.next.is_some() {
                self.go_on(&wanted, &mut carried).await?;
            } else {
                note(self.tunnels.apply(&wanted).await?);
            }
            carried.peers.clone_from(&table.peers);
        } else if let Some(next) = &mut self.next {
            let device = next.ensure().await?;
            carried.devices.push(device.clone());
            if self.generations.is_switched {
                carried.device = Some(device.clone());
            }
            carried.announced = Some(device);
        }
        self.carried.send_if_modified(|known| {
            let is_new = *known != carried;
            *known = carried;
            is_new
        });
        Ok(wrong)
    }

    /// Replaces the table's endpoints by the shim's, if a path manager runs.
    fn start_on_shim(&self, wanted: &mut BTreeMap<PublicKey, WantedPeer>) {
        let Some(port) = self.paths.borrow().as_ref().map(|status| status.port) else {
            return;
        };
        for peer in wanted.values_mut() {
            let node = peers::node_number(&peer.allowed);
            let on_shim = node.and_then(|node| shim_address::endpoint(node, port));
            peer.endpoint = on_shim.or(peer.endpoint);
        }
    }

    /// Whether this node, or one of its peers, is to have a next generation.
    async fn must_move(
        &mut self,
        wanted: &BTreeMap<PublicKey, WantedPeer>,
    ) -> Result<bool, TunnelsError> {
        if self.renew_at.is_some_and(|at| Instant::now() >= at) {
            return Ok(true);
        }
        let present = self.tunnels.report().await?.peers;
        Ok(generation::has_moved(&present, wanted))
    }

    /// Begins a next generation.
    fn begin(&mut self, mtu: u16) -> Result<(), TunnelsError> {
        let number = self.generations.current + 1;
        (self.forget_key)(number);
        self.next = Some((self.open)(number, true, mtu)?);
        self.generations.is_moving = true;
        self.generations.is_switched = false;
        self.renew_at = None;
        tracing::info!(
            generation = number,
            "starting to replace the WireGuard tunnel with a new one"
        );
        self.keep();
        Ok(())
    }

    /// Advances the renewal.
    async fn go_on(
        &mut self,
        wanted: &BTreeMap<PublicKey, WantedPeer>,
        carried: &mut TunnelStatus,
    ) -> Result<(), TunnelsError> {
        let Some(next) = &mut self.next else {
            return Ok(());
        };
        let device = next.ensure().await?;
        let old = self.tunnels.report().await?.peers;
        let paired = generation::paired(&old, &next.report().await?.peers, wanted);
        note(next.apply(&paired).await?);
        note(self.tunnels.apply(&generation::held(&old, wanted)).await?);
        carried.devices.push(device.clone());
        carried.announced = Some(device.clone());
        if !self.generations.is_switched && generation::is_ready(&old, &next.report().await?.peers)
        {
            tracing::info!(
                device = device.name,
                "all peers respond on the new tunnel: switching traffic to it"
            );
            self.generations.is_switched = true;
            self.keep();
        }
        if !self.generations.is_switched {
            return Ok(());
        }
        carried.device = Some(device);
        let received = generation::received(&old);
        match self.heard {
            Some((before, since)) if before == received => {
                if since.elapsed() >= QUIET {
                    self.finish(carried).await?;
                }
            }
            _ => self.heard = Some((received, Instant::now())),
        }
        Ok(())
    }

    /// Removes the old device once it is idle.
    async fn finish(&mut self, carried: &mut TunnelStatus) -> Result<(), TunnelsError> {
        self.tunnels.remove().await?;
        if let Some(next) = self.next.take() {
            self.tunnels = next;
            // Keepalives would stop the device from ever going idle, which the next renewal waits for.
            self.tunnels.set_eager(false);
        }
        self.heard = None;
        self.renew_at = self.renew_at.map(|_| Instant::now() + RENEWAL_DELAY);
        self.generations = Generations {
            current: self.generations.current + 1,
            ..Generations::default()
        };
        carried.devices = carried.device.iter().cloned().collect();
        tracing::info!(
            generation = self.generations.current,
            "WireGuard tunnel renewal finished: the old tunnel is removed"
        );
        self.keep();
        Ok(())
    }

    fn keep(&self) {
        if let Err(error) = self.store.save(GENERATIONS_FILE, &self.generations) {
            // The node goes on; a restart would look for the device where it was.
            tracing::error!(
                error = chain(&error),
                "failed to save the progress of WireGuard tunnel renewal: a restart may look for the old device"
            );
        }
    }
}

fn note(ops: Vec<PeerOp>) {
    for op in ops {
        tracing::info!(?op, "changed a WireGuard peer's configuration");
    }
}

/// Makes a folder that only its owner reads: a key will be in it.
fn make_folder(path: &Path) -> Result<(), TunnelsError> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|source| TunnelsError::Folder {
            path: path.to_owned(),
            source,
        })
}

#[cfg(test)]
mod tests;
