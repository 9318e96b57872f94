//! Mosquitto, and a bridge that reads a serial device which one host has.

use std::{
    fs::{self, File},
    io::Write,
    path::PathBuf,
    process::Command,
};

use anyhow::{Result, ensure};
use nix::{
    pty::{OpenptyResult, openpty},
    unistd::ttyname,
};
use weft_rig::command::output;

use super::{Case, Project};
use crate::software::stage::Stage;

/// The host with the stick.
const HOST: &str = "fog-2";

pub(super) struct Broker<'a> {
    project: Project<'a>,
    stick: OpenptyResult,
    /// The folder that has the stick on [`HOST`], and is empty on the others.
    dir: PathBuf,
}

impl<'a> Broker<'a> {
    pub(super) fn new(stage: Stage<'a>) -> Result<Self> {
        let mesh = stage.mesh;
        let (project, dir) = (
            Project::new(mesh, "broker")?,
            PathBuf::from(format!("/dev/weft-lab-{}", mesh.id())),
        );
        fs::create_dir(&dir)?;
        project.set("STICK", &format!("{}/stick", dir.display()))?;
        project.script(
            r#"mkdir data
            printf 'user root\nlistener 1883 127.0.0.1\nallow_anonymous true\npersistence true\npersistence_location data/\n' >first.conf
            timeout 60 mosquitto -c first.conf &
            timeout 60 sh -c 'until mosquitto_pub -q 1 -r -t line0 -m line0; do sleep 0.1; done'
            kill $!; wait"#,
        )?;
        let broker = Self {
            project,
            stick: openpty(None, None)?,
            dir,
        };
        mesh.lab("kill", &[HOST])?;
        broker.start_hosts(&[HOST])?;
        stage.all_up()?;
        stage.claim("broker: a device needs an admin's word", || {
            broker
                .project
                .try_script("weft apply -f .")?
                .exited(1)?
                .says("weft privileges allow default")
        });
        stage.claim("broker: an admin gives it", || {
            mesh.attempt(&["privileges", "allow", "default"])?
                .succeeded()
        });
        Ok(broker)
    }

    /// The lab's machines share their files, so [`HOST`] starts in a mount namespace that has the stick.
    pub(super) fn start_hosts(&self, machines: &[&str]) -> Result<()> {
        let mesh = self.project.mesh;
        let others: Vec<_> = machines.iter().copied().filter(|it| *it != HOST).collect();
        if !others.is_empty() {
            mesh.lab("start", &others)?;
        }
        let script = r#"mount -t tmpfs stick "$0"; ln -s "$1" "$0/stick"; exec "$2" lab start --lab "$3" "$4""#;
        let mut start = Command::new("unshare");
        start
            .args(["--mount", "--propagation=slave", "sh", "-ec", script])
            .args([&self.dir, &ttyname(&self.stick.slave)?]);
        output(start.arg(mesh.program()).args([mesh.id(), HOST])).map(drop)
    }
}

impl Drop for Broker<'_> {
    fn drop(&mut self) {
        // An empty folder does no harm.
        let _ = fs::remove_dir(&self.dir);
    }
}

impl Case for Broker<'_> {
    fn project(&self) -> &Project<'_> {
        &self.project
    }

    fn configuration(&self) -> &'static str {
        "config/mosquitto.conf"
    }

    fn reads(&self, word: &str) -> Result<()> {
        self.project.shell(
            "broker",
            &format!("grep {word} /mosquitto/config/mosquitto.conf"),
        )
    }

    fn record(&self, number: u32) -> Result<()> {
        writeln!(File::from(self.stick.master.try_clone()?), "line{number}")?;
        let has = |it| {
            format!(
                "mosquitto_sub -C 1 -W 2 -t line{it}; grep -q line{it} /mosquitto/data/mosquitto.db; "
            )
        };
        self.project
            .shell("broker", &(0..=number).map(has).collect::<String>())
    }

    fn particulars(&self, stage: Stage<'_>) -> Result<()> {
        stage.claim("broker: the bridge runs on the host with the stick", || {
            let node = self.project.node("bridge")?;
            ensure!(node == HOST, "it runs on {node}");
            Ok(())
        });
        Ok(())
    }
}
