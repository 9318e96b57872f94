//! Control groups: an instance's CPU share, limits on memory and processes, and usage, if the host permits them.
//!
//! ```text
//!  system.slice/weft-HASH.scope/INSTANCE   cgroup v2 under systemd, which delegates the scope
//!  weft-HASH-instances/INSTANCE            cgroup v2 without systemd, and each hierarchy of v1
//!  weft-HASH-INSTANCE                      instances that earlier releases started
//! ```
//!
//! A CPU request is a share among the instances, so idle CPU is available to all. A memory request is a ceiling, because
//! overuse would harm other instances. Limits are ceilings for both. Each controller is used if the host has it. An
//! instance joins its groups before its program starts and sees no others, because programs size themselves by them.

mod freezer;
mod pids;
mod scope;
mod settings;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use control_model::{
    goal::{Requests, runtime::Limits},
    hash::fnv1a_32,
};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
    unistd::{AccessFlags, access},
};
use serde::{Deserialize, Serialize};

use self::{
    scope::Scope,
    settings::{NO_MEMORY_CONTROLLER, settings},
};

/// The group for helper processes, which would otherwise be killed with the agent's service. It has the default weight.
const KEEPERS: &str = "keepers";

/// The hierarchies of this host.
#[derive(Debug)]
pub(crate) struct Cgroups {
    hierarchies: Vec<Hierarchy>,
    /// `weft-HASH`, which tells the groups of one run directory from those of another.
    prefix: String,
    /// The scope's cgroup, if systemd manages a v2 hierarchy.
    scope_dir: Option<PathBuf>,
    /// Its lock also keeps a parent group from being removed while a child is made.
    scope: Mutex<Option<Scope>>,
    /// Warnings that were logged; each appears once, not per instance.
    warnings: Mutex<BTreeSet<&'static str>>,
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
pub(crate) struct Group {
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
    V1Pids,
}

impl Cgroups {
    /// Discovers the hierarchies below `root` (`/sys/fs/cgroup`).
    pub(crate) fn find(root: &Path, run_dir: &Path) -> Self {
        let hierarchies = Hierarchy::find(root, |it| access(it, AccessFlags::W_OK).is_ok());
        let hash = fnv1a_32(run_dir.as_os_str().as_encoded_bytes());
        let prefix = format!("weft-{hash:08x}");
        let cgroups = Self {
            hierarchies,
            scope_dir: Scope::dir(root, &format!("{prefix}.scope")),
            prefix,
            scope: Mutex::default(),
            warnings: Mutex::default(),
            ended: Mutex::default(),
        };
        if cgroups.hierarchies.is_empty() {
            cgroups.warn_unlimited(root, &io::Error::other("no cgroups are mounted"));
        } else if !cgroups.hierarchies.iter().any(Hierarchy::has_memory) {
            cgroups.warn(NO_MEMORY_CONTROLLER, None);
        }
        cgroups
    }

    /// Makes an instance's groups; where that does not work, it runs without.
    pub(crate) fn make(&self, name: &str, requests: Requests, limits: Limits) -> Vec<Group> {
        let groups = self.hierarchies_of(name).filter_map(|hierarchy| {
            let made = self.make_group(hierarchy, name).and_then(|dir| {
                self.configure(&dir, settings(hierarchy.kind, requests, limits))?;
                self.weigh_parent(hierarchy);
                Ok(Group {
                    root: hierarchy.root.clone(),
                    dir,
                    kind: hierarchy.kind,
                })
            });
            made.inspect_err(|error| self.warn_unlimited(&hierarchy.root, error))
                .ok()
        });
        groups.collect()
    }

    /// Takes a process that must outlive the agent out of the agent's group.
    pub(crate) fn keep(&self, pid: u32) {
        // Under v1, services have a separate hierarchy, and the process stays in it.
        for hierarchy in self.hierarchies.iter().filter(|it| it.kind == Kind::V2) {
            let moved = self
                .make_group(hierarchy, KEEPERS)
                .and_then(|dir| fs::write(dir.join("cgroup.procs"), pid.to_string()));
            if let Err(error) = moved {
                self.warn_unlimited(&hierarchy.root, &error);
            }
        }
    }

