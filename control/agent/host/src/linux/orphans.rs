//! Sends the stop signal, once each, to processes that outlive an instance's main process.
//!
//! Only orphans are signalled. A process with a live parent is left to it, because a server stops its workers in its
//! own way.

use std::collections::BTreeSet;

use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::{Pid, getpid},
};

use super::process::{self, Stat};

/// The processes that have received the stop signal.
#[derive(Debug, Default)]
pub(crate) struct SignalledSet {
    /// A process group that was signalled as a whole.
    pub(crate) group: Option<i32>,
    processes: BTreeSet<i32>,
}

impl SignalledSet {
    /// Starts with `group` already signalled.
    pub(crate) fn of(group: Option<i32>) -> Self {
        Self {
            group,
            processes: BTreeSet::new(),
        }
    }

    /// Signals each of `processes` that has no parent among them and was not signalled before.
    pub(crate) fn signal_orphans(&mut self, processes: &[i32], signal: Signal) {
        let all = processes.iter();
        let all: Vec<_> = all
            .filter_map(|pid| Some((*pid, process::stat(*pid)?)))
            .collect();
        for pid in self.select_orphans(&all) {
            // It may have exited since the check.
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    fn select_orphans(&mut self, all: &[(i32, Stat)]) -> Vec<i32> {
        let pids: BTreeSet<i32> = all.iter().map(|(pid, _)| *pid).collect();
        let orphans = all.iter().filter(|(_, stat)| !pids.contains(&stat.parent));
        let unsignalled = orphans
            .filter(|(pid, stat)| self.group != Some(stat.group) && self.processes.insert(*pid));
        unsignalled.map(|(pid, _)| *pid).collect()
    }
}

/// Kills the process groups of commands that the agent ran inside the instance; they end with its main process.
pub(crate) fn kill_exec_sessions(processes: &[i32]) {
    let agent = getpid().as_raw();
    // Orphans are children of the machine's first process.
    if agent == 1 {
        return;
    }
    for pid in processes {
        if process::stat(*pid).is_some_and(|stat| stat.parent == agent) {
            // It may have ended just now; each leads a group.
            let _ = killpg(Pid::from_raw(*pid), Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(parent: i32, group: i32) -> Stat {
        Stat {
            is_running: true,
            parent,
            group,
            start: 1,
        }
    }

    #[test]
    fn orphans_are_signalled_once_and_children_are_left_to_their_parents() {
        let mut signalled = SignalledSet::default();
        let (server, worker, daemon) = ((20, stat(1, 10)), (21, stat(20, 21)), (30, stat(1, 30)));
        assert_eq!(
            signalled.select_orphans(&[server, worker, daemon]),
            [20, 30]
        );
        assert!(
            signalled
                .select_orphans(&[server, worker, daemon])
                .is_empty()
        );
        let worker = (21, stat(1, 21));
        assert_eq!(
            signalled.select_orphans(&[worker]),
            [21],
            "its server has ended"
        );
    }

    #[test]
    fn a_signalled_group_is_not_signalled_again() {
        let mut signalled = SignalledSet::of(Some(10));
        let all = [(20, stat(1, 10)), (30, stat(1, 30))];
        assert_eq!(signalled.select_orphans(&all), [30]);
    }
}
