//! Takes labs down: processes, mounts, namespaces, cgroups, sockets, folders, in this order.
//!
//! All resources are found by the lab's ID, so teardown also works on partly created or dead labs. Each step continues
//! after an error, and all errors are reported.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use control_model::hash::fnv1a_32;
use nix::{
    mount::{MntFlags, umount2},
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    error::LabError,
    folder::{Lab, ambiguous},
    ip,
    process::{self, LabProcess},
    process_id,
};

/// Timeout for killed processes to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
/// The socket directory of userspace WireGuard devices.
const UAPI: &str = "/var/run/wireguard";
const CGROUPS: &str = "/sys/fs/cgroup";

/// The labs to remove besides the dead ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TeardownScope<'a> {
    One(&'a str),
    /// The only lab, unless there are dead ones to remove.
    Only,
    All,
}

impl<'a> TeardownScope<'a> {
    /// An empty ID, which a script has after a failed `up`, names no lab and so removes none.
    pub(crate) fn of(option: Option<&'a str>, variable: Option<&'a str>) -> Self {
        option.or(variable).map_or(Self::Only, Self::One)
    }
}

/// Takes down what was chosen, and every dead lab.
pub(crate) fn down(chosen: TeardownScope<'_>) -> Result<(), LabError> {
    let (dead, mut live): (Vec<Lab>, Vec<Lab>) = Lab::all()?.into_iter().partition(Lab::is_dead);
    match chosen {
        TeardownScope::One(id) if dead.iter().any(|lab| lab.id == id) => live.clear(),
        TeardownScope::One(id) => live = vec![Lab::find(Some(id))?],
        TeardownScope::Only if !dead.is_empty() => live.clear(),
        TeardownScope::Only if live.len() > 1 => return Err(ambiguous(&live)),
        TeardownScope::Only | TeardownScope::All => {}
    }
    let mut errors = Vec::new();
    for lab in dead.iter().chain(&live) {
        match one(lab) {
            Ok(()) => println!("removed lab {}", lab.id),
            Err(error) => errors.push(error),
        }
    }
    several(errors)
}

/// Takes one lab down.
pub(crate) fn one(lab: &Lab) -> Result<(), LabError> {
    let mut errors = Vec::new();
    let mut step = |result: Result<(), LabError>| errors.extend(result.err());
    step(kill_all(lab));
    for mount in [mounts(&lab.dir), mounts(&lab.data)].concat() {
        step(
            umount2(&mount, MntFlags::MNT_DETACH)
                .map_err(LabError::system(format!("unmount {}", mount.display()))),
        );
    }
    for name in process::names(&lab.prefix()) {
        step(ip::ip(&["netns", "delete", &name]));
    }
    for cgroup in cgroups(lab) {
        step(remove_cgroup(&cgroup));
    }
    for socket in entries(Path::new(UAPI)) {
        if name(&socket).starts_with(&format!("wl{}", lab.id)) {
            step(gone(fs::remove_file(&socket)).map_err(LabError::file(&socket)));
        }
    }
    // Their parents stay, since another lab may be starting there.
    for dir in [&lab.data, &lab.dir] {
        step(gone(fs::remove_dir_all(dir)).map_err(LabError::file(dir)));
    }
    several(errors)
}

pub(crate) fn several(mut errors: Vec<LabError>) -> Result<(), LabError> {
    match errors.len() {
        0 => Ok(()),
        1 => Err(errors.remove(0)),
        _ => Err(LabError::Several(errors)),
    }
}

/// Kills until nothing is left, because a supervisor may start one more before its own end.
fn kill_all(lab: &Lab) -> Result<(), LabError> {
    let start = Instant::now();
    loop {
        let found = process::of_lab(lab);
        if found.is_empty() {
            return Ok(());
        }
        if start.elapsed() > KILL_TIMEOUT {
            let left: Vec<_> = found.iter().map(|found| found.id.pid.to_string()).collect();
            return Err(LabError::Failed {
                what: format!("failed to kill the processes of lab {}", lab.id),
                stderr: format!("PIDs still running: {}", left.join(", ")),
            });
        }
        for found in &found {
            end(found)?;
        }
        thread::sleep(Duration::from_millis(10));
    }
}