    /// Opens an instance's `cgroup.procs` files. A process joins a group by writing `0` to one.
    pub(crate) fn open(&self, name: &str) -> Vec<fs::File> {
        let files = self.hierarchies_of(name).filter_map(|hierarchy| {
            let procs = self.dir(hierarchy, name).join("cgroup.procs");
            let file = fs::File::options().write(true).open(procs);
            file.inspect_err(|error| {
                self.warn_unlimited(&hierarchy.root, error);
            })
            .ok()
        });
        files.collect()
    }

    /// The number of an instance's OOM kills since the last call.
    pub(crate) fn ended_for_memory(&self, name: &str) -> u64 {
        let counts = self.hierarchies.iter().filter_map(|hierarchy| {
            let file = match hierarchy.kind {
                Kind::V2 => "memory.events",
                Kind::V1Memory => "memory.oom_control",
                Kind::V1Cpu | Kind::V1Usage | Kind::V1Pids => return None,
            };
            let events = fs::read_to_string(self.dir(hierarchy, name).join(file)).ok()?;
            let count = events
                .lines()
                .find_map(|line| line.strip_prefix("oom_kill "));
            count?.trim().parse::<u64>().ok()
        });
        let total = counts.sum();
        let before = lock(&self.ended)
            .insert(name.to_owned(), total)
            .unwrap_or(0);
        total.saturating_sub(before)
    }

    /// Processor time that an instance has used; `None` where it is in no group that counts it.
    pub(crate) fn used(&self, name: &str) -> Option<Duration> {
        self.hierarchies
            .iter()
            .find_map(|hierarchy| hierarchy.used(&self.dir(hierarchy, name)))
    }

    /// An instance's memory without the inactive page cache, as the kubelet and `docker stats` count it.
    pub(crate) fn working_set(&self, name: &str) -> Option<u64> {
        self.hierarchies.iter().find_map(|hierarchy| {
            let (file, key) = match hierarchy.kind {
                Kind::V2 => ("memory.current", "inactive_file "),
                Kind::V1Memory => ("memory.usage_in_bytes", "total_inactive_file "),
                Kind::V1Cpu | Kind::V1Usage | Kind::V1Pids => return None,
            };
            let dir = self.dir(hierarchy, name);
            let read = |file| fs::read_to_string(dir.join(file)).ok();
            let inactive = read("memory.stat")?
                .lines()
                .find_map(|it| it.strip_prefix(key)?.parse().ok())?;
            Some(
                read(file)?
                    .trim()
                    .parse::<u64>()
                    .ok()?
                    .saturating_sub(inactive),
            )
        })
    }

    /// Removes an instance's groups; succeeds when there are none.
    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        lock(&self.ended).remove(name);
        let _scope = lock(&self.scope);
        let mut result = Ok(());
        for hierarchy in &self.hierarchies {
            for dir in self.locations(hierarchy, name) {
                match fs::remove_dir(&dir) {
                    // A read-only hierarchy refuses before it looks.
                    Err(_) if !dir.exists() => {}
                    removed => result = result.and(removed),
                }
            }
            // The parent goes with its last child.
            let _ = fs::remove_dir(self.unmanaged_parent(hierarchy));
            self.weigh_parent(hierarchy);
        }
        result
    }

