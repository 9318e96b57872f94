//! One node: a namespace with the daemon, its state, its pins and its tunnel. Every test and benchmark starts its
//! NetManagers by it.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{IpAddr, Ipv6Addr, TcpStream},
    os::unix::net::UnixStream,
    path::PathBuf,
    process::{Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use ebpf_common::{
    addr::{Mesh6, NODE_ENDPOINT, Name6},
    layout::{Flow, FlowKey},
    reason::Reason,
};
use netmanager_api::{
    cni::{Refused, Reply, Request},
    table::{Peer, Table},
};
use nix::{
    mount::{MntFlags, umount2},
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;
use weft_atomic_file::{AtomicFile, Fsync};
use weft_netmanager::{
    datapath::{FlowSource, FlowTable},
    key::PrivateKey,
    tunnel::{key_path, pid_path, socket_path},
    wireguard::generation::Generations,
};
use weft_rig::command::{Process, stdout_of};
use wireguard_control::{Backend, Device};

use super::{TUNNEL_PORT, service};
use crate::{Netns, binary, live_maps::LiveMaps, wait_for};

/// Limits each wait and request. A daemon that starts loads programs; a debug build on a busy machine takes a second.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Small maps are quick to create.
const SMALL_MAPS: [[&str; 2]; 4] = [
    ["--flows", "4096"],
    ["--backends", "256"],
    ["--slots", "65536"],
    ["--vips", "2048"],
];

#[derive(Debug)]
pub struct Node {
    process: Option<Process>,
    directory: TempDir,
    pub netns: Netns,
    pub number: u32,
    /// The number of its primary pod CIDR.
    pub(super) pods: u32,
    /// Further arguments of `weft-netmanager run`, from its next start on. Without `--agent`, it follows a file.
    pub args: Vec<String>,
    /// Another version's daemon, from its next start on.
    pub program: Option<PathBuf>,
    /// The folder of a release build, which runs with the product's own sizes of maps.
    pub release: Option<PathBuf>,
    given: AtomicU32,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        // Userspace tunnels and the path manager outlive their daemon, on purpose.
        self.kill_processes();
        // These fail only where the daemon never made them.
        let _ = fs::remove_file(socket_path(&self.tunnel_device()));
        let _ = umount2(&self.path("bpf"), MntFlags::MNT_DETACH);
    }
}

impl Node {
    /// A node in `netns` whose daemon has not started yet.
    #[must_use]
    pub fn prepare(netns: Netns, number: u32, args: &[impl ToString]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("state")).unwrap();
        Self {
            process: None,
            directory,
            netns,
            number,
            pods: number,
            args: args.iter().map(ToString::to_string).collect(),
            program: None,
            release: None,
            given: AtomicU32::new(0),
        }
    }

    /// A file of the node's own: `state`, `bpf`, `cni.sock`, `table.json`, `log`.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The daemons' output so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    pub(super) fn binary(&self, name: &str) -> PathBuf {
        let release = self.release.as_ref().map(|folder| folder.join(name));
        release.unwrap_or_else(|| binary(name))
    }

    /// The name of its tunnel device, which no other node on this machine has.
    #[must_use]
    pub fn tunnel_device(&self) -> String {
        let digits = self.netns.name().rsplit('-').take(2);
        let parts: Vec<_> = digits.collect();
        format!("wm{}-{}", parts[1], parts[0])
    }

    /// The daemon's command line, with these names for its state directory and its socket.
    #[must_use]
    pub fn command(&self, state: &str, socket: &str) -> Command {
        let own = || self.binary("weft-netmanager");
        let mut command = Command::new(self.program.clone().unwrap_or_else(own));
        command.args(["run", "--node", &format!("n{}", self.number)]);
        command.args(["--tunnel-device", &self.tunnel_device()]);
        command.args(["--tunnel-port", &TUNNEL_PORT.to_string()]);
        for (option, name) in [("--state", state), ("--socket", socket), ("--bpffs", "bpf")] {
            command.arg(option).arg(self.path(name));
        }
        let is_given = |option: &str| self.args.iter().any(|arg| arg == option);
        if !is_given("--agent") {
            command.arg("--table").arg(self.path("table.json"));
        }
        let small = SMALL_MAPS
            .iter()
            .filter(|[it, _]| self.release.is_none() && !is_given(it));
        command.args(small.flatten()).args(&self.args);
        command
    }

    /// `weft-netmanager guard`, `downgrade` or `remove` for this node.
    #[must_use]
    pub fn subcommand(&self, verb: &str) -> Command {
        let mut command = Command::new(self.binary("weft-netmanager"));
        command.args([verb, "--state"]).arg(self.path("state"));
        if verb != "guard" {
            command.arg("--bpffs").arg(self.path("bpf"));
        }
        if verb == "remove" {
            command.args(["--tunnel-device", &self.tunnel_device()]);
        }
        command
    }

    /// Runs a [`Node::subcommand`], which must succeed.
    pub fn succeed(&self, verb: &str) {
        self.netns
            .run(|| stdout_of(&mut self.subcommand(verb)))
            .unwrap();
    }

    /// Starts the daemon.
    pub fn run(&mut self) {
        let mut command = self.command("state", "cni.sock");
        let mut options = fs::OpenOptions::new();
        let log = options.create(true).append(true).open(self.path("log"));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        self.process = Some(self.netns.spawn(command.stderr(log.unwrap())).unwrap());
    }

    /// Starts the daemon and waits until it is ready.
    pub fn run_ready(&mut self) {
        self.run();
        self.wait_ready();
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    /// Ends the daemon as `kill -9` does.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Waits until somebody answers at the socket, whatever the answer.
    #[track_caller]
    pub fn wait_open(&self) {
        wait_for("the socket is open", TIMEOUT, || {
            self.try_ask(&Request::Status).ok()
        });
    }

    /// Waits until the daemon says that it is ready.
    #[track_caller]
    pub fn wait_ready(&self) {
        wait_for("the daemon is ready", TIMEOUT, || {
            (self.try_ask(&Request::Status).ok()? == Reply::Done).then_some(())
        });
    }

    /// Puts a table where the daemon looks for it.
    pub fn write_table(&self, table: &Table) {
        let file = AtomicFile::new(self.path("table.json"), Fsync::Nothing);
        file.write(&serde_json::to_vec(table).unwrap()).unwrap();
    }

    /// The table in one of its files.
    #[must_use]
    pub fn read_table(&self, name: &str) -> Option<Table> {
        serde_json::from_slice(&fs::read(self.path(name)).ok()?).ok()
    }

    /// Writes the table and waits until the daemon has applied it.
    #[track_caller]
    pub fn follow(&self, table: &Table) {
        self.write_table(table);
        self.wait_applied(table.revision.index);
    }

    /// Waits until the daemon has taken the table of this log index and applied it.
    ///
    /// # Panics
    /// When it does not, or the kernel does not match it.
    #[track_caller]
    pub fn wait_applied(&self, index: u64) {
        let revision = format!("index: {index} ");
        wait_for("the table is taken", TIMEOUT, || {
            let log = self.log();
            log.lines()
                .any(|line| {
                    (line.contains("accepted a new table") || line.contains("took a table"))
                        && line.contains(&revision)
                })
                .then_some(())
        });
        // The table is applied before the next request is answered.
        assert_eq!(self.ask(&Request::Status), Reply::Done, "{}", self.log());
    }

    /// Waits until the table of this index is on disk.
    pub fn wait_saved(&self, index: u64) {
        wait_for("the table is on disk", TIMEOUT, || {
            (self.read_table("state/table.json")?.revision.index == index).then_some(())
        });
    }

    /// Sends a request to the daemon's CNI socket.
    fn try_ask(&self, request: &Request) -> io::Result<Reply> {
        let mut stream = UnixStream::connect(self.path("cni.sock"))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        stream.write_all(&line)?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer)?;
        Ok(serde_json::from_str(&answer)?)
    }

    pub fn ask(&self, request: &Request) -> Reply {
        self.try_ask(request)
            .unwrap_or_else(|error| panic!("{error}\n{}", self.log()))
    }

    pub fn refusal(&self, request: &Request) -> Refused {
        match self.ask(request) {
            Reply::Refused(refused) => refused,
            reply => panic!("{reply:?} is no refusal"),
        }
    }

    /// The samples that the daemon exports at `address`, by series.
    #[must_use]
    pub fn scrape(&self, address: &str) -> Option<BTreeMap<String, f64>> {
        let mut stream = self.netns.run(|| TcpStream::connect(address)).ok()?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        weft_testkit::metrics::samples(&response)
    }

    /// The process of its userspace tunnel; `None` with the kernel's.
    #[must_use]
    pub fn tunnel_pid(&self) -> Option<u32> {
        let path = pid_path(&self.path("state"), &self.tunnel_device());
        fs::read_to_string(path).ok()?.trim().parse().ok()
    }

    /// Ends the tunnel: the userspace one as `kill -9` does, and the kernel's by deleting its device.
    pub fn kill_tunnel(&self) {
        let device = self.tunnel_device();
        match self.tunnel_pid() {
            Some(pid) => kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).unwrap(),
            None => drop(self.netns.ip(&format!("link delete {device}")).unwrap()),
        }
    }

    /// Ends every process in the node's namespace as `kill -9` does.
    fn kill_processes(&self) {
        let listed = stdout_of(Command::new("ip").args(["netns", "pids", self.netns.name()]));
        for number in listed.unwrap_or_default().lines().flat_map(str::parse) {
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

    /// Packets that were dropped or answered, by reason; also while no daemon runs.
    #[must_use]
    pub fn reasons(&self) -> BTreeMap<&'static str, u64> {
        let maps = self.maps();
        let counted = |reason: &Reason| (reason.name(), maps.count(*reason));
        Reason::ALL.iter().map(counted).collect()
    }

    #[must_use]
    pub fn maps(&self) -> LiveMaps {
        LiveMaps::below(&self.path("bpf"))
    }

    /// The entries of connections, wherever they are.
    #[must_use]
    pub fn established(&self) -> Vec<(FlowKey, Flow)> {
        let mut table = FlowTable::connections(&self.maps().folder).unwrap();
        let mut all = Vec::new();
        loop {
            let page = table.next_page().unwrap();
            all.extend(page.flows);
            if page.is_last {
                return all;
            }
        }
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

    #[must_use]
    pub fn generations(&self) -> Generations {
        let text = fs::read(self.path("state/tunnel.json")).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Tells whether the newest tunnel is the second of the two that alternate.
    fn is_on_second(&self) -> bool {
        let now = self.generations();
        (now.current + u32::from(now.is_moving)) % 2 == 1
    }

    /// The newest tunnel, the userspace one or the kernel's.
    #[must_use]
    pub fn tunnel(&self) -> Option<Device> {
        let suffix = if self.is_on_second() { "b" } else { "" };
        let name = (self.tunnel_device() + suffix).parse().unwrap();
        let get = |backend| self.netns.run(|| Device::get(&name, backend)).ok();
        get(Backend::Userspace).or_else(|| get(Backend::Kernel))
    }

    /// The newest tunnel's public key, base64.
    #[must_use]
    pub fn public_key(&self) -> String {
        let folder = ["state", "state/second"][usize::from(self.is_on_second())];
        let key = PrivateKey::load_or_create(&key_path(&self.path(folder)));
        key.unwrap().public().to_string()
    }

    /// This node's newest tunnel, as the leads would hand it to others.
    #[must_use]
    pub fn peer(&self, cluster: &str, address: IpAddr) -> Peer {
        Peer {
            number: self.number,
            name: format!("{cluster}/n{}", self.number),
            public_key: self.public_key(),
            endpoint: Some((address, TUNNEL_PORT + u16::from(self.is_on_second())).into()),
            blocks4: vec![service::block4(self.number)],
            carbon_g_kwh: None,
        }
    }

    pub(super) fn next_pod(&self) -> u32 {
        self.given.fetch_add(1, Ordering::Relaxed) + 1
    }
}
