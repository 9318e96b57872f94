//! Serves a lab's console on the host.

use std::{
    io::{self, BufRead, BufReader},
    process::Stdio,
};

use super::cli::{Cli, OwnedChild};
use crate::{error::LabError, ui};

/// A running console, which ends when this is dropped.
pub(super) struct Console {
    pub(super) link: String,
    _server: OwnedChild,
}

impl Console {
    pub(super) fn start(cli: &Cli<'_>, flags: &[&str]) -> Result<Self, LabError> {
        let broken = |source| LabError::Start {
            program: "weft ui".to_owned(),
            source,
        };
        let mut server = ui::subcommand(&mut cli.command("weft"), cli.lab)
            .args(flags)
            .stdout(Stdio::piped())
            .spawn()
            .map(OwnedChild)
            .map_err(broken)?;
        let stdout = server.0.stdout.as_mut().expect("standard output is piped");
        let link = BufReader::new(stdout).lines().next();
        let link =
            link.unwrap_or_else(|| Err(io::Error::other("it exited without printing a link")));
        Ok(Self {
            link: link.map_err(broken)?,
            _server: server,
        })
    }
}