/// Kills the processes on these machines, and those in the pods that the machines are nodes of. Returns their number
/// once they have ended, so that their successors find their ports and locks free.
pub(crate) fn kill_on(
    lab: &Lab,
    machines: &[String],
    only: Option<&str>,
) -> Result<usize, LabError> {
    let chosen = |found: &LabProcess| {
        found.is_on(machines) && only.is_none_or(|word| found.command.iter().any(|own| own == word))
    };
    let killed: Vec<_> = process::of_lab(lab).into_iter().filter(chosen).collect();
    killed.iter().try_for_each(end)?;
    let start = Instant::now();
    while let Some(left) = killed.iter().find(|found| process_id::lives(found.id)) {
        if start.elapsed() > KILL_TIMEOUT {
            return Err(LabError::Failed {
                what: format!("failed to kill the processes on {}", machines.join(", ")),
                stderr: format!("PIDs still running: {}", left.id.pid),
            });
        }
        thread::sleep(Duration::from_millis(10));
    }
    Ok(killed.len())
}

fn end(found: &LabProcess) -> Result<(), LabError> {
    if !process_id::lives(found.id) {
        return Ok(());
    }
    match kill(Pid::from_raw(found.id.pid), Signal::SIGKILL) {
        Ok(()) | Err(nix::Error::ESRCH) => Ok(()),
        Err(error) => Err(LabError::system(format!("kill process {}", found.id.pid))(
            error,
        )),
    }
}

/// The mount points in and below `dir`, innermost first.
fn mounts(dir: &Path) -> Vec<PathBuf> {
    let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut mounts: Vec<PathBuf> = text
        .lines()
        .filter_map(|line| line.split_whitespace().nth(4))
        .map(PathBuf::from)
        .filter(|path| path.starts_with(&dir))
        .collect();
    mounts.reverse();
    mounts
}

/// The control groups of the lab's instances, children first. The local driver names their parent, right below each
/// hierarchy's root, by its run directory's FNV-1a hash. systemd removes those in a scope by itself.
fn cgroups(lab: &Lab) -> Vec<PathBuf> {
    let runs = lab.run_dirs().into_iter();
    let prefixes: Vec<String> = runs
        .map(|run| format!("weft-{:08x}-", fnv1a_32(run.as_os_str().as_encoded_bytes())))
        .collect();
    let root = Path::new(CGROUPS);
    let hierarchies = entries(root).into_iter().filter(|path| !path.is_symlink());
    let groups = hierarchies
        .flat_map(|hierarchy| entries(&hierarchy))
        .chain(entries(root));
    groups
        .filter(|group| {
            prefixes
                .iter()
                .any(|prefix| name(group).starts_with(prefix))
        })
        .flat_map(|parent| entries(&parent).into_iter().chain([parent]))
        .filter(|group| group.is_dir())
        .collect()
}

/// Removes a cgroup, and kills the processes that were not found by their namespace. The kernel needs a moment after
/// the last one ends.
fn remove_cgroup(dir: &Path) -> Result<(), LabError> {
    let start = Instant::now();
    loop {
        match gone(fs::remove_dir(dir)) {
            Err(error)
                if error.kind() == ErrorKind::ResourceBusy && start.elapsed() < KILL_TIMEOUT =>
            {
                let members = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
                for id in members
                    .lines()
                    .flat_map(str::parse)
                    .filter_map(process_id::of)
                {
                    // It may have ended meanwhile.
                    let _ = kill(Pid::from_raw(id.pid), Signal::SIGKILL);
                }
                thread::sleep(Duration::from_millis(10));
            }
            result => return result.map_err(LabError::file(dir)),
        }
    }
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Treats "not found" as success.
fn gone(result: std::io::Result<()>) -> std::io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_down_that_names_no_lab_takes_the_only_one() {
        use TeardownScope::{One, Only};
        for (option, variable, scope) in [
            (None, None, Only),
            (None, Some("b2c3"), One("b2c3")),
            (None, Some(""), One("")),
            (Some("a1b2"), Some("b2c3"), One("a1b2")),
        ] {
            assert_eq!(TeardownScope::of(option, variable), scope);
        }
    }
}
