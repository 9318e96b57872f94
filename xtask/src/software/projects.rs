//! The Compose projects of `tests/projects/` keep their data through an edited configuration, an update and a reboot.

mod broker;
mod built;
mod caddy;
mod cluster;
mod site;

use std::{
    fs::{self, OpenOptions},
    io::Write,
    path::PathBuf,
    process::Command,
    thread,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::{command::output, outcome::Outcome};

use super::{
    START,
    app::serves,
    catalog::replace_once,
    image_lab::{self, MACHINE, OPEN_REGISTRY},
    stage::{Stage, eventually},
};
use crate::{
    build,
    demo::{
        mesh::{Mesh, find, text},
        report::seconds,
    },
    host,
    registry::{Access, Registry, images},
};

/// A machine that is no node, and reaches those of all clusters.
const OUTSIDER: &str = "agent-edge";
const MACHINES: [&str; 8] = [
    "agent-cloud",
    "agent-fog",
    "agent-edge",
    "cloud-1",
    "cloud-2",
    "fog-1",
    "fog-2",
    "edge-1",
];

trait Case: Sync {
    fn project(&self) -> &Project<'_>;
    /// The configuration file that says `first`.
    fn configuration(&self) -> &'static str;
    /// Checks that the file says `word` to the service.
    fn reads(&self, word: &str) -> Result<()>;
    /// Stores the record `number`, and checks that all before it are there.
    fn record(&self, number: u32) -> Result<()>;
    /// The claims that only this project has.
    fn particulars(&self, stage: Stage<'_>) -> Result<()>;
}

/// A copy of a project's folder, as its user has it.
struct Project<'a> {
    mesh: &'a Mesh,
    name: &'static str,
    dir: PathBuf,
}

pub(super) fn show(stage: Stage<'_>, registry: &Registry) -> Result<()> {
    let Stage { mesh, report } = stage;
    host::provide(host::Needs::PROJECTS)?;
    host::provide(host::Needs::MQTT)?;
    registry.add("mariadb", "10", &images::mariadb()?)?;
    registry.add("caddy", "2", &images::caddy()?)?;
    for (name, image) in [("php", images::php()?), ("mosquitto", images::mosquitto()?)] {
        registry.add(name, "1", &image)?;
        registry.add(name, "2", &image)?;
    }
    image_lab::serve(mesh, registry, OPEN_REGISTRY, Access::Open)?;
    let broker = broker::Broker::new(stage)?;
    let (site, cluster, built) = (
        site::Site::new(mesh)?,
        cluster::Cluster::new(mesh)?,
        built::Built::new(mesh)?,
    );
    let cases: [&dyn Case; 4] = [&site, &broker, &cluster, &built];
    let each = |step: &(dyn Fn(&dyn Case) -> Result<()> + Sync)| {
        thread::scope(|scope| {
            for case in cases {
                scope.spawn(move || stage.unless_failed(case.project().name, step(case)));
            }
        });
    };
    report.step("four projects are applied, edited and updated");
    each(&|case| change(stage, case));
    stage.unless_failed("caddy", caddy::show(stage, registry));
    report.step("all hosts reboot");
    mesh.lab("kill", &MACHINES)?;
    broker.start_hosts(&MACHINES)?;
    stage.all_up()?;
    each(&|case| {
        stage.claim(
            &format!("{}: its data outlasts a reboot", case.project().name),
            || case.record(4),
        );
        Ok(())
    });
    stage.unless_failed("pushed image", built.fails_over(stage));
    Ok(())
}

fn change(stage: Stage<'_>, case: &dyn Case) -> Result<()> {
    let (project, start) = (case.project(), Instant::now());
    let name = project.name;
    project.apply()?;
    let took = seconds(start.elapsed());
    stage
        .report
        .check(&format!("{name}: it works from its unchanged file"), || {
            case.record(1)
                .and_then(|()| case.reads("first"))
                .map(|()| format!("ready after {took}"))
        });
    case.particulars(stage)?;
    stage.claim(
        &format!("{name}: applying it again restarts nothing"),
        || {
            let before = project.epochs()?;
            project.apply()?;
            ensure!(project.epochs()? == before, "they were {before:?}");
            Ok(())
        },
    );
    stage.claim(
        &format!("{name}: an edit arrives, and the data stays"),
        || {
            project.edit(case.configuration(), "first", "second")?;
            project.apply()?;
            case.reads("second").and_then(|()| case.record(2))
        },
    );
    stage.claim(&format!("{name}: its data outlasts an update"), || {
        let before = project.epochs()?;
        project.set("RELEASE", "2")?;
        project.apply()?;
        ensure!(project.epochs()? != before, "no instance was replaced");
        case.record(3)
    });
    Ok(())
}

impl<'a> Project<'a> {
    fn new(mesh: &'a Mesh, name: &'static str) -> Result<Self> {
        let (source, dir) = (
            build::root().join("tests/projects").join(name),
            mesh.dir().join(name),
        );
        output(Command::new("cp").arg("-r").args([&source, &dir]))?;
        Ok(Self { mesh, name, dir })
    }

    /// Runs a shell script in its folder, on the user's machine.
    fn try_script(&self, script: &str) -> Result<Outcome> {
        let (dir, script) = (
            self.dir.to_string_lossy(),
            format!("cd \"$0\"; [ ! -e profile ] || . ./profile; {script}"),
        );
        let mut command = self.mesh.command(MACHINE, &["sh", "-ec", &script, &dir]);
        Outcome::of(&[&script], &mut command)
    }

    fn script(&self, script: &str) -> Result<String> {
        Ok(self
            .try_script(script)?
            .succeeded()?
            .stdout
            .trim()
            .to_owned())
    }

    fn apply(&self) -> Result<()> {
        self.script(&format!(
            "weft apply -f . --wait --timeout={}s",
            START.as_secs()
        ))
        .map(drop)
    }

    fn set(&self, variable: &str, value: &str) -> Result<()> {
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.join(".env"))?;
        Ok(writeln!(file, "{variable}={value}")?)
    }

    fn edit(&self, file: &str, old: &str, new: &str) -> Result<()> {
        let path = self.dir.join(file);
        Ok(fs::write(
            &path,
            replace_once(&fs::read_to_string(&path)?, old, new)?,
        )?)
    }

    fn service(&self, service: &str) -> String {
        format!("default/{}/{service}", self.name)
    }

    fn serving(&self) -> Result<Vec<Value>> {
        let mut bindings = self.mesh.get("bindings")?;
        bindings.retain(|it| serves(it) && text(it, "slot").starts_with(&self.service("")));
        Ok(bindings)
    }

    fn epochs(&self) -> Result<Vec<String>> {
        Ok(self
            .serving()?
            .iter()
            .map(|it| format!("{}@{}", it["slot"], it["epoch"]))
            .collect())
    }

    fn node(&self, service: &str) -> Result<String> {
        Ok(text(
            find(
                &self.serving()?,
                "slot",
                &format!("{}#0", self.service(service)),
            )?,
            "node",
        )
        .to_owned())
    }

    /// Runs a shell script in a service's instance until it succeeds.
    fn shell(&self, service: &str, script: &str) -> Result<()> {
        let exec = ["exec", &self.service(service), "--", "sh", "-ec", script];
        eventually(script, || self.mesh.attempt(&exec)?.succeeded().map(drop)).map(drop)
    }
}

fn address_of(mesh: &Mesh, node: &str) -> Result<String> {
    let nodes = mesh.get("nodes")?;
    let address = find(&nodes, "name", node)?["underlay"][0].as_str();
    Ok(address.context("the node has no address")?.to_owned())
}
