//! Runs cargo and locates the binaries that it builds.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde_json::Value;
use weft_rig::command;

use crate::{arch::Arch, cross, elf::Elf};

/// Packages whose binaries are built together. Benchmarks and tests use the same group as a release: a package built
/// alone would be a different binary.
pub(crate) const DAEMONS: [&str; 3] = ["weft", "weft-netmanager", "bookinfo"];
/// The CNI plugin is built alone, so that the features which the others ask of their common crates do not make it larger.
pub(crate) const PLUGIN: &str = "weft-cni";
const JSON: &str = "--message-format=json-render-diagnostics";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Profile {
    /// Optimised for speed where it matters most, and otherwise for the time of the build.
    Release,
    /// As published: optimised for speed, also at link time.
    Dist,
    /// Quick to build: mostly unoptimised, and without the client of Kubernetes.
    Demo,
}

/// A cargo command at the workspace's root.
pub(crate) fn cargo(args: &[&str]) -> Command {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
    let mut command = Command::new(cargo);
    command.args(args).current_dir(root());
    // Drop the variables that `cargo run` sets for xtask. ring's build script tracks them, so alternating with plain
    // cargo would rebuild everything that uses ring.
    for (name, _) in env::vars_os() {
        let is_about_xtask = name.to_str().is_some_and(|name| {
            name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
        });
        if is_about_xtask {
            command.env_remove(name);
        }
    }
    command
}

/// The workspace's root.
pub(crate) fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// Cargo's target directory.
pub(crate) fn target() -> PathBuf {
    let given = env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
    given.unwrap_or_else(|| root().join("target"))
}

/// Runs cargo to its successful end.
pub(crate) fn run(args: &[&str]) -> Result<()> {
    let line = args.join(" ");
    eprintln!("$ cargo {line}");
    command::run(&mut cargo(args)).with_context(|| format!("cargo {line}"))
}

/// Builds the product for release; returns the folder that holds all of it.
pub(crate) fn release() -> Result<PathBuf> {
    product(Arch::HOST, Profile::Release)
}

/// Builds the product as it is shipped for `arch`; returns the folder that holds all of it.
pub(crate) fn product(arch: Arch, profile: Profile) -> Result<PathBuf> {
    let mut options = match profile {
        Profile::Release => vec![JSON, "--profile", "release"],
        Profile::Dist => vec![JSON, "--profile", "dist"],
        Profile::Demo => vec![JSON, "--profile", "demo", "--no-default-features"],
    };
    let target = arch.rust_target();
    let mut environment = Vec::new();
    if arch != Arch::HOST {
        options.extend(["--target", &target]);
        environment = cross::environment(arch)?;
    }
    let build = |args: &[&str]| {
        let mut command = cargo(args);
        command.envs(environment.iter().cloned());
        folder_of(
            &messages(command, args)?
                .lines()
                .filter_map(executable)
                .collect(),
        )
    };
    let packages = DAEMONS.map(|package| ["--package", package]);
    build(&[&["build", "--bins"], packages.as_flattened(), &options].concat())?;
    // The plugin is copied to hosts that may have no glibc. Only its own crate needs the flag.
    let plugin = ["rustc", "--package", PLUGIN, "--bin", PLUGIN];
    let flag = ["--", "-Ctarget-feature=+crt-static"];
    let folder = build(&[&plugin[..], &options, &flag].concat())?;
    Elf::read(&folder.join(PLUGIN))?.check_static()?;
    Ok(folder)
}

/// Builds the product for the demo, all at once: what its parts have in common is built once.
pub(crate) fn demo() -> Result<PathBuf> {
    // Without the client of Kubernetes, which takes long to build.
    let mut args = vec![
        "build",
        "--profile",
        "demo",
        "--bins",
        "--no-default-features",
    ];
    args.extend(
        DAEMONS
            .iter()
            .chain(&[PLUGIN])
            .flat_map(|package| ["--package", package]),
    );
    folder_of(&announced(&args)?.into_iter().collect())
}

fn folder_of(executables: &BTreeMap<String, PathBuf>) -> Result<PathBuf> {
    let first = executables.values().next();
    let folder = first.and_then(|path| path.parent());
    Ok(folder.context("cargo built no binary")?.to_owned())
}

