//! The limit on an instance's processes and threads. Unlike the other limits it is a guard, so a failure is an error.

use std::{collections::BTreeSet, fs, io, path::Path};

use nix::errno::Errno;

use super::{Cgroups, Kind};
use crate::error::with_path;

const LIMIT_FILE: &str = "pids.max";
/// Each pass leaves only the children that were forked during it.
const MAX_PASSES: usize = 100;

impl Kind {
    pub(super) fn counts_processes(self) -> bool {
        matches!(self, Self::V2 | Self::V1Pids)
    }
}

impl Cgroups {
    /// Sets or lifts the limit, also while the instance runs. Processes beyond it stay, and none of them can fork.
    pub(crate) fn limit_processes(&self, name: &str, limit: Option<u32>) -> io::Result<()> {
        let mut hierarchies = self.hierarchies.iter();
        let hierarchy = hierarchies.find(|it| it.kind.counts_processes());
        let dir = match (hierarchy, limit) {
            (Some(hierarchy), Some(_)) => Some(self.make_group(hierarchy, name)?),
            _ => hierarchy.map(|it| self.dir(it, name)),
        };
        let Some(dir) = dir.filter(|it| it.join(LIMIT_FILE).exists()) else {
            return match limit {
                Some(_) => Err(io::Error::other(
                    "this host has no pids cgroup controller: enable it, or delegate it to this container",
                )),
                None => Ok(()),
            };
        };
        let (file, value) = (dir.join(LIMIT_FILE), limit.map(|it| it.to_string()));
        fs::write(&file, value.as_deref().unwrap_or("max")).map_err(with_path("write", &file))?;
        self.gather(name, &dir)
    }

    /// Moves the members of an instance's other groups, which v1 has, into `dir`.
    fn gather(&self, name: &str, dir: &Path) -> io::Result<()> {
        let members = |dir: &Path| {
            let pids = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
            // A process of another PID namespace is listed as 0, which would move the caller.
            BTreeSet::from_iter(pids.lines().filter(|it| *it != "0").map(str::to_owned))
        };
        for _ in 0..MAX_PASSES {
            let groups = self.hierarchies.iter().map(|it| self.dir(it, name));
            let others = groups.filter(|it| it != dir);
            let all = BTreeSet::from_iter(others.flat_map(|it| members(&it)));
            let outside = &all - &members(dir);
            if outside.is_empty() {
                return Ok(());
            }
            for pid in outside {
                match fs::write(dir.join("cgroup.procs"), pid) {
                    Err(error) if error.raw_os_error() == Some(Errno::ESRCH as i32) => {}
                    moved => moved?,
                }
            }
        }
        Err(io::Error::other(
            "its processes fork faster than they can be moved: restart it",
        ))
    }
}
