//! Two clusters with all images, each behind its own NAT, and the claims that are made about them.

use std::{
    cell::RefCell,
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_rig::command::stdout_of;

use super::{
    cluster::{Cluster, NODES, PodNetwork, wait, work_dir},
    image::{self, WEFT},
    programs::{is_possible, programs},
};
use crate::{
    build,
    checkout::Checkout,
    demo::report::{Report, seconds},
    host,
    manual::Manual,
    mixed,
};

pub(super) const CLUSTERS: [&str; 2] = ["berlin", "paris"];
/// The sample application, which is also the tests' client.
pub(super) const BOOKINFO: &str = "localhost/bookinfo:1";
/// An image with the programs of the chart's image, for an upgrade.
pub(super) const NEXT_IMAGE: &str = "localhost/weft:2";
/// The only open port of either router, which leads to the chart's `leads.nodePort` in berlin.
pub(super) const LEADS_PORT: u16 = 443;
pub(super) const NODE_PORT: u16 = 30700;
/// The longest wait for anything, on a machine that is busy.
pub(super) const PATIENCE: Duration = Duration::from_secs(150);

pub(super) struct Testbed {
    /// The leads' cluster.
    pub(super) berlin: Cluster,
    pub(super) paris: Cluster,
    pub(super) report: Report,
    pub(super) manual: RefCell<Manual>,
    programs: PathBuf,
    /// The working directory of the manual's commands.
    pub(super) folder: PathBuf,
    /// The folder of Weft's programs.
    pub(super) built: PathBuf,
}

impl Testbed {
    /// Starts the clusters, with images of the programs in `built`.
    pub(super) fn up(built: &Path, report: Report) -> Result<Self> {
        Self::with_networks(built, report, Default::default())
    }

    pub(super) fn with_networks(
        built: &Path,
        report: Report,
        networks: [PodNetwork; 2],
    ) -> Result<Self> {
        report.step("two clusters of two nodes");
        let (programs, folder) = prepare(built)?;
        let [berlin, paris] = thread::scope(|scope| {
            let (programs, folder) = (&programs, &folder);
            let starts = [0, 1].map(|it| (CLUSTERS[it], networks[it].clone()));
            let starts = starts
                .map(|(name, network)| scope.spawn(move || start(name, programs, folder, network)));
            starts.map(|it| it.join().expect("the thread returns its errors"))
        });
        let testbed = Self {
            berlin: berlin?,
            paris: paris?,
            report,
            manual: RefCell::new(Manual::read("docs/kubernetes.md")?),
            programs,
            folder,
            built: built.to_owned(),
        };
        testbed
            .clusters()
            .into_iter()
            .try_for_each(Cluster::connect)?;
        testbed.forward_leads_to("n1")?;
        testbed.berlin.provide_lead_volumes()?;
        Ok(testbed)
    }

    /// Puts a commit's chart and programs in the place of this source's. The checkout holds the chart.
    pub(super) fn use_commit(&self, commit: &str) -> Result<Checkout> {
        let images = self.folder.join("base-images");
        fs::create_dir_all(&images)?;
        image::write_built(WEFT, &mixed::older(commit)?, &images.join("weft.tar"))?;
        for cluster in self.clusters() {
            cluster.import(&images)?;
        }
        let checkout = Checkout::make(self.folder.join("base"), commit)?;
        let chart = self.folder.join("daemonset");
        fs::remove_file(&chart)?;
        symlink(checkout.path().join("daemonset"), chart)?;
        Ok(checkout)
    }

    /// Sends new connections to the leads' public port through a node of berlin, as a load balancer would.
    pub(super) fn forward_leads_to(&self, node: &str) -> Result<()> {
        self.berlin.forward("tcp", LEADS_PORT, (node, NODE_PORT))
    }

    pub(super) fn clusters(&self) -> [&Cluster; 2] {
        [&self.berlin, &self.paris]
    }

    pub(super) fn kubeconfig(&self) -> String {
        self.clusters()
            .map(|it| it.kubeconfig().display().to_string())
            .join(":")
    }

    /// Leaves the clusters up; returns the line that lets a shell use them.
    pub(super) fn keep(self) -> String {
        let line = format!(
            "export KUBECONFIG={} PATH={}:$PATH",
            self.kubeconfig(),
            self.programs.display()
        );
        self.berlin.keep();
        self.paris.keep();
        line
    }

    /// Runs a script as a reader of the manual would.
    pub(super) fn shell(&self, script: &str) -> Result<String> {
        let leads = format!("{}:{LEADS_PORT}", self.berlin.public_address()?);
        let mut command = shell(script, &self.programs, &self.built)?;
        command
            .env("KUBECONFIG", self.kubeconfig())
            .env("LEADS", leads);
        stdout_of(&mut command)
    }

    /// Runs the manual's next block under a heading.
    pub(super) fn follow(&self, heading: &str) -> Result<String> {
        let script = self.manual.borrow_mut().take(heading)?;
        script
            .lines()
            .for_each(|line| self.report.say(&format!("$ {line}")));
        self.shell(&script)
    }

    /// The items of `weft get`.
    pub(super) fn listed(&self, kind: &str) -> Result<Vec<Value>> {
        let list: Value =
            serde_json::from_str(&self.berlin.weft(&format!("get {kind} -o json"), "")?)?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    /// Claims something that must hold now; the stories go on either way.
    pub(super) fn check<T: ToString>(&self, claim: &str, look: impl FnOnce() -> Result<T>) {
        let seen = look().map_err(|error| format!("{error:#}"));
        let is_first_failure = seen.is_err() && self.report.failed().is_empty();
        self.report.claim(claim, seen);
        if is_first_failure {
            self.look_back();
        }
    }

    /// Claims something that must come to hold; the stories end where it does not.
    pub(super) fn soon(&self, claim: &str, look: impl FnMut() -> Result<()>) -> Result<()> {
        let waited = wait(PATIENCE, look);
        let has_held = waited.is_ok();
        self.check(claim, || waited.map(|((), took)| seconds(took)));
        ensure!(has_held, "the rest builds on this: {claim}");
        Ok(())
    }

    /// Prints the state of both clusters and the tail of Weft's logs.
    fn look_back(&self) {
        let nodes = self.berlin.weft("get nodes", "");
        eprintln!("{}", nodes.unwrap_or_else(|error| format!("{error:#}")));
        for cluster in self.clusters() {
            for node in NODES {
                let log = cluster.on(node, "tail -n 25 /var/lib/weft/node/paths.log");
                eprintln!(
                    "{}/{node}: paths.log\n{}",
                    cluster.name(),
                    log.unwrap_or_else(|error| format!("{error:#}"))
                );
            }
            for line in [
                "get pods,meshapplications -A -o wide",
                "get events -A --field-selector type=Warning --sort-by=.lastTimestamp",
                "-n weft-system logs -l app.kubernetes.io/name --prefix --tail=25 --ignore-errors",
            ] {
                let text = cluster.kubectl(&format!("{line} --request-timeout=10s"));
                eprintln!(
                    "{}: kubectl {line}\n{}",
                    cluster.name(),
                    text.unwrap_or_else(|error| format!("{error:#}"))
                );
            }
        }
    }
}

fn start(name: &str, programs: &Path, images: &Path, network: PodNetwork) -> Result<Cluster> {
    let cluster = Cluster::up(name, programs, network)?;
    cluster.import(images)?;
    let tag = format!("ctr -n k8s.io images tag {} {NEXT_IMAGE}", WEFT.0);
    for node in NODES {
        cluster.on(node, &tag)?;
    }
    Ok(cluster)
}

/// Checks the machine, and fills the working directory with the chart and all images. Returns the folder of Kubernetes' programs, and that directory.
pub(super) fn prepare(built: &Path) -> Result<(PathBuf, PathBuf)> {
    host::check(host::Needs::KUBERNETES)?;
    host::check(host::Needs::NETFILTER)?;
    host::check(host::Needs::REGISTRY)?;
    is_possible()?;
    let (programs, folder) = (programs()?, work_dir());
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    fs::create_dir_all(&folder)?;
    for name in ["daemonset", "examples"] {
        symlink(build::root().join(name), folder.join(name))?;
    }
    image::write_built(WEFT, built, &folder.join("weft.tar"))?;
    image::write_built(
        (BOOKINFO, &["bookinfo"]),
        built,
        &folder.join("bookinfo.tar"),
    )?;
    // Debian's nginx under the name that the examples use: nothing is pulled.
    image::write_built(
        ("docker.io/library/nginx:1.22", &["nginx"]),
        Path::new("/usr/sbin"),
        &folder.join("nginx.tar"),
    )?;
    image::write_busybox(
        "docker.io/library/busybox:1.37",
        &Value::Null,
        &folder.join("busybox.tar"),
    )?;
    Ok((programs, folder))
}

/// A script in the working directory, with the programs in its `PATH`.
pub(super) fn shell(script: &str, programs: &Path, built: &Path) -> Result<Command> {
    let path = format!(
        "{}:{}:{}",
        programs.display(),
        built.display(),
        env::var("PATH")?
    );
    let mut command = Command::new("bash");
    command
        .args(["-euc", script])
        .current_dir(work_dir())
        .env("PATH", path)
        .env("WEFT_CONFIG", work_dir().join("config.yaml"))
        .envs([("IMAGE", WEFT.0), ("NEXT_IMAGE", NEXT_IMAGE)]);
    Ok(command)
}
