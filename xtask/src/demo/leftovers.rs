//! Finds the parts of a lab that outlast it. The host, other labs and other tests change the machine meanwhile, so a
//! thing counts only if it carries one of the lab's names.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Result, ensure};
use weft_rig::{cgroups, wait::wait};

use super::mesh::Mesh;

/// The kernel removes links asynchronously, and systemd its scopes.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// The product's programs.
const PROGRAMS: [&str; 4] = ["weft", "weft-netmanager", "weft-cni", "bookinfo"];
/// The folders whose entries are namespaces, links, labs and WireGuard's sockets.
const FOLDERS: [&str; 5] = [
    "/run/netns",
    "/sys/class/net",
    "/run/weft-lab",
    "/var/lib/weft-lab",
    "/var/run/wireguard",
];
const LISTINGS: [(&str, &[&str]); 5] = [
    ("ip", &["-4", "route", "show", "table", "all"]),
    ("ip", &["-6", "route", "show", "table", "all"]),
    ("ip", &["-4", "rule"]),
    ("ip", &["-6", "rule"]),
    ("nft", &["list", "tables"]),
];

/// The texts by which a lab's parts are known.
#[derive(Debug)]
pub(super) struct LabNames(Vec<String>);

impl LabNames {
    /// Reads them from a lab that is still up.
    pub(super) fn of(mesh: &Mesh) -> Result<Self> {
        let owners = ["agent", "worker"].map(|kind| paths(&mesh.dir().join(kind)));
        let run_dirs: Vec<_> = owners.iter().flatten().map(|it| it.join("run")).collect();
        let processes = mesh.processes()?;
        let pids: Vec<_> = processes
            .iter()
            .filter_map(|it| it["pid"].as_u64())
            .collect();
        Ok(Self::new(mesh.id(), &run_dirs, &pids))
    }

    fn new(id: &str, run_dirs: &[PathBuf], pids: &[u64]) -> Self {
        let prefixes = ["weft-lab/", "weft-lab-", "wl", "--lab ", "WEFT_LAB="];
        let mut names = Vec::from(prefixes.map(|prefix| format!("{prefix}{id}")));
        names.push(format!("weft-{id}-"));
        names.extend(run_dirs.iter().map(|dir| cgroups::prefix(dir)));
        names.extend(pids.iter().map(|pid| format!("process {pid} ")));
        Self(names)
    }

    /// Waits until nothing on the machine has one of the names.
    pub(super) fn are_gone(&self) -> Result<&'static str> {
        wait("nothing is left", TEARDOWN_TIMEOUT, || {
            let mut left = inventory();
            left.retain(|line| self.are_in(line));
            ensure!(left.is_empty(), "left behind: {}", left.join(", "));
            Ok(())
        })?;
        Ok("no process, namespace, link, mount or cgroup")
    }

    fn are_in(&self, line: &str) -> bool {
        self.0.iter().any(|name| line.contains(name))
    }
}

/// Everything of the kinds that a lab makes, one line each.
fn inventory() -> Vec<String> {
    let entries = FOLDERS.iter().flat_map(|it| paths(Path::new(it)));
    let mut lines: Vec<_> = entries.map(|it| it.display().to_string()).collect();
    lines.extend(
        LISTINGS
            .iter()
            .flat_map(|(program, args)| output_lines(program, args)),
    );
    lines.extend(mounts());
    lines.extend(below(Path::new("/sys/fs/bpf"), 4));
    lines.extend(below(Path::new("/sys/fs/cgroup"), 4));
    lines.extend(
        paths(Path::new("/proc"))
            .iter()
            .filter_map(|it| process(it)),
    );
    lines
}

fn paths(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

fn name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// The folders below `dir`, and in a bpffs the pins too.
fn below(dir: &Path, depth: u32) -> Vec<String> {
    let mut found = Vec::new();
    for path in paths(dir) {
        if path.is_symlink() || !(path.is_dir() || dir.starts_with("/sys/fs/bpf")) {
            continue;
        }
        if path.is_dir() && depth > 1 {
            found.extend(below(&path, depth - 1));
        }
        found.push(path.display().to_string());
    }
    found
}

fn mounts() -> Vec<String> {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let point = |line: &str| line.split_whitespace().nth(4).map(str::to_owned);
    text.lines().filter_map(point).collect()
}

fn output_lines(program: &str, args: &[&str]) -> Vec<String> {
    let output = Command::new(program).args(args).output();
    let text = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&text)
        .lines()
        .map(|line| line.trim().to_owned())
        .collect()
}

/// Describes a running process. Only the product's own show their arguments and lab: a user's shell or pager may name
/// the lab too.
fn process(dir: &Path) -> Option<String> {
    let read =
        |file| String::from_utf8_lossy(&fs::read(dir.join(file)).unwrap_or_default()).into_owned();
    let command = read("cmdline");
    let (program, arguments) = command.split_once('\0')?;
    let program = name(Path::new(program));
    let mut line = format!("process {} {program} ", name(dir));
    if PROGRAMS.contains(&program.as_str()) {
        line += &arguments.replace('\0', " ");
        line.extend(
            read("environ")
                .split('\0')
                .find(|it| it.starts_with("WEFT_LAB=")),
        );
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_has_a_name_of_the_lab_is_left_behind() {
        let names = LabNames::new("b2c3", &["a".into()], &[70]);
        for own in [
            "/run/netns/weft-b2c3-edge-1",
            "/var/lib/weft-lab/b2c3",
            "/var/run/wireguard/wlb2c31-11.sock",
            "/sys/fs/cgroup/cpu/weft-e40c292c-instances",
            "/sys/fs/cgroup/system.slice/weft-e40c292c.scope",
            "process 70 nginx ",
            "process 8 weft lab wan --lab b2c3 ",
            "process 9 bookinfo load WEFT_LAB=b2c3",
        ] {
            assert!(names.are_in(own), "{own}");
        }
        for foreign in [
            "default via fe80::b2c3 dev eth0 proto ra expires 1795sec",
            "/run/netns/weft-dddd-edge-1",
            "/sys/fs/cgroup/user.slice/user-1000.slice/session-4.scope",
            "/sys/fs/cgroup/cpu/weft-b2c30000-instances",
            "process 700 weft lead ",
        ] {
            assert!(!names.are_in(foreign), "{foreign}");
        }
    }

    #[test]
    fn a_process_that_outlives_its_lab_is_found() {
        let names = LabNames::new("aaaa", &[], &[std::process::id().into()]);
        assert_eq!(inventory().iter().filter(|it| names.are_in(it)).count(), 1);
    }
}
