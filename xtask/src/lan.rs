//! A machine without Weft on the LAN of a lab's site, and `cargo xtask bench external`, which calls one.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::Command,
};

use anyhow::Result;
use weft_rig::command::{Process, stdout_of};

use crate::demo::mesh::Mesh;

pub(crate) mod bench;

/// The machine's address, which is the same in every site.
pub(crate) const ADDRESS: &str = "192.168.250.20";
const SETUP: &str = r#"
ip netns add "$OWN"
ip -n "$OWN" link set lo up
ip -n "$OWN" link add eth0 type veth peer name device netns "$LAB-router-$SITE"
ip -n "$LAB-router-$SITE" link set device master lan up
ip -n "$OWN" address add "$ADDRESS/24" dev eth0
ip -n "$OWN" link set eth0 up
for node in $(seq "$NODES"); do ip -n "$LAB-$SITE-$node" address add "192.168.250.$node/24" dev eth0; done
"#;

/// It goes with its servers and its folder when it is dropped.
#[derive(Debug)]
pub(crate) struct Device {
    netns: String,
    /// The working directory of its programs, which any user may write.
    pub(crate) dir: PathBuf,
    servers: Vec<Process>,
    resolvers: Vec<PathBuf>,
}

impl Device {
    pub(crate) fn new(mesh: &Mesh, site: &str, nodes: u32) -> Result<Self> {
        let netns = format!("device-{}-{site}", mesh.id());
        let device = Self {
            dir: std::env::temp_dir().join(&netns),
            netns,
            servers: Vec::new(),
            resolvers: Vec::new(),
        };
        fs::create_dir(&device.dir)?;
        fs::set_permissions(&device.dir, fs::Permissions::from_mode(0o1777))?;
        let (lab, nodes) = (format!("weft-{}", mesh.id()), nodes.to_string());
        let variables = [
            ("OWN", &*device.netns),
            ("LAB", &lab),
            ("SITE", site),
            ("NODES", &nodes),
            ("ADDRESS", ADDRESS),
        ];
        stdout_of(Command::new("sh").args(["-ec", SETUP]).envs(variables))?;
        Ok(device)
    }

    /// Makes it the name server of one of the lab's machines (ip-netns(8)).
    pub(crate) fn resolve_for(&mut self, mesh: &Mesh, machine: &str) -> Result<()> {
        let folder = PathBuf::from(format!("/etc/netns/weft-{}-{machine}", mesh.id()));
        fs::create_dir_all(&folder)?;
        self.resolvers.push(folder.clone());
        Ok(fs::write(
            folder.join("resolv.conf"),
            format!("nameserver {ADDRESS}\n"),
        )?)
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.netns, "sh", "-ec", script])
            .current_dir(&self.dir);
        command
    }

    pub(crate) fn run(&self, script: &str) -> Result<String> {
        stdout_of(&mut self.shell(script))
    }

    pub(crate) fn start(&mut self, line: &str) -> Result<()> {
        let log = File::create(self.dir.join(format!("{}.log", self.servers.len())))?;
        let mut command = self.shell(&format!("exec {line}"));
        self.servers.push(Process::spawn(
            command.stdout(log.try_clone()?).stderr(log),
        )?);
        Ok(())
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        self.servers.clear();
        let _ = stdout_of(Command::new("ip").args(["netns", "delete", &self.netns]));
        for folder in self.resolvers.iter().chain([&self.dir]) {
            let _ = fs::remove_dir_all(folder);
        }
    }
}
