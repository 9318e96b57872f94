//! One node: a namespace with the daemon, its state, its pins and its tunnel.

use std::{
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, Ipv6Addr},
    ops::Deref,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

use aya::maps::{Map, MapData, PerCpuArray};
use ebpf_common::{
    addr::{Mesh6, NODE_ENDPOINT, Name6},
    layout::{Flow, FlowKey, LAYOUT_VERSION},
    reason::Reason,
};
use ipnet::Ipv4Net;
use nix::{
    mount::{MntFlags, umount2},
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use weft_netmanager::{
    tunnel::{key_path, pid_path},
    wireguard::key::PrivateKey,
};

use super::{Daemon, SOON, TUNNEL_PORT, nth, service};
use weft_netmanager::{datapath::FlowTable, janitor::FlowSource};

use crate::{Netns, binary};

#[derive(Debug)]
pub struct Node {
    daemon: Daemon,
    pub netns: Netns,
    pub number: u32,
    /// The number of its primary pod CIDR.
    pub(super) pods: u32,
    /// Further arguments of `weft-netmanager run`, from its next start on.
    pub args: Vec<String>,
    given: AtomicU32,
}

impl Deref for Node {
    type Target = Daemon;

    fn deref(&self) -> &Daemon {
        &self.daemon
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.daemon.process = None;
        // Userspace tunnels and the path manager outlive their daemon, on purpose.
        self.kill_processes();
    }
}

impl Node {
    /// A node in `netns` whose daemon has not started yet; `pods` is the number of its primary pod CIDR.
    #[must_use]
    pub fn prepare(netns: Netns, number: u32, pods: u32, args: &[String]) -> Self {
        for (name, value) in [("ipv4.ip_forward", "1"), ("ipv6.conf.all.forwarding", "1")] {
            netns.sysctl(name, value).unwrap();
        }
        let daemon = Daemon::new(SOON);
        fs::create_dir(daemon.path("state")).unwrap();
        Self {
            daemon,
            netns,
            number,
            pods,
            args: args.to_vec(),
            given: AtomicU32::new(0),
        }
    }

    /// The name of its tunnel device, which no other node on this machine has.
    #[must_use]
    pub fn tunnel_device(&self) -> String {
        let digits = self.netns.name().rsplit('-').take(2);
        let parts: Vec<_> = digits.collect();
        format!("wm{}-{}", parts[1], parts[0])
    }

    /// The daemon's command line.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = Command::new(binary("weft-netmanager"));
        command
            .args(["run", "--node", &format!("n{}", self.number)])
            .args(["--tunnel-device", &self.tunnel_device()])
            .args(["--tunnel-port", &TUNNEL_PORT.to_string()])
            .arg("--table")
            .arg(self.path("table.json"))
            .arg("--state")
            .arg(self.path("state"))
            .arg("--socket")
            .arg(self.path("cni.sock"))
            .arg("--bpffs")
            .arg(self.path("bpf"))
            // Small maps are quick to create.
            .args(["--flows", "4096", "--backends", "256"])
            .args(["--slots", "65536", "--vips", "2048"])
            .args(&self.args);
        command
    }

    /// Starts the daemon.
    pub fn run(&mut self) {
        let command = self.command();
        self.daemon.spawn(&self.netns, command);
    }

    /// Ends the daemon as `kill -9` does.
    pub fn kill(&mut self) {
        self.daemon.process = None;
    }

    /// Ends the tunnel: the userspace one as `kill -9` does, and the kernel's by deleting its device.
    pub fn kill_tunnel(&self) {
        let device = self.tunnel_device();
        match fs::read_to_string(pid_path(&self.path("state"), &device)) {
            Ok(pid) => kill(Pid::from_raw(pid.trim().parse().unwrap()), Signal::SIGKILL).unwrap(),
            Err(_) => drop(self.netns.ip(&format!("link delete {device}")).unwrap()),
        }
    }

    /// Ends every process in the node's namespace as `kill -9` does.
    fn kill_processes(&self) {
        let listed = Command::new("ip")
            .args(["netns", "pids", self.netns.name()])
            .output();
        let listed = listed.map(|output| output.stdout).unwrap_or_default();
        for number in String::from_utf8_lossy(&listed)
            .lines()
            .flat_map(str::parse)
        {
            // It may have ended by itself.
            let _ = kill(Pid::from_raw(number), Signal::SIGKILL);
        }
    }

    /// Does to the node what a reboot does: no daemon, no tunnel, nothing of Weft's in the kernel. The disk stays.
    pub fn reboot(&mut self) {
        self.kill();
        self.kill_tunnel();
        umount2(&self.path("bpf"), MntFlags::MNT_DETACH).unwrap();
        self.netns.ip("link delete weft-node").unwrap();
        for family in ["-4", "-6"] {
            for priority in 5_746..=5_749 {
                self.netns
                    .ip(&format!("{family} rule delete priority {priority}"))
                    .unwrap();
            }
            self.netns
                .ip(&format!("{family} route flush table all proto 157"))
                .unwrap();
        }
    }

    /// Runs `weft-netmanager guard`, as a unit of an early boot does.
    pub fn guard(&self) {
        let mut command = Command::new(binary("weft-netmanager"));
        command.arg("guard").arg("--state").arg(self.path("state"));
        let output = self.netns.output(&mut command).unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
    }

    /// Packets that were dropped or answered, by reason; also while no daemon runs.
    #[must_use]
    pub fn reasons(&self) -> BTreeMap<&'static str, u64> {
        reasons(&self.pin("REASONS"))
    }

    /// The entries of connections, wherever they are.
    #[must_use]
    pub fn established(&self) -> Vec<(FlowKey, Flow)> {
        let mut table = FlowTable::connections(&self.pin("FLOWS").with_file_name("")).unwrap();
        let mut all = Vec::new();
        loop {
            let page = table.next_page().unwrap();
            all.extend(page.flows);
            if page.is_last {
                return all;
            }
        }
    }

    fn pin(&self, map: &str) -> PathBuf {
        self.path("bpf")
            .join(format!("v{LAYOUT_VERSION}/maps/{map}"))
    }

    /// Runs `work` and returns the non-zero increases of the reason counters.
    pub fn counted<T>(&self, work: impl FnOnce() -> T) -> (T, BTreeMap<&'static str, u64>) {
        let before = self.reasons();
        let result = work();
        let mut after = self.reasons();
        for (name, count) in &mut after {
            *count -= before[name];
        }
        after.retain(|_, count| *count > 0);
        (result, after)
    }

    /// Hides pods that leave their CIDR behind the node, as a cluster's network does (the bridge plugin's `ipMasq`,
    /// flannel, kindnet).
    pub fn masquerade(&self) {
        for (program, pods) in [
            ("iptables", "10.244.0.0/16"),
            ("ip6tables", "2001:db8:f4::/48"),
        ] {
            let rule = format!("-t nat -A POSTROUTING -s {pods} ! -d {pods} -j MASQUERADE");
            let words: Vec<_> = rule.split(' ').collect();
            self.netns.succeed(program, &words).unwrap();
        }
    }

    /// The node endpoint's IPv6 address.
    #[must_use]
    pub fn address6(&self) -> Ipv6Addr {
        let mesh = Mesh6::new(service::prefix6().network().to_bits()).unwrap();
        Ipv6Addr::from_bits(mesh.encode(Name6::Endpoint {
            node: self.number,
            endpoint: NODE_ENDPOINT,
        }))
    }

    /// Its block of IPv4 addresses.
    #[must_use]
    pub fn block4(&self) -> Ipv4Net {
        let first: Ipv4Addr = nth(service::prefix4().network(), (self.number - 1) * 32);
        Ipv4Net::new(first, 27).unwrap()
    }

    /// Its tunnel's public key, base64.
    #[must_use]
    pub fn public_key(&self) -> String {
        let key = PrivateKey::load_or_create(&key_path(&self.path("state"))).unwrap();
        key.public().to_string()
    }

    pub(super) fn next_pod(&self) -> u32 {
        self.given.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// The counters of a pinned `REASONS`.
#[must_use]
pub fn reasons(pin: &Path) -> BTreeMap<&'static str, u64> {
    let map = Map::PerCpuArray(MapData::from_pin(pin).unwrap());
    let counters: PerCpuArray<MapData, u64> = map.try_into().unwrap();
    Reason::ALL
        .iter()
        .map(|reason| {
            let counts = counters.get(&(*reason as u32), 0).unwrap();
            (reason.name(), counts.iter().sum())
        })
        .collect()
}
