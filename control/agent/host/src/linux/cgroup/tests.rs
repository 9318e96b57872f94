use std::process::Command;

use tempfile::TempDir;

use super::*;

const INSTANCE: &str = "a.b.c.0.1";
/// Every release derives this from the package's run directory.
const PREFIX: &str = "weft-7f564424";

fn requests(cpu: &str, memory: &str) -> Requests {
    Requests {
        cpu: cpu.parse().unwrap(),
        memory: memory.parse().unwrap(),
        ..Requests::default()
    }
}

fn limits(cpu: &str, memory: &str) -> Limits {
    Limits {
        egress_bandwidth: None,
        cpu: cpu.parse().unwrap(),
        memory: memory.parse().unwrap(),
    }
}

/// Plain files in place of `/sys/fs/cgroup`. In a path, `@` stands for [`PREFIX`] and `%` for [`INSTANCE`].
struct FakeRoot(TempDir);

impl FakeRoot {
    fn new(files: &[(&str, &str)]) -> Self {
        let root = Self(tempfile::tempdir().unwrap());
        for (file, text) in files {
            let path = root.path(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    fn path(&self, file: &str) -> PathBuf {
        let file = file.replace('@', PREFIX).replace('%', INSTANCE);
        self.0.path().join(file)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap()
    }

    fn cgroups(&self) -> Cgroups {
        Cgroups::find(self.0.path(), Path::new("/run/weft/agent"))
    }
}

fn written(kind: Kind, requests: Requests, limits: Limits) -> String {
    let settings = settings(kind, requests, limits).into_iter();
    let settings = settings.map(|(file, value)| format!("{file}={value}"));
    settings.collect::<Vec<_>>().join(" ")
}

#[test]
fn a_container_with_read_only_controllers_of_v1_uses_the_hierarchy_of_v2() {
    let root = FakeRoot::new(&[("cpu/cpu.shares", ""), ("unified/cgroup.controllers", "")]);
    let kinds = |writable: &str| {
        let found = Hierarchy::find(root.0.path(), |it| it.starts_with(root.path(writable)));
        Vec::from_iter(found.iter().map(|it| it.kind))
    };
    assert_eq!(kinds("unified"), [Kind::V2]);
    assert_eq!(kinds(""), [Kind::V1Cpu]);
}

#[test]
fn the_instances_together_weigh_as_much_as_they_request() {
    let root = FakeRoot::new(&[
        ("cpu/cpu.shares", "1024"),
        ("cpu/@-instances/cpu.shares", "1024"),
        ("cpu/@-instances/other/cpu.shares", "512"),
        ("cpu/@-instances/%/cpu.shares", "1024"),
    ]);
    let cgroups = root.cgroups();
    cgroups.make(INSTANCE, requests("2", "64Mi"), Limits::default());
    assert_eq!(root.read("cpu/@-instances/cpu.shares"), "2560");
}

#[test]
fn requests_become_a_share_and_a_limit_and_limits_are_ceilings_that_swap_cannot_lift() {
    let (one, nothing) = (requests("1", "64Mi"), Requests::default());
    let (both, none) = (limits("1500m", "128Mi"), Limits::default());
    for (kind, requests, limits, wanted) in [
        (
            Kind::V2,
            one,
            none,
            "cpu.weight=100 memory.max=67108864 memory.swap.max=0",
        ),
        (
            Kind::V2,
            one,
            both,
            "cpu.weight=100 cpu.max=150000 memory.max=134217728 memory.swap.max=0",
        ),
        (
            Kind::V2,
            nothing,
            limits("1m", "1Ki"),
            "cpu.weight=1 cpu.max=1000 memory.max=1024 memory.swap.max=0",
        ),
        (
            Kind::V1Cpu,
            one,
            both,
            "cpu.shares=1024 cpu.cfs_period_us=100000 cpu.cfs_quota_us=150000",
        ),
        (
            Kind::V1Memory,
            one,
            both,
            "memory.limit_in_bytes=134217728 memory.memsw.limit_in_bytes=134217728",
        ),
        (Kind::V1Memory, nothing, none, ""),
    ] {
        assert_eq!(written(kind, requests, limits), wanted, "{kind:?}");
    }
}

#[test]
fn the_share_grows_with_the_request_and_no_request_is_the_least() {
    for (cpu, weight, shares) in [
        (None, 1, 2),
        (Some("1m"), 1, 2),
        (Some("250m"), 25, 256),
        (Some("4"), 400, 4096),
        (Some("300"), 10_000, 262_144),
    ] {
        let requests = Requests {
            cpu: cpu.map(|cpu| cpu.parse().unwrap()).unwrap_or_default(),
            ..Requests::default()
        };
        let written = |kind| written(kind, requests, Limits::default());
        assert_eq!(written(Kind::V2), format!("cpu.weight={weight}"));
        assert_eq!(written(Kind::V1Cpu), format!("cpu.shares={shares}"));
    }
}

#[test]
fn without_the_memory_controller_cpu_limits_and_load_remain_and_the_way_out_is_logged() {
    let root = FakeRoot::new(&[
        ("cgroup.controllers", "cpuset cpu io pids"),
        ("@-instances/cgroup.controllers", "cpu"),
        ("@-instances/%/cpu.weight", "100"),
        ("@-instances/%/cpu.max", "max 100000"),
        ("@-instances/%/cpu.stat", "usage_usec 7\n"),
    ]);
    let cgroups = root.cgroups();
    let warnings = lock(&cgroups.warnings).clone();
    assert_eq!(warnings, [NO_MEMORY_CONTROLLER].into());
    let groups = cgroups.make(INSTANCE, requests("250m", "64Mi"), limits("1", "64Mi"));
    assert_eq!(groups.len(), 1);
    assert_eq!(root.read("cgroup.subtree_control"), "+cpu");
    assert_eq!(root.read("@-instances/cgroup.subtree_control"), "+cpu");
    assert_eq!(root.read("@-instances/%/cpu.max"), "100000");
    assert_eq!(cgroups.used(INSTANCE), Some(Duration::from_micros(7)));
}

#[test]
fn missing_swap_accounting_is_a_warning_only_on_a_host_with_swap() {
    let headings = "Filename Type Size Used Priority\n";
    assert_eq!(settings::warning("memory.swap.max", headings), None);
    let swaps = format!("{headings}/var/swap file 204796 0 -2\n");
    let warning = settings::warning("memory.swap.max", &swaps).unwrap();
    assert!(warning.contains("swapaccount=1"), "{warning}");
}

#[test]
fn a_containers_root_with_processes_gets_no_controllers() {
    let root = FakeRoot::new(&[
        ("cgroup.controllers", "cpu memory"),
        ("cgroup.subtree_control", ""),
        ("cgroup.type", "domain"),
        ("cgroup.procs", "1\n"),
    ]);
    let cgroups = root.cgroups();
    let groups = cgroups.make(INSTANCE, requests("1", "64Mi"), Limits::default());
    assert_eq!(groups.len(), 1);
    assert_eq!(root.read("cgroup.subtree_control"), "");
    assert!(lock(&cgroups.warnings).contains(NO_MEMORY_CONTROLLER));
}

#[test]
fn usage_and_oom_kills_are_read_wherever_an_agent_made_the_group() {
    let events = "low 0\nmax 7\noom 2\noom_kill 2\noom_group_kill 0\n";
    let stat = "usage_usec 1500000\nuser_usec 1000000\n";
    let v2 = ["system.slice/@.scope/%", "@-instances/%", "@-%"].map(|dir| {
        FakeRoot::new(&[
            ("cgroup.controllers", "cpu memory"),
            ("init.scope/cgroup.procs", "1\n"),
            (&format!("{dir}/memory.events"), events),
            (&format!("{dir}/cpu.stat"), stat),
        ])
    });
    let control = "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n";
    let v1 = ["@-instances/%", "@-%"].map(|dir| {
        FakeRoot::new(&[
            ("memory/memory.limit_in_bytes", ""),
            ("cpuacct/cpuacct.usage", ""),
            (&format!("memory/{dir}/memory.oom_control"), control),
            (&format!("cpuacct/{dir}/cpuacct.usage"), "1500000000\n"),
        ])
    });
    for root in v2.iter().chain(&v1) {
        let cgroups = root.cgroups();
        assert_eq!(cgroups.used(INSTANCE), Some(Duration::from_millis(1_500)));
        let kills = || cgroups.ended_for_memory(INSTANCE);
        assert_eq!([kills(), kills()], [2, 0]);
        assert_eq!(cgroups.used("other"), None);
        assert_eq!(cgroups.ended_for_memory("other"), 0);
    }
}

#[test]
fn an_earlier_releases_group_is_removed_or_replaced_once_it_is_empty() {
    let root = FakeRoot::new(&[("cgroup.controllers", "cpu memory"), ("@-%/busy", "")]);
    let cgroups = root.cgroups();
    let make = || cgroups.make(INSTANCE, Requests::default(), Limits::default());
    assert_eq!(make()[0].dir, root.path("@-%"));
    fs::remove_file(root.path("@-%/busy")).unwrap();
    assert_eq!(make()[0].dir, root.path("@-instances/%"));
    assert!(!root.path("@-%").exists());

    fs::create_dir(root.path("@-%")).unwrap();
    cgroups.remove(INSTANCE).unwrap();
    assert!(!root.path("@-%").exists() && !root.path("@-instances").exists());
}

#[test]
fn a_scope_is_used_only_under_the_systemd_of_this_pid_namespace() {
    // A process outside the reader's namespace is listed as 0.
    for (members, is_managed) in [("1\n", true), ("0\n", false), ("12\n", false)] {
        let root = FakeRoot::new(&[("init.scope/cgroup.procs", members)]);
        let wanted = is_managed.then(|| root.path("system.slice/@.scope"));
        assert_eq!(root.cgroups().scope_dir, wanted, "{members}");
    }
}

#[test]
fn the_limit_on_processes_needs_its_controller_under_either_version() {
    for (root, group) in [("cgroup.controllers", ""), ("pids/cgroup.procs", "pids/")] {
        let limit = |root: &FakeRoot, limit| root.cgroups().limit_processes(INSTANCE, limit);
        let file = format!("{group}@-instances/%/pids.max");
        let with = FakeRoot::new(&[(root, "pids"), (&file, "max")]);
        limit(&with, Some(64)).unwrap();
        assert_eq!(with.read(&file), "64");
        assert!(!group.is_empty() || with.read("cgroup.subtree_control") == "+pids");
        limit(&with, None).unwrap();
        assert_eq!(with.read(&file), "max");
        for without in [FakeRoot::new(&[(root, "")]), FakeRoot::new(&[])] {
            limit(&without, None).unwrap();
            let error = limit(&without, Some(64)).unwrap_err().to_string();
            assert!(error.contains("no pids cgroup controller"), "{error}");
        }
    }
}

#[test]
fn a_host_without_control_groups_is_no_error() {
    let root = FakeRoot::new(&[]);
    let cgroups = root.cgroups();
    let groups = cgroups.make(INSTANCE, requests("1", "64Mi"), Limits::default());
    assert_eq!(groups, []);
    assert_eq!(cgroups.ended_for_memory(INSTANCE), 0);
    cgroups.remove(INSTANCE).unwrap();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_kernel_takes_every_setting_and_nothing_is_left() {
    let run_dir = tempfile::tempdir().unwrap();
    let cgroups = Cgroups::find(Path::new("/sys/fs/cgroup"), run_dir.path());
    let (requests, limits) = (requests("250m", "32Mi"), limits("500m", "64Mi"));
    let groups = cgroups.make(INSTANCE, requests, limits);
    assert!(!groups.is_empty());
    for group in &groups {
        for (file, value) in settings(group.kind, requests, limits) {
            let kept = fs::read_to_string(group.dir.join(file)).unwrap();
            assert_eq!(kept.split_whitespace().next(), Some(&*value), "{file}");
        }
    }
    let join = "for group; do echo 0 > $group/cgroup.procs; done; cat /proc/self/cgroup";
    let member = Command::new("sh")
        .args(["-ec", join, "sh"])
        .args(groups.iter().map(|group| &group.dir))
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&member.stdout).contains(INSTANCE));
    assert!(cgroups.used(INSTANCE).is_some());
    cgroups.remove(INSTANCE).unwrap();
    for hierarchy in &cgroups.hierarchies {
        assert!(!cgroups.dir(hierarchy, INSTANCE).exists());
        assert!(!cgroups.unmanaged_parent(hierarchy).exists());
    }
}
