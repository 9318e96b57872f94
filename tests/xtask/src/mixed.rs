//! A rolling upgrade of leads from an older commit to this source (`weft_tests::mixed`).

use std::{
    fs,
    path::PathBuf,
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{
    build,
    checkout::{Checkout, git},
    debian::cache,
};

/// The leads are built with debug assertions.
const BUILD: &[&str] = &["build", "--package", "weft", "--bin", "weft"];
/// The releases that users upgrade from, newest first.
pub(crate) const RELEASES: [&str; 2] = ["56ea8b7", "ec0d3f4"];

#[derive(Debug, Args)]
pub(crate) struct MixedArgs {
    /// The older version; by default the last release.
    #[arg(long, value_name = "COMMIT")]
    base: Option<String>,
    /// Time under each leader of a mixed group, seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Seed of the clients' operations; different on each run by default.
    #[arg(long)]
    seed: Option<u64>,
}

/// The commit that is upgraded from.
pub(crate) fn base(given: Option<&str>) -> Result<String> {
    let base = given.unwrap_or(RELEASES[0]);
    git(&["rev-parse", "--verify", &format!("{base}^{{commit}}")])
}

/// The folder with these programs of a commit, which are built once.
pub(crate) fn older(commit: &str, programs: &[&str]) -> Result<PathBuf> {
    let folder = cache("mixed")?.join(commit);
    if programs.iter().all(|program| folder.join(program).exists()) {
        return Ok(folder);
    }
    let checkout = Checkout::make(build::target().join("mixed"), commit)?;
    let mut args = vec!["build", "--bins"];
    args.extend(programs.iter().flat_map(|program| ["--package", program]));
    let mut command = build::cargo(&args);
    command
        .current_dir(checkout.path())
        .env("CARGO_TARGET_DIR", build::target());
    fs::create_dir_all(&folder).with_context(|| format!("failed to make {}", folder.display()))?;
    for (name, built) in build::announced_by(command, &args)? {
        // Write atomically: an existing file is trusted as complete.
        let part = folder.join(format!("{name}.part"));
        fs::copy(&built, &part).with_context(|| format!("failed to copy {}", built.display()))?;
        let program = folder.join(&name);
        fs::rename(&part, &program)
            .with_context(|| format!("failed to make {}", program.display()))?;
    }
    Ok(folder)
}

fn only(built: Vec<(String, PathBuf)>) -> Result<PathBuf> {
    let weft = built.into_iter().find(|(name, _)| name == "weft");
    weft.map(|(_, path)| path).context("cargo built no weft")
}

/// Builds both versions and upgrades three leads from one to the other.
pub(crate) fn run(args: &MixedArgs) -> Result<()> {
    let commit = base(args.base.as_deref())?;
    eprintln!("from {}", git(&["log", "-1", "--format=%h %s", &commit])?);
    let older = older(&commit, &["weft"])?;
    let newer = only(build::announced(BUILD)?)?;
    let newer = newer.parent().context("a program is in a folder")?;
    let mixed = ["build", "--package", "weft-tests", "--bin", "weft-mixed"];
    let (_, mixed) = build::announced(&mixed)?
        .pop()
        .context("cargo built no weft-mixed")?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let seed = args.seed.unwrap_or(now.as_secs());
    eprintln!("seed {seed}");
    let status = Command::new(mixed)
        .arg("--older")
        .arg(older)
        .arg("--newer")
        .arg(newer)
        .arg("--data")
        .arg(build::target())
        .args(["--seed", &seed.to_string()])
        .args(["--seconds", &args.seconds.to_string()])
        .status()
        .context("failed to start weft-mixed")?;
    ensure!(status.success(), "weft-mixed: {status}");
    Ok(())
}
