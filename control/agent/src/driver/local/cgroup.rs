//! Control groups: an instance's CPU share, memory limit and usage, if the host permits them.
//!
//! A CPU request is a share, so idle CPU is available to all. A memory request is a ceiling, because overuse would harm
//! other instances. Limits are ceilings for both. Each instance has one group directly below each hierarchy's root,
//! under cgroup v2 or (if `cpu`, `cpuacct` and `memory` are mounted separately) v1. It joins them before its program
//! starts and sees no others, because programs size themselves by their cgroups.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use control_core::goal::{Requests, runtime::Limits};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
};
use serde::{Deserialize, Serialize};

/// The group for helper processes, which would otherwise be killed with the agent's service.
const KEEPERS: &str = "keepers";

/// The hierarchies of this host.
#[derive(Debug)]
pub(super) struct Cgroups {
    hierarchies: Vec<Hierarchy>,
    /// Tells the groups of one run directory from those of another.
    prefix: String,
    complained: AtomicBool,
    /// Each instance's OOM kill count at the last query.
    ended: Mutex<BTreeMap<String, u64>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Hierarchy {
    root: PathBuf,
    kind: Kind,
}

/// An instance's group in one hierarchy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Group {
    /// The hierarchy's mount point.
    root: PathBuf,
    dir: PathBuf,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    V2,
    V1Cpu,
    V1Memory,
    V1Usage,
}

impl Cgroups {
    /// Discovers the hierarchies below `root` (`/sys/fs/cgroup`).
    pub(super) fn find(root: &Path, run_dir: &Path) -> Self {
        let v2 = fs::read_to_string(root.join("cgroup.controllers")).is_ok_and(|controllers| {
            ["cpu", "memory"]
                .iter()
                .all(|wanted| controllers.split_whitespace().any(|c| c == *wanted))
                && fs::write(root.join("cgroup.subtree_control"), "+cpu +memory").is_ok()
        });
        let hierarchy = |path: &Path, kind| Hierarchy {
            root: path.to_owned(),
            kind,
        };
        let hierarchies = if v2 {
            vec![hierarchy(root, Kind::V2)]
        } else {
            [
                ("cpu", "cpu.shares", Kind::V1Cpu),
                ("memory", "memory.limit_in_bytes", Kind::V1Memory),
                ("cpuacct", "cpuacct.usage", Kind::V1Usage),
            ]
            .into_iter()
            .filter(|(name, file, _)| root.join(name).join(file).exists())
            .map(|(name, _, kind)| hierarchy(&root.join(name), kind))
            .collect()
        };
        let cgroups = Self {
            hierarchies,
            prefix: format!(
                "weft-{:08x}-",
                fnv1a(run_dir.as_os_str().as_encoded_bytes())
            ),
            complained: AtomicBool::new(false),
            ended: Mutex::default(),
        };
        if cgroups.hierarchies.is_empty() {
            cgroups.complain("there is no writable cpu or memory cgroup");
        }
        cgroups
    }

    /// Makes an instance's groups; where that does not work, it runs without.
    pub(super) fn make(&self, name: &str, requests: Requests, limits: Limits) -> Vec<Group> {
        let groups = self.hierarchies.iter().filter_map(|hierarchy| {
            let group = Group {
                root: hierarchy.root.clone(),
                dir: self.dir(hierarchy, name),
                kind: hierarchy.kind,
            };
            match group.make(requests, limits) {
                Ok(()) => Some(group),
                Err(error) => {
                    self.complain(&format!("{}: {error}", hierarchy.root.display()));
                    None
                }
            }
        });
        groups.collect()
    }

    /// Takes a process that must outlive the agent out of the agent's group.
    pub(super) fn keep(&self, pid: u32) {
        // Under v1, services have a separate hierarchy, and the process stays in it.
        let mut kinds = self.hierarchies.iter().map(|hierarchy| hierarchy.kind);
        if kinds.all(|kind| kind != Kind::V2) {
            return;
        }
        for group in self.make(KEEPERS, Requests::default(), Limits::default()) {
            if let Err(error) = fs::write(group.dir.join("cgroup.procs"), pid.to_string()) {
                self.complain(&format!("{}: {error}", group.dir.display()));
            }
        }
    }

