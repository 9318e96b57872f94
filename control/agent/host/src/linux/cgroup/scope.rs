//! A transient systemd scope whose subtree is delegated to the driver (systemd: "Control Group APIs and Delegation").
//!
//! The agent's own unit cannot hold the instances. They outlive it, so its cgroup would keep controllers enabled for
//! its children. Such a cgroup takes no process, and systemd before 254 then fails to start the unit again.
//!
//! systemd removes a scope when its last process ends. A holder process, which ends with the driver, keeps an idle
//! scope alive; nothing stays behind once the driver and all instances are gone.

use std::{
    fs,
    io::{self, Read, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use super::{KEEPERS, make_dir};

const SLICE: &str = "system.slice";
/// The name of a scope that has just emptied is taken until systemd has removed it.
const ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct Scope {
    /// `cat`, which reads a pipe from this process.
    holder: Child,
}

impl Scope {
    /// The cgroup of the scope `unit`, if systemd manages the hierarchy and shares this process's PID namespace.
    pub(super) fn dir(root: &Path, unit: &str) -> Option<PathBuf> {
        let members = fs::read_to_string(root.join("init.scope/cgroup.procs")).ok()?;
        let is_managed = members.lines().any(|pid| pid == "1");
        is_managed.then(|| root.join(SLICE).join(unit))
    }

    /// Joins the scope at `dir`, or starts it.
    pub(super) fn hold(dir: &Path) -> io::Result<Self> {
        for _ in 1..ATTEMPTS {
            match Self::try_hold(dir) {
                Err(error) if error.kind() == io::ErrorKind::Other => thread::sleep(RETRY_DELAY),
                result => return result,
            }
        }
        Self::try_hold(dir)
    }

    /// False after `systemctl stop` of the scope.
    pub(super) fn is_held(&mut self) -> bool {
        matches!(self.holder.try_wait(), Ok(None))
    }

    fn try_hold(dir: &Path) -> io::Result<Self> {
        let events = fs::read_to_string(dir.join("cgroup.events")).unwrap_or_default();
        let mut command = if events.lines().any(|line| line == "populated 1") {
            Command::new("cat")
        } else {
            let mut command = Command::new("systemd-run");
            command
                .args(["--scope", "--quiet", "--collect", "--no-ask-password"])
                .args(["--slice", SLICE, "--description=Weft instances", "--unit"])
                .args(dir.file_name())
                .args(["--property=Delegate=cpu memory pids"])
                .args(["--property=TasksMax=infinity", "cat"]);
            command
        };
        let holder = command
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut scope = Self { holder };
        scope.await_holder()?;
        // Only leaves may hold processes.
        let leaf = dir.join(KEEPERS);
        make_dir(&leaf)?;
        fs::write(leaf.join("cgroup.procs"), scope.holder.id().to_string())?;
        Ok(scope)
    }

    /// Waits for an echo: `systemd-run` executes the holder only when the scope is there.
    fn await_holder(&mut self) -> io::Result<()> {
        let piped = "the holder's streams are pipes";
        let input = self.holder.stdin.as_mut().expect(piped);
        let output = self.holder.stdout.as_mut().expect(piped);
        let echo = input.write_all(b"\n");
        if echo.and_then(|()| output.read_exact(&mut [0])).is_ok() {
            return Ok(());
        }
        let errors = io::read_to_string(self.holder.stderr.as_mut().expect(piped))?;
        Err(io::Error::other(errors.trim()))
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        // Both fail only if it has ended already.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
