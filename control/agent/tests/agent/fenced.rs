//! The real `weft agent` with the local driver: single-writer instances stop at lease expiry, even without an agent.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::atomic::{AtomicU8, Ordering},
    time::{Duration, Instant},
};

use control_model::{
    assignment::Want,
    goal::{Bytes, Writers},
    report::{Phase, Report},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use weft_testkit::{authority::Authority, wait::wait_until};

use crate::{
    fake::{AgentStream, DEADLINE, FakeLead, FakeNode},
    id, orders, phase, ready_node, run, tables,
};

/// Long enough to start an agent in, also on a busy machine.
const LEASE: Duration = Duration::from_secs(10);
/// It forks, leaves its group, and does not care for SIGTERM.
const STUBBORN: &str = "trap '' TERM; setsid sleep 1000 & while :; do sleep 1000; done";
const PLUGIN: &str = r#"#!/bin/sh
cat >/dev/null
[ "$CNI_COMMAND" != ADD ] || echo '{"cniVersion":"1.1.0","ips":[{"address":"10.16.0.34/32"}]}'
"#;

/// A machine with an agent on it, and a lead; all of it is gone on drop.
struct Machine {
    dir: tempfile::TempDir,
    authority: Authority,
    lead: FakeLead,
    address: SocketAddr,
    agent: Child,
}

impl Machine {
    async fn new() -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        // An address of its own, so that the port is free, and the same for the next agent.
        let [.., high, low] = std::process::id().to_be_bytes();
        let last = NEXT.fetch_add(1, Ordering::Relaxed);
        let address = SocketAddr::from(([127, high, low, last], 7_100));
        let dir = tempfile::tempdir().unwrap();
        let plugin = dir.path().join("weft-cni");
        fs::write(&plugin, PLUGIN).unwrap();
        fs::set_permissions(&plugin, fs::Permissions::from_mode(0o755)).unwrap();
        // The node is this machine, whose firewall and forwarding egress would change.
        let config = format!(
            "cluster: edge\n\
             facts: {{ tier: edge, region: AT, cpu_price_ueur_h: 1, cpu_power_mw: 1, carbon_g_kwh: 1 }}\n\
             driver:\n  \
               local:\n    \
                 run_dir: {run}\n    \
                 cni_plugin: {plugin}\n    \
                 egress: none\n    \
                 nodes: [{{ name: n1, cni_socket: /nowhere, cpu: 2, memory: 1Gi }}]\n",
            run = dir.path().join("run").display(),
            plugin = plugin.display(),
        );
        fs::write(dir.path().join("agent.yaml"), config).unwrap();
        fs::create_dir(dir.path().join("state")).unwrap();
        let authority = Authority::new();
        authority.forge("agent/edge", "agent", |_| {});
        let lead = FakeLead::start(&authority.issue("lead/a")).await;
        let agent = start(dir.path(), &authority, lead.address, address);
        Self {
            dir,
            authority,
            lead,
            address,
            agent,
        }
    }

    /// Kills the agent, if it still runs, and starts the next.
    fn restart(&mut self) {
        self.agent.kill().unwrap();
        self.agent.wait().unwrap();
        self.agent = start(
            self.dir.path(),
            &self.authority,
            self.lead.address,
            self.address,
        );
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.agent.id().try_into().unwrap()), signal).unwrap();
    }

    /// Takes the agent's next stream; it runs instance 1, which has one writer, and instance 2, which has not.
    async fn follow(&mut self) -> (AgentStream, FakeNode) {
        self.run(&["sh", "-c", STUBBORN]).await
    }

    async fn run(&mut self, command: &[&str]) -> (AgentStream, FakeNode) {
        let stream = self.lead.stream().await;
        stream.welcome(7, LEASE).await;
        stream.say(tables(10)).await;
        let node = ready_node(&self.authority, self.address, "n1", 10).await;
        let order = |epoch, writers| {
            let Want::Run(mut run) = run(writers) else {
                unreachable!("an order to run");
            };
            run.command = command.iter().map(|&word| word.to_owned()).collect();
            run.requests.memory = Bytes::new(64 << 20);
            (id(epoch), Want::Run(run))
        };
        let list = [order(1, Writers::One), order(2, Writers::Many)];
        stream.say(orders(11, list)).await;
        (stream, node)
    }

    fn pod(&self, epoch: u64) -> PathBuf {
        let pods = self.dir.path().join("run/pods");
        pods.join(format!("shop.app.web.0.{epoch}"))
    }

    /// The processes of an instance.
    fn processes(&self, epoch: u64) -> Vec<i32> {
        in_netns(&self.pod(epoch).join("netns"))
    }

    fn log(&self, epoch: u64) -> String {
        fs::read_to_string(
            self.dir
                .path()
                .join(format!("run/pods/.logs/shop.app.web.0.{epoch}/log")),
        )
        .unwrap_or_default()
    }

    /// The ledger of the agent's verdicts.
    fn ledger(&self) -> String {
        fs::read_to_string(self.dir.path().join("state/ledger.json")).unwrap_or_default()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.agent.kill().and_then(|()| self.agent.wait());
        for epoch in [1, 2] {
            for pid in self.processes(epoch) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
            let netns = self.pod(epoch).join("netns");
            let _ = Command::new("umount").arg("-l").arg(netns).output();
        }
        crate::cgroups::clear(&self.dir.path().join("run"));
    }
}