    /// Gives the parent the sum of its instances' shares, and at least one CPU's. Below the root it competes with
    /// every single process that is in no group.
    fn weigh_parent(&self, hierarchy: &Hierarchy) {
        let (file, one_cpu, most) = match hierarchy.kind {
            Kind::V2 => ("cpu.weight", 100, 10_000),
            Kind::V1Cpu => ("cpu.shares", 1024, 262_144),
            Kind::V1Memory | Kind::V1Usage | Kind::V1Pids => return,
        };
        let parent = self.unmanaged_parent(hierarchy);
        let children = fs::read_dir(&parent).into_iter().flatten().flatten();
        let shares = children.filter_map(|child| {
            let share = fs::read_to_string(child.path().join(file)).ok()?;
            share.trim().parse::<u64>().ok()
        });
        // Without the parent or the controller there is nothing to weigh.
        if parent.join(file).exists() {
            let sum = shares.sum::<u64>().clamp(one_cpu, most);
            let _ = fs::write(parent.join(file), sum.to_string());
        }
    }

    fn make_group(&self, hierarchy: &Hierarchy, name: &str) -> io::Result<PathBuf> {
        let mut scope = lock(&self.scope);
        let dir = self.make_parent(hierarchy, &mut scope)?.join(name);
        // An adopted instance moves here at its next start. Its former group stays in use while it has processes.
        for former in self.locations(hierarchy, name).filter(|it| *it != dir) {
            if fs::remove_dir(&former).is_ok() {
                lock(&self.ended).remove(name);
            } else if name != KEEPERS && former.exists() {
                return Ok(former);
            }
        }
        make_dir(&dir)?;
        Ok(dir)
    }

    /// Makes the parent of all instances' groups, with the controllers enabled for them.
    fn make_parent(&self, hierarchy: &Hierarchy, scope: &mut Option<Scope>) -> io::Result<PathBuf> {
        if let Some(dir) = &self.scope_dir {
            if !scope.as_mut().is_some_and(Scope::is_held) {
                let warn = |error: &io::Error| {
                    let warning = "failed to start a systemd scope: instances get cgroups outside of systemd's tree";
                    self.warn(warning, Some(error.to_string()));
                };
                *scope = Scope::hold(dir).inspect_err(warn).ok();
            }
            if scope.is_some() {
                enable_controllers(dir);
                return Ok(dir.clone());
            }
        }
        let parent = self.unmanaged_parent(hierarchy);
        make_dir(&parent)?;
        if hierarchy.kind == Kind::V2 {
            enable_controllers(&hierarchy.root);
            enable_controllers(&parent);
        }
        Ok(parent)
    }

    /// Writes the settings that this kernel has files for, and warns of the others.
    fn configure(&self, dir: &Path, settings: Vec<(&str, String)>) -> io::Result<()> {
        for (file, value) in settings {
            let path = dir.join(file);
            if path.exists() {
                fs::write(path, value)?;
                continue;
            }
            let swaps = fs::read_to_string("/proc/swaps").unwrap_or_default();
            if let Some(warning) = settings::warning(file, &swaps) {
                self.warn(warning, None);
            }
        }
        Ok(())
    }

    /// Under v1, only an instance with a limit on its processes has a group that counts them.
    fn hierarchies_of(&self, name: &str) -> impl Iterator<Item = &Hierarchy> {
        let all = self.hierarchies.iter();
        all.filter(move |it| it.kind != Kind::V1Pids || self.dir(it, name).exists())
    }

    fn unmanaged_parent(&self, hierarchy: &Hierarchy) -> PathBuf {
        hierarchy.root.join(format!("{}-instances", self.prefix))
    }

    /// Every path at which this or an earlier agent may have made the group.
    fn locations(&self, hierarchy: &Hierarchy, name: &str) -> impl Iterator<Item = PathBuf> {
        let scoped = self.scope_dir.as_ref().map(|dir| dir.join(name));
        let flat = hierarchy.root.join(format!("{}-{name}", self.prefix));
        let unmanaged = self.unmanaged_parent(hierarchy).join(name);
        scoped.into_iter().chain([unmanaged, flat])
    }

    /// The path of an instance's group; it does not exist if there is none.
    fn dir(&self, hierarchy: &Hierarchy, name: &str) -> PathBuf {
        let found = self.locations(hierarchy, name).find(|dir| dir.exists());
        found.unwrap_or_else(|| self.unmanaged_parent(hierarchy).join(name))
    }

