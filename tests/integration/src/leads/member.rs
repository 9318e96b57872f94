//! Child processes that die with their parent.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result};
use weft_rig::command::{Process, text};

/// Ticks of proc_pid_stat(5) in a second: `USER_HZ`.
const TICKS: u64 = 100;
/// Length of the log tail to show.
const TAIL: usize = 2_000;

/// Runs the words after it as a process that dies with its parent.
pub(super) const WITH_PARENT: [&str; 4] = ["setpriv", "--pdeathsig", "KILL", "--"];

/// Starts `program` with its output in the file `log`.
pub fn start(program: &Path, arguments: &[String], log: &Path) -> Result<Process> {
    let log_file = File::options()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("failed to make {}", log.display()))?;
    let child = Command::new(WITH_PARENT[0])
        .args(&WITH_PARENT[1..])
        .arg(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log_file)
        .spawn()
        .context("failed to start setpriv (package util-linux)")?;
    Ok(Process(child))
}

/// The end of a member's log.
#[must_use]
pub fn tail(log: &[u8]) -> String {
    text(&log[log.len().saturating_sub(TAIL)..])
}

/// Returns `count` distinct free local addresses.
pub fn addresses(count: usize) -> Result<Vec<SocketAddr>> {
    // Hold all at once: the kernel may hand out a released port again.
    let held: Result<Vec<_>, _> = (0..count)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect();
    let held = held.context("failed to find a free port")?;
    held.iter().map(|it| Ok(it.local_addr()?)).collect()
}

#[derive(Clone, Copy, Debug)]
pub struct CpuTime(u64);

impl CpuTime {
    pub fn of_all(pids: &[u32]) -> Result<Self> {
        let each = pids
            .iter()
            .map(|pid| Self::at(&format!("/proc/{pid}/stat")));
        let sum: Result<u64> = each.map(|time| Ok(time?.0)).sum();
        Ok(Self(sum?))
    }

    pub fn own() -> Result<Self> {
        Self::at("/proc/self/stat")
    }

    fn at(path: &str) -> Result<Self> {
        let stat = fs::read_to_string(path).with_context(|| format!("failed to read {path}"))?;
        let ticks = ticks(&stat).with_context(|| format!("{path} has no times"))?;
        Ok(Self(ticks))
    }

    /// CPU time spent between `self` and `later`.
    #[must_use]
    pub fn until(self, later: Self) -> Duration {
        Duration::from_millis(later.0.saturating_sub(self.0) * 1_000 / TICKS)
    }
}

/// User and system time, the 14th and 15th field; the second is a name in parentheses that may hold anything.
fn ticks(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let [user, system] = [fields.next()?, fields.next()?].map(str::parse::<u64>);
    Some(user.ok()? + system.ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_charged_for_user_and_system_time_whatever_its_name() {
        let stat = "7 (we) ft) S 1 7 7 0 -1 4194560 1 2 3 4 30 12 5 6 20 0 4 0 99 1 1";
        assert_eq!(ticks(stat), Some(42));
        assert_eq!(ticks("7 (weft) S 1"), None);
        let time = CpuTime(10).until(CpuTime(52));
        assert_eq!(time, Duration::from_millis(420));
    }
}
