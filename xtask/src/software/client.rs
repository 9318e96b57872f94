//! A shell script that runs in the users' pod until it is told to stop.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weft_rig::{command::Process, wait::wait};

use super::users::USER;
use crate::demo::mesh::Mesh;

/// Timeout for a client to exit: its last run plus a connect timeout.
const LAST_RUN: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Client {
    process: Process,
    /// The script runs while this file exists.
    going: PathBuf,
    log: PathBuf,
}

impl Client {
    /// Starts `script`, which runs while the file `$1` exists and calls the address `$2`.
    pub(super) fn start(mesh: &Mesh, name: &str, script: &str, address: &str) -> Result<Self> {
        let file = |ending: &str| mesh.dir().join(format!("{name}.{ending}"));
        let (going, log) = (file("going"), file("said"));
        File::create(&going).context("failed to make the client's file")?;
        let out = File::create(&log).context("failed to make the client's log")?;
        let errors = out.try_clone()?;
        let path = going.display().to_string();
        let process = mesh
            .command(USER, &["sh", "-c", script, "sh", &path, address])
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(errors)
            .spawn()
            .map(Process)
            .with_context(|| format!("failed to start the client of {name}"))?;
        Ok(Self {
            process,
            going,
            log,
        })
    }

    /// Both of its output streams so far.
    pub(super) fn output(&self) -> Result<String> {
        fs::read_to_string(&self.log).context("failed to read what a client said")
    }

    /// Lets it finish its last request.
    pub(super) fn stop(&mut self) -> Result<()> {
        fs::remove_file(&self.going).context("failed to end the client")?;
        let ended = wait("the client ends", LAST_RUN, || {
            ensure!(self.process.try_wait()?.is_some(), "it goes on");
            Ok(())
        });
        ended.map(drop)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // It fails harmlessly if the client has already ended.
        let _ = fs::remove_file(&self.going);
    }
}