    fn warn_unlimited(&self, path: &Path, error: &io::Error) {
        let why = format!("{}: {error}", path.display());
        self.warn("instances run without limits", Some(why));
    }

    fn warn(&self, warning: &'static str, why: Option<String>) {
        if lock(&self.warnings).insert(warning) {
            tracing::warn!(
                why,
                help = "instances still run; if limits are not enforced, enable the cgroup controller or delegate it to this container, and restart the daemon",
                "{warning}"
            );
        }
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        // Fails while helper processes run on; the next agent uses the group again.
        let _ = self.remove(KEEPERS);
    }
}

impl Group {
    /// The hierarchy's mount point, and the group's directory.
    pub(crate) fn paths(&self) -> (&Path, &Path) {
        (&self.root, &self.dir)
    }

    pub(crate) fn counts_processes(&self) -> bool {
        self.kind.counts_processes()
    }

    /// Puts the calling process into the group.
    pub(crate) fn join(&self) -> io::Result<()> {
        fs::write(self.dir.join("cgroup.procs"), "0")
    }

    /// Mounts the group read-only in place of the whole hierarchy. The caller must have its own mount namespace and
    /// `/run`. Unmounts the hierarchy, because Java uses the first mount that it finds.
    pub(crate) fn show(&self) -> io::Result<()> {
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
    /// A system container on a host with both versions gets the controllers of v1 read-only. It may use the v2
    /// hierarchy, which limits nothing there, but counts CPU time and freezes.
    fn find(root: &Path, is_writable: impl Fn(&Path) -> bool) -> Vec<Self> {
        let found = |(root, file, kind): (PathBuf, &str, Kind)| {
            root.join(file).exists().then_some(Self { root, kind })
        };
        let usual = [
            (root.to_owned(), "cgroup.controllers", Kind::V2),
            (root.join("cpu"), "cpu.shares", Kind::V1Cpu),
            (root.join("memory"), "memory.limit_in_bytes", Kind::V1Memory),
            (root.join("cpuacct"), "cpuacct.usage", Kind::V1Usage),
            // Its root has no file of the controller.
            (root.join("pids"), "cgroup.procs", Kind::V1Pids),
        ];
        let usual = Vec::from_iter(usual.into_iter().filter_map(found));
        match found((root.join("unified"), "cgroup.controllers", Kind::V2)) {
            Some(unified)
                if is_writable(&unified.root) && !usual.iter().any(|it| is_writable(&it.root)) =>
            {
                vec![unified]
            }
            _ => usual,
        }
    }

    fn has_memory(&self) -> bool {
        self.kind == Kind::V1Memory || lists(&self.root.join("cgroup.controllers"), "memory")
    }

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
            Kind::V1Cpu | Kind::V1Memory | Kind::V1Pids => None,
        }
    }
}

/// Enables each controller that the v2 group `dir` has for its children. A failure shows as a missing file there.
fn enable_controllers(dir: &Path) {
    // Only the true root, which has no type, may have both processes and controllers. A container's root would accept
    // `cpu` and turn into a threaded domain, whose children take no processes.
    let has_processes = || fs::read(dir.join("cgroup.procs")).is_ok_and(|pids| !pids.is_empty());
    if dir.join("cgroup.type").exists() && has_processes() {
        return;
    }
    let control = dir.join("cgroup.subtree_control");
    for controller in ["pids", "cpu", "memory"] {
        if lists(&dir.join("cgroup.controllers"), controller) && !lists(&control, controller) {
            let _ = fs::write(&control, format!("+{controller}"));
        }
    }
}

fn lists(file: &Path, controller: &str) -> bool {
    fs::read_to_string(file).is_ok_and(|text| text.split_whitespace().any(|it| it == controller))
}

fn make_dir(dir: &Path) -> io::Result<()> {
    match fs::create_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
