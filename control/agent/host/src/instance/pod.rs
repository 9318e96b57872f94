//! An instance's folder, which holds everything a driver needs to adopt it.
//!
//! ```text
//!  RUN_DIR/pods/NAMESPACE.APPLICATION.SERVICE.INSTANCE.EPOCH/
//!      state.json   what it is, and its process       hosts, hostname   bound over those of /etc
//!      netns        its network namespace             output            the pipe that it prints into
//!      private      link to its private directories   log, log.1        only where DATA_DIR has no room
//!      bundle/      a container's configuration and its runtime's state (oci.rs)
//!      about/       bound read-only over RUN_DIR/pods: the instance sees who it is, and nothing of the others
//!  RUN_DIR/pods/.logs --> DATA_DIR/logs, which outlasts a reboot
//!  DATA_DIR/logs/NAME/log, log.1    what came out of the pipe
//!  DATA_DIR/logs/.ended/NAMESPACE.APPLICATION.SERVICE.INSTANCE, .older    what the last instance of a slot wrote
//! ```

use std::{
    collections::BTreeSet,
    env,
    fs::{self, File},
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use control_model::{assignment::Run, image::ImageStatus, name::InstanceId};
use nix::{
    fcntl::OFlag,
    mount::{MntFlags, umount2},
    sched::{CloneFlags, setns, unshare},
};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use weft_agent_driver::Families;
use weft_atomic_file::{AtomicFile, Fsync};
use weft_image::Image;

use super::etc;
use crate::{
    linux::{
        netns::{bind, enter, is_netns, loopback_up, on_thread},
        process::{Process, is_alive, is_fence},
        removal::remove_all,
    },
    network,
    oci::{Bundle, Runtime},
    storage::private_dirs,
};

/// The folder for logs of ended instances.
const ENDED: &str = ".ended";
/// The link to the folder of all logs.
const LOGS: &str = ".logs";
/// Lies in `about/`, so that it can be mounted again from inside the sandbox.
const RESOLV_CONF: &str = ".resolv.conf";
/// A forwarder's targets, in `about/`.
pub(crate) const TARGETS: &str = ".targets";
/// Limit of slots whose last logs are kept.
const MAX_ARCHIVED_SLOTS: usize = 256;
/// Size limit of those logs, because the disk may be small.
const MAX_ARCHIVED_BYTES: u64 = 32 << 20;
/// The folder below the data directory that holds private directories, by pod name.
const PRIVATE: &str = "pods";
/// No pipe holds more, bytes.
const MAX_PIPE_BYTES: u64 = 1 << 20;

/// An instance's state that outlives the agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PodRecord {
    pub(crate) id: InstanceId,
    pub(crate) node: String,
    pub(crate) run: Run,
    /// Counts the starts.
    #[serde(rename = "life")]
    pub(crate) starts: u64,
    /// True if it served at the last check.
    #[serde(rename = "serves")]
    pub(crate) is_serving: bool,
    /// Its process, while there is one.
    pub(crate) process: Option<Process>,
    /// Its addresses, once attached.
    pub(crate) addresses: Vec<IpAddr>,
    /// The families on which it accepts connections.
    #[serde(default)]
    pub(crate) families: Families,
    /// The SIGKILL deadline as time since boot; `None` unless it is terminating.
    #[serde(default, rename = "ends")]
    pub(crate) kill_deadline: Option<Duration>,
    /// `None` for a program of the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) container: Option<ContainerRecord>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    /// The runtime of its last start, which alone can read the bundle's state.
    pub(crate) runtime: Runtime,
    /// Its image, once it is on this machine.
    pub(crate) image: Option<Image>,
    /// The IDs of its GPUs (`cdi.rs`).
    pub(crate) gpus: Vec<String>,
    /// The number of `postStart` hooks that have succeeded on its writable layer.
    #[serde(default)]
    pub(crate) hooks_done: usize,
}

impl PodRecord {
    pub(crate) fn image(&self) -> Option<&Image> {
        self.container.as_ref()?.image.as_ref()
    }

    pub(crate) fn has_name_server(&self) -> bool {
        self.container.is_some() && !self.run.runtime.options().host_network
    }

    pub(crate) fn image_status(&self) -> ImageStatus {
        ImageStatus {
            resolved: self.image().map(|image| image.resolved.clone()),
            ..ImageStatus::default()
        }
    }
}

/// The folder of one instance.
#[derive(Clone, Debug)]
pub(crate) struct Pod {
    dir: PathBuf,
    name: String,
}

