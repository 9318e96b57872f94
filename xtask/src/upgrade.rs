//! Upgrade of a whole mesh under load, which keeps its instances and data. From the last release, leads, agents and
//! NetManagers are replaced one at a time. From earlier ones, they are all stopped first.

mod volumes;

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use weft_rig::wait::wait;

use self::volumes::Store;
use crate::{
    build,
    checkout::git,
    demo::{
        self, DemoArgs,
        load::Load,
        mesh::{AGENTS, LEADS, Mesh, VISITOR, find, text},
        moves,
        report::{Report, seconds},
    },
    host, mixed,
    software::app::App,
};

/// The product's programs.
const PROGRAMS: [&str; 3] = ["weft", "weft-netmanager", "weft-cni"];
/// Pages per second: what tunnels of debug builds carry without a delay that moves services.
const RATE: &str = "20";
/// Seconds that a page may take.
const WITHIN: usize = 5;
/// Recovery timeout after replacing one process.
const BACK: Duration = Duration::from_secs(60);
/// The first feature level whose goal files have volumes.
const VOLUME_LEVEL: u64 = 10;
/// A service that has its volume before the leads keep track of volumes.
const KEEPER: &str = "
  services:
    - name: db
      command: [sleep, infinity]
      constraints: { tier: [cloud, fog] }
      volumes: [{ name: data, mountPath: /mnt }]
";

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// The older version; by default the last release.
    #[arg(long, value_name = "COMMIT")]
    base: Option<String>,
}

/// Builds both versions and upgrades a lab from one to the other.
pub(crate) fn run(args: &UpgradeArgs) -> Result<()> {
    host::check(host::Needs::NETFILTER)?;
    host::check(host::Needs::VOLUMES)?;
    let commit = mixed::base(args.base.as_deref())?;
    let older = mixed::older(&commit)?;
    let newer = build::debug()?;
    // The lab's programs: the older ones first.
    let folder = build::target().join("upgrade");
    fs::create_dir_all(&folder).with_context(|| format!("failed to make {}", folder.display()))?;
    for program in PROGRAMS {
        exchange(&older, &folder, program)?;
    }
    exchange(&newer, &folder, "bookinfo")?;
    // The older version's own goal file, which has no field that it does not know.
    let goal = git(&["show", &format!("{commit}:examples/bookinfo/bookinfo.yaml")])? + "\n";
    let upgrade = Upgrade {
        newer: &newer,
        folder: &folder,
        is_live: mixed::upgrades_live(&commit)?,
    };
    // Starting all daemons at once can take longer than the lab's own lease.
    let options = match upgrade.is_live {
        true => &[],
        false => mixed::long_lease(&commit),
    };
    let steps = |mesh: &Mesh, report: &Report| steps(mesh, report, &goal, &upgrade);
    demo::in_a_lab(&DemoArgs::default(), &folder, options, steps)
}

/// The exchange of a lab's programs.
struct Upgrade<'a> {
    newer: &'a Path,
    /// The folder from which the lab starts its programs.
    folder: &'a Path,
    /// The older programs work beside the newer ones.
    is_live: bool,
}

impl Upgrade<'_> {
    fn install(&self) -> Result<()> {
        let install = |program| exchange(self.newer, self.folder, program);
        PROGRAMS.into_iter().try_for_each(install)
    }

    fn roll(&self, mesh: &Mesh, report: &Report, nodes: &[&str]) -> Result<()> {
        self.install()?;
        for (what, names, only) in daemons(nodes) {
            if what == "NetManagers" {
                report.check(
                    "weft diagnose names the nodes that admit every peer",
                    || {
                        let finding = unchecked_nodes(mesh)?.context("it has no such finding")?;
                        ensure!(finding.contains(nodes[0]), "{finding}");
                        Ok(finding)
                    },
                );
            }
            report.step(&format!("the {what} are exchanged, one after the other"));
            report.check(&format!("all goes on with the new {what}"), || {
                for name in names {
                    mesh.lab("kill", &[&[*name], only].concat())?;
                    start(mesh, &[name])?;
                }
                Ok("")
            });
        }
        Ok(())
    }

    fn stop_and_start(&self, mesh: &Mesh, report: &Report, nodes: &[&str]) -> Result<()> {
        report.step("all daemons are stopped, exchanged and started");
        for (_, names, only) in daemons(nodes) {
            mesh.lab("kill", &[names, only].concat())?;
        }
        self.install()?;
        report.check("all goes on with the new programs", || {
            start(mesh, &[nodes, &AGENTS, &LEADS].concat()).map(|()| "")
        });
        Ok(())
    }
}

/// Each kind of daemon, its machines, and the options by which `weft lab kill` spares their instances.
fn daemons<'a>(nodes: &'a [&'a str]) -> [(&'a str, &'a [&'a str], &'a [&'a str]); 3] {
    [
        ("leads", &LEADS, &[]),
        ("agents", &AGENTS, &[]),
        ("NetManagers", nodes, &["--only", "run"]),
    ]
}

/// Starts the machines' daemons, and waits until the mesh has settled.
fn start(mesh: &Mesh, machines: &[&str]) -> Result<()> {
    mesh.lab("start", machines)?;
    wait("a leader", BACK, || mesh.leader().map(drop))?;
    mesh.nodes_ready(BACK)?;
    mesh.settled(BACK).map(drop)
}

/// Replaces a binary that may be running.
pub(crate) fn exchange(from: &Path, folder: &Path, program: &str) -> Result<()> {
    let failed = || format!("failed to put {program} into {}", folder.display());
    let new = folder.join(format!("{program}.new"));
    fs::copy(from.join(program), &new).with_context(failed)?;
    fs::rename(&new, folder.join(program)).with_context(failed)
}

