//! The local driver on real processes and namespaces, with a plugin that keeps the CNI protocol and gives the
//! pod its address.
#![forbid(unsafe_code)]
#![expect(clippy::unwrap_used, reason = "a test stops where it cannot go on")]

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, Instant},
};

use control_api::call::{ExecQuery, Frame, LogsQuery};
use control_model::{
    assignment::{HostLine, Run},
    goal::{Port, Requests, Writers},
    name::InstanceId,
};
use nix::{sys::wait::waitpid, unistd::Pid};
use tokio::{runtime::Runtime, sync::mpsc};
use weft_agent_driver::{CallChannels, CallFuture, Driver, State, Status};
use weft_agent_host::{
    AgentPaths, LocalDriver, LocalError,
    config::{LocalConfig, LocalNode},
};
use weft_testkit::wait::{ensure, retry};

use weft_testkit::cgroups;

mod checks;
mod containers;
mod egress;
mod exec;
mod guards;
mod health;
mod image;
mod jobs;
mod lives;
mod options;
mod port_forward;
mod promises;
mod pulls;
mod sandbox;
mod volumes;

const GRACE: Duration = Duration::from_secs(20);
/// Takes connections on TCP port 8080 and closes them.
const SERVER: &str = "exec perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(Listen => 5, LocalPort => 8080, \
                      ReuseAddr => 1) or die $!; while ($c = $s->accept) { close $c }'";
/// Gives the pod an address on its loopback; writes down each call and the namespace that it is made in.
const PLUGIN: &str = r#"#!/bin/sh
dir=$(dirname "$0")
config=$(cat)
echo "$CNI_COMMAND $CNI_CONTAINERID $CNI_IFNAME $(stat -L -c %i /proc/self/ns/net) $CNI_ARGS $config" >>"$dir/calls"
if [ -e "$dir/fail-$CNI_COMMAND" ]; then
    echo '{"cniVersion":"1.1.0","code":11,"msg":"no NetManager"}'
    exit 1
fi
if [ "$CNI_COMMAND" = ADD ]; then
    nsenter --net="$CNI_NETNS" ip addr add 10.16.0.34/32 dev lo || exit 2
    echo '{"cniVersion":"1.1.0","ips":[{"address":"10.16.0.34/32"}]}'
fi
"#;

/// A run directory, a plugin and a node; everything is gone on drop.
struct Site {
    dir: tempfile::TempDir,
    node: String,
}

impl Site {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let node = format!("weft-driver-{}-{number}", std::process::id());
        ok("ip", &["netns", "add", &node]);
        let dir = tempfile::tempdir().unwrap();
        let plugin = dir.path().join("weft-cni");
        fs::write(&plugin, PLUGIN).unwrap();
        fs::set_permissions(&plugin, fs::Permissions::from_mode(0o755)).unwrap();
        Self { dir, node }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn node_netns(&self) -> PathBuf {
        Path::new("/run/netns").join(&self.node)
    }

    fn config(&self) -> LocalConfig {
        LocalConfig {
            run_dir: self.path("run"),
            data_dir: None,
            cni_plugin: self.path("weft-cni"),
            runtime: None,
            images: image::settings(),
            cdi_dirs: Some(vec![self.path("cdi")]),
            egress: Default::default(),
            nodes: vec![LocalNode {
                name: "edge-1".into(),
                netns: Some(self.node_netns()),
                cni_socket: self.path("cni.sock"),
                cpu: None,
                memory: None,
                gpus: 0,
                labels: Default::default(),
            }],
        }
    }

    fn open(&self) -> LocalDriver {
        LocalDriver::open(&self.config(), self.own()).unwrap()
    }

    fn own(&self) -> AgentPaths {
        own(&self.path("state"))
    }

    fn log_file(&self, id: &InstanceId) -> PathBuf {
        self.path("run/pods/.logs")
            .join(self.pod(id).file_name().unwrap())
            .join("log")
    }

    fn pod(&self, id: &InstanceId) -> PathBuf {
        let name = id.service.replace('/', ".");
        self.path("run/pods")
            .join(format!("{name}.{}.{}", id.instance, id.epoch))
    }

    fn log(&self, id: &InstanceId) -> String {
        fs::read_to_string(self.log_file(id)).unwrap_or_default()
    }

