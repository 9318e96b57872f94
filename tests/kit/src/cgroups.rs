//! Removes the cgroups of instances that a test has left running.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
pub use weft_rig::cgroups::prefix;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Ends the processes in the groups of `run_dir` and removes the groups. systemd removes those in a scope by itself.
pub fn clear(run_dir: &Path) {
    let name = format!("{}-instances", prefix(run_dir));
    for hierarchy in ["", "cpu", "cpuacct", "memory", "pids"] {
        let parent = Path::new("/sys/fs/cgroup").join(hierarchy).join(&name);
        let entries = fs::read_dir(&parent).into_iter().flatten().flatten();
        let groups: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        for group in groups.iter().chain([&parent]).filter(|it| it.is_dir()) {
            remove(group);
        }
    }
}

fn remove(group: &Path) {
    let deadline = Instant::now() + TIMEOUT;
    while fs::remove_dir(group).is_err_and(|error| error.kind() == ErrorKind::ResourceBusy) {
        if Instant::now() > deadline {
            return eprintln!("{} stays", group.display());
        }
        let members = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
        // A process of another PID namespace is listed as 0.
        let pids = members.lines().flat_map(str::parse::<i32>);
        for pid in pids.filter(|pid| *pid > 0) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}
