//! `weft lab ui`: the console listens on the host's loopback, and connects to the leads from the lab's WAN.

use std::{os::unix::process::CommandExt, process::Command};

use clap::Args;

use crate::{error::LabError, folder::Lab, mesh, process::inside};

/// The options that pass to `weft ui`.
#[derive(Clone, Debug, Args)]
pub struct UiFlags {
    /// Print the login link without opening a browser.
    #[arg(long)]
    no_open: bool,
    /// The port to listen on at the host's 127.0.0.1; a free one by default.
    #[arg(long)]
    port: Option<u16>,
}

impl UiFlags {
    /// Becomes `weft ui`; returns only on failure.
    pub(crate) fn exec(&self, lab: &Lab) -> Result<(), LabError> {
        let manifest = lab.manifest()?;
        let mut command = mesh::client(lab, &manifest, &manifest.binaries.join("weft"));
        match nix::unistd::geteuid().is_root() {
            true => subcommand(&mut command, lab),
            false => command.args(["ui", "--context", &format!("lab-{}", lab.id)]),
        };
        let source = command
            .args(self.no_open.then_some("--no-open"))
            .args(self.port.map(|port| format!("--port={port}")))
            .exec();
        let program = "weft ui".to_owned();
        Err(LabError::Start { program, source })
    }
}

/// Adds the arguments with which `weft` serves the console of `lab`.
pub(crate) fn subcommand<'a>(weft: &'a mut Command, lab: &Lab) -> &'a mut Command {
    weft.args(["ui", "--inside-lab", &lab.id])
}

/// Runs `work` on a thread in the WAN of the lab `id`, which reaches every lead.
///
/// # Errors
/// If there is no such lab, or the caller may not enter it.
pub fn inside_wan<T: Send>(id: &str, work: impl FnOnce() -> T + Send) -> Result<T, LabError> {
    inside(&Lab::find(Some(id))?.netns("wan"), || Ok(work()))
}
