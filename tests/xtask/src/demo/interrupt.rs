//! Ctrl-C and SIGTERM: the lab goes down before the demo ends.

use std::{
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{self, Command, Stdio},
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::{Context, Result};

/// A shell's exit code after SIGINT.
const INTERRUPTED: i32 = 130;

/// The lab to take down on an interrupt.
#[derive(Debug)]
pub(crate) struct Interrupt(Arc<Mutex<Option<String>>>);

impl Interrupt {
    /// Installs the signal handlers.
    pub(crate) fn heard(weft: PathBuf) -> Result<Self> {
        let lab: Arc<Mutex<Option<String>>> = Arc::default();
        let of_handler = Arc::clone(&lab);
        ctrlc::set_handler(move || {
            let lab = of_handler
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .take();
            match lab {
                Some(lab) => {
                    eprintln!("interrupted: lab {lab} goes down");
                    // Shield it from a second Ctrl-C.
                    let down = Command::new(&weft)
                        .args(["lab", "down", "--lab", &lab])
                        .stdout(Stdio::null())
                        .process_group(0)
                        .status();
                    if !down.is_ok_and(|status| status.success()) {
                        eprintln!("it did not; again by: {} lab down", weft.display());
                    }
                }
                None => eprintln!(
                    "interrupted; what there is of a lab goes down by: {} lab down",
                    weft.display()
                ),
            }
            process::exit(INTERRUPTED);
        })
        .context("failed to handle SIGINT and SIGTERM")?;
        Ok(Self(lab))
    }

    /// An interrupt takes this lab down.
    pub(crate) fn takes_down(&self, lab: &str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(lab.to_owned());
    }
}