fn start(dir: &Path, authority: &Authority, lead: SocketAddr, address: SocketAddr) -> Child {
    let test = std::env::current_exe().unwrap();
    let weft = test.ancestors().nth(2).unwrap().join("weft");
    let command = Command::new(&weft)
        .arg("agent")
        .args([
            "--lead",
            &lead.to_string(),
            "--listen",
            &address.to_string(),
        ])
        .arg("--config")
        .arg(dir.join("agent.yaml"))
        .arg("--credentials")
        .arg(authority.dir().join("agent"))
        .arg("--state")
        .arg(dir.join("state"))
        .spawn();
    command.unwrap_or_else(|error| panic!("{}: {error}: cargo build --bins", weft.display()))
}

fn in_netns(path: &Path) -> Vec<i32> {
    let key = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
    let Ok(ours) = fs::metadata(path).map(key) else {
        return Vec::new();
    };
    let entries = fs::read_dir("/proc").unwrap().flatten();
    entries
        .filter(|entry| fs::metadata(entry.path().join("ns/net")).is_ok_and(|of| key(of) == ours))
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

async fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    wait_until(what, DEADLINE, async || condition()).await;
}

/// Acknowledges renewals until `condition` holds.
async fn renew_until(stream: &mut AgentStream, what: &str, condition: impl Fn() -> bool) {
    let waiting = wait_for(what, condition);
    tokio::select! {
        () = waiting => {}
        _ = stream.report("nothing", |_| false) => {}
    }
}

/// The agent is hit by `signal` and not heard for a lease; `back` brings it back.
async fn goes_away(signal: Signal, back: impl FnOnce(&mut Machine)) {
    let mut machine = Machine::new().await;
    let (mut stream, node) = machine.follow().await;
    renew_until(&mut stream, "two instances that forked", || {
        // With the fence of the first.
        machine.processes(1).len() == 4 && machine.processes(2).len() == 3
    })
    .await;
    let others = machine.processes(2);
    machine.signal(signal);
    drop((stream, node));
    wait_for("the end of what has one writer", || {
        machine.processes(1).is_empty()
    })
    .await;
    assert_eq!(machine.processes(2), others, "what may have many goes on");

    back(&mut machine);
    wait_for("a verdict", || machine.ledger().contains("fenced")).await;
    let (mut stream, _node) = machine.follow().await;
    let is_stopped = |report: &Report| phase(report, 1) == Some(Phase::Stopped);
    let report = stream.report("a fenced instance", is_stopped).await;
    let reason = &report.instances[0].reason;
    assert!(reason.contains("the lease ended"), "{reason}");
    assert_eq!(machine.processes(2), others);
    assert!(machine.processes(1).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
async fn a_single_writer_ends_with_the_lease_when_its_agent_was_killed() {
    goes_away(Signal::SIGKILL, Machine::restart).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
async fn a_single_writer_ends_with_the_lease_when_its_agent_is_stopped() {
    goes_away(Signal::SIGSTOP, |machine| machine.signal(Signal::SIGCONT)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
async fn a_server_behind_a_shell_has_the_grace_when_the_lease_ends() {
    let server = "trap \"sleep 2; echo clean; exit\" TERM; echo up; while :; do sleep 0.05; done";
    let mut machine = Machine::new().await;
    let script = format!("sh -c '{server}'; true");
    let (mut stream, node) = machine.run(&["sh", "-c", &script]).await;
    renew_until(&mut stream, "its start", || machine.log(1).contains("up")).await;
    machine.signal(Signal::SIGKILL);
    drop((stream, node));
    wait_for("its end", || machine.processes(1).is_empty()).await;
    let log = machine.log(1);
    assert!(log.ends_with("clean\n"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
async fn nothing_ends_when_the_next_agent_is_there_within_the_lease() {
    let mut machine = Machine::new().await;
    let (mut stream, node) = machine.follow().await;
    renew_until(&mut stream, "two instances that forked", || {
        machine.processes(1).len() == 4 && machine.processes(2).len() == 3
    })
    .await;
    let before = [1, 2].map(|epoch| machine.processes(epoch));
    machine.restart();
    drop((stream, node));
    let (mut stream, _node) = machine.follow().await;
    let lease_of_the_first = Instant::now() + LEASE;
    renew_until(&mut stream, "time", || Instant::now() > lease_of_the_first).await;
    assert_eq!([1, 2].map(|epoch| machine.processes(epoch)), before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
async fn nothing_of_an_instance_outlives_its_fence() {
    let mut machine = Machine::new().await;
    let (mut stream, _node) = machine.follow().await;
    renew_until(&mut stream, "an instance that forked", || {
        machine.processes(1).len() == 4
    })
    .await;
    let first = machine.processes(1);
    let state = fs::read(machine.pod(1).join("state.json")).unwrap();
    let state: serde_json::Value = serde_json::from_slice(&state).unwrap();
    let fence = i32::try_from(state["process"]["pid"].as_i64().unwrap()).unwrap();
    machine.signal(Signal::SIGSTOP);
    kill(Pid::from_raw(fence), Signal::SIGKILL).unwrap();
    wait_for("the end of all", || machine.processes(1).is_empty()).await;
    machine.signal(Signal::SIGCONT);
    renew_until(&mut stream, "another life", || {
        machine.processes(1).len() == 4
    })
    .await;
    assert!(machine.processes(1).iter().all(|pid| !first.contains(pid)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
async fn a_command_that_is_not_there_is_refused_with_and_without_a_fence() {
    let mut machine = Machine::new().await;
    let (mut stream, _node) = machine.run(&["/no/such/program"]).await;
    let refused = |report: &Report| [1, 2].map(|id| phase(report, id)) == [Some(Phase::Refused); 2];
    let report = stream.report("two refusals", refused).await;
    for instance in report.instances {
        let reason = instance.reason;
        assert!(reason.contains("\"/no/such/program\""), "{reason}");
    }
}
