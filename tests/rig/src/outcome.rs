//! The result of a CLI command that is allowed to fail.

use std::{
    fmt,
    process::{Command, ExitStatus},
};

use anyhow::{Result, ensure};

use crate::command::{capture, text};

/// A command that has ended. Each check returns the outcome, so that checks chain.
#[derive(Debug)]
pub struct Outcome {
    command: String,
    status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

impl Outcome {
    /// Runs `command`, which stands for `weft ARGS` in messages.
    pub fn of(args: &[&str], command: &mut Command) -> Result<Self> {
        let output = capture(command)?;
        Ok(Self {
            command: args.join(" "),
            status: output.status,
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        })
    }

    pub fn succeeded(self) -> Result<Self> {
        ensure!(self.status.success(), "{self}");
        Ok(self)
    }

    pub fn failed(self) -> Result<Self> {
        ensure!(!self.status.success(), "it succeeded: {self}");
        Ok(self)
    }

    pub fn exited(self, code: i32) -> Result<Self> {
        ensure!(self.status.code() == Some(code), "not {code}: {self}");
        Ok(self)
    }

    /// Checks that either stream has `words`.
    pub fn says(self, words: &str) -> Result<Self> {
        let is_printed = self.stdout.contains(words) || self.stderr.contains(words);
        ensure!(is_printed, "it does not say {words:?}: {self}");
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
