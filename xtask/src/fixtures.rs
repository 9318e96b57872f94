//! Records the data that a release stores, for the golden replays of `control/tests/cli/releases.rs`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use clap::Args;
use weft_rig::command::{output, run as execute};

use crate::{
    build,
    demo::{
        self, DemoArgs,
        mesh::{AGENTS, LEADS, Mesh},
    },
    host,
    mixed::{self, RELEASES},
};

#[derive(Debug, Args)]
pub(crate) struct FixturesArgs {
    /// The release, which names the fixture's folder; by default the last.
    #[arg(long, value_name = "COMMIT")]
    base: Option<String>,
}

/// Runs `tests/fixtures/story.sh` in a lab of the release, and archives its data.
pub(crate) fn run(args: &FixturesArgs) -> Result<()> {
    host::check(host::Needs::VOLUMES)?;
    host::check(host::Needs::ZSTD)?;
    let release = args.base.as_deref().unwrap_or(RELEASES[0]);
    let commit = mixed::base(Some(release))?;
    let fixtures = build::root().join("tests/fixtures");
    let (older, options) = (mixed::older(&commit)?, mixed::long_lease(&commit));
    demo::in_a_lab(&DemoArgs::default(), &older, options, |mesh, report| {
        let stage = mesh.dir().join("fixture");
        fs::create_dir(&stage).context("failed to make a folder in the lab")?;
        let mut story = mesh.command(LEADS[0], &["bash"]);
        execute(story.args([fixtures.join("story.sh"), stage.join("mesh.backup")]))?;
        mesh.lab("kill", &[LEADS, AGENTS].concat())?;
        collect(mesh, &stage)?;
        let folder = fixtures.join(release);
        fs::create_dir_all(&folder).context("failed to make the fixture's folder")?;
        let archive = folder.join("data.tar.zst");
        output(
            Command::new("tar")
                .args(["--use-compress-program=zstd -19 --long=25", "--sort=name"])
                .args(["--numeric-owner", "--exclude=reserve", "--exclude=backups"])
                // The volumes would be most of the archive.
                .arg("--exclude=instances")
                .args([Path::new("-cf"), &archive, Path::new("-C"), &stage])
                .arg("."),
        )?;
        report.say(&format!("wrote {}", archive.display()));
        Ok(())
    })
}

/// Copies the stopped daemons' data to `stage`.
fn collect(mesh: &Mesh, stage: &Path) -> Result<()> {
    let copy = |from: PathBuf, to: &str| {
        output(Command::new("cp").arg("-r").arg(from).arg(stage.join(to)))
    };
    // Labs before 0.3.0 have no separate folder for data.
    let data = Path::new("/var/lib/weft-lab").join(mesh.id());
    let data = match data.join("lead").exists() {
        true => &data,
        false => mesh.dir(),
    };
    copy(data.join("lead/a"), "lead")?;
    copy(data.join("agent/fog/state"), "agent")?;
    let key = mesh.dir().join("credentials/lead-a/backup.key");
    if key.exists() {
        copy(key, "backup.key")?;
    }
    // So short a log has no snapshot, and only a recovery forces one.
    copy(data.join("lead/a"), "recovered")?;
    let mut recover = Command::new(mesh.program());
    recover.args(["lead", "recover", "--accept-loss", "--data"]);
    output(recover.arg(stage.join("recovered"))).map(drop)
}