    /// The process that an instance's state names. A process may print before the driver has recorded it.
    fn pid(&self, id: &InstanceId) -> i64 {
        let mut pid = None;
        wait_for("the record of its process", || {
            let state = fs::read(self.pod(id).join("state.json")).unwrap();
            let state: serde_json::Value = serde_json::from_slice(&state).unwrap();
            pid = state["process"]["pid"].as_i64();
            pid.is_some()
        });
        pid.unwrap()
    }

    fn calls(&self) -> String {
        fs::read_to_string(self.path("calls")).unwrap_or_default()
    }

    fn verbs(&self) -> Vec<String> {
        let calls = self.calls();
        calls
            .lines()
            .map(|line| line.split(' ').next().unwrap().to_owned())
            .collect()
    }

    /// The control groups that the driver made for an instance (lines `N:CONTROLLERS:PATH`).
    fn cgroups(&self, id: &InstanceId) -> Vec<PathBuf> {
        let groups = fs::read_to_string(format!("/proc/{}/cgroup", self.pid(id))).unwrap();
        groups
            .lines()
            .filter(|line| line.ends_with(self.pod(id).file_name().unwrap().to_str().unwrap()))
            .map(|line| {
                let (controller, path) = line.split_once(':').unwrap().1.split_once(':').unwrap();
                Path::new("/sys/fs/cgroup")
                    .join(controller)
                    .join(path.trim_start_matches('/'))
            })
            .collect()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // Whatever a failed test left: end it and let go of its namespaces.
        for entry in fs::read_dir(self.path("run/pods"))
            .into_iter()
            .flatten()
            .flatten()
        {
            let netns = entry.path().join("netns");
            for pid in in_netns(&netns) {
                let _ = Command::new("kill").args(["-9", &pid]).status();
            }
            let _ = Command::new("umount").arg("-l").arg(netns).output();
        }
        cgroups::clear(&self.path("run"));
        let _ = Command::new("ip")
            .args(["netns", "del", &self.node])
            .output();
    }
}

/// The `weft` that was built beside this test.
fn own(state: &Path) -> AgentPaths {
    let test = std::env::current_exe().unwrap();
    let weft = test.ancestors().nth(2).unwrap().join("weft");
    assert!(weft.exists(), "{}: cargo build --bins", weft.display());
    AgentPaths {
        weft,
        state: Some(state.to_owned()),
    }
}

