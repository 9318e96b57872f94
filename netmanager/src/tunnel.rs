//! The userspace tunnel: WireGuard in a process of its own, for kernels that have none.
//!
//! ```text
//!  weft-netmanager run ... --starts, finds again--> weft-netmanager tunnel --name weft0 ...
//!        |                                            [tun] <-> [worker] <-> [udp]
//!        '----- wireguard-control (UAPI socket) ----> [uapi]
//! ```
//!
//! The process outlives the daemon: a TUN device dies with its owner, and the sessions with it. It knows its
//! key, its port and nothing else; peers come through its socket. It adds no addresses and no routes. While
//! it is dead the daemon's `unreachable` routes keep overlay traffic from leaving in clear.
//!
//! A worker runs each train to completion: it reads it, encrypts or decrypts it under one lock of its peer, and writes
//! it on. The kernel spreads outgoing flows and incoming senders over the workers by hash, so a flow keeps its order.
//! Handshakes, sessions, the replay window and cookies are gotatun's. The main thread has the UAPI and the timers.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    thread,
    time::Duration,
};

use tokio::{
    runtime,
    signal::unix::{SignalKind, signal},
    task::JoinSet,
};

use self::device::{Device, Identity};
use crate::wireguard::key::{KeyError, PrivateKey};

mod coalesce;
mod device;
mod fragment;
mod inbound;
mod keeper;
mod outbound;
mod outbox;
mod packet;
mod peer;
mod peers;
mod queue;
mod segment;
mod supervisor;
mod tun;
mod uapi;
mod udp;
mod worker;

pub(crate) use tun::without_link_local;

pub(crate) use keeper::start_paths;
pub use keeper::{Options as KeeperOptions, keep};
pub(crate) use supervisor::open_log;
pub use supervisor::{Launch, Supervisor, SupervisorError};
pub use uapi::{UapiError, socket_path};

/// The default log filter.
pub const LOG: &str = "info,gotatun=error";

/// Workers at most, unless `--threads` asks for more: each may queue 4 MiB.
const MAX_DEFAULT_WORKERS: usize = 8;
/// Interval of the peers' timers; gotatun's clock advances only then.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval of reading the device's MTU, which the daemon changes with the underlay's, and of pruning indices.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3);
/// A thread that panics ends the tunnel, so its locks need no recovery.
const POISONED: &str = "no thread of a running tunnel has panicked";

/// Bytes that WireGuard adds around an inner packet: 40 IPv6, 8 UDP, 16 header, 16 tag.
const OVERHEAD: u32 = 80;
/// The smallest MTU of a link that carries IPv6 (RFC 8200 section 5).
const MIN_MTU: u32 = 1280;

/// The tunnel's MTU over an underlay link with `underlay_mtu`.
#[must_use]
pub const fn mtu_over(underlay_mtu: u32) -> u16 {
    let mtu = underlay_mtu.saturating_sub(OVERHEAD);
    if mtu < MIN_MTU {
        MIN_MTU as u16
    } else if mtu > 65_535 - OVERHEAD {
        (65_535 - OVERHEAD) as u16
    } else {
        mtu as u16
    }
}

/// The options of `weft-netmanager tunnel`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Name of the tunnel device; unique on this file system, since it also names the control socket.
    #[arg(long)]
    pub name: String,
    /// Folder with the private key and the pid file.
    #[arg(long)]
    pub state: PathBuf,
    /// UDP port to listen on; 0 takes a free one.
    #[arg(long)]
    pub port: u16,
    /// MTU of the tunnel device.
    #[arg(long, default_value_t = mtu_over(1500))]
    pub mtu: u16,
    /// Threads that carry packets, 1 to 64 [default: one for every two CPUs, at most 8].
    #[arg(long, env = "WEFT_TUNNEL_THREADS", value_parser = clap::value_parser!(u8).range(1..=64))]
    pub threads: Option<u8>,
}

