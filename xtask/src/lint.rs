//! Format, clippy and rustdoc, with warnings as errors, a check of the demo's features, and actionlint.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use weft_rig::command::output;

use crate::{build, conda};

/// The selection that lints and rustdoc share, so that they share the checked dependencies too.
pub(crate) const CHECKED: [&str; 2] = ["--workspace", "--quiet"];
/// Selects the workspace of the eBPF programs.
pub(crate) const EBPF: &str = "--manifest-path=ebpf/Cargo.toml";
/// The oldest Rust that builds Weft. Only its warnings are errors, since each release brings new ones.
const RUST: &str = env!("CARGO_PKG_RUST_VERSION");
const ACTIONLINT: &str = "actionlint=1.7.12";

/// Lints the workflows and the code.
pub(crate) fn all(target: &Path) -> Result<()> {
    match conda::check() {
        Ok(()) => workflows()?,
        Err(why) => eprintln!("skipped actionlint: {why}"),
    }
    run(target)
}

fn workflows() -> Result<()> {
    let mut command = Command::new(conda::program(ACTIONLINT, "actionlint")?);
    // The verdict must not depend on which other linters the machine has.
    command.args(["-shellcheck=", "-pyflakes="]);
    for entry in fs::read_dir(build::root().join(".github/workflows"))? {
        command.arg(entry?.path());
    }
    eprintln!("$ actionlint");
    weft_rig::command::run(command.current_dir(build::root()))
}

/// Lints the code with this target directory.
pub(crate) fn run(target: &Path) -> Result<()> {
    build::run(&["fmt", "--all", "--check"])?;
    build::run(&[
        "fmt",
        EBPF,
        "--check",
        "-p",
        "weft-ebpf",
        "-p",
        "weft-ebpf-locks",
    ])?;
    let version = output(&mut build::cargo(&["--version"]))?;
    let level = if version.starts_with(&format!("cargo {RUST}.")) {
        "-Dwarnings"
    } else {
        eprintln!("warnings of {version} are no errors; cargo +{RUST} xtask lint is strict");
        "--cap-lints=warn"
    };
    let clippy =
        |command: &mut Command| output(command.args(["--", level]).env("CARGO_TARGET_DIR", target));
    eprintln!("$ cargo clippy");
    // The programs are checked for this machine's target, which needs no second compiler. They use an unstable feature.
    for features in ["--features=", "--features=portable"] {
        let args = ["clippy", EBPF, "--quiet", "--locked", features];
        clippy(build::cargo(&args).env("RUSTC_BOOTSTRAP", "weft"))?;
    }
    clippy(build::cargo(&["clippy", "--all-targets", "--keep-going"]).args(CHECKED))?;
    // The demo builds without Kubernetes, which no test does.
    eprintln!("$ cargo check --no-default-features");
    let demo = [
        "check",
        "--quiet",
        "--package=weft",
        "--no-default-features",
    ];
    output(build::cargo(&demo).env("CARGO_TARGET_DIR", target))?;
    // `--examples` selects the features of the development dependencies, with which clippy has just checked all crates.
    let libraries = [
        "--lib",
        "--examples",
        "--no-deps",
        "--document-private-items",
        "--keep-going",
    ];
    // Private items are documented, so links to them work.
    let flags = format!("{level} -Arustdoc::private_intra_doc_links");
    eprintln!("$ cargo doc");
    let mut doc = build::cargo(&[&["doc"][..], &CHECKED, &libraries].concat());
    output(
        doc.env("CARGO_TARGET_DIR", target)
            .env("RUSTDOCFLAGS", flags),
    )
    .map(drop)
}

/// The target directory of the lints in `test --ci`. They need their own, because cargo locks it for the length of a build.
pub(crate) fn own_target() -> PathBuf {
    build::target().join("lint")
}

/// A silent run of the lints on idle processors, which fills [`own_target`] while other suites wait for leases and
/// timeouts. It judges nothing: the run that follows it reports from cargo's cache. Dropping it ends it.
#[derive(Debug)]
pub(crate) struct WarmUp(Child);

impl WarmUp {
    pub(crate) fn start() -> Result<Self> {
        // With autogroups, a priority counts only inside its session, so the session gets the lowest one, too.
        let script = r#"echo 19 > /proc/self/autogroup; exec chrt --idle 0 "$0" lint"#;
        let child = Command::new("setsid")
            .args(["sh", "-c", script])
            .arg(env::current_exe()?)
            .env("CARGO_TARGET_DIR", own_target())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        child.map(Self).context("failed to start setsid")
    }
}

impl Drop for WarmUp {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(Some(status)) if status.success()) {
            return;
        }
        if let Ok(leader) = self.0.id().try_into() {
            let _ = killpg(Pid::from_raw(leader), Signal::SIGKILL);
        }
        let _ = self.0.wait();
        // rustdoc rewrites the files that all crates share in place, and refuses one that was left half written.
        let _ = fs::remove_dir_all(own_target().join("doc"));
    }
}
