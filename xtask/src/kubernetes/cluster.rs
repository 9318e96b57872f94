//! A real Kubernetes cluster on this machine: each node has namespaces of its own (`tests/kubernetes`).

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};
use weft_rig::{
    command::{filter, stdout_of, text},
    wait::poll,
};

use crate::build;

/// Polling interval.
const LOOK: Duration = Duration::from_millis(500);

/// The nodes of a cluster, unless it has only one.
pub(super) const NODES: [&str; 2] = ["n1", "n2"];

/// By default a bridge.
#[derive(Clone, Debug, Default)]
pub(super) struct PodNetwork {
    /// A name in `tests/kubernetes/networks`.
    pub(super) script: &'static str,
    pub(super) programs: PathBuf,
}

/// A cluster that is up; it goes down with this value.
#[derive(Debug)]
pub(super) struct Cluster {
    name: String,
    programs: PathBuf,
    keeps: bool,
    network: PodNetwork,
    nodes: &'static [&'static str],
    /// Millicores of each node that pods do not get.
    reserved_mcpu: usize,
}

/// The scripts' runtime directory.
pub(super) fn run_dir(name: &str) -> PathBuf {
    std::env::temp_dir().join("k8s").join(name)
}

/// The folder with the chart under test, in which Helm and the manual's commands run.
pub(super) fn work_dir() -> PathBuf {
    build::target().join("kubernetes")
}

impl Cluster {
    pub(super) fn up(name: &str, programs: &Path, network: PodNetwork) -> Result<Self> {
        let mut cluster = Self::found(name, programs);
        cluster.network = network;
        cluster.start()
    }

    pub(super) fn of_one_node(name: &str, programs: &Path, reserved_mcpu: usize) -> Result<Self> {
        let mut cluster = Self::found(name, programs);
        (cluster.nodes, cluster.reserved_mcpu) = (&NODES[..1], reserved_mcpu);
        cluster.start()
    }

    fn start(self) -> Result<Self> {
        if run_dir(&self.name).exists() {
            self.script("down.sh", &[])?;
        }
        self.script("up.sh", &[&self.nodes.len().to_string()])?;
        Ok(self)
    }

