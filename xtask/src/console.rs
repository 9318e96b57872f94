//! The browser side of the console: its build, its lints, and the tools of its tests.

use std::{
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use clap::Subcommand;
use weft_rig::command::{output, run};

use crate::{build, debian::cache, host};

const KEYCLOAK: &str = "26.5.6";
const KEYCLOAK_SHA256: &str = "fa3dd5df90b9ac006712c2f0991be4e8a6cb30ac538e0439ce2f45fc40f4c692";

#[derive(Debug, Subcommand)]
pub(crate) enum Console {
    /// Formats the TypeScript and rebuilds the assets that the binary embeds.
    Build,
    /// Checks that the assets are fresh, and runs the type checker, the linter and the unit tests.
    Check,
    /// Logs in through Keycloak, from Maven Central, and stays past the token's life. Needs root.
    Keycloak,
}

impl Console {
    pub(crate) fn run(self) -> Result<()> {
        install()?;
        match self {
            Self::Build => npm(&["run", "fix"]).and_then(|()| npm(&["run", "build"])),
            Self::Check => npm(&["run", "check"]),
            Self::Keycloak => log_in_by_keycloak(),
        }
    }
}

fn log_in_by_keycloak() -> Result<()> {
    host::provide(host::Needs::KEYCLOAK)?;
    let name = format!("keycloak-quarkus-dist-{KEYCLOAK}.tar.gz");
    let url = format!(
        "https://repo.maven.apache.org/maven2/org/keycloak/keycloak-quarkus-dist/{KEYCLOAK}/{name}"
    );
    let folder = cache("keycloak")?;
    let unpacked = folder.join(format!("keycloak-{KEYCLOAK}"));
    if !unpacked.exists() {
        let script = format!(
            "curl -fsSLO {url}; echo '{KEYCLOAK_SHA256}  {name}' | sha256sum -c; rm -rf part; mkdir part
            tar -xzf {name} -C part; mv part/* .; rm {name}"
        );
        output(
            Command::new("sh")
                .args(["-ec", &script])
                .current_dir(&folder),
        )?;
    }
    run(Command::new("unshare")
        .args([
            "--net",
            "sh",
            "-c",
            "ip link set lo up && exec \"$@\"",
            "sh",
        ])
        .args(in_a_browser("keycloak")?)
        .arg("--")
        .args([build::debug()?.join("weft"), unpacked]))
    .context("the login failed")
}

fn source() -> PathBuf {
    build::root().join("control/console/web")
}

fn npm(args: &[&str]) -> Result<()> {
    eprintln!("$ npm {}", args.join(" "));
    run(Command::new("npm").args(args).current_dir(source()))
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