    /// Opens an instance's `cgroup.procs` files. A process joins a group by writing `0` to one.
    pub(super) fn open(&self, name: &str) -> Vec<fs::File> {
        let files = self.hierarchies.iter().filter_map(|hierarchy| {
            let procs = self.dir(hierarchy, name).join("cgroup.procs");
            let file = fs::File::options().write(true).open(procs);
            file.inspect_err(|error| {
                self.complain(&format!("{}: {error}", hierarchy.root.display()));
            })
            .ok()
        });
        files.collect()
    }

    /// The number of an instance's OOM kills since the last call.
    pub(super) fn ended_for_memory(&self, name: &str) -> u64 {
        let counts = self.hierarchies.iter().filter_map(|hierarchy| {
            let file = match hierarchy.kind {
                Kind::V2 => "memory.events",
                Kind::V1Memory => "memory.oom_control",
                Kind::V1Cpu | Kind::V1Usage => return None,
            };
            let events = fs::read_to_string(self.dir(hierarchy, name).join(file)).ok()?;
            let count = events
                .lines()
                .find_map(|line| line.strip_prefix("oom_kill "));
            count?.trim().parse::<u64>().ok()
        });
        let total = counts.sum();
        let mut ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        let before = ended.insert(name.to_owned(), total).unwrap_or(0);
        total.saturating_sub(before)
    }

    /// Processor time that an instance has used; `None` where it is in no group that counts it.
    pub(super) fn used(&self, name: &str) -> Option<Duration> {
        self.hierarchies
            .iter()
            .find_map(|hierarchy| hierarchy.used(&self.dir(hierarchy, name)))
    }

