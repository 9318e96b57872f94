//! `cargo xtask year` and `bench idle`: the scripts in `tests/year/`, with the packages and the image that they need.

use std::{
    fs,
    path::{self, Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{
    arch::Arch,
    bench::BenchArgs,
    build,
    debian::{Apt, cache},
    host, mixed, package,
    registry::images,
    stories::Binaries,
};

const STORIES: [&str; 5] = ["takeover", "replace", "faults", "wear", "clocks"];
/// The numbers of a site's peers that `bench idle` measures.
const PEERS: [u32; 2] = [2, 50];

#[derive(Debug, Args)]
pub(crate) struct YearArgs {
    /// Runs only these stories.
    #[arg(long, value_delimiter = ',', value_parser = STORIES, default_values = STORIES)]
    only: Vec<String>,
    #[command(flatten)]
    binaries: Binaries,
}

pub(crate) fn run(args: &YearArgs) -> Result<()> {
    let dir = prepare("year", args.binaries.folder()?)?;
    if args.only.iter().any(|it| it == "clocks") {
        let older = mixed::older(&mixed::base(Some(mixed::RELEASES[0]))?)?;
        fs::copy(package::prebuilt_deb(older)?, dir.join("older.deb"))?;
    }
    let mut failed = Vec::new();
    for story in &args.only {
        if !script(story, &dir).status()?.success() {
            failed.push(story);
        }
    }
    ensure!(failed.is_empty(), "failed: {failed:?}");
    Ok(fs::remove_dir_all(dir)?)
}

/// Both meshes run at once, since they mostly wait.
pub(crate) fn bench(args: &BenchArgs) -> Result<()> {
    ensure!(!args.json, "bench idle has no --json");
    host::check(host::Needs::NETFILTER)?;
    let dir = prepare(
        "idle",
        args.binaries.clone().map_or_else(build::release, Ok)?,
    )?;
    let minutes = args.minutes.unwrap_or(10).to_string();
    let runs = PEERS.map(|peers| {
        script("idle", &dir)
            .arg(peers.to_string())
            .arg(&minutes)
            .spawn()
    });
    let mut holds = true;
    for run in runs {
        holds &= run?.wait()?.success();
    }
    ensure!(holds || !args.gate, "a limit is missed");
    Ok(())
}

fn script(name: &str, dir: &Path) -> Command {
    let mut command = Command::new(build::root().join(format!("tests/year/{name}.sh")));
    command.env("WEFT_YEAR", dir).env_remove("WEFT_HOSTS");
    command
}

/// Fills a folder of the build with the scripts' inputs.
fn prepare(name: &str, binaries: PathBuf) -> Result<PathBuf> {
    host::check(host::Needs::CONTAINERS)?;
    host::provide(host::Needs::RUNTIME)?;
    let dir = path::absolute(build::target().join(name))?;
    // A run that failed has left its journals.
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir)?;
    fs::copy(package::prebuilt_deb(binaries)?, dir.join("weft.deb"))?;
    fs::write(
        dir.join("busybox.tar"),
        images::busybox("ok\n")?.archive("busybox:1")?,
    )?;

    let library = format!(
        "usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
        Arch::HOST.machine()
    );
    let faketime = cache("year")?.join("libfaketime");
    if !faketime.exists() {
        Apt::own().unpack(&["libfaketime"], &faketime, &library)?;
    }
    fs::copy(faketime.join(&library), dir.join("libfaketimeMT.so.1"))
        .with_context(|| format!("libfaketime has no {library}"))?;
    Ok(dir)
}
