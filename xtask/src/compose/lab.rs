//! A lab of one node, and the commands that stand for those of Compose.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::command::capture;

use super::{
    case::{Action, Project},
    play::{Platform, logged},
    puppets::Puppets,
};
use crate::demo::mesh::{Mesh, at_home, text};

/// The exit code of a change that is accepted and does not complete, as with a job that fails.
const INCOMPLETE: i32 = 3;
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
const REPEAT_TIMEOUT: Duration = Duration::from_secs(120);

/// Goes down when it is dropped.
#[derive(Debug)]
pub(super) struct Lab {
    mesh: Mesh,
    home: PathBuf,
    puppets: Arc<Puppets>,
    /// `NAMESPACE/APPLICATION`, by the project's name.
    applications: Mutex<BTreeMap<String, String>>,
    /// The number of changes so far.
    commands: AtomicUsize,
}

impl Lab {
    pub(super) fn up(binaries: &Path, home: &Path, puppets: Arc<Puppets>) -> Result<Self> {
        fs::write(home.join("lab.yaml"), "clusters: [{ name: main }]")?;
        let weft = at_home(&binaries.join("weft"), home);
        let lab = Self {
            mesh: Mesh::up_by(weft, &["-f", "lab.yaml", "--lease", "2m"], false)?,
            home: home.to_owned(),
            puppets,
            applications: Mutex::default(),
            commands: AtomicUsize::default(),
        };
        for archive in lab.puppets.images()? {
            fs::write(home.join("image.tar"), archive)?;
            lab.say(&format!("image load --lab {} image.tar", lab.mesh.id()))?;
        }
        lab.say("privileges allow default")?;
        Ok(lab)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = at_home(self.mesh.program(), &self.home);
        command
            .args(line.split(' '))
            .env("WEFT_LAB", self.mesh.id());
        command
    }

    fn say(&self, line: &str) -> Result<String> {
        answer(&mut self.command(line))
    }

    fn on_files(&self, verb: &str, project: &Project, root: &Path) -> Command {
        let mut command = self.command(&format!("{verb} -f {}", project.file().unwrap_or(".")));
        project.enter(root, &mut command);
        command
    }

    fn application(&self, project: &Project, root: &Path) -> Result<String> {
        let known = || (self.applications.lock()).unwrap_or_else(PoisonError::into_inner);
        if let Some(name) = known().get(&project.name) {
            return Ok(name.clone());
        }
        let goal = answer(&mut self.on_files("convert", project, root))?;
        let name = goal.split_once(" name: ");
        let name = name.and_then(|(_, rest)| rest.split([' ', ',', '\n']).next());
        let name = format!("default/{}", name.context("the goal has no name")?);
        known().insert(project.name.clone(), name.clone());
        Ok(name)
    }
}

impl Platform for Lab {
    fn puppets(&self) -> &Puppets {
        &self.puppets
    }

    fn act(&self, action: &Action, project: &Project, root: &Path) -> Result<Option<String>> {
        let mut command = match action {
            Action::Restart(service) => {
                let application = self.application(project, root)?;
                let service = service.replace('_', "-");
                self.command(&format!("restart {application}/{service}"))
            }
            Action::Down => self.on_files("delete", project, root),
            _ => self.on_files("apply", project, root),
        };
        if *action != Action::Down {
            let mut services = project.services.values();
            let is_endless =
                services.any(|it| it.is_sick || it.ends.is_none() && it.fields["restart"] == "no");
            let timeout = if is_endless { "15s" } else { "2m" };
            command.args(["--wait", "--no-trial", "--timeout", timeout]);
        }
        let key = self.commands.fetch_add(1, Ordering::Relaxed);
        command.arg(format!("--idempotency-key=command-{key}"));
        let output = until_served(|| logged(&mut command, root))?;
        let is_accepted = has_timed_out(&output) && !output.stdout.is_empty();
        if is_accepted || matches!(output.status.code(), Some(0 | INCOMPLETE)) {
            return Ok(None);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let refusal = stderr.lines().find(|it| it.starts_with("refused:"));
        let last = stderr.lines().last().unwrap_or_default();
        Ok(Some(refusal.context(last.to_owned())?.to_owned()))
    }

    fn running(&self, project: &Project, root: &Path) -> Result<usize> {
        let prefix = format!("{}/", self.application(project, root)?);
        // A deleted application cannot be named, although its instances still stop.
        let listed: Value = serde_json::from_str(&self.say("get bindings -o json")?)?;
        let bindings = listed["items"].as_array().into_iter().flatten();
        let own = bindings.filter(|it| text(it, "slot").starts_with(&prefix));
        let live = Vec::from_iter(own.filter(|it| it["phase"] != "completed"));
        for binding in &live {
            let [slot, state, phase, reason] =
                ["slot", "state", "phase", "reason"].map(|it| text(binding, it));
            ensure!(
                state == "active" && phase != "refused",
                "{slot} is {state} and {phase}: {reason}"
            );
        }
        Ok(live.len())
    }
}

/// Whether a command has lost the lead, which a busy machine can starve for longer than a handshake may take.
fn has_timed_out(output: &Output) -> bool {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let (_, error) = stderr.split_once("error: ").unwrap_or(("", &stderr));
    output.status.code() == Some(1)
        && (error.contains("no handshake") || error.contains("timed out"))
}

/// True if `--wait` has given up, for a failed job or at its timeout, while another instance was still on its way.
fn is_under_way(output: &Output) -> bool {
    /// A failed job, a sick server, and one that passes for a job.
    const FINAL: [&str; 3] = [
        "has stopped in",
        "its readiness probe fails: \"/bin/sh\"",
        "it has not completed yet",
    ];
    let stderr = String::from_utf8_lossy(&output.stderr);
    let (_, rest) = stderr.split_once("error: ").unwrap_or_default();
    let mut waiting = rest.lines().filter(|it| it.starts_with("  default/"));
    waiting.any(|line| FINAL.iter().all(|it| !line.contains(it)))
}

/// Repeats a command that has ended before its result. Its idempotency key keeps it from acting twice.
fn until_served(mut run: impl FnMut() -> Result<Output>) -> Result<Output> {
    let start = Instant::now();
    loop {
        let output = run()?;
        let is_early = has_timed_out(&output) && output.stdout.is_empty() || is_under_way(&output);
        if !is_early || start.elapsed() > REPEAT_TIMEOUT {
            return Ok(output);
        }
        thread::sleep(REPEAT_INTERVAL);
    }
}

/// The output of a command that must succeed. Its notes are not shown.
fn answer(command: &mut Command) -> Result<String> {
    let output = until_served(|| capture(command))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", stderr.trim());
    Ok(String::from_utf8(output.stdout)?)
}