/// Builds with the features that `cargo test --workspace` selects, so that both share every library. `--examples`
/// names no target: it adds the development dependencies.
pub(crate) const AS_TESTS: [&str; 4] = ["build", "--workspace", "--examples", "--quiet"];

/// Builds all binaries as the tests do; returns the folder that holds them.
pub(crate) fn debug() -> Result<PathBuf> {
    run(&[&AS_TESTS[..], &["--bins"]].concat())?;
    Ok(target().join("debug"))
}

/// Builds a benchmark or another `program` of the tests for release, and returns its path. Selecting the product's
/// packages too gives the libraries the release's features, so that they are the same build.
pub(crate) fn beside_release(package: &str, program: &str) -> Result<PathBuf> {
    let mut args = vec!["build", "--release", "--package", package, "--bin", program];
    args.extend(DAEMONS.iter().flat_map(|package| ["--package", package]));
    let built = announced(&args)?.into_iter().find(|it| it.0 == program);
    Ok(built
        .with_context(|| format!("cargo built no {program}"))?
        .1)
}

/// Runs cargo with `args` and returns the executables that it reports, by target name.
fn announced(args: &[&str]) -> Result<Vec<(String, PathBuf)>> {
    announced_by(cargo(args), args)
}

/// Runs `cargo`, a command with `args` that may run elsewhere, and returns the executables that it reports.
pub(crate) fn announced_by(mut cargo: Command, args: &[&str]) -> Result<Vec<(String, PathBuf)>> {
    cargo.arg(JSON);
    Ok(messages(cargo, args)?
        .lines()
        .filter_map(executable)
        .collect())
}

#[derive(Debug)]
pub(crate) struct TestProgram {
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    /// The working directory that cargo would run it in.
    pub(crate) package_dir: PathBuf,
}

/// Builds all test programs, and the binaries that they start.
pub(crate) fn test_programs() -> Result<Vec<TestProgram>> {
    let args = ["build", "--workspace", "--bins", "--tests", JSON];
    let messages = messages(cargo(&args), &args)?;
    Ok(messages.lines().filter_map(test_program).collect())
}

/// Builds one test program of `tests/integration` for a foreign `arch`.
pub(crate) fn foreign_test(arch: Arch, name: &str) -> Result<Vec<TestProgram>> {
    let target = arch.rust_target();
    let args = [
        "build",
        "--package=weft-tests",
        "--test",
        name,
        "--target",
        &target,
        JSON,
    ];
    let mut command = cargo(&args);
    command.envs(cross::environment(arch)?);
    Ok(messages(command, &args)?
        .lines()
        .filter_map(test_program)
        .collect())
}

fn test_program(line: &str) -> Option<TestProgram> {
    let (name, path) = executable(line)?;
    let message: Value = serde_json::from_str(line).ok()?;
    let package_dir = Path::new(message["manifest_path"].as_str()?).parent()?;
    (message["profile"]["test"] == true).then(|| TestProgram {
        name,
        path,
        package_dir: package_dir.to_owned(),
    })
}

/// Runs cargo, which was given [`JSON`], and returns its messages.
fn messages(mut cargo: Command, args: &[&str]) -> Result<String> {
    let line = args.join(" ");
    eprintln!("$ cargo {line}");
    command::output(&mut cargo).with_context(|| format!("cargo {line}"))
}

/// The name and path in one of cargo's messages, if it announces a binary.
fn executable(line: &str) -> Option<(String, PathBuf)> {
    let message: Value = serde_json::from_str(line).ok()?;
    let path = message.get("executable")?.as_str()?;
    let name = message.get("target")?.get("name")?.as_str()?;
    Some((name.to_owned(), PathBuf::from(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_messages_that_announce_a_binary_count() {
        let line =
            r#"{"reason":"compiler-artifact","target":{"name":"weft"},"executable":"/t/weft"}"#;
        assert_eq!(executable(line), Some(("weft".into(), "/t/weft".into())));
        let library =
            r#"{"reason":"compiler-artifact","target":{"name":"weft"},"executable":null}"#;
        assert_eq!(executable(library), None);
        assert_eq!(executable("warning: something"), None);
    }
}
