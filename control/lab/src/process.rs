//! Starts the lab's processes inside namespaces, and finds them again.
//!
//! A process belongs to a lab when it lives in one of the lab's network namespaces; nothing has to be remembered, so
//! nothing can be forgotten. The environment proves nothing, because users export `WEFT_LAB` to select a lab.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::{fs::MetadataExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
};

use nix::sched::{CloneFlags, setns};
use serde::Deserialize;

use crate::{
    error::LabError,
    folder::Lab,
    process_id::{NetnsId, ProcessId, of},
};

/// The environment variable that selects a lab; commands inside a lab get it.
pub(crate) const MARK: &str = "WEFT_LAB";
/// The directory of iproute2's named namespaces.
pub(crate) const NAMES: &str = "/run/netns";
pub(crate) const OWN_NETNS: &str = "/proc/thread-self/ns/net";

/// A running process of the lab.
#[derive(Clone, Debug)]
pub(crate) struct LabProcess {
    pub(crate) id: ProcessId,
    pub(crate) command: Vec<String>,
    /// The machine or pod whose network namespace it is in.
    pub(crate) machine: String,
    /// The node of the instance that it belongs to.
    pub(crate) node: Option<String>,
}

impl LabProcess {
    /// Whether this is a run of `command`, whose first word is a binary's name.
    pub(crate) fn runs(&self, command: &[String]) -> bool {
        match (self.command.split_first(), command.split_first()) {
            (Some((path, own)), Some((binary, arguments))) => {
                Path::new(path).file_name() == Path::new(binary).file_name() && own == arguments
            }
            _ => false,
        }
    }

    /// Whether it is on one of these machines, or in a pod there.
    pub(crate) fn is_on(&self, machines: &[String]) -> bool {
        let mut names = self.node.iter().chain([&self.machine]);
        names.any(|name| machines.contains(name))
    }
}

/// The lab's part of the local driver's record of an instance. A process's own environment cannot replace it: nginx,
/// redis and PostgreSQL overwrite theirs with their title.
#[derive(Debug, Deserialize)]
pub(crate) struct Instance {
    node: String,
    run: Run,
}

#[derive(Debug, Deserialize)]
struct Run {
    #[serde(default)]
    env: BTreeMap<String, String>,
}

impl Instance {
    /// The instance whose network namespace is this file; `None` for machines and attached pods.
    pub(crate) fn at(netns: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(netns.with_file_name("state.json")).ok()?).ok()
    }

    /// The variables of its goal and links, and its node.
    pub(crate) fn environment(self) -> impl Iterator<Item = (String, String)> {
        let node = ("WEFT_NODE".to_owned(), self.node);
        self.run.env.into_iter().chain([node])
    }
}

/// Every process of the lab but this one.
pub(crate) fn of_lab(lab: &Lab) -> Vec<LabProcess> {
    let machines = namespaces(lab);
    let own = i32::try_from(std::process::id()).unwrap_or(0);
    pids()
        .filter(|pid| *pid != own)
        .filter_map(|pid| {
            let (machine, node) = machines.get(&netns_of_process(pid)?)?.clone();
            Some(LabProcess {
                id: of(pid)?,
                command: words(pid, "cmdline"),
                machine,
                node,
            })
        })
        .collect()
}

