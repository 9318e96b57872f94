//! Inspects and signals processes.

use std::{fs, os::unix::process::ExitStatusExt, process::ExitStatus};

use control_model::assignment::Run;
use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::{Pid, getpid},
};
use serde::{Deserialize, Serialize};

/// A process identity that is safe against PID reuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// Start time, clock ticks after boot (`starttime` of proc_pid_stat(5)).
    pub(crate) start: u64,
}

pub(crate) fn stop_signal(run: &Run) -> Signal {
    let signal = run.runtime.stop_signal;
    let signal = signal.and_then(|signal| signal.name().parse().ok());
    signal.unwrap_or(Signal::SIGTERM)
}

/// The exit code, by the shell's convention.
pub(crate) fn exit_code(status: ExitStatus) -> i32 {
    let signal = status.signal().unwrap_or_default();
    status.code().unwrap_or(128 + signal)
}

/// Describes an exit status.
pub(crate) fn describe_status(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("its process exited with {code}"),
        (None, Some(signal)) => match Signal::try_from(signal) {
            Ok(signal) => format!("its process was ended by {signal}"),
            Err(_) => format!("its process was ended by signal {signal}"),
        },
        (None, None) => "its process ended".to_owned(),
    }
}

/// True while it runs; a zombie does not.
pub(crate) fn is_alive(process: Process) -> bool {
    stat(process.pid).is_some_and(|stat| stat.start == process.start && stat.is_running)
}

/// True for the fence of an instance: the only main processes that are in another PID namespace than the agent.
pub(crate) fn is_fence(process: Process) -> bool {
    let namespace = |of: &str| fs::read_link(format!("/proc/{of}/ns/pid")).ok();
    let theirs = namespace(&process.pid.to_string());
    theirs.is_some() && theirs != namespace("self")
}

/// Signals the process and its group, unless the process is gone.
pub(crate) fn signal(process: Process, signal: Signal) {
    if is_alive(process) {
        // It may have exited since the check, but the group ID is not reused while the group has members.
        let _ = killpg(Pid::from_raw(process.pid), signal);
    }
}

/// Kills a command that the agent runs inside an instance, with its process group. The caller has not reaped `pid`.
pub(crate) fn kill_command(pid: Pid) {
    // In a container the command is a child of `pid`, in a group and a PID namespace of its own.
    let namespace = |pid: i32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let groups = all_pids().filter_map(|child| {
        let stat = stat(child).filter(|stat| stat.parent == pid.as_raw() && stat.group > 1)?;
        // Under crun it does not lead its group.
        (namespace(child) != namespace(pid.as_raw())).then_some(Pid::from_raw(stat.group))
    });
    for group in groups.chain([pid]) {
        // It may have ended just now.
        let _ = killpg(group, Signal::SIGKILL);
    }
}

/// Every process that `/proc` lists.
pub(crate) fn all_pids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Kills all `pids`; returns whether there were any.
pub(crate) fn kill_all(pids: &[i32]) -> bool {
    for pid in pids {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
    !pids.is_empty()
}

/// The calling process.
pub(crate) fn this_process() -> Process {
    let pid = getpid().as_raw();
    let start = stat(pid).map_or(0, |stat| stat.start);
    Process { pid, start }
}

/// Fields of proc_pid_stat(5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stat {
    pub(crate) is_running: bool,
    pub(crate) parent: i32,
    pub(crate) group: i32,
    pub(crate) start: u64,
}

pub(crate) fn stat(pid: i32) -> Option<Stat> {
    parse_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Fields 3 (state), 4 (parent), 5 (group) and 22 (start) of proc_pid_stat(5); the name before them may hold anything.
fn parse_stat(text: &str) -> Option<Stat> {
    let mut fields = text.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?;
    Some(Stat {
        is_running: !matches!(state, "Z" | "X" | "x"),
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        start: fields.nth(16)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_processs_start_is_read_behind_any_name() {
        let rest = "S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711 20";
        let stat = Stat {
            is_running: true,
            parent: 1,
            group: 2,
            start: 4711,
        };
        assert_eq!(parse_stat(&format!("77 (a ) b (c) {rest}")), Some(stat));
        let zombie = rest.replacen('S', "Z", 1);
        assert!(!parse_stat(&format!("77 (x) {zombie}")).unwrap().is_running);
        assert_eq!(parse_stat("77 (x) S 1 2"), None);
        assert_eq!(parse_stat(""), None);
    }

    #[test]
    fn this_process_is_alive_and_one_with_another_start_is_not() {
        let pid = i32::try_from(std::process::id()).unwrap();
        let start = stat(pid).unwrap().start;
        assert!(is_alive(Process { pid, start }));
        let start = start + 1;
        assert!(!is_alive(Process { pid, start }));
    }
}