fn steps(mesh: &Mesh, report: &Report, goal: &str, upgrade: &Upgrade<'_>) -> Result<()> {
    report.step("the older version runs the shop");
    demo::placing::await_round_trips(mesh)?;
    moves::apply(mesh, "bookinfo", goal)?;
    let level = mesh.cli(&["status"])?["level"].as_u64();
    let keeper = (level >= Some(VOLUME_LEVEL)).then(|| App::new(mesh, "keeper", KEEPER));
    keeper.iter().try_for_each(App::apply)?;
    let store = (level >= Some(volumes::LEVEL))
        .then(|| Store::open(mesh))
        .transpose()?;
    mesh.settled(BACK)?;
    store.iter().try_for_each(Store::begin_move)?;
    let url = mesh.page("balanced", 4)?;
    let load = Load::run(mesh, "upgrade", VISITOR, WITHIN, &[&url, "--rate", RATE])?;
    let (before, mark) = (instances(mesh)?, load.mark());
    let machines = mesh.get("nodes")?;
    let nodes: Vec<_> = machines.iter().map(|node| text(node, "name")).collect();
    if upgrade.is_live {
        upgrade.roll(mesh, report, &nodes)?;
    } else {
        upgrade.stop_and_start(mesh, report, &nodes)?;
    }
    let after = instances(mesh)?;
    report.claim(
        "every instance runs on as it was",
        if after == before {
            Ok(format!("{} processes", after.len()))
        } else {
            let moves = mesh.attempt(&["history", "shop/bookinfo"])?.stdout;
            Err(format!("{before:?}, and then {after:?}\n{moves}"))
        },
    );
    report.check("the tunnels are renewed", || {
        tunnels_renewed(mesh).map(seconds)
    });
    if upgrade.is_live {
        report.claim("no request failed meanwhile", load.since(mark)?.flawless());
    }
    report.step("what is new can be used");
    let risen = wait("the feature level", BACK, || {
        let level = mesh.cli(&["status"])?["level"].as_u64();
        ensure!(level == Some(newest()?), "it is {level:?}");
        Ok(())
    });
    report.claim(
        "the feature level rises",
        risen.map(seconds).map_err(|error| format!("{error:#}")),
    );
    report.check("every node checks its callers", || {
        wait("weft diagnose", BACK, || match unchecked_nodes(mesh)? {
            Some(finding) => Err(anyhow!(finding)),
            None => Ok(()),
        })
        .map(seconds)
    });
    if let Some(keeper) = &keeper {
        report.check("a slot that ran before is held to its volume", || {
            is_held(mesh, keeper)
        });
    }
    store.iter().for_each(|it| it.check(report, level));
    let mark = load.mark();
    let [old, new] = [
        "- name: ratings\n",
        "- name: ratings\n      terminationGracePeriodSeconds: 20\n      minReadySeconds: 2\n",
    ];
    ensure!(goal.contains(old), "the shop has no ratings");
    let file = mesh.dir().join("bookinfo.yaml").display().to_string();
    fs::write(&file, goal.replacen(old, new, 1)).context("failed to write the goal file")?;
    report.check("a goal file with new fields is carried out", || {
        mesh.attempt(&["apply", "--wait", "-f", &file])?
            .succeeded()?;
        mesh.settled(BACK).map(|_| "")
    });
    report.claim(
        "no request failed during the update",
        load.since(mark)?.flawless(),
    );
    report.say(&format!("the load in all: {}", load.stop()?));
    Ok(())
}

/// The line of `weft diagnose` about the nodes that do not check their callers.
fn unchecked_nodes(mesh: &Mesh) -> Result<Option<String>> {
    let output = mesh.attempt(&["diagnose"])?.says("versions")?.stdout;
    let line = output
        .lines()
        .find(|it| it.contains("do not check their callers"));
    Ok(line.map(|it| it.trim().to_owned()))
}

/// Waits until no userspace tunnel runs the older program, whose file has been replaced.
fn tunnels_renewed(mesh: &Mesh) -> Result<Duration> {
    wait("every tunnel is of this version", 2 * BACK, || {
        let processes = mesh.processes()?;
        for tunnel in processes.iter().filter(|it| it["kind"] == "tunnel") {
            let program = fs::read_link(format!("/proc/{}/exe", tunnel["pid"]))?;
            ensure!(program.exists(), "{} runs the older one", tunnel["machine"]);
        }
        Ok(())
    })
}

/// Checks that the leads list the volume where its slot runs, and refuse to move the slot.
fn is_held(mesh: &Mesh, keeper: &App<'_>) -> Result<&'static str> {
    let (slot, home) = (keeper.slot("db"), keeper.cluster("db")?);
    wait("the volume is listed", BACK, || {
        let volumes = mesh.get("volumes")?;
        let volume = find(&volumes, "slot", &slot)?;
        ensure!(volume["cluster"] == home, "it runs in {home}: {volume}");
        Ok(())
    })?;
    let other = if home == "fog" { "cloud" } else { "fog" };
    let moved = mesh.attempt(&["migrate", &slot, "--to", other, "--wait", "--timeout=2m"])?;
    moved.succeeded()?.says("copied").map(|_| "")
}

/// The feature level of this source.
fn newest() -> Result<u64> {
    let file = build::root().join("control/core/model/src/feature.rs");
    let text = fs::read_to_string(file).context("failed to read the feature level")?;
    let rows = text.lines().skip_while(|line| *line != "features! {");
    let levels = rows.filter_map(|row| row.split_whitespace().next()?.parse().ok());
    levels.max().context("the source names no feature level")
}

/// The processes of the shop's instances, by slot and epoch.
fn instances(mesh: &Mesh) -> Result<BTreeMap<String, Vec<u64>>> {
    let mut found: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for process in &mesh.processes()? {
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
