//! A rolling upgrade of leads from an older commit to this source (`weft_tests::mixed`).

use std::{
    fs,
    path::PathBuf,
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use weft_rig::command;

use crate::{
    build,
    checkout::{Checkout, git},
    debian::cache,
};

/// The programs that are built of an older version.
const PROGRAMS: [&str; 4] = ["weft", "weft-netmanager", "weft-cni", "bookinfo"];
/// The releases that users upgrade from, newest first.
pub(crate) const RELEASES: [&str; 6] = [
    "55fa3c47", "b7fb35d6", "9987420f", "999671f", "56ea8b7", "ec0d3f4",
];

#[derive(Debug, Args)]
pub(crate) struct MixedArgs {
    /// The older version: the last release, which is the default, or a later commit.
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

/// True if the programs of a commit work beside those of this source: it is the last release, or follows it.
pub(crate) fn upgrades_live(commit: &str) -> Result<bool> {
    let last = base(None)?;
    Ok(git(&["merge-base", &last, commit])? == last)
}

/// The options of a lab whose clusters outlast a pause of a busy machine. The first release's lab has none.
pub(crate) fn long_lease(commit: &str) -> &'static [&'static str] {
    match commit.starts_with(RELEASES[RELEASES.len() - 1]) {
        true => &[],
        false => &["--lease=10"],
    }
}

/// The folder with the programs of a commit, which are built once.
pub(crate) fn older(commit: &str) -> Result<PathBuf> {
    let folder = cache("mixed")?.join(commit);
    if PROGRAMS.iter().all(|program| folder.join(program).exists()) {
        return Ok(folder);
    }
    let checkout = Checkout::make(build::target().join("mixed"), commit)?;
    let mut args = build::AS_TESTS.to_vec();
    args.extend(PROGRAMS.iter().flat_map(|program| ["--bin", program]));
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

/// Builds both versions and upgrades three leads from one to the other.
pub(crate) fn run(args: &MixedArgs) -> Result<()> {
    let commit = base(args.base.as_deref())?;
    ensure!(
        upgrades_live(&commit)?,
        "leads older than {} do not work beside those of this source: use cargo xtask upgrade --base {commit:.8}, which stops them first",
        RELEASES[0]
    );
    eprintln!("from {}", git(&["log", "-1", "--format=%h %s", &commit])?);
    let older = older(&commit)?;
    let newer = build::debug()?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let seed = args.seed.unwrap_or(now.as_secs());
    eprintln!("seed {seed}");
    command::run(
        Command::new(newer.join("weft-mixed"))
            .arg("--older")
            .arg(older)
            .arg("--newer")
            .arg(newer)
            .arg("--data")
            .arg(build::target())
            .args(["--seed", &seed.to_string()])
            .args(["--seconds", &args.seconds.to_string()]),
    )
}
