//! The tests that cargo builds.

use std::{fs, path::Path, thread};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use serde_json::Value;
use weft_rig::command::output;

use crate::{
    build::{self, TestProgram},
    demo::mesh::{find, text},
    host,
    lint::{self, CHECKED},
    runner::Runner,
    tally::Tally,
};

/// The least number of a program's tests that run at a time: many of them wait for leases and elections.
const THREADS: usize = 4;
/// The planner's large seeded meshes, whose longest tests are ignored.
const LARGE_MESHES: &str = "plan::tests::seeded::";
/// Tests that are ignored for another need than root: `sim`, `vm` and `unit --long` run them.
const NOT_FOR_ROOT: [&str; 3] = ["the_given_seeds", "kernel_wireguard::", LARGE_MESHES];

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Runs only the tests of this package, such as control-state.
    package: Option<String>,
}

/// Format, lints, rustdoc and the tests that need no root. The tests that need it count as skipped.
pub(crate) fn quick(args: &CheckArgs) -> Result<Tally> {
    let mut metadata = build::cargo(&["metadata", "--no-deps", "--format-version", "1"]);
    let metadata = serde_json::from_str(&output(&mut metadata)?)?;
    let only = args
        .package
        .as_ref()
        .map(|it| manifest_of(&metadata, it))
        .transpose()?;
    lint::run(&build::target())?;
    // `--package` would give the dependencies other features, and build them all again.
    let mut programs = build::test_programs()?;
    programs.retain(|it| only.is_none_or(|only| only.parent() == Some(&it.package_dir)));
    without_root(&programs, &[])
}

fn manifest_of<'a>(metadata: &'a Value, package: &str) -> Result<&'a Path> {
    let packages = metadata["packages"]
        .as_array()
        .context("cargo lists no packages")?;
    let found = find(packages, "name", package).map_err(|_| {
        let names: Vec<_> = packages.iter().map(|it| text(it, "name")).collect();
        anyhow!(
            "there is no package {package}: choose one of {}",
            names.join(", ")
        )
    })?;
    Ok(Path::new(text(found, "manifest_path")))
}

/// Format, lints, rustdoc, golden files and the dependency rule; writes nothing into the source.
pub(crate) fn verify() -> Result<()> {
    lint::all(&build::target())?;
    sources()
}

/// Golden files and the dependency rule.
pub(crate) fn sources() -> Result<()> {
    golden("no")
}

/// Format, machine-applicable lints and golden files, put right in the source.
pub(crate) fn fix() -> Result<()> {
    let fix = ["--all-targets", "--fix", "--allow-dirty", "--allow-staged"];
    build::run(&[&["clippy"][..], &CHECKED, &fix].concat())?;
    build::run(&["fmt", "--all"])?;
    build::run(&["fmt", lint::EBPF])?;
    golden("always")
}

/// Runs the golden-file tests with `INSTA_UPDATE` set to `update`.
fn golden(update: &str) -> Result<()> {
    let runner = Runner {
        args: &["golden", "dependencies::"],
        environment: &[("INSTA_UPDATE", update)],
        width: 2,
    };
    ensure!(
        runner.run(&build::test_programs()?).is_green(),
        "a dependency is forbidden, or a golden file differs: cargo xtask fix writes those anew"
    );
    Ok(())
}

/// The tests that need no capability.
pub(crate) fn unit() -> Result<Tally> {
    without_root(&build::test_programs()?, &[])
}

/// The tests that need no capability, with more seeds, cases and cross-checks, and with the large meshes.
pub(crate) fn unit_long() -> Result<Tally> {
    let programs = build::test_programs()?;
    let mut tally = without_root(
        &programs,
        &[("WEFT_SIM_SEEDS", "32"), ("WEFT_TEST_LONG", "1")],
    )?;
    let runner = Runner {
        args: &["--ignored", LARGE_MESHES],
        environment: &[],
        width: 1,
    };
    let large = runner.run(&programs);
    tally.skipped = tally.skipped.saturating_sub(large.passed + large.failed);
    tally += large;
    Ok(tally)
}

fn without_root(programs: &[TestProgram], environment: &[(&str, &str)]) -> Result<Tally> {
    let threads = thread::available_parallelism()?.get().max(THREADS);
    let runner = Runner {
        args: &[&format!("--test-threads={threads}")],
        environment,
        width: 3,
    };
    Ok(runner.run(programs))
}

#[derive(Debug, Args)]
pub(crate) struct NetnsArgs {
    /// Only the tests whose names contain one of these.
    filters: Vec<String>,
    /// Only these test programs; `programs` tests the eBPF programs, and needs no tool.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    program: Vec<String>,
}

pub(crate) fn netns(args: &NetnsArgs) -> Result<Tally> {
    host::check_privileges()?;
    if args.program != [EBPF_TESTS] {
        for needs in [
            host::Needs::NETFILTER,
            host::Needs::CLOCKS,
            host::Needs::RUNTIME,
            host::Needs::VOLUMES,
        ] {
            host::check(needs)?;
        }
    }
    with_root(args, &[])
}

/// The test program of the eBPF programs.
pub(crate) const EBPF_TESTS: &str = "programs";

/// Tests another eBPF object than the committed one.
pub(crate) fn ebpf_object(object: &str, primitives: &str) -> Result<Tally> {
    host::check_privileges()?;
    let args = NetnsArgs {
        filters: Vec::new(),
        program: vec![EBPF_TESTS.to_owned()],
    };
    let variables = [
        ("WEFT_BPF_OBJECT", object),
        ("WEFT_TEST_PRIMITIVES", primitives),
    ];
    with_root(&args, &variables)
}

/// Runs the tests that need root in a private mount namespace, which cleans up leaked mounts.
fn with_root(only: &NetnsArgs, environment: &[(&str, &str)]) -> Result<Tally> {
    let mut programs = build::test_programs()?;
    programs.retain(|it| only.program.is_empty() || only.program.contains(&it.name));
    let mut args = vec!["--ignored"];
    args.extend(NOT_FOR_ROOT.into_iter().flat_map(|it| ["--skip", it]));
    args.extend(only.filters.iter().map(String::as_str));
    let runner = Runner {
        args: &args,
        environment,
        width: 2,
    };
    let run = || {
        own_mounts().context("failed to make a mount namespace for the tests")?;
        Ok(runner.run(&programs))
    };
    thread::scope(|scope| scope.spawn(run).join()).expect("the thread returns its errors")
}

/// Gives the calling thread, and what it starts, mounts of its own: an empty bpffs and no named namespaces.
pub(crate) fn own_mounts() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    fs::create_dir_all("/run/netns")?;
    mount(
        Some("tmpfs"),
        "/run/netns",
        Some("tmpfs"),
        MsFlags::empty(),
        none,
    )?;
    mount(
        Some("bpf"),
        "/sys/fs/bpf",
        Some("bpf"),
        MsFlags::empty(),
        none,
    )?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_package_is_found_by_name_and_an_unknown_one_names_the_others() {
        let metadata = json!({ "packages": [
            { "name": "shop", "manifest_path": "/a/Cargo.toml" },
            { "name": "bank", "manifest_path": "/b/Cargo.toml" },
        ] });
        assert_eq!(manifest_of(&metadata, "bank").unwrap(), "/b/Cargo.toml");
        let error = manifest_of(&metadata, "shpo").unwrap_err().to_string();
        assert_eq!(error, "there is no package shpo: choose one of shop, bank");
    }
}
