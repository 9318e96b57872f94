//! An isolated `weft lab`, which goes down on drop.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{self, Command},
    thread,
};

use serde_json::Value;
use weft_rig::command::{capture, filter, stdout_of, text};
use weft_tests::{Netns, binary, live_maps::LiveMaps};

pub(super) const LEAD: &str = "lead-a";

pub(super) struct Lab {
    id: String,
    dir: PathBuf,
}

impl Lab {
    pub(super) fn up(topology: &str) -> Self {
        let mut up = Command::new(binary("weft"));
        // No cluster is lost on a busy machine.
        up.args("lab up --isolated --lease 60s -o json -f /dev/stdin".split(' '));
        up.arg(format!("--owner={}", process::id()));
        up.args(env::var_os("WEFT_TEST_KERNEL_WIREGUARD").map(|_| "--wireguard=kernel"));
        let lab = filter(&mut up, topology.as_bytes()).unwrap();
        let lab: Value = serde_json::from_slice(&lab).unwrap();
        let [id, dir] = ["lab", "dir"].map(|it| lab[it].as_str().unwrap().to_owned());
        let dir = dir.into();
        Self { id, dir }
    }

    /// `weft lab VERB` for this lab.
    pub(super) fn command(&self, verb: &str) -> Command {
        let mut command = Command::new(binary("weft"));
        command.args(["lab", verb, "--lab", &self.id]);
        command
    }

    /// The CLI with the words of `args`, as the lab's admin.
    fn weft(&self, args: &str) -> Command {
        let mut command = self.command("exec");
        command.args([LEAD, "--", "weft"]).args(args.split(' '));
        command
    }

    /// The output of `weft ARGS`, whatever its status.
    pub(super) fn output(&self, args: &str) -> String {
        let output = capture(&mut self.weft(args)).unwrap();
        text(&output.stdout) + &text(&output.stderr)
    }

    pub(super) fn apply(&self, goal: &Value) {
        let path = self.dir.join("goal.json");
        fs::write(&path, goal.to_string()).unwrap();
        stdout_of(self.weft("apply --wait --no-trial -f").arg(path)).unwrap();
    }

    pub(super) fn get(&self, kind: &str) -> Vec<Value> {
        let list = stdout_of(&mut self.weft(&format!("get {kind} -o json"))).unwrap();
        let mut list: Value = serde_json::from_str(&list).unwrap();
        serde_json::from_value(list["items"].take()).unwrap()
    }

    pub(super) fn trace(&self, node: &str, args: &str) -> String {
        let socket = self.dir.join(format!("node/{node}/observe.sock"));
        self.output(&format!("trace --socket {} {args}", socket.display()))
    }

    pub(super) fn maps(&self, node: &str) -> LiveMaps {
        LiveMaps::below(&self.dir.join("bpf").join(node))
    }

    pub(super) fn machine(&self, name: &str) -> Netns {
        let path = Path::new("/run/netns").join(format!("weft-{}-{name}", self.id));
        Netns::alias("admit", &path).unwrap()
    }

    /// The namespace of an item of `weft get bindings`.
    pub(super) fn pod(&self, binding: &Value) -> Netns {
        let [cluster, slot] = ["cluster", "slot"].map(|it| binding[it].as_str().unwrap());
        let pod = format!("{}.{}", slot.replace(['/', '#'], "."), binding["epoch"]);
        let path = format!("agent/{cluster}/run/pods/{pod}/netns");
        Netns::alias("admit", &self.dir.join(path)).unwrap()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if thread::panicking() {
            for log in fs::read_dir(self.dir.join("log")).into_iter().flatten() {
                let path = log.unwrap().path();
                let log = fs::read_to_string(&path).unwrap_or_default();
                eprintln!("{}:\n{log}", path.display());
            }
        }
        if let Err(error) = stdout_of(&mut self.command("down")) {
            eprintln!("{error:#}");
        }
    }
}
