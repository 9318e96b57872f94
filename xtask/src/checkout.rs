//! Temporary checkouts, for building older or modified sources.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use weft_rig::command::stdout_of;

use crate::build;

/// A copy of a commit; gone when dropped.
pub(crate) struct Checkout(PathBuf);

impl Checkout {
    /// Copies `commit` to `dir`.
    pub(crate) fn make(dir: PathBuf, commit: &str) -> Result<Self> {
        let path = dir.display().to_string();
        let _ = git(&["worktree", "remove", "--force", &path]);
        git(&["worktree", "add", "--detach", &path, commit])?;
        Ok(Self(dir))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        let path = self.0.display().to_string();
        if let Err(error) = git(&["worktree", "remove", "--force", &path]) {
            eprintln!("{path} stays: {error:#}");
        }
    }
}

/// Runs git and returns its trimmed output.
pub(crate) fn git(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("git");
    command.args(arguments).current_dir(build::root());
    let text = stdout_of(&mut command).with_context(|| format!("git {arguments:?}"))?;
    Ok(text.trim().to_owned())
}
