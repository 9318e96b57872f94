//! Each fault hits four moves at once, each in another stage. `tests/volumes/writer.py` checks its own data.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use weft_rig::command::output;

use crate::{
    build,
    demo::mesh::{Mesh, find, text},
    software::{
        START,
        app::App,
        stage::{Stage, eventually},
    },
};

/// Each writer's name, the state in which its migration lingers, and the start of its progress there.
const STAGES: [(&str, &str, &str); 4] = [
    ("copying", "copying", "pass 1"),
    ("stopping", "copying", "the service stops"),
    ("finishing", "copying", "the final pass"),
    ("starting", "done", "copied"),
];
const SOURCE: &str = "fog-1";
const TARGET: &str = "edge-1";

type Fault = fn(&Mesh) -> Result<()>;
const FAULTS: [(&str, Fault); 6] = [
    ("the senders are killed", |mesh| kill_movers(mesh, ".send.")),
    ("the receivers are killed", |mesh| {
        kill_movers(mesh, ".receive.")
    }),
    ("the source host is killed", |mesh| reboot(mesh, SOURCE)),
    ("the target host is killed", |mesh| reboot(mesh, TARGET)),
    ("the leader is killed", |mesh| {
        reboot(
            mesh,
            &format!("lead-{}", mesh.leader()?.trim_start_matches("lead-")),
        )
    }),
    ("the source's cluster is cut off", |mesh| {
        mesh.lab("cut", &["fog"])?;
        eventually("it is lost", || {
            find(&mesh.get("clusters")?, "state", "lost").map(drop)
        })?;
        mesh.lab("heal", &[]).map(drop)
    }),
];

fn reboot(mesh: &Mesh, machine: &str) -> Result<()> {
    mesh.lab("kill", &[machine])?;
    mesh.lab("start", &[machine]).map(drop)
}

fn kill_movers(mesh: &Mesh, role: &str) -> Result<()> {
    let movers = Vec::from_iter(
        mesh.processes()?
            .iter()
            .filter(|it| text(it, "machine").contains(role))
            .filter_map(|it| it["pid"].as_i64()),
    );
    ensure!(movers.len() >= 3, "the movers are {movers:?}");
    Ok(movers
        .into_iter()
        .try_for_each(|pid| kill(Pid::from_raw(pid as i32), Signal::SIGKILL))?)
}

/// Runs a script in the data directory of the target's worker.
fn on_target(mesh: &Mesh, script: &str) -> Result<()> {
    let dir = format!("/var/lib/weft-lab/{}/worker/{TARGET}/state", mesh.id());
    let worker = output(Command::new("pgrep").args(["-nf", &format!("weft worker .* {dir}")]))
        .context("it has no worker")?;
    output(Command::new("nsenter").args([
        "--mount",
        "--target",
        worker.trim(),
        "sh",
        "-ec",
        &format!("cd {dir}/instances; {script}"),
    ]))
    .map(drop)
}

pub(in crate::software) fn show(stage: Stage<'_>) -> Result<()> {
    let (mesh, shared) = (stage.mesh, stage.mesh.dir().join("writers"));
    stage.report.step("moves are interrupted in every stage");
    fs::create_dir(&shared)?;
    fs::copy(
        build::root().join("tests/volumes/writer.py"),
        shared.join("writer.py"),
    )?;
    let services = STAGES.map(|(name, ..)| format!("
    - name: {name}
      command: [/usr/bin/python3, /srv/writer.py, {name}]
      terminationGracePeriodSeconds: 60
      minReadySeconds: 0
      volumes: [{{ name: data, mountPath: /mnt }}, {{ name: shared, mountPath: /srv, hostPath: {shared:?}, shared: true }}]"));
    let app = App::new(
        mesh,
        "writers",
        &format!("\n  services:{}", services.concat()),
    );
    app.apply()?;

    for (name, fault) in FAULTS {
        stage.report.check(
            &format!("{name}: each writer goes on, alone and with all its writes"),
            || round(stage, &app, &shared, [|_| Ok(()), fault]),
        );
    }
    let shrink: Fault = |mesh| on_target(mesh, "mount -t tmpfs -o size=64m tmpfs volumes");
    let fill: Fault = |mesh| on_target(mesh, "cat /dev/zero >volumes/filler || true");
    stage
        .report
        .check("the same when the target's disk fills up", || {
            round(stage, &app, &shared, [shrink, fill])
        });
    on_target(mesh, "umount -l volumes")
}

fn round(
    stage: Stage<'_>,
    app: &App<'_>,
    shared: &Path,
    [prepare, fault]: [Fault; 2],
) -> Result<String> {
    let mesh = stage.mesh;
    let settle = || {
        let _ = fs::remove_file(shared.join("gate"));
        stage.all_up()?;
        eventually("the moves have ended", || {
            let all = mesh.get("migrations")?;
            ensure!(find(&all, "state", "copying").is_err(), "{all:?}");
            Ok(())
        })?;
        on_target(mesh, "rm -f volumes/filler")?;
        mesh.settled(START)?;
        let counts =
            || STAGES.map(|(name, ..)| shared.join(name).metadata().map_or(0, |it| it.len()));
        let before = counts();
        eventually("all write", || {
            ensure!(
                counts()
                    .iter()
                    .zip(before)
                    .all(|(now, before)| *now > before),
                "{}",
                mesh.bindings_text()?
            );
            Ok(())
        })
    };
    settle()?;
    for (name, ..) in STAGES {
        if super::nodes(mesh, &app.slot(name))?.0 != SOURCE {
            mesh.cli(&["migrate", &app.slot(name), "--to", &format!("fog/{SOURCE}")])?;
        }
    }
    settle()?;
    prepare(mesh)?;
    fs::write(shared.join("gate"), "")?;
    for (name, ..) in STAGES.into_iter().rev() {
        mesh.cli(&[
            "migrate",
            &app.slot(name),
            "--to",
            "edge",
            "--bandwidth",
            "1Mbps",
        ])?;
    }
    eventually("each is in its stage", || {
        let all = mesh.get("migrations")?;
        STAGES.into_iter().try_for_each(|(name, state, progress)| {
            let it = find(&all, "slot", &app.slot(name))?;
            ensure!(
                it["state"] == state && text(it, "progress").starts_with(progress),
                "{it}"
            );
            Ok(())
        })
    })?;
    fault(mesh)?;
    settle()?;
    ensure!(
        !shared.join("broken").exists(),
        "{}",
        fs::read_to_string(shared.join("broken"))?
    );
    let all = mesh.get("migrations")?;
    let ends = STAGES.map(|(name, ..)| {
        Ok(format!(
            "{name}: {}",
            text(find(&all, "slot", &app.slot(name))?, "state")
        ))
    });
    Ok(ends.into_iter().collect::<Result<Vec<_>>>()?.join(", "))
}