impl Pod {
    /// The folder of `id`.
    ///
    /// # Errors
    /// If the ID does not name a service.
    pub(crate) fn of(pods: &Path, id: &InstanceId) -> Result<Self, String> {
        let parts: Vec<_> = id.service.split('/').collect();
        let label = |part: &&str| weft_identity::is_label(part);
        if parts.len() != 3 || !parts.iter().all(label) {
            return Err(format!(
                "{:?} is not namespace/application/service",
                id.service
            ));
        }
        let name = format!("{}.{}.{}", parts.join("."), id.instance, id.epoch);
        Ok(Self::named(pods, name))
    }

    pub(crate) fn named(pods: &Path, name: String) -> Self {
        Self {
            dir: pods.join(&name),
            name,
        }
    }

    /// Every folder there is.
    pub(crate) fn list(pods: &Path) -> io::Result<Vec<Self>> {
        let mut list = Vec::new();
        for entry in fs::read_dir(pods)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name == ENDED || name == LOGS {
                continue;
            }
            list.push(Self::named(pods, name));
        }
        list.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(list)
    }

    /// Its name; serves as the container's id.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn netns(&self) -> PathBuf {
        self.dir.join("netns")
    }

    /// Its node's network namespace, for a container with `hostNetwork`.
    pub(crate) fn node_netns(&self) -> PathBuf {
        self.dir.join("node-netns")
    }

    /// Mounts the calling thread's network namespace as its node's.
    pub(crate) fn keep_node_netns(&self) -> io::Result<()> {
        let path = self.node_netns();
        if is_netns(&path) {
            return Ok(());
        }
        File::create(&path)?;
        bind(Path::new("/proc/thread-self/ns/net"), &path)
    }

    pub(crate) fn hosts(&self) -> PathBuf {
        self.dir.join("hosts")
    }

    pub(crate) fn resolv_conf(&self) -> PathBuf {
        self.identity_dir().join(RESOLV_CONF)
    }

    /// An agent of 0.3.0 whose program was replaced writes only [`Pod::resolv_conf`].
    pub(crate) fn container_resolv_conf(&self) -> PathBuf {
        Some(network::container_file(&self.resolv_conf()))
            .filter(|it| it.exists())
            .unwrap_or_else(|| self.resolv_conf())
    }

    pub(crate) fn network_files(&self, record: &PodRecord) -> network::Instance {
        network::Instance {
            has_name_server: record.has_name_server(),
            blocks_metadata: !record.run.runtime.reaches_metadata,
            netns: self.netns(),
            resolv_conf: self.resolv_conf(),
            resolv_conf_inside: self.dir.with_file_name(RESOLV_CONF),
        }
    }

    pub(crate) fn host_name(&self) -> PathBuf {
        self.dir.join("hostname")
    }

    pub(crate) fn bundle(&self, container: &ContainerRecord) -> Bundle {
        Bundle {
            runtime: container.runtime.clone(),
            dir: self.dir.join("bundle"),
        }
    }

    fn lasting_log_dir(&self) -> PathBuf {
        self.dir.with_file_name(LOGS).join(&self.name)
    }

    fn log_dir(&self) -> PathBuf {
        Some(self.lasting_log_dir())
            .filter(|it| it.is_dir())
            .unwrap_or_else(|| self.dir.clone())
    }

    /// Creates its log, on disk if there is room. One that an earlier version has begun in the run directory goes on.
    pub(crate) fn create_log(&self) -> io::Result<()> {
        let create = || {
            File::options()
                .create(true)
                .append(true)
                .open(self.log())
                .map(drop)
        };
        if !self.log().exists()
            && fs::create_dir(self.lasting_log_dir()).is_ok()
            && create().is_err()
        {
            fs::remove_dir(self.lasting_log_dir())?;
        }
        create()
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.log_dir().join("log")
    }

    fn archive_dir(&self) -> PathBuf {
        let logs = self.dir.with_file_name(LOGS);
        if logs.is_dir() {
            logs.join(ENDED)
        } else {
            self.dir.with_file_name(ENDED)
        }
    }

    /// The current and the rotated log file.
    pub(crate) fn logs(&self) -> [PathBuf; 2] {
        [self.log(), self.log_dir().join("log.1")]
    }

    /// The log files of the slot's previous instance.
    pub(crate) fn previous_logs(&self) -> [PathBuf; 2] {
        let ended = self.archive_dir();
        let slot = self.name.rsplit_once('.').map_or("", |(slot, _)| slot);
        ["", ".older"].map(|end| ended.join(format!("{slot}{end}")))
    }

    /// Drains the pipe into the log, because the recorder may lag.
    pub(crate) fn drain_output(&self) -> io::Result<()> {
        let mut options = File::options();
        options.read(true).custom_flags(OFlag::O_NONBLOCK.bits());
        // An instance of an earlier version has none.
        let Ok(pipe) = options.open(self.output()) else {
            return Ok(());
        };
        // The recorder may have read something that it has not written yet.
        let folder = File::open(self.log_dir())?;
        let _ = flock(&folder, FlockOperation::LockExclusive);
        let mut last = Vec::new();
        // An error means that the pipe is empty; the bytes read so far are in `last`.
        let _ = pipe.take(MAX_PIPE_BYTES).read_to_end(&mut last);
        if last.is_empty() {
            return Ok(());
        }
        let mut log = File::options().create(true).append(true).open(self.log())?;
        log.write_all(&last)
    }

    /// Archives the logs for [`Pod::previous_logs`], keeping only the most recent slots.
    fn archive_logs(&self) -> io::Result<()> {
        if !self.log().exists() {
            return Ok(());
        }
        let ended = self.archive_dir();
        fs::create_dir_all(&ended)?;
        for (from, to) in self.logs().iter().zip(self.previous_logs()) {
            let copy = |error: io::Error| match error.kind() {
                io::ErrorKind::CrossesDevices => fs::copy(from, &to).map(drop),
                _ => Err(error),
            };
            match fs::rename(from, &to).or_else(copy) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => _ = fs::remove_file(to),
                renamed => renamed?,
            }
        }
        let mut archived = Vec::new();
        for entry in fs::read_dir(&ended)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            archived.push((metadata.modified()?, entry.path(), metadata.len()));
        }
        archived.sort();
        let mut bytes = 0;
        for (number, (_, path, length)) in archived.iter().rev().enumerate() {
            bytes += length;
            if number >= MAX_ARCHIVED_SLOTS || bytes > MAX_ARCHIVED_BYTES {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    pub(crate) fn output(&self) -> PathBuf {
        self.dir.join("output")
    }

    /// Loads the stored state; `None` if it is missing or unreadable.
    pub(crate) fn load_record(&self) -> Option<PodRecord> {
        serde_json::from_slice(&fs::read(self.dir.join("state.json")).ok()?).ok()
    }

    /// Stores the state atomically.
    pub(crate) fn save_record(&self, record: &PodRecord) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        AtomicFile::new(self.dir.join("state.json"), Fsync::Nothing)
            .write(&serde_json::to_vec(record)?)
    }

    /// Makes its network namespace with a loopback that is up; does nothing when there is one.
    pub(crate) fn make_netns(&self) -> io::Result<()> {
        let path = self.netns();
        if is_netns(&path) {
            return Ok(());
        }
        fs::create_dir_all(&self.dir)?;
        File::create(&path)?;
        on_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            loopback_up()?;
            bind(Path::new("/proc/thread-self/ns/net"), &path)
        })
    }

    /// Mounts a running process's network namespace again if the file is no longer one, as seen from another mount
    /// namespace.
    pub(crate) fn remount_netns(&self, process: Process) -> io::Result<()> {
        let path = self.netns();
        if is_netns(&path) {
            return Ok(());
        }
        File::create(&path)?;
        bind(Path::new(&format!("/proc/{}/ns/net", process.pid)), &path)
    }

    /// Moves the calling thread into its network namespace.
    pub(crate) fn enter(&self) -> io::Result<()> {
        enter(&self.netns())
    }

    /// Checks that its network namespace can be entered.
    pub(crate) fn check_netns(&self) -> io::Result<()> {
        on_thread(|| self.enter())
    }

    /// Moves the calling thread into all namespaces of its process, and to its working directory: what it starts then is a
    /// part of the instance. For a container these are its fence's namespaces, in which the runtime works.
    pub(crate) fn join(&self, process: Process, record: &PodRecord) -> io::Result<()> {
        let pid = match record.container {
            Some(_) => process.pid,
            None => self.member(process)?,
        };
        let of = |kind: &str| File::open(format!("/proc/{pid}/ns/{kind}"));
        // Enter the mount namespace last, because it changes /proc.
        let namespaces = [
            (of("net")?, CloneFlags::CLONE_NEWNET),
            (of("uts")?, CloneFlags::CLONE_NEWUTS),
            (of("ipc")?, CloneFlags::CLONE_NEWIPC),
            (of("cgroup")?, CloneFlags::CLONE_NEWCGROUP),
            (of("pid")?, CloneFlags::CLONE_NEWPID),
            (of("mnt")?, CloneFlags::CLONE_NEWNS),
        ];
        if !is_alive(process) {
            return Err(io::Error::other("it has just ended"));
        }
        // Threads that share their working directory have one mount namespace.
        unshare(CloneFlags::CLONE_FS)?;
        for (namespace, kind) in namespaces {
            setns(namespace, kind)?;
        }
        let dir = record.run.runtime.working_dir.as_deref();
        // An earlier version started its instances in the root directory.
        env::set_current_dir(dir.unwrap_or(private_dirs::WORKING_DIR))
            .or_else(|_| env::set_current_dir("/"))
    }

    /// A process that sees the machine as the instance does: `process`, unless that is a fence with mounts of its own.
    fn member(&self, process: Process) -> io::Result<i32> {
        let mounts = |pid: i32| fs::read_link(format!("/proc/{pid}/ns/mnt"));
        if is_fence(process) {
            let own = mounts(process.pid)?;
            let others = self.processes()?.into_iter();
            let mut others = others.filter(|pid| mounts(*pid).is_ok_and(|theirs| theirs != own));
            return Ok(others.next().unwrap_or(process.pid));
        }
        Ok(process.pid)
    }

    /// Every process whose network namespace is this one.
    pub(crate) fn processes(&self) -> io::Result<Vec<i32>> {
        if !is_netns(&self.netns()) {
            return Ok(Vec::new());
        }
        let key = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let ours = key(fs::metadata(self.netns())?);
        let mut found = Vec::new();
        for entry in fs::read_dir("/proc")?.flatten() {
            let Some(pid) = entry
                .file_name()
                .to_str()
                .and_then(|name| name.parse().ok())
            else {
                continue;
            };
            let netns = fs::metadata(entry.path().join("ns/net"));
            if netns.is_ok_and(|metadata| key(metadata) == ours) {
                found.push(pid);
            }
        }
        Ok(found)
    }

    /// Writes the host name and the hosts file, and brings the changes into a container's copy.
    pub(crate) fn write_hosts(&self, record: &PodRecord) -> io::Result<()> {
        fs::write(self.host_name(), host_name(record) + "\n")?;
        let (old, new) = (
            fs::read_to_string(self.hosts()).unwrap_or_default(),
            hosts(record),
        );
        etc::update_hosts(&self.dir.join("private"), &old, &new)?;
        etc::overwrite(&self.hosts(), new)
    }

    /// Its private directories below `data`; makes them when they are not there.
    pub(crate) fn private(&self, data: &Path) -> io::Result<PathBuf> {
        let link = self.dir.join("private");
        if let Ok(made) = fs::read_link(&link) {
            return Ok(made);
        }
        let dir = data.join(PRIVATE).join(&self.name);
        // The link comes first: what it names is removed with the pod.
        symlink(&dir, &link)?;
        private_dirs::make(&dir)?;
        Ok(dir)
    }

    /// Writes the identity file: service, instance and epoch.
    pub(crate) fn write_identity(&self, record: &PodRecord) -> io::Result<()> {
        let identity_dir = self.identity_dir();
        let file = identity(&identity_dir);
        fs::create_dir_all(&identity_dir)?;
        fs::write(&file, serde_json::to_vec(&record.id)?)?;
        // For whatever user it runs as.
        fs::set_permissions(&identity_dir, fs::Permissions::from_mode(0o755))?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o444))
    }

    pub(crate) fn has_targets(&self) -> bool {
        self.identity_dir().join(TARGETS).exists()
    }

    /// Writes the file that a forwarder follows; does nothing for another instance.
    pub(crate) fn write_targets(&self, run: &Run) -> io::Result<()> {
        let Some(targets) = run.targets() else {
            return Ok(());
        };
        let file = self.identity_dir().join(TARGETS);
        AtomicFile::new(file.clone(), Fsync::Nothing).write(targets.text().as_bytes())?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o444))
    }

    pub(crate) fn identity_dir(&self) -> PathBuf {
        self.dir.join("about")
    }

    /// Removes the folder with all that is in it; succeeds when it is gone.
    pub(crate) fn remove(&self) -> io::Result<()> {
        for netns in [self.netns(), self.node_netns()] {
            if is_netns(&netns) {
                umount2(&netns, MntFlags::MNT_DETACH)?;
            }
        }
        if let Err(error) = self.drain_output().and(self.archive_logs()) {
            tracing::debug!(pod = self.name, %error, "failed to archive an instance's logs");
        }
        if let Ok(private) = fs::read_link(self.dir.join("private")) {
            remove_all(&private)?;
        }
        remove_all(&self.lasting_log_dir())?;
        remove_all(&self.dir)
    }
}

