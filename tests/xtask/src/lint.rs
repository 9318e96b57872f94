//! Format, clippy and rustdoc, with warnings as errors.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use crate::build;

/// The selection that lints and rustdoc share, so that they share the checked dependencies too.
pub(crate) const CHECKED: [&str; 4] = ["--workspace", "--features", "weft-tests/vm", "--quiet"];

/// Lints with this target directory.
pub(crate) fn run(target: &Path) -> Result<()> {
    build::run(&["fmt", "--all", "--check"])?;
    let strict = ["--all-targets", "--", "-D", "warnings"];
    // `--examples` selects the features of the development dependencies, with which clippy has just checked all crates.
    let libraries = [
        "--lib",
        "--examples",
        "--no-deps",
        "--document-private-items",
        "--keep-going",
    ];
    for args in [
        [&["clippy"][..], &CHECKED, &strict].concat(),
        [&["doc"][..], &CHECKED, &libraries].concat(),
    ] {
        eprintln!("$ cargo {}", args.join(" "));
        let status = build::cargo(&args)
            .env("CARGO_TARGET_DIR", target)
            // Private items are documented, so links to them work.
            .env(
                "RUSTDOCFLAGS",
                "-Dwarnings -Arustdoc::private_intra_doc_links",
            )
            .status()
            .with_context(|| format!("failed to start cargo {}", args[0]))?;
        ensure!(status.success(), "cargo {}: {status}", args[0]);
    }
    Ok(())
}

/// The target directory of the lints in `test`. They need their own, because cargo locks it for the length of a build.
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
        if let Ok(leader) = self.0.id().try_into() {
            let _ = killpg(Pid::from_raw(leader), Signal::SIGKILL);
        }
        let _ = self.0.wait();
    }
}
