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

use std::{
    fs::{File, OpenOptions, TryLockError},
    io::{self, Write},
    path::{Path, PathBuf},
    thread,
};

use weft_netmanager_tunnel::{Config, EngineError};

use crate::{
    key::{KeyError, PrivateKey},
    sysctl,
};

mod keeper;
mod supervisor;

pub use keeper::{Options as KeeperOptions, keep};
pub(crate) use keeper::{PATHS_LOG, spawn_paths, start_paths};
pub(crate) use supervisor::open_log;
pub use supervisor::{Launch, Supervisor, SupervisorError};
pub use weft_netmanager_tunnel::socket_path;

/// The default log filter.
pub const LOG: &str = "info,gotatun=error";

/// Workers at most, unless `--threads` asks for more: each may queue 4 MiB.
const MAX_DEFAULT_WORKERS: usize = 8;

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
    #[error("failed to write {}", path.display())]
    PidFile {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Engine(#[from] EngineError),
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
    Ok(weft_netmanager_tunnel::run(&Config {
        name: &options.name,
        port: options.port,
        mtu: options.mtu,
        workers: options.workers(),
        private_key: key.bytes(),
        public_key: &key.public().to_string(),
        before_up: without_link_local,
    })?)
}

/// Locks the pid file and writes the pid to it.
fn lock(options: &Options) -> Result<File, TunnelError> {
    let path = pid_path(&options.state, &options.name);
    let failed = |source| TunnelError::PidFile {
        path: path.clone(),
        source,
    };
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(failed)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(TunnelError::Running {
                name: options.name.clone(),
                path,
            });
        }
        Err(TryLockError::Error(source)) => return Err(failed(source)),
    }
    file.set_len(0)
        .and_then(|()| writeln!(file, "{}", std::process::id()))
        .map_err(failed)?;
    Ok(file)
}

/// Asks the kernel not to give the device link-local addresses, before it is up: nobody speaks them, and each
/// would send router solicitations into the tunnel. A host without IPv6 has no such setting.
pub(crate) fn without_link_local(name: &str) {
    let _ = sysctl::set(&format!("ipv6/conf/{name}/addr_gen_mode"), "1");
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
