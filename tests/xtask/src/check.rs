//! The tests that cargo runs.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::Stdio,
    thread,
};

use anyhow::{Context, Result, anyhow};
use clap::Args;
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use serde_json::Value;

use crate::{
    build, debian,
    demo::mesh::{find, text},
    lint::{self, CHECKED},
    tally::Tally,
};

/// Seeds of the simulation in `check`; `test` runs 32.
const QUICK_SEEDS: &str = "8";
/// The least number of tests that `check` runs at a time: most of them wait for leases and elections.
const QUICK_THREADS: usize = 6;
/// The same for `test`.
const THREADS: usize = 4;

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Runs only the tests of this package, such as control-core.
    package: Option<String>,
}

/// Format, lints, rustdoc and the tests that need no root. The tests that need it count as skipped.
pub(crate) fn quick(args: &CheckArgs) -> Result<Tally> {
    let mut only = Vec::new();
    if let Some(package) = &args.package {
        let mut metadata = build::cargo(&["metadata", "--no-deps", "--format-version", "1"]);
        let metadata = serde_json::from_str(&debian::output(&mut metadata)?)?;
        only = only_tests_of(&metadata, package)?;
    }
    lint::run(&build::target())?;
    let mut args = vec!["test", "--workspace", "--no-fail-fast", "--quiet"];
    args.extend(only.iter().map(String::as_str));
    let threads = thread::available_parallelism()?
        .get()
        .max(QUICK_THREADS)
        .to_string();
    tests(
        &args,
        &[
            ("WEFT_SIM_SEEDS", QUICK_SEEDS),
            ("RUST_TEST_THREADS", &threads),
        ],
    )
}

/// Arguments that limit `cargo test --workspace` to one package's tests.
///
/// `--package` would give the dependencies other features, and build them all again. Cargo selects targets only by kind
/// and name, so a runner passes over the test programs of other packages.
fn only_tests_of(metadata: &Value, package: &str) -> Result<Vec<String>> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let packages = list(&metadata["packages"]);
    let found = find(&packages, "name", package).map_err(|_| {
        let names: Vec<_> = packages.iter().map(|it| text(it, "name")).collect();
        anyhow!(
            "there is no package {package}: choose one of {}",
            names.join(", ")
        )
    })?;
    let runner =
        format!(r#"['sh', '-c', '[ "$CARGO_PKG_NAME" != {package} ] || exec "$@"', 'sh']"#);
    let mut args = vec![format!("--config=target.'cfg(all())'.runner={runner}")];
    for target in list(&found["targets"]) {
        if target["test"] == true && target["required-features"].is_null() {
            args.push(match target["kind"][0].as_str() {
                Some(kind @ ("bin" | "test")) => format!("--{kind}={}", text(&target, "name")),
                _ => "--lib".to_owned(),
            });
        }
    }
    Ok(args)
}

/// Format, lints, rustdoc, golden files and the dependency rule; writes nothing into the source.
pub(crate) fn verify() -> Result<()> {
    lint::run(&build::target())?;
    sources()
}

/// Golden files and the dependency rule, which builds all tests.
pub(crate) fn sources() -> Result<()> {
    // Use the whole workspace: one package alone has other features and rebuilds everything.
    build::run(&["test", "--quiet", "--workspace", "--test", "dependencies"])?;
    golden("no")
}

/// Format, machine-applicable lints and golden files, put right in the source.
pub(crate) fn fix() -> Result<()> {
    let fix = ["--all-targets", "--fix", "--allow-dirty", "--allow-staged"];
    build::run(&[&["clippy"][..], &CHECKED, &fix].concat())?;
    build::run(&["fmt", "--all"])?;
    golden("always")
}

/// All test programs; examples in comments are tests as well, which only [`unit`] runs.
const PROGRAMS: [&str; 3] = ["--lib", "--bins", "--tests"];

/// Runs the golden-file tests with `INSTA_UPDATE` set to `update`.
fn golden(update: &str) -> Result<()> {
    eprintln!("$ INSTA_UPDATE={update} cargo test --workspace golden");
    let args = [
        &["test", "--workspace", "--quiet"][..],
        &PROGRAMS,
        &["golden"],
    ]
    .concat();
    let status = build::cargo(&args)
        .env("INSTA_UPDATE", update)
        .stdout(Stdio::null())
        .status()
        .context("failed to start cargo test")?;
    anyhow::ensure!(
        status.success(),
        "a golden file differs: cargo xtask fix writes it anew, the review shows the change"
    );
    Ok(())
}

/// The tests that need no capability.
pub(crate) fn unit() -> Result<Tally> {
    let threads = thread::available_parallelism()?.get().max(THREADS);
    tests(
        &["test", "--workspace", "--no-fail-fast"],
        &[("RUST_TEST_THREADS", &threads.to_string())],
    )
}

/// Runs the tests that need root in a private mount namespace, which cleans up leaked mounts.
pub(crate) fn netns(filter: Option<&str>) -> Result<Tally> {
    build::debug()?;
    let mut args = vec!["test", "--workspace", "--no-fail-fast"];
    args.extend(PROGRAMS);
    // The skipped test is ignored for another reason: it runs the seeds of `cargo xtask sim`.
    args.extend(["--", "--ignored", "--skip", "the_given_seeds"]);
    args.extend(filter);
    thread::scope(|scope| {
        scope
            .spawn(|| {
                own_mounts().context("failed to make a mount namespace for the tests")?;
                tests(&args, &[])
            })
            .join()
            .expect("the thread returns its errors")
    })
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

/// Runs cargo's tests, prints their output and counts them.
fn tests(args: &[&str], environment: &[(&str, &str)]) -> Result<Tally> {
    eprintln!("$ cargo {}", args.join(" "));
    let mut child = build::cargo(args)
        .stdout(Stdio::piped())
        .envs(environment.iter().copied())
        .env("INSTA_UPDATE", "no")
        .spawn()
        .context("failed to start cargo test")?;
    let output = child.stdout.take().expect("standard output was piped");
    let mut tally = Tally::default();
    for line in BufReader::new(output).lines() {
        let line = line.context("failed to read what cargo test says")?;
        println!("{line}");
        if let Some(count) = Tally::parse(&line) {
            tally += count;
        }
    }
    let status = child.wait().context("failed to wait for cargo test")?;
    if !status.success() && tally.failed == 0 {
        tally.failed = 1;
    }
    Ok(tally)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_package_selects_its_own_test_programs_and_an_unknown_one_names_the_others() {
        let metadata = json!({ "packages": [
            { "name": "shop", "targets": [
                { "kind": ["lib"], "name": "shop", "test": true },
                { "kind": ["bin"], "name": "till", "test": true },
                { "kind": ["test"], "name": "cli", "test": true },
                { "kind": ["test"], "name": "kernel", "test": true, "required-features": ["vm"] },
                { "kind": ["custom-build"], "name": "build-script-build", "test": false },
            ] },
            { "name": "bank", "targets": [{ "kind": ["test"], "name": "vault", "test": true }] },
        ] });
        let args = only_tests_of(&metadata, "shop").unwrap();
        assert_eq!(args[1..], ["--lib", "--bin=till", "--test=cli"]);
        let error = only_tests_of(&metadata, "shpo").unwrap_err().to_string();
        assert_eq!(error, "there is no package shpo: choose one of shop, bank");
    }
}