/// Links the folder of logs, and archives those of pods that a reboot has ended.
fn sweep_logs(pods: &Path, data: &Path) -> io::Result<()> {
    let (link, logs) = (pods.join(LOGS), data.join("logs"));
    fs::create_dir_all(&logs)?;
    if !link.is_symlink() {
        symlink(&logs, &link)?;
    }
    for pod in Pod::list(&logs)?
        .into_iter()
        .map(|it| Pod::named(pods, it.name))
        .filter(|it| !it.dir.exists())
    {
        pod.archive_logs()?;
        remove_all(&pod.lasting_log_dir())?;
    }
    Ok(())
}

/// Removes private directories without a pod; a reboot may have cleared the run directory.
pub(crate) fn sweep(pods: &Path, data: &Path) -> io::Result<()> {
    if let Err(error) = sweep_logs(pods, data) {
        tracing::warn!(%error, "failed to prepare the folder for logs: they may not outlast a reboot");
    }
    let Ok(entries) = fs::read_dir(data.join(PRIVATE)) else {
        return Ok(());
    };
    for entry in entries.flatten() {
        if !pods.join(entry.file_name()).exists() {
            remove_all(&entry.path())?;
        }
    }
    Ok(())
}

/// The path of the identity file as an instance sees it.
pub(crate) fn identity(pods: &Path) -> PathBuf {
    pods.join("identity")
}