    /// Makes volumes for the leads, since the cluster has no provisioner. All nodes see these folders, like network storage.
    pub(super) fn provide_lead_volumes(&self) -> Result<()> {
        let volume = |number| {
            let path = run_dir(&self.name).join(format!("volumes/lead-{number}"));
            json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": format!("lead-{number}") }, "spec": {
                "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteOnce"],
                "hostPath": { "path": path, "type": "DirectoryOrCreate" },
            }})
        };
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": ([0, 1, 2].map(volume)) });
        self.apply(&list.to_string()).map(drop)
    }

    /// Attaches to a cluster that was left up.
    pub(super) fn found(name: &str, programs: &Path) -> Self {
        Self {
            name: name.to_owned(),
            programs: programs.to_owned(),
            keeps: false,
            network: PodNetwork::default(),
            nodes: &NODES,
            reserved_mcpu: 0,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Leaves it up.
    pub(super) fn keep(mut self) {
        self.keeps = true;
    }

    pub(super) fn kubeconfig(&self) -> PathBuf {
        run_dir(&self.name).join("kubeconfig")
    }

    /// Cables its NAT router to those of the other clusters.
    pub(super) fn connect(&self) -> Result<()> {
        self.script("connect.sh", &[])
    }

    /// The address that `connect.sh` gives the router.
    pub(super) fn public_address(&self) -> Result<String> {
        let number = fs::read_to_string(run_dir(&self.name).join("number"))?;
        Ok(format!("198.51.100.{}", number.trim()))
    }

    /// Forwards a public port of the router, `tcp` or `udp`, to a node's port. Open connections keep their node.
    pub(super) fn forward(
        &self,
        protocol: &str,
        port: u16,
        (node, node_port): (&str, u16),
    ) -> Result<()> {
        let (port, node_port) = (port.to_string(), node_port.to_string());
        self.script("forward.sh", &[protocol, &port, node, &node_port])
    }

    /// Ends a node and starts it again with only its disk; does not wait for its kubelet.
    pub(super) fn reboot(&self, node: &str) -> Result<()> {
        self.script("reboot.sh", &[node])
    }

    pub(super) fn power_off(&self, node: &str) -> Result<()> {
        self.script("reboot.sh", &[node, "off"])
    }

    /// Starts a new machine in the place of one that is off.
    pub(super) fn provision(&self, node: &str) -> Result<()> {
        self.script("reboot.sh", &[node, "new"])
    }

    /// Sets the router's public link `up` or `down`.
    pub(super) fn set_uplink(&self, state: &str) -> Result<()> {
        let mut command = Command::new("ip");
        let router = format!("k8s-{}-router", self.name);
        command.args(["-n", &router, "link", "set", "dev", "wan", state]);
        stdout_of(&mut command).map(drop)
    }

    fn script(&self, script: &str, args: &[&str]) -> Result<()> {
        let path = build::root().join("tests/kubernetes").join(script);
        let mut command = Command::new(path);
        command
            .arg(&self.name)
            .args(args)
            .env("K8S_BIN", &self.programs)
            .env("K8S_RESERVED_CPU", format!("{}m", self.reserved_mcpu))
            .env("K8S_NETWORK", self.network.script)
            .env("K8S_NETWORK_BIN", &self.network.programs);
        stdout_of(&mut command)
            .map(drop)
            .with_context(|| format!("{script} {}", self.name))
    }

    fn program(&self, program: &str, line: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command
            .args(line.split_whitespace())
            .env("KUBECONFIG", self.kubeconfig());
        command
    }

    /// Runs kubectl with the words of `line`.
    pub(super) fn kubectl(&self, line: &str) -> Result<String> {
        self.kubectl_with(line, "")
    }

    /// Runs kubectl with the words of `line`, and `input` as its standard input.
    pub(super) fn kubectl_with(&self, line: &str, input: &str) -> Result<String> {
        filter(&mut self.program("kubectl", line), input.as_bytes())
            .map(|it| text(&it))
            .with_context(|| format!("{}: kubectl {line}", self.name))
    }

    pub(super) fn apply(&self, manifest: &str) -> Result<String> {
        self.kubectl_with("apply -f -", manifest)
    }

    /// The JSON of `kubectl get`, in namespace shop unless `what` names another.
    pub(super) fn get(&self, what: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.kubectl(&format!("-n shop get -o json {what}"))?,
        )?)
    }

    /// The items of a list that [`Self::get`] returns.
    pub(super) fn list(&self, what: &str) -> Result<Vec<Value>> {
        Ok(self.get(what)?["items"]
            .as_array()
            .cloned()
            .unwrap_or_default())
    }

    /// Runs a shell script in a pod, in namespace shop unless `pod` names another.
    pub(super) fn exec(&self, pod: &str, script: &str) -> Result<String> {
        let mut command = self.program("kubectl", &format!("-n shop exec {pod} -- sh -c"));
        command.arg(script);
        stdout_of(&mut command).with_context(|| format!("{script} in {pod}"))
    }

    pub(super) fn helm(&self, line: &str) -> Result<String> {
        let mut command = self.program("helm", line);
        command.current_dir(work_dir());
        stdout_of(&mut command).with_context(|| format!("helm {line}"))
    }

    /// Runs `weft` beside a lead, with `input` on its standard input.
    pub(super) fn weft(&self, line: &str, input: &str) -> Result<String> {
        let attach = if input.is_empty() { "" } else { "-i" };
        self.kubectl_with(
            &format!("-n weft-system exec {attach} weft-lead-0 -- weft {line}"),
            input,
        )
    }

    /// Imports every image archive of a folder on every node.
    pub(super) fn import(&self, folder: &Path) -> Result<()> {
        let script = format!(
            "for image in '{}'/*.tar; do ctr -n k8s.io images import \"$image\"; done",
            folder.display()
        );
        self.nodes
            .iter()
            .try_for_each(|node| self.on(node, &script).map(drop))
    }

    /// Runs a bash script on a machine, in its own namespaces: `cp`, or one of [`NODES`].
    pub(super) fn on(&self, machine: &str, script: &str) -> Result<String> {
        let mut command = Command::new(build::root().join("tests/kubernetes/on.sh"));
        command
            .args([&self.name, machine, "bash", "-ec", script])
            .env("K8S_BIN", &self.programs);
        stdout_of(&mut command).with_context(|| format!("{script} on {machine}"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.keeps || !run_dir(&self.name).exists() {
            return;
        }
        if let Err(error) = self.script("down.sh", &[]) {
            eprintln!("{error:#}");
        }
    }
}

/// Polls until a condition holds and returns the time taken. A timeout reports the last error.
pub(super) fn wait<T>(within: Duration, look: impl FnMut() -> Result<T>) -> Result<(T, Duration)> {
    poll(within, LOOK, look)
        .map_err(|error| anyhow!("not within {} s: {error:#}", within.as_secs()))
}
