//! A lab of plain hosts, and a Kubernetes cluster that is cabled to the lab's site `cloud`.

use std::{fs, process::Command, rc::Rc};

use anyhow::Result;
use serde_json::Value;
use weft_rig::command::stdout_of;

use super::{cluster::Cluster, image::WEFT, sites::Sites, testbed::PATIENCE};
use crate::demo::mesh::Mesh;

pub(super) const KUBERNETES: &str = "paris";
const CABLE: &str = "
ip -n $ROUTER link add name k8s type veth peer name lab netns k8s-wan
ip -n k8s-wan link set lab master switch up
ip -n $ROUTER address add 198.51.100.254/24 dev k8s
ip -n $ROUTER link set k8s up
ip -n k8s-paris-router route add 100.64.0.0/16 via 198.51.100.254
";

impl Sites {
    /// Starts a lab with the default lease, whose nodes all have Weft's image.
    pub(super) fn lab(&self, topology: &Value) -> Result<Mesh> {
        let (weft, file) = (self.built.join("weft"), self.folder.join("lab.yaml"));
        fs::write(&file, topology.to_string())?;
        let options = ["-f", &file.display().to_string(), "--lease", "10"];
        let mesh = Mesh::up_by(Command::new(&weft), &options, false)?;
        let mut load = Command::new(weft);
        load.args(["image", "load", "--lab", mesh.id()]);
        stdout_of(load.arg(self.folder.join("weft.tar")))?;
        Ok(mesh)
    }

    /// Starts [`KUBERNETES`], and joins it by a string with these facts.
    pub(super) fn join_lab(&self, mesh: &Mesh, facts: &[&str]) -> Result<Rc<Cluster>> {
        self.report
            .step("a Kubernetes cluster joins the lab's mesh");
        let cluster = self.up(KUBERNETES, 0)?;
        let router = format!("weft-{}-router-cloud", mesh.id());
        stdout_of(
            Command::new("sh")
                .args(["-ec", CABLE])
                .env("ROUTER", router),
        )?;
        let invite = [&["cluster", "join-string", KUBERNETES], facts].concat();
        fs::write(
            self.folder.join("join"),
            mesh.attempt(&invite)?.succeeded()?.stdout,
        )?;
        cluster.kubectl("create namespace weft-system")?;
        cluster
            .kubectl("label namespace weft-system pod-security.kubernetes.io/enforce=privileged")?;
        cluster.helm(&format!(
            "install weft daemonset/chart -n weft-system --wait --set-file join=join --set cluster={KUBERNETES},image={},namespaces={{shop}},facts.tier=edge",
            WEFT.0
        ))?;
        mesh.nodes_ready(PATIENCE)?;
        Ok(cluster)
    }
}
