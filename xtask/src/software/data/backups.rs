//! PostgreSQL is backed up to S3 under load and with a checkpoint every second.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::nodes;
use crate::{
    bank::{Bank, DB},
    conda,
    debian::cache,
    demo::mesh::text,
    software::{
        image_lab::{self, ADDRESS, MACHINE},
        stage::{Stage, eventually},
    },
};

const LOGIN: [&str; 3] = [
    "RESTIC_PASSWORD=lab",
    "AWS_ACCESS_KEY_ID=lab",
    "AWS_SECRET_ACCESS_KEY=lab-secret",
];
/// A restored PostgreSQL listens while it replays its log, and rejects clients until that ends.
const PROBE: &str =
    "readiness: { exec: { command: [pg_isready, -q, -U, postgres] }, timeoutSeconds: 10 }";

pub(in crate::software) fn show(stage: Stage<'_>, bank: &Bank<'_>) -> Result<()> {
    let (mesh, rclone) = (stage.mesh, cache("rclone")?.join("1.73.3"));
    stage
        .report
        .step("PostgreSQL is backed up to S3, and restored");
    if !rclone.join("bin/rclone").exists() {
        conda::install(&["rclone=1.73.3"], &rclone)?;
    }
    let (store, server) = (
        format!("/var/lib/weft-lab/{}/s3", mesh.id()),
        format!("{ADDRESS}:9000"),
    );
    fs::create_dir_all(format!("{store}/backups"))?;
    image_lab::start(
        mesh,
        "s3",
        &[
            &rclone.join("bin/rclone").to_string_lossy(),
            "serve",
            "s3",
            "--auth-key=lab,lab-secret",
            "--addr",
            &server,
            &store,
        ],
    )?;
    let backup = format!(
        "backup: {{ every: 1d, keep: 50, repository: 's3:http://{server}/backups', secret: restic }}"
    );
    let repository = format!("--repo=s3:http://{server}/backups/{DB}");
    let restic = |args: &[&str]| {
        mesh.say(
            MACHINE,
            &[
                &["env"],
                &LOGIN[..],
                &["restic", "--no-cache", "--no-lock", &repository],
                args,
            ]
            .concat(),
        )
    };
    let is_fault = |words| {
        eventually("diagnose names it", || {
            mesh.attempt(&["diagnose"])?
                .failed()?
                .says("is overdue")?
                .says(words)
                .map(drop)
        })
    };
    let restore = |options: &str| {
        bank.run(&format!("volume restore {DB} --timeout 5m {options}"))
            .and_then(|output| bank.tell("amcheck").map(|_| output.trim().to_owned()))
    };
    bank.open("fog", 3, "checkpoints")?;
    bank.apply(&backup)?;
    stage.claim("a backup that fails is a fault", || {
        is_fault("secret restic is not set")
    });
    image_lab::set_secret(mesh, "shop/restic", &LOGIN.join("\n"))?;
    stage.report.check("ten backups disturb no client", || {
        (0..10).try_for_each(|_| {
            bank.run(&format!("volume backup {DB} --timeout 5m"))
                .map(drop)
        })?;
        Ok(format!(
            "paused at most {} ms; {}",
            bank.tell("pause")?,
            bank.tell("audit")?
        ))
    });
    stage.claim("restic alone restores the files", || {
        restic(&[
            "restore",
            "latest",
            "--tag=complete",
            "--target",
            &format!("{store}/alone"),
        ])?;
        Ok(fs::read(format!(
            "{store}/alone/shop.bank.db.0/data/data/PG_VERSION"
        ))?)
    });
    bank.apply(&format!("{backup}\n{PROBE}"))?;
    stage.claim("all ten restore with right balances", || {
        let snapshots: Vec<Value> =
            serde_json::from_str(&restic(&["snapshots", "--json", "--tag=complete"])?)?;
        ensure!(snapshots.len() >= 10, "{snapshots:?}");
        snapshots
            .iter()
            .rev()
            .take(10)
            .try_for_each(|it| restore(&format!("--snapshot {}", text(it, "id"))).map(drop))
    });
    stage.report.check(
        "after its host has died, it is restored behind a NAT",
        || {
            mesh.lab("kill", &[&nodes(mesh, "shop/bank/db#0")?.0])?;
            restore("--to edge")
        },
    );
    stage.claim(
        "started empty, as in a new mesh, it displaces no backup and gets its data back",
        || {
            bank.run(&format!("migrate {DB} --to cloud --abandon-data --wait"))?;
            is_fault("holds other data")?;
            restore("")?;
            bank.run(&format!("volume backup {DB} --timeout 5m"))
        },
    );
    Ok(())
}
