//! Weft's own side: a node with its NetManager, which follows a table from a file, and pods attached by the CNI
//! plugin.

use std::{
    ffi::OsString,
    fs::{self, File},
    net::{IpAddr, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use anyhow::{Context, Result};
use netmanager_api::table::{Peer, Service};
use weft_netmanager::{
    tunnel::{key_path, pid_path, socket_path},
    wireguard::key::PrivateKey,
};
use weft_tests::{Netns, Process, topology, wait_for};

use crate::{
    load::{Family, Metric, Path as LoadPath},
    statistics::Program,
};

mod cni;
mod table;

pub(crate) use cni::Addresses;
pub(crate) use table::{caller, identity, service, vips};

/// UDP port of the tunnels; in a namespace of its own any port is free.
const TUNNEL_PORT: u16 = 27_460;
/// Timeout for each NetManager step.
const PATIENCE: Duration = Duration::from_secs(20);

/// Device names are unique across namespaces, because their sockets share a folder.
static NEXT_DEVICE: AtomicU32 = AtomicU32::new(0);

/// A node and its NetManager.
#[derive(Debug)]
pub(crate) struct Machine {
    daemon: Process,
    device: String,
    dir: PathBuf,
    binaries: PathBuf,
    number: u8,
    revision: u64,
    netns: Netns,
}

pub(crate) fn underlay(number: u8) -> IpAddr {
    IpAddr::from([198, 51, 100, number])
}

impl Machine {
    /// Starts the NetManager of node `number` over the link `up0`, with more `flags`, and waits until pods can be attached.
    pub(crate) fn start(
        netns: Netns,
        number: u8,
        binaries: &Path,
        flags: &[OsString],
    ) -> Result<Self> {
        let binaries = fs::canonicalize(binaries)
            .with_context(|| format!("failed to find {}", binaries.display()))?;
        netns.ip("link set up0 up")?;
        topology::address(&netns, "up0", &format!("{}/24", underlay(number)))?;
        let dir = std::env::temp_dir().join(netns.name());
        fs::create_dir_all(dir.join("bpf"))
            .with_context(|| format!("failed to make {}", dir.display()))?;
        table::write(
            &dir,
            &table::table(number, 1, vec![table::loaded(&[])], vec![])?,
        )?;
        let serial = NEXT_DEVICE.fetch_add(1, Ordering::Relaxed);
        let device = format!("wb{}-{serial}", std::process::id());
        let log = File::create(dir.join("netmanager.log")).context("failed to make the log")?;
        let daemon = netns.spawn(
            Command::new(binaries.join("weft-netmanager"))
                .args(["run", "--node", "bench", "--tunnel-device", &device])
                .args(["--underlay", &underlay(number).to_string()])
                .args(["--tunnel-port", &TUNNEL_PORT.to_string()])
                .arg("--table")
                .arg(dir.join("table.json"))
                .arg("--state")
                .arg(dir.join("state"))
                .arg("--socket")
                .arg(dir.join("cni.sock"))
                .arg("--bpffs")
                .arg(dir.join("bpf"))
                .args(flags)
                .stdout(Stdio::null())
                .stderr(log),
        )?;
        // From here on everything is undone by dropping it.
        let machine = Self {
            daemon,
            device,
            dir,
            binaries,
            number,
            revision: 1,
            netns,
        };
        let socket = machine.socket();
        wait_for("the CNI socket", PATIENCE, || {
            UnixStream::connect(&socket).ok()
        });
        Ok(machine)
    }

    /// Starts node 1 with a remembered round trip to a node that it does not probe.
    pub(crate) fn start_far_from(
        netns: Netns,
        binaries: &Path,
        (node, rtt): (u8, Duration),
    ) -> Result<Self> {
        let state = std::env::temp_dir().join(netns.name()).join("state");
        fs::create_dir_all(&state)?;
        let sight = format!(r#"{{"rtt_us":{{"{node}":{}}}}}"#, rtt.as_micros());
        fs::write(state.join("sight.json"), sight)?;
        Self::start(netns, 1, binaries, &[])
    }

    fn socket(&self) -> PathBuf {
        self.dir.join("cni.sock")
    }

    /// Attaches a pod as a runtime does.
    pub(crate) fn attach(&self, pod: &Netns, identity: &str) -> Result<Addresses> {
        cni::attach(&self.netns, pod, &self.binaries, &self.socket(), identity).with_context(|| {
            let log = fs::read_to_string(self.dir.join("netmanager.log")).unwrap_or_default();
            let lines: Vec<_> = log.lines().rev().take(5).collect();
            format!("the NetManager said: {}", lines.join(" <- "))
        })
    }

    /// Gives the node a table with these backends, by node, and these peers.
    pub(crate) fn follow(&mut self, backends: &[(u8, Addresses)], peers: &[Peer]) -> Result<()> {
        self.declare(vec![table::loaded(backends)], peers)
    }

    pub(crate) fn declare(&mut self, services: Vec<Service>, peers: &[Peer]) -> Result<()> {
        self.revision += 1;
        let table = table::table(self.number, self.revision, services, peers.to_vec())?;
        table::write(&self.dir, &table)
    }

    /// Takes the first backend of a service out of the table.
    pub(crate) fn withdraw_first(&mut self, number: u32) -> Result<()> {
        let mut table = table::read(&self.dir)?;
        for service in table.services.iter_mut().filter(|it| it.number == number) {
            service.backends.remove(0);
        }
        self.declare(table.services, &table.peers)
    }

    /// This node as a peer of others.
    pub(crate) fn peer(&self) -> Result<Peer> {
        let key = PrivateKey::load_or_create(&key_path(&self.dir.join("state")))
            .context("failed to read the tunnel's key")?;
        let endpoint = std::net::SocketAddr::new(underlay(self.number), TUNNEL_PORT);
        table::peer(self.number, key.public().to_string(), endpoint)
    }

    /// The userspace tunnel's process; `None` with kernel WireGuard.
    pub(crate) fn tunnel_pid(&self) -> Option<u32> {
        let path = pid_path(&self.dir.join("state"), &self.device);
        fs::read_to_string(path).ok()?.trim().parse().ok()
    }

    /// Waits until `client` reaches `server` by the VIP of each family.
    pub(crate) fn wait_reached(&self, client: &Netns, server: &Netns) -> Result<()> {
        let port = Metric::Throughput.port();
        for (family, address) in Family::ALL.into_iter().zip(vips()) {
            let way = LoadPath {
                client,
                server,
                address,
                tunnels: &[],
                congestion_control: None,
            };
            let _listener = server
                .run(|| TcpListener::bind(way.listen(Metric::Throughput)))
                .context("failed to listen in the pod")?;
            let what = format!("the VIP over {}", family.name());
            let target = std::net::SocketAddr::new(address, port);
            wait_for(&what, PATIENCE, || {
                client.run(|| TcpStream::connect_timeout(&target, PATIENCE / 20).ok())
            });
        }
        Ok(())
    }

    /// A dispatcher, with what it calls.
    pub(crate) fn program(&self, name: &str) -> Result<Program> {
        Program::pinned_below(&self.dir.join("bpf"), name)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The daemon first, then the tunnel and the path manager, which outlive it by design.
        let _ = self.daemon.0.kill();
        end_processes(&self.dir.join("state"));
        let _ = fs::remove_file(socket_path(&self.device));
        let _ = nix::mount::umount2(&self.dir.join("bpf"), nix::mount::MntFlags::MNT_DETACH);
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            eprintln!("failed to remove {}: {error}", self.dir.display());
        }
    }
}

/// Kills the processes that were started with this machine's state folder.
fn end_processes(state: &Path) {
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        let command = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let mut words = command.split(|byte| *byte == 0);
        if words.any(|word| word == state.as_os_str().as_encoded_bytes()) {
            let pid = nix::unistd::Pid::from_raw(pid);
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        }
    }
}
