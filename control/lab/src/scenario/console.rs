//! Serves a lab's console on the host. `weft ui` runs outside the lab, and reaches each lead through a forwarded port.

use std::{
    io::{self, BufRead, BufReader},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    process::Stdio,
    thread,
};

use super::cli::{Cli, OBSERVER, OwnedChild};
use crate::{error::LabError, mesh, process::inside};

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
        let mut forwarded = Vec::new();
        for lead in mesh::lead_addresses(&cli.manifest.spec) {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(broken)?;
            forwarded.push(listener.local_addr().map_err(broken)?.to_string());
            // A thread inherits its parent's namespace, while the listener stays in the host's.
            inside(&cli.lab.netns(OBSERVER), || {
                Ok(thread::spawn(move || accept(&listener, &lead)))
            })?;
        }
        let mut command = cli.command("weft");
        command
            .arg("ui")
            .args(flags)
            .env("WEFT_LEAD", forwarded.join(","));
        let mut server = command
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

fn accept(listener: &TcpListener, lead: &str) {
    thread::scope(|scope| {
        for client in listener.incoming().flatten() {
            scope.spawn(move || TcpStream::connect(lead).map(|lead| forward(&client, &lead)));
        }
    });
}

fn forward(client: &TcpStream, lead: &TcpStream) {
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        // Either end learns of an error by the closed connection.
        let _ = to
            .set_nodelay(true)
            .and_then(|()| io::copy(&mut from, &mut to));
        let _ = to.shutdown(Shutdown::Both);
    };
    thread::scope(|scope| {
        scope.spawn(|| copy(client, lead));
        copy(lead, client);
    });
}
