//! The packet engine of the userspace WireGuard tunnel. It is a crate of its own so that every build can optimise it.
//!
//! A worker runs each train to completion: it reads it, encrypts or decrypts it under one lock of its peer, and writes
//! it on. The kernel spreads outgoing flows and incoming senders over the workers by hash, so a flow keeps its order.
//! Handshakes, sessions, the replay window and cookies are gotatun's. The main thread has the UAPI and the timers.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use tokio::{
    runtime,
    signal::unix::{SignalKind, signal},
    task::JoinSet,
};

use self::device::{Device, Identity};
pub use self::uapi::{UapiError, socket_path};

mod coalesce;
mod device;
mod fragment;
mod inbound;
mod outbound;
mod outbox;
mod packet;
mod peer;
mod peers;
mod queue;
mod segment;
mod tun;
mod uapi;
mod udp;
mod worker;

/// Interval of the peers' timers; gotatun's clock advances only then. The shortest of them runs for 5 s.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the peers' timers while a handshake is to be repeated, or a persistent keepalive is set.
const FINE_TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval of reading the device's MTU, which the daemon changes with the underlay's, and of pruning indices.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3);

pub struct Config<'a> {
    /// Names the TUN device and the UAPI socket.
    pub name: &'a str,
    pub port: u16,
    pub mtu: u16,
    pub workers: usize,
    pub private_key: [u8; 32],
    /// For the log.
    pub public_key: &'a str,
    /// Configures the device of that name while it is still down.
    pub before_up: fn(&str),
}

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The UAPI socket cannot be bound.
    #[error(transparent)]
    Uapi(#[from] UapiError),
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

fn system(action: impl Into<String>) -> impl FnOnce(io::Error) -> EngineError {
    let action = action.into();
    move |source| EngineError::System { action, source }
}

/// Carries packets until SIGTERM or SIGINT, or until the device is gone.
///
/// # Errors
/// When it cannot start, and when it ended by itself.
pub fn run(config: &Config<'_>) -> Result<(), EngineError> {
    runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(system("start the runtime"))?
        .block_on(carry(config))
}

/// Puts the parts together and waits for an end.
async fn carry(config: &Config<'_>) -> Result<(), EngineError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(system("handle SIGTERM"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(system("handle SIGINT"))?;
    let uapi = uapi::UapiListener::open(config.name).await?;
    let queues = tun::open(config.name, config.mtu, config.workers, config.before_up)
        .map_err(system(format!("make the TUN device {}", config.name)))?;
    let (port, threads) = (config.port, queues.len());
    let identity = Identity::new(config.private_key);
    let device = Arc::new(Device::new(identity, config.mtu, threads));
    device
        .listen(port)
        .map_err(|source| EngineError::Listen { port, source })?;
    // The runtime waits for the workers, also when this thread panics.
    let closing = CloseOnDrop(&device);
    let mut workers = JoinSet::new();
    for (number, queue) in queues.iter().cloned().enumerate() {
        let device = Arc::clone(&device);
        workers.spawn_blocking(move || worker::run(&device, &queue, number));
    }
    tracing::info!(name = config.name, port, mtu = config.mtu, threads, key = %config.public_key, "the tunnel is up");

    let ended = tokio::select! {
        () = uapi.serve(&device) => Ok(()),
        () = run_timers(&device, &queues[0]) => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        end = workers.join_next() => {
            tracing::error!(
                ?end,
                help = "another program removed it: keep other software off Weft's links; see operations/nodes.md",
                "the TUN device is gone"
            );
            Err(EngineError::Lost)
        }
    };
    drop((uapi, closing));
    workers.shutdown().await;
    tracing::info!(
        name = config.name,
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
    let mut pause = FINE_TICK_INTERVAL;
    loop {
        let upkeep = Instant::now() + UPKEEP_INTERVAL;
        while Instant::now() < upkeep {
            tokio::time::sleep(pause).await;
            pause = match device.tick() {
                true => FINE_TICK_INTERVAL,
                false => TICK_INTERVAL,
            };
        }
        device.identity.indices.prune();
        if let Ok(mtu) = tun.mtu() {
            device.mtu.store(mtu, Ordering::Relaxed);
        }
    }
}
