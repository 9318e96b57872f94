//! A NetManager's process and its files, whatever the rig around it.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    os::unix::net::UnixStream,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use netmanager_api::{
    cni::{Reply, Request},
    table::Table,
};
use nix::mount::{MntFlags, umount2};
use tempfile::TempDir;
use weft_atomic_file::{AtomicFile, Fsync};

use crate::{Netns, Process, wait_for};

#[derive(Debug)]
pub struct Daemon {
    /// Dropping it is a `kill -9`.
    pub process: Option<Process>,
    directory: TempDir,
    timeout: Duration,
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Fails only where the daemon never mounted it.
        let _ = umount2(&self.path("bpf"), MntFlags::MNT_DETACH);
    }
}

impl Daemon {
    /// `timeout` limits each wait and request.
    #[must_use]
    pub fn new(timeout: Duration) -> Self {
        Self {
            process: None,
            directory: tempfile::tempdir().unwrap(),
            timeout,
        }
    }

    pub fn spawn(&mut self, netns: &Netns, mut command: Command) {
        let mut options = fs::OpenOptions::new();
        let log = options.create(true).append(true).open(self.path("log"));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        self.process = Some(netns.spawn(command.stderr(log.unwrap())).unwrap());
    }

    /// A file of the node's own: `state`, `bpf`, `cni.sock`, `table.json`, `log`.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The daemons' output so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    /// Waits until the daemon says that it is ready.
    #[track_caller]
    pub fn wait_ready(&self) {
        wait_for("the daemon is ready", self.timeout, || {
            (self.try_ask(&Request::Status).ok()? == Reply::Done).then_some(())
        });
    }

    /// Puts a table where the daemon looks for it.
    pub fn write_table(&self, table: &Table) {
        let file = AtomicFile::new(self.path("table.json"), Fsync::Nothing);
        file.write(&serde_json::to_vec(table).unwrap()).unwrap();
    }

    /// Waits until the daemon has taken the table of this log index and applied it.
    ///
    /// # Panics
    /// When it does not, or the kernel does not match it.
    #[track_caller]
    pub fn wait_applied(&self, index: u64) {
        let revision = format!("index: {index} ");
        wait_for("the table is taken", self.timeout, || {
            let log = self.log();
            log.lines()
                .any(|line| {
                    (line.contains("accepted a new table") || line.contains("took a table"))
                        && line.contains(&revision)
                })
                .then_some(())
        });
        // The table is applied before the next request is answered.
        let reply = self.try_ask(&Request::Status).unwrap();
        assert_eq!(reply, Reply::Done, "{}", self.log());
    }

    /// Sends a request to the daemon's CNI socket.
    pub fn try_ask(&self, request: &Request) -> io::Result<Reply> {
        let mut stream = UnixStream::connect(self.path("cni.sock"))?;
        stream.set_read_timeout(Some(self.timeout))?;
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        stream.write_all(&line)?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer)?;
        Ok(serde_json::from_str(&answer)?)
    }
}
