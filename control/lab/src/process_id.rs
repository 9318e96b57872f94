//! Identifies processes and network namespaces.

use std::fs;

use serde::{Deserialize, Serialize};

/// A PID with its start time, because PIDs are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ProcessId {
    pub(crate) pid: i32,
    /// Clock ticks from boot to its start (proc(5), `/proc/PID/stat` field 22).
    pub(crate) started: u64,
}

/// A network namespace's identity: device and inode of its nsfs file.
pub(crate) type NetnsId = (u64, u64);

/// The process of this number, now.
pub(crate) fn of(pid: i32) -> Option<ProcessId> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    start_time(&stat).map(|started| ProcessId { pid, started })
}

/// The start time in a line of `/proc/PID/stat`; `None` once every thread has ended. The main thread is a zombie as
/// soon as it ends, while another one may still wait for the disk and hold the process's ports and locks.
fn start_time(stat: &str) -> Option<u64> {
    // The second field may hold anything, so that counting begins after its closing parenthesis.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    let state = fields.next()?;
    let threads: u32 = fields.nth(16)?.parse().ok()?;
    let started = fields.nth(1)?.parse().ok()?;
    (state != "Z" || threads > 1).then_some(started)
}

/// True while the process runs.
pub(crate) fn lives(id: ProcessId) -> bool {
    of(id.pid) == Some(id)
}

#[cfg(test)]
mod tests {
    use std::{path::Path, process::Command, thread};

    use super::*;

    #[test]
    fn a_process_lives_until_its_last_thread_has_ended() {
        let stat = |state: &str, threads: u32| {
            format!("7 (a) b) {state} 1 7 7 0 -1 4194560 9 0 0 0 1 2 0 0 20 0 {threads} 0 4242 0 0")
        };
        assert_eq!(start_time(&stat("S", 1)), Some(4242));
        assert_eq!(start_time(&stat("Z", 2)), Some(4242));
        assert_eq!(start_time(&stat("Z", 1)), None);
    }

    #[test]
    fn a_process_is_known_by_its_number_and_its_start() {
        let own = of(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert!(lives(own));
        let earlier = ProcessId {
            started: own.started - 1,
            ..own
        };
        assert!(!lives(earlier));
    }

    #[test]
    fn a_process_that_ended_and_was_not_waited_for_does_not_live() {
        let mut child = Command::new("true").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        while of(pid).is_some() {
            thread::yield_now();
        }
        assert!(Path::new(&format!("/proc/{pid}")).exists());
        child.wait().unwrap();
    }
}
