//! The browser side of the console: its build, its lints, and the tools of its tests.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;

use crate::{build, host};

#[derive(Debug, Subcommand)]
pub(crate) enum Console {
    /// Formats the TypeScript and rebuilds the assets that the binary embeds.
    Build,
    /// Checks that the assets are fresh, and runs the type checker, the linter and the unit tests.
    Check,
}

impl Console {
    pub(crate) fn run(self) -> Result<()> {
        install()?;
        match self {
            Self::Build => npm(&["run", "fix"]).and_then(|()| npm(&["run", "build"])),
            Self::Check => npm(&["run", "check"]),
        }
    }
}

fn source() -> PathBuf {
    build::root().join("control/console/web")
}

fn npm(args: &[&str]) -> Result<()> {
    eprintln!("$ npm {}", args.join(" "));
    let status = Command::new("npm")
        .args(args)
        .current_dir(source())
        .status();
    let status = status.context("failed to start npm")?;
    ensure!(status.success(), "npm {}: {status}", args.join(" "));
    Ok(())
}

/// Installs Node, and the locked packages unless they are there.
fn install() -> Result<()> {
    host::provide(host::Needs::NODE)?;
    let lock = fs::read(source().join("package-lock.json"))?;
    let stamp = source().join("node_modules/.installed");
    if fs::read(&stamp).is_ok_and(|it| it == lock) {
        return Ok(());
    }
    npm(&["ci", "--ignore-scripts"])?;
    Ok(fs::write(stamp, lock)?)
}

/// Installs a browser, and returns the command that runs a script of `package.json`.
pub(crate) fn in_a_browser(script: &str) -> Result<Vec<OsString>> {
    install()?;
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    // Ubuntu has Chromium only as a snap, which does not start in the lab's namespaces.
    if release.lines().any(|it| it == "ID=ubuntu") && !Path::new("/usr/bin/chromium").exists() {
        npm(&[
            "exec",
            "--",
            "playwright-core",
            "install",
            "--with-deps",
            "--only-shell",
            "chromium",
        ])?;
    } else {
        host::provide(host::Needs::BROWSER)?;
    }
    let words = ["npm", "run", script, "--silent", "--prefix"].map(OsString::from);
    Ok(words.into_iter().chain([source().into()]).collect())
}
