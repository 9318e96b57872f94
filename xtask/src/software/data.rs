//! Volumes that move, and their backups.

pub(super) mod backups;
pub(super) mod interruptions;

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{
    app::App,
    image_lab::{self, MACHINE, OPEN_REGISTRY},
    stage::{Stage, eventually},
};
use crate::{
    bank::{self, Bank},
    demo::{
        DemoArgs,
        mesh::{Mesh, find, text},
    },
    host,
    registry::Access,
};

/// Goes through `steps` in a lab whose registry needs no login.
pub(super) fn in_a_lab(
    args: &DemoArgs,
    binaries: &Path,
    steps: impl FnOnce(Stage<'_>, &Bank<'_>) -> Result<()>,
) -> Result<()> {
    host::check(host::Needs::VOLUMES)?;
    image_lab::run(args, binaries, |stage, registry| {
        image_lab::serve(stage.mesh, registry, OPEN_REGISTRY, Access::Open)?;
        let weft = |line: &str, input: &str| {
            stage.mesh.say(MACHINE, &["sh", "-c", r#"said=$(printf %s "$2" | weft $1) || { echo "$said" >&2; exit 1; }; echo "$said""#, "sh", line, input])
        };
        steps(
            stage,
            &Bank {
                weft: &weft,
                image: format!("{OPEN_REGISTRY}/postgres:15"),
                teller: "cloud",
            },
        )
    })
}

/// The node of a slot, and the other one in the fog.
fn nodes(mesh: &Mesh, slot: &str) -> Result<(String, &'static str)> {
    let own = text(find(&mesh.get("bindings")?, "slot", slot)?, "node").to_owned();
    let other = if own == "fog-1" { "fog-2" } else { "fog-1" };
    Ok((own, other))
}

/// Two containers that share a volume are drained, moved, backed up and restored.
pub(super) fn short(stage: Stage<'_>) -> Result<()> {
    let (mesh, folder) = (stage.mesh, format!("/var/lib/weft-lab/{}", stage.mesh.id()));
    stage
        .report
        .step("a shared volume moves, and comes back from its backup");
    image_lab::set_secret(mesh, "restic", "RESTIC_PASSWORD=lab")?;
    let both = format!(
        "image: '{OPEN_REGISTRY}/redis:7', volumes: [{{ name: data, mountPath: /mnt, claimName: notes }}]"
    );
    let mut app = App::new(
        mesh,
        "notes",
        &format!(
            "
  services:
    - {{ name: a, {both}, constraints: {{ cluster: [fog] }} }}
    - {{ name: b, {both} }}"
        ),
    );
    app.apply()?;
    app.change(
        "constraints: { cluster: [fog] }",
        &format!("backup: {{ every: 1d, repository: {folder}, secret: restic }}"),
    )?;
    let (a, b) = (app.slot("a"), app.slot("b"));
    let weft = |line: &str| mesh.attempt(&Vec::from_iter(line.split(' ')));
    let has_note = || {
        eventually("its partner has the note", || {
            app.shell(&b, "grep kept /mnt/note").map(drop)
        })
    };
    app.shell(
        &a,
        "echo kept >/mnt/note; head -c 500000 /dev/urandom >/mnt/noise",
    )?;
    app.apply()?;
    let (node, other) = nodes(mesh, &a)?;
    stage.claim(
        "a slow move is cancelled, and leaves nothing behind",
        || {
            weft(&format!(
                "migrate {a} --to edge --bandwidth 100kbps --wait --timeout 5s"
            ))?
            .exited(3)?;
            let sender = mesh
                .get("bindings")?
                .into_iter()
                .find(|it| text(it, "slot").contains("/send#"))
                .context("it has no sender")?;
            eventually("a mover takes no command", || {
                weft(&format!("exec {} -- true", text(&sender, "slot")))?
                    .failed()?
                    .says("takes no commands")
                    .map(drop)
            })?;
            weft(&format!("migrate {a} --cancel"))?.succeeded()?;
            eventually("one copy is left", || {
                let all = mesh.get("volumes")?;
                ensure!(
                    all.len() == 1 && mesh.get("bindings")?.len() == 2,
                    "{all:?}"
                );
                Ok(())
            })
        },
    );
    stage.claim("drain --with-data takes both to the other host", || {
        weft(&format!("node drain fog/{node} --with-data --wait 2m"))?.succeeded()?;
        weft(&format!("node undrain fog/{node}"))?.succeeded()?;
        ensure!(nodes(mesh, &a)?.0 == other);
        has_note()
    });
    stage.claim(
        "the old copy is kept, and is deleted without the new one",
        || {
            ensure!(find(&mesh.get("volumes")?, "state", "moved")?["node"] == node);
            eventually("the new one is confirmed", || {
                weft(&format!("volume delete {a} --cluster fog"))?
                    .succeeded()
                    .map(drop)
            })?;
            eventually("one copy is left", || {
                let all = mesh.get("volumes")?;
                ensure!(all.len() == 1, "{all:?}");
                Ok(())
            })?;
            has_note()
        },
    );
    stage.claim(
        "a restore brings a deleted file back, and sets the present data aside",
        || {
            weft(&format!("volume backup {b} --timeout 2m"))?.succeeded()?;
            app.shell(&a, "rm /mnt/note")?;
            weft(&format!("volume restore {a} --timeout 2m"))?
                .succeeded()?
                .says("min old")?;
            eventually("it is listed", || {
                weft("get volumes")?.says("data-before-").map(drop)
            })?;
            has_note()
        },
    );
    stage.claim("one command undoes the restore", || {
        let all = mesh.get("volumes")?;
        let copy = text(find(&all, "state", "abandoned")?, "copy");
        weft(&format!("volume use {a} --copy {copy} --timeout 2m"))?.succeeded()?;
        app.shell(&a, "test -e /mnt/noise -a ! -e /mnt/note")
            .map(drop)
    });
    Ok(())
}

pub(super) fn tour(stage: Stage<'_>, bank: &Bank<'_>) -> Result<()> {
    stage
        .report
        .step("PostgreSQL goes to another host, behind a NAT, and back");
    bank.open("fog", bank::LARGE, "plain")?;
    let (node, other) = nodes(stage.mesh, "shop/bank/db#0")?;
    bank.tour(
        stage.report,
        &[&format!("fog/{other}"), "edge", &format!("fog/{node}")],
    );
    Ok(())
}

/// Each round's pause of a move, divided by that of a restart plus the final pass.
pub(crate) fn pause_ratios(binaries: &Path, rounds: u32) -> Result<Vec<f64>> {
    let mut ratios = Vec::new();
    in_a_lab(&DemoArgs::default(), binaries, |stage, bank| {
        bank.open("fog", 20, "timed")?;
        let pause = || anyhow::Ok(bank.tell("pause")?.parse::<f64>()?);
        for _ in 0..rounds {
            pause()?;
            bank.run("restart shop/bank/db --wait")?;
            let (restart, summary, moved) = (
                pause()?,
                bank.migrate(&format!("fog/{}", nodes(stage.mesh, "shop/bank/db#0")?.1))?,
                pause()?,
            );
            stage.report.say(&format!(
                "a restart pauses for {restart} ms, a move for {moved} ms; {summary}"
            ));
            ratios.push(
                moved
                    / (restart
                        + summary
                            .rsplit(' ')
                            .nth(1)
                            .context("no time")?
                            .parse::<f64>()?),
            );
        }
        Ok(())
    })?;
    Ok(ratios)
}