/// The name of an instance's host: the goal file's, or its service and number, as far as the kernel takes them.
pub(crate) fn host_name(record: &PodRecord) -> String {
    /// `HOST_NAME_MAX` of limits.h, and what one label of a domain name may have.
    const MAX_BYTES: usize = 63;
    if let Some(name) = &record.run.runtime.options().hostname {
        return name.clone();
    }
    let id = &record.id;
    let number = format!("-{}", id.instance);
    let service = id.service.rsplit('/').next().unwrap_or_default();
    let end = service.len().min(MAX_BYTES - number.len());
    format!("{}{number}", service.get(..end).unwrap_or_default())
}

/// A resolver returns the addresses of all lines with a name, so each name comes from one source: the goal file's aliases,
/// the container's own names, the linked services, the default host name, or else those of linked instances.
fn hosts(record: &PodRecord) -> String {
    let (run, options) = (&record.run, record.run.runtime.options());
    let aliases = options.host_aliases.iter();
    let aliases = aliases.map(|it| {
        (
            it.ip.unwrap_or(network::GATEWAY.into()),
            it.hostnames.clone(),
        )
    });
    let loopback = [Ipv4Addr::LOCALHOST.into()];
    let addresses = if options.host_network {
        &loopback[..]
    } else {
        &record.addresses
    };
    let at_own_addresses =
        |names: Vec<String>| Vec::from_iter(addresses.iter().map(|it| (*it, names.clone())));
    let own = run
        .own_names
        .iter()
        .filter(|it| record.container.is_some() && Some(*it) != options.hostname.as_ref());
    // `hostname -f` prints the first name of the line that has the host name.
    let below = format!("{}.", host_name(record));
    let full = own
        .clone()
        .filter(|it| options.hostname.is_none() && it.starts_with(&below))
        .max_by_key(|it| it.len());
    let names = full.cloned().into_iter().chain([host_name(record)]);
    let mut default = at_own_addresses(names.collect());
    // Scripts announce the output of `hostname -i`, which under Docker is one address.
    if run.any_port && record.container.is_some() && default.iter().any(|it| it.0.is_ipv4()) {
        default.retain(|it| it.0.is_ipv4());
    }
    let sources = [
        aliases.collect(),
        match full {
            Some(_) => default.clone(),
            None => at_own_addresses(options.hostname.iter().cloned().collect()),
        },
        at_own_addresses(own.cloned().collect()),
        Vec::from_iter(run.hosts.iter().map(|it| (it.address, it.names.clone()))),
        default,
        Vec::from_iter(
            run.instance_hosts
                .iter()
                .map(|it| (it.address, it.names.clone())),
        ),
    ];
    let (mut texts, mut taken) = (Vec::new(), BTreeSet::new());
    for lines in &sources {
        let line = |(address, names): &(IpAddr, Vec<String>)| {
            let free = Vec::from_iter(
                names
                    .iter()
                    .filter(|it| !taken.contains(it))
                    .map(String::as_str),
            );
            (!free.is_empty()).then(|| format!("{address} {}\n", free.join(" ")))
        };
        texts.push(lines.iter().filter_map(line).collect::<String>());
        taken.extend(lines.iter().flat_map(|it| &it.1));
    }
    // The first line with an address gives its name to a reverse look-up.
    texts[2..5].rotate_right(1);
    "127.0.0.1 localhost\n::1 localhost ip6-localhost\n".to_owned() + &texts.concat()
}
