//! The result of a CLI command that is allowed to fail.

use std::{
    fmt,
    process::{ExitStatus, Output},
};

use anyhow::{Result, ensure};

/// A command that has ended. Each check returns the outcome, so that checks chain.
#[derive(Debug)]
pub(crate) struct Outcome {
    command: String,
    status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Outcome {
    pub(crate) fn new(args: &[&str], output: &Output) -> Self {
        Self {
            command: args.join(" "),
            status: output.status,
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    pub(crate) fn succeeded(self) -> Result<Self> {
        ensure!(self.status.success(), "{self}");
        Ok(self)
    }

    pub(crate) fn failed(self) -> Result<Self> {
        ensure!(!self.status.success(), "it succeeded: {self}");
        Ok(self)
    }

    pub(crate) fn exited(self, code: i32) -> Result<Self> {
        ensure!(self.status.code() == Some(code), "not {code}: {self}");
        Ok(self)
    }

    /// Checks that either stream has `words`.
    pub(crate) fn says(self, words: &str) -> Result<Self> {
        let is_said = self.stdout.contains(words) || self.stderr.contains(words);
        ensure!(is_said, "it does not say {words:?}: {self}");
        Ok(self)
    }
}

impl fmt::Display for Outcome {
    /// The end of each stream, which follows the progress lines.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "weft {}: {}", self.command, self.status)?;
        for stream in [&self.stdout, &self.stderr] {
            let lines: Vec<_> = stream.lines().collect();
            for line in &lines[lines.len().saturating_sub(3)..] {
                write!(f, " | {}", line.trim())?;
            }
        }
        Ok(())
    }
}