impl Options {
    /// Half of the CPUs by default: the traffic's own ends need the others.
    fn workers(&self) -> usize {
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        let default = (cpus / 2).clamp(1, MAX_DEFAULT_WORKERS);
        self.threads.map_or(default, usize::from)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    /// There is no usable private key.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// Another process runs this tunnel.
    #[error("a tunnel {name} runs already: {} is locked", path.display())]
    Running {
        name: String,
        /// Its pid file.
        path: PathBuf,
    },
    /// The UAPI socket cannot be bound.
    #[error(transparent)]
    Door(#[from] UapiError),
    /// Something that it needs from the system was refused.
    #[error("failed to {action}")]
    System {
        action: String,
        #[source]
        source: io::Error,
    },
    /// The socket cannot be bound.
    #[error("failed to listen on UDP port {port}")]
    Listen {
        port: u16,
        #[source]
        source: io::Error,
    },
    /// It ran and then lost its device.
    #[error("the userspace WireGuard tunnel lost its TUN device")]
    Lost,
}

fn system(action: impl Into<String>) -> impl FnOnce(io::Error) -> TunnelError {
    let action = action.into();
    move |source| TunnelError::System { action, source }
}

/// The file that holds the private key of the tunnels in `state`.
#[must_use]
pub fn key_path(state: &Path) -> PathBuf {
    state.join("tunnel.key")
}

/// The file that holds the tunnel's process number; it is locked as long as that process lives.
#[must_use]
pub fn pid_path(state: &Path, name: &str) -> PathBuf {
    state.join(format!("tunnel-{name}.pid"))
}

/// Carries the tunnel until SIGTERM or SIGINT, or until its device is gone.
///
/// # Errors
/// When it cannot start, and when it ended by itself.
pub fn run(options: &Options) -> Result<(), TunnelError> {
    // A new session shields the tunnel from signals to the daemon's terminal or process group. It fails only for a
    // group leader, which is as good.
    let _ = nix::unistd::setsid();
    let _lock = lock(options)?;
    let key = PrivateKey::load_or_create(&key_path(&options.state))?;
    runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(system("start the runtime"))?
        .block_on(carry(options, &key))
}

/// Locks the pid file and writes the pid to it.
fn lock(options: &Options) -> Result<File, TunnelError> {
    let path = pid_path(&options.state, &options.name);
    let action = format!("write {}", path.display());
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(system(action.as_str()))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(TunnelError::Running {
                name: options.name.clone(),
                path,
            });
        }
        Err(TryLockError::Error(source)) => return Err(system(action)(source)),
    }
    file.set_len(0)
        .and_then(|()| writeln!(file, "{}", std::process::id()))
        .map_err(system(action))?;
    Ok(file)
}

/// Puts the parts together and waits for an end.
async fn carry(options: &Options, key: &PrivateKey) -> Result<(), TunnelError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(system("handle SIGTERM"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(system("handle SIGINT"))?;
    let uapi = uapi::UapiListener::open(&options.name).await?;
    let queues = tun::open(&options.name, options.mtu, options.workers())
        .map_err(system(format!("make the TUN device {}", options.name)))?;
    let (port, threads) = (options.port, queues.len());
    let identity = Identity::new(key.bytes());
    let device = Arc::new(Device::new(identity, options.mtu, threads));
    device
        .listen(port)
        .map_err(|source| TunnelError::Listen { port, source })?;
    // The runtime waits for the workers, also when this thread panics.
    let closing = CloseOnDrop(&device);
    let mut workers = JoinSet::new();
    for (number, queue) in queues.iter().cloned().enumerate() {
        let device = Arc::clone(&device);
        workers.spawn_blocking(move || worker::run(&device, &queue, number));
    }
    tracing::info!(name = options.name, port, mtu = options.mtu, threads, key = %key.public(), "the tunnel is up");

    let ended = tokio::select! {
        () = uapi.serve(&device) => Ok(()),
        () = run_timers(&device, &queues[0]) => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        end = workers.join_next() => {
            tracing::error!(?end, "the TUN device is gone");
            Err(TunnelError::Lost)
        }
    };
    drop((uapi, closing));
    workers.shutdown().await;
    tracing::info!(
        name = options.name,
        "the userspace WireGuard tunnel has stopped"
    );
    ended
}

struct CloseOnDrop<'a>(&'a Device);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Runs until it is dropped.
async fn run_timers(device: &Device, tun: &tun::TunQueue) {
    loop {
        for _ in 0..UPKEEP_INTERVAL.as_millis() / TICK_INTERVAL.as_millis() {
            tokio::time::sleep(TICK_INTERVAL).await;
            device.tick();
        }
        device.identity.indices.prune();
        if let Ok(mtu) = tun.mtu() {
            device.mtu.store(mtu, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mtu_leaves_room_for_the_overhead_and_never_falls_below_ipv6s() {
        let cases = [
            (1500, 1420),
            (9000, 8920),
            (1450, 1370),
            (1360, 1280),
            (1280, 1280),
            (68, 1280),
            (0, 1280),
            (65_536, 65_455),
        ];
        for (underlay, mtu) in cases {
            assert_eq!(mtu_over(underlay), mtu, "{underlay}");
        }
    }

    #[test]
    fn a_second_tunnel_of_one_name_is_refused_while_the_first_lives() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            name: "weft0".to_owned(),
            state: dir.path().to_owned(),
            port: 0,
            mtu: 1420,
            threads: None,
        };
        let first = lock(&options).unwrap();
        let error = lock(&options).unwrap_err();
        assert!(matches!(error, TunnelError::Running { .. }), "{error}");
        drop(first);
        lock(&options).unwrap();
    }
}