    /// Removes an instance's groups; succeeds when there are none.
    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        let ended = self.ended.lock();
        ended.unwrap_or_else(PoisonError::into_inner).remove(name);
        for hierarchy in &self.hierarchies {
            match fs::remove_dir(self.dir(hierarchy, name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn dir(&self, hierarchy: &Hierarchy, name: &str) -> PathBuf {
        hierarchy.root.join(format!("{}{name}", self.prefix))
    }

    /// Warns once, not per instance.
    fn complain(&self, why: &str) {
        if !self.complained.swap(true, Ordering::Relaxed) {
            tracing::warn!(why, "instances run without limits");
        }
    }
}

impl Group {
    fn make(&self, requests: Requests, limits: Limits) -> io::Result<()> {
        match fs::create_dir(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        for (file, value) in settings(self.kind, requests, limits) {
            fs::write(self.dir.join(file), value)?;
        }
        Ok(())
    }

    /// Puts the calling process into the group.
    pub(super) fn join(&self) -> io::Result<()> {
        fs::write(self.dir.join("cgroup.procs"), "0")
    }

    /// Mounts the group read-only in place of the whole hierarchy. The caller must have its own mount namespace and
    /// `/run`. Unmounts the hierarchy, because Java uses the first mount that it finds.
    pub(super) fn show(&self) -> io::Result<()> {
        let (none, place) = (None::<&str>, Path::new("/run/.weft-group"));
        let read_only =
            MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        fs::create_dir(place)?;
        if self.kind == Kind::V2 {
            unshare(CloneFlags::CLONE_NEWCGROUP)?;
            mount(Some("cgroup2"), place, Some("cgroup2"), read_only, none)?;
        } else {
            mount(Some(&self.dir), place, none, MsFlags::MS_BIND, none)?;
            let flags = read_only | MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
            mount(none, place, none, flags, none)?;
        }
        umount2(&self.root, MntFlags::MNT_DETACH)?;
        mount(Some(place), &self.root, none, MsFlags::MS_MOVE, none)?;
        fs::remove_dir(place)
    }
}

impl Hierarchy {
    fn used(&self, dir: &Path) -> Option<Duration> {
        let read = |file| fs::read_to_string(dir.join(file)).ok();
        match self.kind {
            Kind::V2 => {
                let stat = read("cpu.stat")?;
                let usage = stat
                    .lines()
                    .find_map(|line| line.strip_prefix("usage_usec "))?;
                Some(Duration::from_micros(usage.trim().parse().ok()?))
            }
            Kind::V1Usage => {
                let nanos = read("cpuacct.usage")?;
                Some(Duration::from_nanos(nanos.trim().parse().ok()?))
            }
            Kind::V1Cpu | Kind::V1Memory => None,
        }
    }
}

/// The cgroup files to write for the requests and limits that are set.
fn settings(kind: Kind, requests: Requests, limits: Limits) -> Vec<(&'static str, String)> {
    /// The kernel's default period, microseconds. The minimum quota is a hundredth of it.
    const PERIOD: u64 = 100_000;
    let cpu = requests.cpu.as_milli();
    // Kubernetes' own conversion: 1024 shares per vCPU, at least 2; shares 2..=262144 map to weights 1..=10000.
    let shares = (cpu * 1024 / 1000).clamp(2, 262_144);
    let weight = 1 + (shares - 2) * 9999 / 262_142;
    let ceiling = limits.cpu.as_milli();
    let quota = (ceiling * PERIOD / 1000).max(PERIOD / 100);
    let memory = match limits.memory.get() {
        0 => requests.memory.get(),
        limit => limit,
    };
    let all = match kind {
        Kind::V2 => vec![
            (cpu, "cpu.weight", weight.to_string()),
            (ceiling, "cpu.max", format!("{quota} {PERIOD}")),
            (memory, "memory.max", memory.to_string()),
        ],
        Kind::V1Cpu => vec![
            (cpu, "cpu.shares", shares.to_string()),
            (ceiling, "cpu.cfs_period_us", PERIOD.to_string()),
            (ceiling, "cpu.cfs_quota_us", quota.to_string()),
        ],
        Kind::V1Memory => vec![(memory, "memory.limit_in_bytes", memory.to_string())],
        Kind::V1Usage => Vec::new(),
    };
    let asked = all.into_iter().filter(|(amount, ..)| *amount > 0);
    asked.map(|(_, file, value)| (file, value)).collect()
}

fn fnv1a(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(cpu: &str, memory: &str) -> Requests {
        Requests {
            cpu: cpu.parse().unwrap(),
            memory: memory.parse().unwrap(),
            gpus: 0,
        }
    }

    #[test]
    fn requests_become_a_share_and_a_limit_and_limits_are_ceilings() {
        let limits = |cpu: &str, memory: &str| Limits {
            cpu: cpu.parse().unwrap(),
            memory: memory.parse().unwrap(),
        };
        let (one, none) = (requests("1", "64Mi"), Limits::default());
        let both = limits("1500m", "128Mi");
        for (kind, requests, limits, wanted) in [
            (Kind::V1Cpu, one, none, "cpu.shares=1024"),
            (Kind::V1Memory, one, none, "memory.limit_in_bytes=67108864"),
            (Kind::V2, one, none, "cpu.weight=39 memory.max=67108864"),
            (
                Kind::V2,
                requests("1m", "1Ki"),
                none,
                "cpu.weight=1 memory.max=1024",
            ),
            (Kind::V2, Requests::default(), none, ""),
            (
                Kind::V1Cpu,
                one,
                both,
                "cpu.shares=1024 cpu.cfs_period_us=100000 cpu.cfs_quota_us=150000",
            ),
            (Kind::V1Memory, one, both, "memory.limit_in_bytes=134217728"),
            (
                Kind::V2,
                Requests::default(),
                both,
                "cpu.max=150000 100000 memory.max=134217728",
            ),
            (
                Kind::V2,
                Requests::default(),
                limits("1m", "1Ki"),
                "cpu.max=1000 100000 memory.max=1024",
            ),
        ] {
            let written = settings(kind, requests, limits).into_iter();
            let written: Vec<_> = written
                .map(|(file, value)| format!("{file}={value}"))
                .collect();
            assert_eq!(written.join(" "), wanted, "{kind:?}");
        }
    }

    #[test]
    fn what_an_instance_used_is_read_in_both_versions() {
        let dir = tempfile::tempdir().unwrap();
        let hierarchy = |kind| Hierarchy {
            root: dir.path().to_owned(),
            kind,
        };
        let used = |kind| hierarchy(kind).used(dir.path());
        assert_eq!((used(Kind::V2), used(Kind::V1Usage)), (None, None));
        let stat = "usage_usec 1500000\nuser_usec 1000000\nsystem_usec 500000\n";
        fs::write(dir.path().join("cpu.stat"), stat).unwrap();
        fs::write(dir.path().join("cpuacct.usage"), "2000000001\n").unwrap();
        assert_eq!(used(Kind::V2), Some(Duration::from_millis(1_500)));
        assert_eq!(
            used(Kind::V1Usage),
            Some(Duration::from_nanos(2_000_000_001))
        );
        assert_eq!(used(Kind::V1Memory), None);
    }

    #[test]
    fn what_was_ended_for_memory_is_counted_in_both_versions() {
        for (kind, file, text) in [
            (
                Kind::V2,
                "memory.events",
                "low 0\nmax 7\noom 2\noom_kill 2\noom_group_kill 0\n",
            ),
            (
                Kind::V1Memory,
                "memory.oom_control",
                "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n",
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let cgroups = Cgroups {
                hierarchies: vec![Hierarchy {
                    root: dir.path().to_owned(),
                    kind,
                }],
                prefix: "weft-".to_owned(),
                complained: AtomicBool::new(false),
                ended: Mutex::default(),
            };
            fs::create_dir(dir.path().join("weft-a")).unwrap();
            fs::write(dir.path().join("weft-a").join(file), text).unwrap();
            let counts = [cgroups.ended_for_memory("a"), cgroups.ended_for_memory("a")];
            assert_eq!(counts, [2, 0], "{kind:?}");
            assert_eq!(cgroups.ended_for_memory("b"), 0);
        }
    }

    #[test]
    fn a_host_without_control_groups_is_no_error() {
        let dir = tempfile::tempdir().unwrap();
        let cgroups = Cgroups::find(dir.path(), Path::new("/run/weft"));
        assert!(cgroups.hierarchies.is_empty());
        assert_eq!(
            cgroups.make("a.b.c.0.1", requests("1", "64Mi"), Limits::default()),
            []
        );
        assert_eq!(cgroups.ended_for_memory("a.b.c.0.1"), 0);
        cgroups.remove("a.b.c.0.1").unwrap();
    }

    #[test]
    fn a_host_with_both_versions_takes_the_one_that_has_the_controllers() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["cpu", "memory"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        fs::write(dir.path().join("cpu/cpu.shares"), "1024").unwrap();
        fs::write(dir.path().join("memory/memory.limit_in_bytes"), "0").unwrap();
        let found = |dir: &Path| {
            let cgroups = Cgroups::find(dir, Path::new("/run/weft"));
            cgroups
                .hierarchies
                .into_iter()
                .map(|h| h.kind)
                .collect::<Vec<_>>()
        };
        assert_eq!(found(dir.path()), [Kind::V1Cpu, Kind::V1Memory]);
        fs::write(
            dir.path().join("cgroup.controllers"),
            "cpuset cpu io memory pids",
        )
        .unwrap();
        assert_eq!(found(dir.path()), [Kind::V2]);
        fs::write(dir.path().join("cgroup.controllers"), "cpuset io").unwrap();
        assert_eq!(found(dir.path()), [Kind::V1Cpu, Kind::V1Memory]);
    }
}
