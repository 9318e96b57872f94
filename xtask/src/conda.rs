//! Programs from conda-forge, installed by micromamba into the cache.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result};
use weft_rig::command::{self, stdout_of};

use crate::debian::{cache, lock};

/// Checks that micromamba runs.
pub(crate) fn check() -> Result<()> {
    stdout_of(Command::new("micromamba").arg("--version")).map(drop).context(
        "micromamba is missing, which gets the programs: conda install -c conda-forge micromamba, or see https://mamba.readthedocs.io",
    )
}

/// Installs `packages` in the folder `prefix`.
pub(crate) fn install(packages: &[&str], prefix: &Path) -> Result<()> {
    check()?;
    eprintln!("$ micromamba create -c conda-forge {}", packages.join(" "));
    command::run(
        Command::new("micromamba")
            .args([
                "create",
                "--yes",
                "--quiet",
                "--override-channels",
                "-c",
                "conda-forge",
                "-p",
            ])
            .arg(prefix)
            .args(packages)
            .stdout(Stdio::null()),
    )
}

/// The path of a program of `package`, written as `NAME=VERSION`, which is installed once.
pub(crate) fn program(package: &str, name: &str) -> Result<PathBuf> {
    let cache = cache("conda")?;
    let _lock = lock(&cache)?;
    let prefix = cache.join(package.replace('=', "-"));
    let done = prefix.join("done");
    if !done.exists() {
        // micromamba refuses the folder that an interrupted installation leaves.
        let _ = fs::remove_dir_all(&prefix);
        install(&[package], &prefix)?;
        fs::write(done, "")?;
    }
    Ok(prefix.join("bin").join(name))
}
