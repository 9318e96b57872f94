//! Unplanned failures: killed processes and nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use weft_rig::wait::wait;

use super::{catalog::Software, users::Users};
use crate::demo::{
    mesh::{Mesh, find, text},
    report::{Report, seconds},
};

/// Recovery deadline.
const HEALED: Duration = Duration::from_secs(180);
/// Deadline for a killed process to be reaped; less than the 30 s after which an agent evicts a living instance.
const DEAD: Duration = Duration::from_secs(20);

/// Kills the main process of each service.
pub(super) fn processes(mesh: &Mesh, report: &Report, users: &Users) -> Result<()> {
    report.step("the main process of each is killed");
    for pid in main_processes(mesh, users)? {
        kill(Pid::from_raw(pid), Signal::SIGKILL)
            .with_context(|| format!("failed to kill process {pid}"))?;
    }
    healed(mesh, report, users)
}

fn main_processes(mesh: &Mesh, users: &Users) -> Result<Vec<i32>> {
    let all = mesh.processes()?;
    users
        .packaging
        .all()
        .iter()
        .map(|of| main_process(&all, of))
        .collect()
}

/// The root process of a service's instance, not counting a fence or runtime that supervises it.
pub(super) fn main_process(all: &[Value], of: &Software) -> Result<i32> {
    let place = format!("{}.0.", of.service.replace('/', "."));
    let own = all.iter().filter(|process| {
        let command = text(process, "command");
        text(process, "machine").starts_with(&place)
            && !command.starts_with("weft fence")
            && !command.contains("runc ")
    });
    let parents: BTreeMap<i32, i32> = own
        .filter_map(|process| {
            let pid = i32::try_from(process["pid"].as_i64()?).ok()?;
            Some((pid, parent(pid)?))
        })
        .collect();
    let first = parents
        .iter()
        .find(|(_, parent)| !parents.contains_key(parent));
    let (pid, _) = first.with_context(|| format!("{} has no process", of.name))?;
    Ok(*pid)
}

/// The fourth field of proc_pid_stat(5); the second may hold anything. A process that has ended has none.
fn parent(pid: i32) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_whitespace().nth(1)?.parse().ok()
}

/// Kills all processes of every node that runs a service.
pub(super) fn nodes(mesh: &Mesh, report: &Report, users: &Users) -> Result<()> {
    let bindings = mesh.get("bindings")?;
    let mut victims = BTreeSet::new();
    for of in users.packaging.all() {
        victims.insert(text(find(&bindings, "slot", &of.slot())?, "node").to_owned());
    }
    let victims: Vec<&str> = victims.iter().map(String::as_str).collect();
    report.step(&format!(
        "all processes of {} are killed",
        victims.join(", ")
    ));
    let mut left = main_processes(mesh, users)?;
    report.say(mesh.lab("kill", &victims)?.trim());
    let died = wait("their processes end", DEAD, || {
        left.retain(|pid| parent(*pid).is_some());
        ensure!(left.is_empty(), "processes {left:?} still run");
        Ok(())
    });
    report.claim(
        "each dies with its node",
        died.map(|_| "").map_err(|error| format!("{error:#}")),
    );
    let withdrawn = wait("the services are bound elsewhere", HEALED, || {
        let bindings = mesh.get("bindings")?;
        let left = bindings
            .iter()
            .filter(|binding| victims.contains(&text(binding, "node")));
        let left = left.count();
        ensure!(left == 0, "{left} instances are still bound there");
        Ok(())
    });
    report.claim(
        "the services are placed on other nodes",
        withdrawn.map(seconds).map_err(|error| format!("{error:#}")),
    );
    healed(mesh, report, users)?;
    mesh.lab("start", &victims)?;
    mesh.nodes_ready(HEALED).map(drop)
}

/// Claims that everything runs and answers again.
fn healed(mesh: &Mesh, report: &Report, users: &Users) -> Result<()> {
    let ready = mesh.settled(HEALED);
    report.claim(
        "each is ready again",
        ready.map(seconds).map_err(|error| format!("{error:#}")),
    );
    users.go_on(report);
    Ok(())
}