fn pids() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The environment that a process was started with, unless it has overwritten it.
pub(crate) fn environment(pid: i32) -> Vec<(String, String)> {
    words(pid, "environ")
        .iter()
        .filter_map(|word| word.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

fn words(pid: i32, file: &str) -> Vec<String> {
    fs::read(format!("/proc/{pid}/{file}"))
        .unwrap_or_default()
        .split(|byte| *byte == 0)
        .filter(|word| !word.is_empty())
        .map(|word| String::from_utf8_lossy(word).into_owned())
        .collect()
}

/// The lab's namespaces by identity, each with the machine's or pod's name and an instance's node.
fn namespaces(lab: &Lab) -> BTreeMap<NetnsId, (String, Option<String>)> {
    let node = |path: &Path| Instance::at(path).map(|instance| instance.node);
    let named = places(lab)
        .into_iter()
        .filter_map(|(name, path)| Some((netns_of(&path)?, (name, node(&path)))));
    let logging = logging_machines(lab).map(|(netns, name)| (netns, (name, None)));
    logging.chain(named).collect()
}

/// The namespaces of the programs that write to the lab's logs. This finds a machine whose name was deleted, or is
/// mounted in another mount namespace. The host's and the caller's namespaces never count.
fn logging_machines(lab: &Lab) -> impl Iterator<Item = (NetnsId, String)> {
    let logs = lab.path("log");
    let outside = ["/proc/1/ns/net", "/proc/self/ns/net"].map(|path| netns_of(Path::new(path)));
    let host = lab.manifest().ok().and_then(|it| it.host);
    pids().filter_map(move |pid| {
        let log = fs::read_link(format!("/proc/{pid}/fd/2")).ok()?;
        let machine = log.strip_prefix(&logs).ok()?.file_stem()?.to_str()?;
        let netns = netns_of_process(pid)?;
        (!outside.contains(&Some(netns)) && host != Some(netns))
            .then(|| (netns, machine.to_owned()))
    })
}

/// The lab's machines, attached pods and instances, each with the file of its network namespace. An instance is
/// `namespace.application.service.number.epoch`, as the local driver names it.
pub(crate) fn places(lab: &Lab) -> Vec<(String, PathBuf)> {
    let prefix = lab.prefix();
    let machines = names(&prefix).into_iter().filter_map(|name| {
        let short = name.strip_prefix(&prefix)?.to_owned();
        Some((short, Path::new(NAMES).join(name)))
    });
    let runs = lab.run_dirs();
    let pods = runs.iter().flat_map(|run| list(&run.join("pods")));
    let pods = pods.filter_map(|pod| {
        let name = pod.file_name()?.to_str()?.to_owned();
        Some((name, pod.join("netns")))
    });
    machines.chain(pods).collect()
}

fn list(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// The named namespaces that begin with `prefix`.
pub(crate) fn names(prefix: &str) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(NAMES)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.starts_with(prefix))
        .collect();
    names.sort();
    names
}

pub(crate) fn netns_of(path: &Path) -> Option<NetnsId> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

fn netns_of_process(pid: i32) -> Option<NetnsId> {
    netns_of(Path::new(&format!("/proc/{pid}/ns/net")))
}

/// Makes the calling thread a part of the namespace with this name or absolute path.
pub(crate) fn enter(netns: &str) -> Result<(), LabError> {
    let path = Path::new(NAMES).join(netns);
    let file = File::open(&path).map_err(LabError::file(&path))?;
    setns(file, CloneFlags::CLONE_NEWNET).map_err(LabError::system(format!(
        "enter the network namespace {netns}"
    )))
}

/// Does `work` inside the named namespace, on a thread of its own.
pub(crate) fn inside<T: Send>(
    netns: &str,
    work: impl FnOnce() -> Result<T, LabError> + Send,
) -> Result<T, LabError> {
    thread::scope(|scope| {
        scope
            .spawn(|| enter(netns).and_then(|()| work()))
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// The parameters for starting a process.
#[derive(Debug)]
pub(crate) struct Start<'a> {
    pub(crate) netns: String,
    /// The program and its arguments.
    pub(crate) program: PathBuf,
    pub(crate) arguments: &'a [String],
    pub(crate) environment: &'a [(&'static str, String)],
    /// The file to which standard output and error are appended.
    pub(crate) log: PathBuf,
}

impl Start<'_> {
    /// Starts it, detached: it outlives this process and its terminal.
    pub(crate) fn detached(&self) -> Result<Child, LabError> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .map_err(LabError::file(&self.log))?;
        let errors = log.try_clone().map_err(LabError::file(&self.log))?;
        inside(&self.netns, || {
            Command::new(&self.program)
                .args(self.arguments)
                .envs(self.environment.iter().cloned())
                .stdin(Stdio::null())
                .stdout(log)
                .stderr(errors)
                .process_group(0)
                .current_dir("/")
                .spawn()
                .map_err(|source: io::Error| LabError::Start {
                    program: self.program.display().to_string(),
                    source,
                })
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    /// Starts a process that selects `lab`, writes to one of its logs, and ends with its standard input.
    fn start_logging(lab: &Lab, launcher: &[&str]) -> Child {
        let log = File::create(lab.folder("log").unwrap().join("edge-1.log")).unwrap();
        let mut child = Command::new("env")
            .args(launcher)
            .args(["sh", "-c", "echo; read line"])
            .env(MARK, &lab.id)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .unwrap();
        let started = child.stdout.as_mut().unwrap().read_exact(&mut [0]);
        started.unwrap();
        child
    }

    fn lab_in(dir: &Path) -> Lab {
        Lab {
            id: format!("test{}", std::process::id()),
            dir: dir.canonicalize().unwrap(),
            data: dir.to_owned(),
        }
    }

    #[test]
    fn a_process_of_the_user_that_selects_the_lab_is_not_the_labs() {
        let dir = tempfile::tempdir().unwrap();
        let lab = lab_in(dir.path());
        let mut editor = start_logging(&lab, &[]);
        let found = of_lab(&lab);
        editor.wait().unwrap();
        assert!(found.is_empty(), "{found:?}");
    }

    #[test]
    #[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
    fn a_machine_whose_namespace_has_no_name_is_found_by_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let lab = lab_in(dir.path());
        let mut daemon = start_logging(&lab, &["unshare", "--net"]);
        let found = of_lab(&lab);
        daemon.wait().unwrap();
        let found: Vec<_> = found.iter().map(|it| (it.id.pid, &*it.machine)).collect();
        assert_eq!(found, [(i32::try_from(daemon.id()).unwrap(), "edge-1")]);
    }
}
