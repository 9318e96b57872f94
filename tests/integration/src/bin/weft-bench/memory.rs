//! Resource usage of a process, from /proc.

use std::{fs, time::Duration};

use anyhow::{Context, Result};
use nix::{time::ClockId, unistd::Pid};

/// User and system time of all threads of these processes.
pub(crate) fn cpu_time(pids: &[u32]) -> Result<Duration> {
    let of = |pid: &u32| {
        let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(pid.cast_signed()));
        let time = clock.and_then(ClockId::now).map(Duration::from);
        time.with_context(|| format!("failed to read the CPU time of process {pid}"))
    };
    pids.iter().map(of).sum()
}

/// A line of proc_pid_status(5) in kB, as MiB.
pub(crate) fn memory(pid: u32, key: &str) -> Result<f64> {
    let path = format!("/proc/{pid}/status");
    let text = fs::read_to_string(&path).with_context(|| format!("failed to read {path}"))?;
    let kib = kib(&text, key).with_context(|| format!("{path} has no {key}"))?;
    Ok(kib as f64 / 1024.0)
}

fn kib(status: &str, key: &str) -> Option<u64> {
    let mut lines = status.lines();
    let value = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    value.trim().strip_suffix(" kB")?.parse().ok()
}

/// Number of open file descriptors.
pub(crate) fn descriptors(pid: u32) -> Result<usize> {
    let path = format!("/proc/{pid}/fd");
    let open = fs::read_dir(&path).with_context(|| format!("failed to read {path}"))?;
    Ok(open.count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_the_line_of_its_own_name() {
        let status = "VmHWM:\t    2048 kB\nVmRSS:\t    1024 kB\nRssAnon:\t 9 kB\n";
        assert_eq!(kib(status, "VmRSS"), Some(1024));
        assert_eq!(kib(status, "VmHWM"), Some(2048));
        assert_eq!(kib(status, "Vm"), None);
    }
}