fn ok(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output().unwrap();
    assert!(output.status.success(), "{program} {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The processes whose network namespace is that file.
fn in_netns(path: &Path) -> Vec<String> {
    let Ok(ours) = fs::metadata(path) else {
        return Vec::new();
    };
    let entries = fs::read_dir("/proc").unwrap().flatten();
    entries
        .filter(|entry| {
            fs::metadata(entry.path().join("ns/net"))
                .is_ok_and(|netns| (netns.dev(), netns.ino()) == (ours.dev(), ours.ino()))
        })
        .map(|entry| entry.file_name().into_string().unwrap())
        .collect()
}

fn id(epoch: u64) -> InstanceId {
    InstanceId {
        service: "shop/bookinfo/reviews".into(),
        instance: 0,
        epoch,
    }
}

fn shell(script: &str) -> Run {
    Run {
        command: ["sh", "-c", script].map(str::to_owned).to_vec(),
        env: BTreeMap::from([("WEFT_EPOCH".to_owned(), "1".to_owned())]),
        hosts: vec![HostLine {
            address: "10.24.0.7".parse().unwrap(),
            names: vec!["balanced.ratings".into(), "ratings".into()],
        }],
        requests: Requests {
            cpu: "100m".parse().unwrap(),
            memory: "64Mi".parse().unwrap(),
            ..Requests::default()
        },
        ports: vec![Port {
            name: "http".parse().unwrap(),
            protocol: control_model::goal::Protocol::Tcp,
            port: 80,
            target_port: 8080,
            follow: false,
        }],
        ..Run::default()
    }
}

fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    retry(Duration::from_secs(60), Duration::from_millis(5), || {
        ensure(condition(), format!("{what} did not happen"))
    });
}

fn status(driver: &LocalDriver, id: &InstanceId) -> Status {
    driver.statuses().borrow()[id].clone()
}

/// Runs an instance and waits until it serves.
#[track_caller]
fn bring_up(driver: &LocalDriver, id: &InstanceId, run: &Run) -> Status {
    driver.run(id, "edge-1", run);
    wait_for_state(driver, id, State::Serving)
}

#[track_caller]
fn stop_and_wait(driver: &LocalDriver, id: &InstanceId) {
    driver.stop(id, GRACE);
    wait_for_state(driver, id, State::Gone);
}

#[track_caller]
fn wait_for_state(driver: &LocalDriver, id: &InstanceId, state: State) -> Status {
    wait_for_status(driver, id, |status| status.state == state)
}

/// Returns the first status that meets the condition.
#[track_caller]
fn wait_for_status(
    driver: &LocalDriver,
    id: &InstanceId,
    condition: impl Fn(&Status) -> bool,
) -> Status {
    retry(Duration::from_secs(60), Duration::from_millis(5), || {
        let status = status(driver, id);
        ensure(condition(&status), format!("it stays {status:?}")).map(|()| status)
    })
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_runs_in_its_own_namespace_with_its_own_hosts_file_and_serves() {
    let site = Site::new();
    let driver = site.open();
    let hosts_before = fs::read("/etc/hosts").unwrap();
    driver.run(
        &id(1),
        "edge-1",
        &shell(&format!(
            "cat /etc/hosts; env; ls -L -i /proc/self/ns/net; cat $WEFT_IDENTITY_FILE; echo; \
             ls -l $(dirname $WEFT_IDENTITY_FILE); touch $WEFT_IDENTITY_FILE; {SERVER}"
        )),
    );
    assert_eq!(status(&driver, &id(1)).state, State::Starting, "at once");
    let serving = wait_for_state(&driver, &id(1), State::Serving);
    assert_eq!((serving.life, &*serving.reason), (1, ""));

    let log = site.log(&id(1));
    for line in [
        "10.24.0.7 balanced.ratings ratings",
        "10.16.0.34 reviews-0",
        "127.0.0.1 localhost",
        "WEFT_EPOCH=1",
        "WEFT_NODE=edge-1",
        r#"{"service":"shop/bookinfo/reviews","instance":0,"epoch":1}"#,
    ] {
        assert!(log.lines().any(|have| have == line), "{line:?} in {log}");
    }
    assert!(
        !log.contains("CARGO_"),
        "the agent's environment stays its own: {log}"
    );
    for part in ["total 4\n-r--r--r--", "Read-only file system"] {
        assert!(log.contains(part), "{part:?} in {log}");
    }
    assert_eq!(fs::read("/etc/hosts").unwrap(), hosts_before);
    let inode = fs::metadata(site.pod(&id(1)).join("netns")).unwrap().ino();
    assert!(log.contains(&format!("{inode} /proc/self/ns/net")), "{log}");
    assert_ne!(inode, fs::metadata("/proc/self/ns/net").unwrap().ino());

    let calls = site.calls();
    let node = fs::metadata(site.node_netns()).unwrap().ino();
    let call = format!(
        "ADD shop.bookinfo.reviews.0.1 net1 {node} IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;"
    );
    assert!(calls.starts_with(&call), "{calls}");
    for word in [
        "WEFT_SERVICE=shop/bookinfo/reviews",
        "WEFT_INSTANCE_NUMBER=0",
        "WEFT_EPOCH=1",
        &format!("\"socket\":\"{}\"", site.path("cni.sock").display()),
    ] {
        assert!(calls.contains(word), "{word} in {calls}");
    }
    let cgroups = site.cgroups(&id(1));
    for cgroup in &cgroups {
        assert!(cgroup.is_dir(), "{cgroup:?}");
        let prefix = cgroups::prefix(&site.path("run"));
        assert!(cgroup.to_str().unwrap().contains(&prefix), "{cgroup:?}");
    }

    let netns = site.pod(&id(1)).join("netns");
    assert_eq!(in_netns(&netns).len(), 1);
    driver.stop(&id(1), GRACE);
    assert_eq!(status(&driver, &id(1)).state, State::Stopping, "at once");
    wait_for_state(&driver, &id(1), State::Gone);
    assert!(!site.pod(&id(1)).exists());
    for cgroup in &cgroups {
        assert!(!cgroup.exists(), "{cgroup:?}");
    }
    assert_eq!(site.verbs(), ["ADD", "DEL"]);
    driver.forget(&id(1));
    assert!(driver.statuses().borrow().is_empty());
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_running_instance_finds_the_newest_addresses_and_its_next_process_has_the_newest_environment() {
    let site = Site::new();
    let mut driver = site.open();
    let script = format!("echo store is at $STORE; {SERVER}");
    let run_with = |names: &[&str], store: &str| {
        let mut run = shell(&script);
        let line = |name: &&str| HostLine {
            address: store.parse().unwrap(),
            names: vec![(*name).to_owned()],
        };
        run.hosts = names.iter().map(line).collect();
        run.env.insert("STORE".to_owned(), store.to_owned());
        run
    };
    bring_up(&driver, &id(1), &run_with(&["store"], "10.24.0.7"));
    let pid = site.pid(&id(1));
    let hosts = || fs::read_to_string(format!("/proc/{pid}/root/etc/hosts")).unwrap();
    assert!(hosts().ends_with("10.24.0.7 store\n"), "{}", hosts());

    for (names, store) in [
        (&["store", "balanced.store"][..], "10.24.0.8"),
        (&["s"][..], "10.24.0.9"),
    ] {
        driver.run(&id(1), "edge-1", &run_with(names, store));
        let lines: String = names
            .iter()
            .map(|name| format!("{store} {name}\n"))
            .collect();
        wait_for("the new hosts file", || hosts().ends_with(&lines));
        assert!(hosts().starts_with("127.0.0.1 localhost\n") && !hosts().contains("10.24.0.7"));
        // The next agent also finds the newest state.
        drop(driver);
        driver = site.open();
    }
    assert_eq!((site.pid(&id(1)), status(&driver, &id(1)).life), (pid, 1));
    assert_eq!(site.verbs(), ["ADD"]);

    ok("kill", &["-KILL", &pid.to_string()]);
    wait_for("its next life", || status(&driver, &id(1)).life == 2);
    wait_for_state(&driver, &id(1), State::Serving);
    let log = site.log(&id(1));
    let printed: Vec<_> = log
        .lines()
        .filter(|line| line.starts_with("store is"))
        .collect();
    assert_eq!(printed, ["store is at 10.24.0.7", "store is at 10.24.0.9"]);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_process_that_is_killed_is_started_again_with_the_same_attachment() {
    let site = Site::new();
    let driver = site.open();
    bring_up(&driver, &id(1), &shell(SERVER));
    ok("kill", &["-9", &site.pid(&id(1)).to_string()]);
    let restarting = wait_for_state(&driver, &id(1), State::Restarting);
    assert_eq!(restarting.reason, "its process was ended by SIGKILL");
    assert_eq!(wait_for_state(&driver, &id(1), State::Serving).life, 2);
    assert_eq!(site.verbs(), ["ADD"]);
    stop_and_wait(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_stop_ends_the_stubborn_and_those_that_left_the_group() {
    let site = Site::new();
    let driver = site.open();
    let mut run = shell(
        "trap '' TERM; setsid sleep 1000 & setsid sh -c \"trap '' TERM; sleep 1000\" & wait; wait",
    );
    run.ports.clear();
    driver.run(&id(1), "edge-1", &run);
    let netns = site.pod(&id(1)).join("netns");
    wait_for("all processes", || in_netns(&netns).len() == 4);
    let pids = in_netns(&netns);
    let start = Instant::now();
    driver.stop(&id(1), GRACE);
    driver.stop(&id(1), Duration::from_millis(200));
    wait_for_state(&driver, &id(1), State::Gone);
    assert!(start.elapsed() < GRACE / 2, "the shorter grace counts");
    for pid in pids {
        assert!(!Path::new("/proc").join(pid).join("ns/net").exists());
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_new_driver_adopts_what_runs_without_a_gap() {
    let site = Site::new();
    let first = site.open();
    bring_up(&first, &id(1), &shell(SERVER));
    let pid = site.pid(&id(1));
    assert!(matches!(
        LocalDriver::open(&site.config(), site.own()),
        Err(LocalError::Busy { .. })
    ));
    drop(first);

    let second = site.open();
    let adopted = status(&second, &id(1));
    assert_eq!(
        (adopted.state, adopted.life, &*adopted.node),
        (State::Serving, 1, "edge-1")
    );
    second.run(&id(1), "edge-1", &shell(SERVER));
    assert_eq!(site.pid(&id(1)), pid, "nothing happens to it");
    ok("kill", &["-9", &pid.to_string()]);
    wait_for("a second life", || {
        let status = status(&second, &id(1));
        (status.state, status.life) == (State::Serving, 2)
    });
    drop(second);

    let third = site.open();
    stop_and_wait(&third, &id(1));
    assert!(!site.pod(&id(1)).exists());
    assert_eq!(site.verbs(), ["ADD", "DEL"]);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_that_died_unobserved_is_cleaned_up_and_may_start_afresh() {
    let site = Site::new();
    let first = site.open();
    bring_up(&first, &id(1), &shell(SERVER));
    let pid = site.pid(&id(1));
    drop(first);
    ok("kill", &["-9", &pid.to_string()]);
    // Its namespaces are gone before it is: a driver that finds it so takes it over, and runs it again.
    waitpid(Pid::from_raw(pid.try_into().unwrap()), None).unwrap();
    // A folder without readable state is removed too.
    let broken = site.path("run/pods/shop.bookinfo.ratings.0.1");
    fs::create_dir_all(&broken).unwrap();
    fs::write(broken.join("state.json"), "{").unwrap();

    let second = site.open();
    assert!(!broken.exists());
    wait_for_state(&second, &id(1), State::Gone);
    assert!(!site.pod(&id(1)).exists());
    second.run(&id(1), "edge-1", &shell(SERVER));
    assert_eq!(wait_for_state(&second, &id(1), State::Serving).life, 2);
    stop_and_wait(&second, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_that_cannot_run_here_is_refused_and_leaves_nothing() {
    let site = Site::new();
    let driver = site.open();
    let missing = Run {
        command: vec!["/no/such/program".into()],
        ..shell("")
    };
    let unnamed = InstanceId {
        service: "reviews".into(),
        ..id(5)
    };
    for (id, node, run, words) in [
        (
            id(2),
            "edge-1",
            &missing,
            ["/no/such/program", "No such file"],
        ),
        (id(3), "edge-9", &shell("true"), ["edge-9", "edge-1"]),
        (
            unnamed,
            "edge-1",
            &shell("true"),
            ["\"reviews\"", "namespace/application/service"],
        ),
    ] {
        driver.run(&id, node, run);
        let refused = wait_for_state(&driver, &id, State::Refused);
        for word in words {
            assert!(
                refused.reason.contains(word),
                "{word} in {:?}",
                refused.reason
            );
        }
        assert!(!site.pod(&id).exists());
        driver.stop(&id, GRACE);
        assert_eq!(status(&driver, &id).state, State::Gone);
    }
    assert_eq!(
        site.verbs(),
        ["ADD", "DEL"],
        "only what got so far was attached"
    );
    let never = id(9);
    driver.stop(&never, GRACE);
    assert_eq!(
        status(&driver, &never).state,
        State::Gone,
        "also when it never knew it"
    );
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_waits_for_its_nodes_netmanager_and_says_so() {
    let site = Site::new();
    let driver = site.open();
    fs::write(site.path("fail-ADD"), "").unwrap();
    driver.run(&id(1), "edge-1", &shell(SERVER));
    wait_for("a reason", || {
        status(&driver, &id(1)).reason == "no NetManager (CNI code 11)"
    });
    assert_eq!(status(&driver, &id(1)).state, State::Starting);
    wait_for("a second attempt", || site.verbs().len() >= 4);
    assert_eq!(site.verbs()[..4], ["ADD", "DEL", "ADD", "DEL"]);
    fs::remove_file(site.path("fail-ADD")).unwrap();
    wait_for_state(&driver, &id(1), State::Serving);

    // The plugin is broken when it is to be detached: its namespace goes all the same.
    fs::write(site.path("fail-DEL"), "").unwrap();
    stop_and_wait(&driver, &id(1));
    assert!(!site.pod(&id(1)).exists());
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_without_ports_serves_by_running() {
    let site = Site::new();
    let driver = site.open();
    let mut idle = shell("sleep 1000");
    idle.ports.clear();
    bring_up(&driver, &id(1), &idle);
    stop_and_wait(&driver, &id(1));
}

#[test]
fn a_plugin_that_is_not_there_is_refused_by_its_path() {
    let dir = tempfile::tempdir().unwrap();
    let own = AgentPaths {
        weft: "/bin/true".into(),
        state: None,
    };
    let config = LocalConfig {
        run_dir: dir.path().join("run"),
        data_dir: None,
        cni_plugin: dir.path().join("weft-cni"),
        runtime: None,
        images: image::settings(),
        cdi_dirs: None,
        egress: Default::default(),
        nodes: Vec::new(),
    };
    let error = LocalDriver::open(&config, own.clone()).unwrap_err();
    let text = error.to_string();
    assert!(text.contains("driver.local.cni_plugin"), "{text}");
    assert!(text.contains(config.cni_plugin.to_str().unwrap()), "{text}");
    fs::write(&config.cni_plugin, "not executable").unwrap();
    assert!(matches!(
        LocalDriver::open(&config, own.clone()),
        Err(LocalError::Plugin { .. })
    ));
}

/// Runs a call with `input`; returns its frames by kind, and its outcome.
fn call(
    input: &[Frame],
    begin: impl FnOnce(CallChannels) -> CallFuture,
) -> (Vec<Frame>, Result<i32, String>) {
    let runtime = Runtime::new().unwrap();
    let (to_it, from) = mpsc::channel(16);
    let (to, mut heard) = mpsc::channel(16);
    for frame in input {
        to_it.try_send(frame.clone()).unwrap();
    }
    let _guard = runtime.enter();
    let done = runtime.spawn(begin(CallChannels { from, to }));
    runtime.block_on(async {
        let mut frames: Vec<Frame> = Vec::new();
        while let Some(frame) = heard.recv().await {
            match (frames.last_mut(), frame) {
                (Some(Frame::Output(text)), Frame::Output(more)) => {
                    *text = [&text[..], &more].concat().into();
                }
                (_, frame) => frames.push(frame),
            }
        }
        (frames, done.await.unwrap())
    })
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instances_output_is_shown_and_commands_run_inside_it() {
    let site = Site::new();
    let driver = site.open();
    let inside = driver.inside().unwrap();
    let run = shell(&format!("echo one; echo two >&2; cat; {SERVER}"));
    bring_up(&driver, &id(1), &run);
    wait_for("its output", || site.log(&id(1)) == "one\ntwo\n");
    let logs = |tail| LogsQuery {
        tail,
        ..LogsQuery::default()
    };
    let output = |text: &'static str| Frame::Output(text.into());
    for (tail, text) in [(None, "one\ntwo\n"), (Some(1), "two\n")] {
        let (frames, ended) = call(&[], |ends| inside.logs(&id(1), logs(tail), ends));
        assert_eq!(frames, [Frame::Taken, output(text)]);
        assert_eq!(ended, Ok(0));
    }

    let exec = |script: &str| ExecQuery {
        command: ["sh", "-c", script].map(str::to_owned).to_vec(),
        ..ExecQuery::default()
    };
    let input = [Frame::Input("mine".into()), Frame::InputEnds];
    let script = "cat; stat -L -c %i /proc/self/ns/net; echo $WEFT_NODE; cat /etc/hosts; exit 7";
    let (frames, ended) = call(&input, |ends| inside.exec(&id(1), exec(script), ends));
    assert_eq!(ended, Ok(7));
    let Some(Frame::Output(text)) = frames.get(1) else {
        panic!("{frames:?}");
    };
    let text = String::from_utf8_lossy(text);
    let netns = fs::metadata(site.pod(&id(1)).join("netns")).unwrap().ino();
    assert!(
        text.starts_with(&format!("mine{netns}\nedge-1\n")),
        "{text}"
    );
    assert!(text.contains("balanced.ratings"), "{text}");
    let (frames, ended) = call(&[], |ends| {
        inside.exec(&id(1), exec("echo no >&2; kill -9 $$"), ends)
    });
    assert_eq!(frames, [Frame::Taken, Frame::Errors("no\n".into())]);
    assert_eq!(ended, Ok(137));
    let missing = ExecQuery {
        command: vec!["/no/such".to_owned()],
        ..ExecQuery::default()
    };
    let (_, refused) = call(&[], |ends| inside.exec(&id(1), missing, ends));
    assert!(refused.unwrap_err().contains("/no/such"));

    // Its background processes end with the instance, and its files remain for the next command.
    let (_, left) = call(&[], |ends| {
        inside.exec(&id(1), exec("sleep 1000 >/dev/null 2>&1 &"), ends)
    });
    assert_eq!(left, Ok(0));
    stop_and_wait(&driver, &id(1));
    let (_, refused) = call(&[], |ends| inside.exec(&id(1), exec("true"), ends));
    assert!(refused.unwrap_err().contains("ended"));
    let previous = LogsQuery {
        previous: true,
        ..LogsQuery::default()
    };
    let (frames, _) = call(&[], |ends| inside.logs(&id(2), previous, ends));
    assert_eq!(frames, [Frame::Taken, output("one\ntwo\n")]);
}
