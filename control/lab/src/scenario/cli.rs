//! Runs programs in a scenario's lab, and reads the mesh's state through the CLI.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read, Seek},
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use serde_json::Value;

use super::{
    document::{Load, Program},
    recording::{Footprint, Instance, State},
};
use crate::{
    error::LabError,
    folder::{Lab, Manifest},
    interrupt, mesh,
    process::inside,
};

/// The machine that reaches every lead, whatever is cut or killed.
pub(super) const OBSERVER: &str = "wan";
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Cli<'a> {
    pub(super) lab: &'a Lab,
    pub(super) manifest: Manifest,
    folder: &'a Path,
}

/// A child process that is killed when dropped.
pub(super) struct OwnedChild(pub(super) Child);

impl Drop for OwnedChild {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl<'a> Cli<'a> {
    pub(super) fn new(lab: &'a Lab, folder: &'a Path) -> Result<Self, LabError> {
        Ok(Self {
            lab,
            manifest: lab.manifest()?,
            folder,
        })
    }

    /// A command with the lab's identity, which the terminal's signals do not reach.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = mesh::client(self.lab, &self.manifest, program.as_ref());
        command
            .current_dir(self.folder)
            .stdin(Stdio::null())
            .process_group(0);
        command
    }

    pub(super) fn run(&self, program: &Program, timeout: Duration) -> Result<String, LabError> {
        let words: Vec<_> = program.command.iter().map(String::as_str).collect();
        self.output(
            program.machine.as_deref().unwrap_or(OBSERVER),
            &words,
            timeout,
        )
    }

    pub(super) fn weft(&self, arguments: &[&str], timeout: Duration) -> Result<String, LabError> {
        self.output(OBSERVER, &[&["weft"], arguments].concat(), timeout)
    }

    fn output(&self, machine: &str, words: &[&str], timeout: Duration) -> Result<String, LabError> {
        let broken = |source| LabError::Start {
            program: words[0].to_owned(),
            source,
        };
        let failed = LabError::failed(words.join(" "));
        // Unlike pipes, files neither fill up nor wait for a process that was left in the background.
        let file = || tempfile::tempfile().map_err(broken);
        let (stdout, stderr) = (file()?, file()?);
        let mut command = self.command(words[0]);
        command.args(&words[1..]);
        command.stdout(stdout.try_clone().map_err(broken)?);
        command.stderr(stderr.try_clone().map_err(broken)?);
        let mut child = inside(&self.lab.netns(machine), || {
            command.spawn().map(OwnedChild).map_err(broken)
        })?;
        let start = Instant::now();
        let mut status: Option<ExitStatus> = None;
        while status.is_none() && start.elapsed() < timeout {
            interrupt::sleep(POLL_INTERVAL)?;
            status = child.0.try_wait().map_err(broken)?;
        }
        let cause = match status {
            Some(status) if status.success() => return content(stdout).map_err(broken),
            Some(status) => status.to_string(),
            None => format!("timed out after {timeout:.0?}"),
        };
        Err(failed(format!(
            "{cause}: {}",
            content(stderr).map_err(broken)?
        )))
    }

    fn query(&self, arguments: &[&str]) -> Result<Value, LabError> {
        let text = self.weft(&[arguments, &["-o", "json"]].concat(), QUERY_TIMEOUT)?;
        serde_json::from_str(&text).map_err(LabError::failed("failed to parse the CLI's output"))
    }

    /// The leader's machine.
    pub(super) fn leader(&self) -> Result<String, LabError> {
        let status = self.query(&["status"])?;
        let leader = status["leader"]
            .as_str()
            .filter(|_| status["stale"] != true);
        leader
            .map(|name| format!("lead-{name}"))
            .ok_or(LabError::NoLeader)
    }

    pub(super) fn has_all_round_trips(&self) -> Result<bool, LabError> {
        let nodes = self.query(&["get", "nodes"])?;
        let nodes = list(&nodes["items"]);
        let measured = |node: &Value| node["rtt_us"].as_object().map_or(0, |it| it.len());
        Ok(nodes.iter().all(|it| measured(it) + 1 >= nodes.len()))
    }

    /// The `VIP:PORT` that a load calls.
    pub(super) fn server(&self, load: &Load) -> Result<String, LabError> {
        let services = self.query(&["get", "services"])?;
        let own = list(&services["items"])
            .iter()
            .filter(|it| it["name"] == load.to);
        let vip = own
            .flat_map(|it| list(&it["vips"]))
            .find(|it| it["policy"] == load.policy());
        let vip = vip
            .ok_or("the service has no VIP yet")
            .map_err(LabError::failed(&load.to))?;
        Ok(match vip["addr4"].as_str() {
            Some(address) => format!("{address}:{}", load.port),
            None => format!("[{}]:{}", text(&vip["addr6"]), load.port),
        })
    }

    pub(super) fn instances(&self, killed: &BTreeSet<String>) -> Result<Vec<Instance>, LabError> {
        let bindings = self.query(&["get", "bindings"])?;
        Ok(list(&bindings["items"])
            .iter()
            .map(|it| instance(it, killed))
            .collect())
    }

    pub(super) fn footprint(
        &self,
        time_s: f64,
        killed: &BTreeSet<String>,
    ) -> Result<Footprint, LabError> {
        let mut slots = Vec::new();
        for application in list(&self.query(&["get", "applications"])?["items"]) {
            let explained = self.query(&["explain", text(&application["name"])])?;
            slots.extend_from_slice(list(&explained["slots"]));
        }
        let bindings = self.query(&["get", "bindings"])?;
        Ok(Footprint {
            time_s,
            ..running_footprint(list(&bindings["items"]), &slots, killed)
        })
    }
}

fn instance(binding: &Value, killed: &BTreeSet<String>) -> Instance {
    let field = |name: &str| text(&binding[name]);
    Instance {
        slot: field("slot").to_owned(),
        cluster: field("cluster").to_owned(),
        node: field("node").to_owned(),
        state: match (field("state"), field("phase")) {
            _ if killed.contains(field("node")) => State::Down,
            (_, "unknown" | "offline") => State::Down,
            ("active", "ready") => State::Ready,
            _ => State::Unready,
        },
    }
}

/// Sums the footprints that `weft explain` gives in `slots` over the instances that run on a node.
pub(super) fn running_footprint(
    bindings: &[Value],
    slots: &[Value],
    killed: &BTreeSet<String>,
) -> Footprint {
    let started = bindings
        .iter()
        .filter(|it| matches!(text(&it["phase"]), "starting" | "ready" | "not_ready"));
    let running = started
        .map(|it| instance(it, killed))
        .filter(|it| it.state != State::Down && !it.node.is_empty());
    let own = running.filter_map(|it| {
        let slot = slots.iter().find(|slot| slot["slot"] == it.slot)?;
        Some(&slot["footprints"][&it.cluster])
    });
    let sum = |name: &str| own.clone().filter_map(|it| it[name].as_u64()).sum::<u64>() as f64;
    Footprint {
        time_s: 0.0,
        eur_h: sum("cost_ueur_h") / 1e6,
        carbon_g_h: sum("carbon_mg_h") / 1e3,
        watts: sum("power_mw") / 1e3,
    }
}

fn content(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
