//! Runs programs. Each function fails unless the program succeeds; [`crate::outcome`] has those that may fail.

use std::{
    io::Write,
    ops::{Deref, DerefMut},
    process::{Child, Command, Output, Stdio},
    thread,
};

use anyhow::{Context, Result, ensure};

/// Runs a command, whose output is shown unless it is redirected.
pub fn run(command: &mut Command) -> Result<()> {
    let status = Process::spawn(command)?.wait()?;
    ensure!(status.success(), "{}: {status}", name(command));
    Ok(())
}

/// A command's trimmed standard output. Its standard error is shown.
pub fn output(command: &mut Command) -> Result<String> {
    let ended = capture(command.stderr(Stdio::inherit()))?;
    let status = ended.status;
    ensure!(status.success(), "{}: {status}", name(command));
    Ok(text(&ended.stdout).trim().to_owned())
}

/// A command's standard output, as [`filter`] without input.
pub fn stdout_of(command: &mut Command) -> Result<String> {
    Ok(text(&filter(command, b"")?))
}

/// A command's standard output for `input`. Its error holds both streams and nothing else, so that a test can search it.
pub fn filter(command: &mut Command, input: &[u8]) -> Result<Vec<u8>> {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let child = piped.stderr(Stdio::piped()).spawn();
    let mut child = child.with_context(|| not_started(command))?;
    let mut stdin = child.stdin.take().expect("it is piped");
    let Output {
        status,
        stdout,
        stderr,
    } = thread::scope(|scope| {
        // If it exits without reading, its output has the reason.
        scope.spawn(move || stdin.write_all(input));
        child.wait_with_output()
    })?;
    ensure!(
        status.success(),
        "{}{}",
        text(&stdout),
        text(&stderr).trim()
    );
    Ok(stdout)
}

/// Runs a command to its end, whatever its status.
pub fn capture(command: &mut Command) -> Result<Output> {
    command.output().with_context(|| not_started(command))
}

#[must_use]
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn name(command: &Command) -> String {
    command.get_program().display().to_string()
}

fn not_started(command: &Command) -> String {
    format!("failed to start {}", name(command))
}

/// A child process. Dropping it is a `kill -9`, and waits for its end.
#[derive(Debug)]
pub struct Process(pub Child);

impl Process {
    pub fn spawn(command: &mut Command) -> Result<Self> {
        command
            .spawn()
            .map(Self)
            .with_context(|| not_started(command))
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn a_program_that_fails_is_an_error_with_its_output() {
    let mut fails = Command::new("sh");
    fails.args(["-c", "cat; echo ' said' >&2; exit 3"]);
    let error = filter(&mut fails, b"it ").unwrap_err();
    assert_eq!(error.to_string(), "it said");
    assert!(
        run(&mut Command::new("false")).is_err() && output(&mut Command::new("false")).is_err()
    );
}
