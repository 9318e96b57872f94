//! Rolling upgrade of a whole mesh under load: leads, agents and NetManagers are replaced one at a time and keep their
//! data.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;

use crate::{
    build,
    demo::{
        self, DemoArgs,
        load::Load,
        mesh::{Mesh, VISITOR, text, wait},
        moves,
        report::{Report, seconds},
    },
    host, mixed,
};

/// The product's programs.
const PROGRAMS: [&str; 3] = ["weft", "weft-netmanager", "weft-cni"];
const LEADS: [&str; 3] = ["lead-a", "lead-b", "lead-c"];
const AGENTS: [&str; 3] = ["agent-cloud", "agent-fog", "agent-edge"];
/// Pages per second: what tunnels of debug builds carry without a delay that moves services.
const RATE: &str = "20";
/// Seconds that a page may take.
const WITHIN: usize = 5;
/// Recovery timeout after replacing one process.
const BACK: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// The older version, as for mixed.
    #[arg(long, value_name = "COMMIT")]
    base: Option<String>,
}

/// Builds both versions and upgrades a lab from one to the other.
pub(crate) fn run(args: &UpgradeArgs) -> Result<()> {
    host::check(host::Needs::NETWORK)?;
    let commit = mixed::base(args.base.as_deref())?;
    let older = mixed::older(&commit, &PROGRAMS)?;
    let newer = build::debug()?;
    // The lab's programs: the older ones first.
    let folder = build::target().join("upgrade");
    fs::create_dir_all(&folder).with_context(|| format!("failed to make {}", folder.display()))?;
    for program in PROGRAMS {
        exchange(&older, &folder, program)?;
    }
    exchange(&newer, &folder, "bookinfo")?;
    let steps = |mesh: &Mesh, report: &Report| steps(mesh, report, (&newer, &folder));
    demo::in_a_lab(&DemoArgs::default(), &folder, &[], steps)
}

/// Replaces a binary that may be running.
fn exchange(from: &Path, folder: &Path, program: &str) -> Result<()> {
    let failed = || format!("failed to put {program} into {}", folder.display());
    let new = folder.join(format!("{program}.new"));
    fs::copy(from.join(program), &new).with_context(failed)?;
    fs::rename(&new, folder.join(program)).with_context(failed)
}

fn steps(mesh: &Mesh, report: &Report, (newer, folder): (&PathBuf, &PathBuf)) -> Result<()> {
    report.step("the older version runs the shop");
    let file = build::root().join("examples/bookinfo/bookinfo.yaml");
    let goal = fs::read_to_string(&file).context("failed to read the shop's goal file")?;
    moves::apply(mesh, "bookinfo", &goal)?;
    mesh.settled(BACK)?;
    let url = mesh.page("balanced", 4)?;
    let load = Load::run(mesh, "upgrade", VISITOR, WITHIN, &[&url, "--rate", RATE])?;
    let (before, mark) = (instances(mesh)?, load.mark());
    for program in PROGRAMS {
        exchange(newer, folder, program)?;
    }
    let machines = mesh.get("nodes")?;
    let nodes: Vec<_> = machines.iter().map(|node| text(node, "name")).collect();
    for (what, names, only) in [
        ("leads", &LEADS[..], None),
        ("agents", &AGENTS, None),
        ("NetManagers", &nodes, Some("run")),
    ] {
        report.step(&format!("the {what} are exchanged, one after the other"));
        let exchanged = names.iter().try_for_each(|name| {
            let only = only.map(|word| ["--only", word]);
            let only = only.iter().flatten().copied();
            mesh.lab("kill", &[*name].into_iter().chain(only).collect::<Vec<_>>())?;
            mesh.lab("start", &[name])?;
            wait("a leader", BACK, || mesh.leader().map(drop))?;
            mesh.nodes_ready(BACK)?;
            mesh.settled(BACK).map(drop)
        });
        report.claim(
            &format!("all goes on with the new {what}"),
            exchanged.map(|()| "").map_err(|error| format!("{error:#}")),
        );
    }
    report.claim("no request failed meanwhile", load.since(mark)?.flawless());
    let after = instances(mesh)?;
    report.claim(
        "every instance runs on as it was",
        if after == before {
            Ok(format!("{} processes", after.len()))
        } else {
            Err(format!("{before:?}, and then {after:?}"))
        },
    );
    report.step("what is new can be used");
    let level = wait("the feature level", BACK, || {
        let level = mesh.cli(&["status"])?["level"].as_u64();
        ensure!(level == Some(newest()?), "it is {level:?}");
        Ok(())
    });
    report.claim(
        "the feature level rises",
        level.map(seconds).map_err(|error| format!("{error:#}")),
    );
    let mark = load.mark();
    let [old, new] = [
        "- name: ratings\n",
        "- name: ratings\n      terminationGracePeriodSeconds: 20\n",
    ];
    ensure!(goal.contains(old), "the shop has no ratings");
    moves::apply(mesh, "bookinfo", &goal.replacen(old, new, 1))?;
    let updated = mesh.settled(BACK);
    report.claim(
        "a goal file with a new field is carried out",
        updated.map(seconds).map_err(|error| format!("{error:#}")),
    );
    report.claim(
        "no request failed during the update",
        load.since(mark)?.flawless(),
    );
    report.say(&format!("the load in all: {}", load.stop()?));
    Ok(())
}

/// The feature level of this source.
fn newest() -> Result<u64> {
    let file = build::root().join("control/core/src/feature.rs");
    let text = fs::read_to_string(file).context("failed to read the feature level")?;
    let rows = text.lines().skip_while(|line| *line != "features! {");
    let levels = rows.filter_map(|row| row.split_whitespace().next()?.parse().ok());
    levels.max().context("the source names no feature level")
}

/// The processes of the shop's instances, by slot and epoch.
fn instances(mesh: &Mesh) -> Result<BTreeMap<String, Vec<u64>>> {
    let status: Value = serde_json::from_str(&mesh.lab("status", &["--json"])?)?;
    let processes = status["processes"].as_array().context("no processes")?;
    let mut found: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for process in processes {
        let place = text(process, "machine");
        if place.starts_with("shop.bookinfo.") && text(process, "command").starts_with("bookinfo") {
            let pids = found.entry(place.to_owned()).or_default();
            pids.extend(process["pid"].as_u64());
        }
    }
    ensure!(!found.is_empty(), "no instance of the shop runs");
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_feature_level_is_read_from_the_source() {
        assert!(newest().unwrap() >= 10);
    }
}
