//! Ctrl-C and SIGTERM: the lab goes down before the demo ends.

use std::{
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{self, Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
};

use anyhow::{Context, Result};

/// A shell's exit code after SIGINT.
const INTERRUPTED: i32 = 130;

/// The state of the one signal handler that a process can have; `None` until it is installed.
static TARGET: Mutex<Option<Target>> = Mutex::new(None);

/// The lab to take down on an interrupt.
#[derive(Debug)]
struct Target {
    weft: PathBuf,
    lab: Option<String>,
}

/// Directs interrupts at one lab until it is dropped.
#[derive(Debug)]
pub(crate) struct Interrupt(());

impl Interrupt {
    /// Installs the signal handlers, unless an earlier lab has.
    pub(crate) fn heard(weft: PathBuf) -> Result<Self> {
        if target().replace(Target { weft, lab: None }).is_none() {
            ctrlc::set_handler(interrupted).context("failed to handle SIGINT and SIGTERM")?;
        }
        Ok(Self(()))
    }

    /// An interrupt takes this lab down.
    pub(crate) fn takes_down(&self, lab: &str) {
        select(Some(lab.to_owned()));
    }
}

impl Drop for Interrupt {
    fn drop(&mut self) {
        select(None);
    }
}

fn target() -> MutexGuard<'static, Option<Target>> {
    TARGET.lock().unwrap_or_else(PoisonError::into_inner)
}

fn select(lab: Option<String>) {
    if let Some(target) = target().as_mut() {
        target.lab = lab;
    }
}

fn interrupted() {
    match &*target() {
        Some(Target {
            weft,
            lab: Some(lab),
        }) => {
            eprintln!("interrupted: lab {lab} goes down");
            // Shield it from a second Ctrl-C.
            let down = Command::new(weft)
                .args(["lab", "down", "--lab", lab])
                .stdout(Stdio::null())
                .process_group(0)
                .status();
            if !down.is_ok_and(|status| status.success()) {
                eprintln!("it did not; again by: {} lab down", weft.display());
            }
        }
        Some(Target { weft, lab: None }) => eprintln!(
            "interrupted; what there is of a lab goes down by: {} lab down",
            weft.display()
        ),
        None => {}
    }
    process::exit(INTERRUPTED);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_process_runs_one_lab_after_another() {
        for _ in 0..2 {
            Interrupt::heard("weft".into()).unwrap();
        }
    }
}
