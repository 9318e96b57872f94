//! An instance's sandbox: its cgroups, namespaces and view of the file system. The launcher enters it (`launch.rs`).

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
};
use serde::{Deserialize, Serialize};

use super::pod::Pod;
use crate::{
    error::with_path,
    linux::{capabilities::restrict_host_program, cgroup::Group, netns::is_netns},
    network::mount_resolv_conf,
    storage::{
        account::Account,
        mounts::{self, Bind, MountedFile, Volumes},
        private_dirs::{self, MountSource},
    },
};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Sandbox {
    /// The folder of all pods.
    pub(crate) pods: PathBuf,
    pub(crate) pod: String,
    pub(crate) host: String,
    /// The driver's data directory, and its private directories there.
    pub(crate) data: PathBuf,
    pub(crate) private: PathBuf,
    pub(crate) groups: Vec<Group>,
    pub(crate) volumes: Vec<Bind>,
    /// Files of the goal file, and secrets.
    pub(crate) files: Vec<MountedFile>,
    /// The user to run as; root if `None`.
    pub(crate) account: Option<Account>,
}

impl Sandbox {
    /// Moves the calling process, which must be single-threaded, into the sandbox. `words` are its command and
    /// environment.
    pub(crate) fn enter<'a>(&self, words: impl Iterator<Item = &'a str>) -> io::Result<()> {
        reset_oom_score()?;
        unshare_mounts(&self.pods)?;
        unshare(CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWIPC)?;
        nix::unistd::sethostname(&self.host)?;
        // The network namespace is private, so any user may bind any port.
        let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
        self.mount(words)?;
        // Join last, so that the setup is charged to the agent.
        for group in &self.groups {
            group.join()?;
        }
        for group in &self.groups {
            group.show()?;
        }
        restrict_host_program()
    }

    /// Mounts its hosts file, host name and private directories, and its identity over the folder of all pods.
    fn mount<'a>(&self, words: impl Iterator<Item = &'a str>) -> io::Result<()> {
        let pod = Pod::named(&self.pods, self.pod.clone());
        let identity_dir = MountSource::new(&pod.identity_dir())?;
        let files = [
            (MountSource::new(&pod.hosts())?, Path::new("/etc/hosts")),
            (
                MountSource::new(&pod.host_name())?,
                Path::new("/etc/hostname"),
            ),
        ];
        mount_resolv_conf(&pod.resolv_conf())?;
        let volumes = Volumes::open(&self.volumes)?;
        private_dirs::mount_all(&self.private, words)?;
        volumes.mount()?;
        if let Some(account) = &self.account {
            account.chown(Path::new(private_dirs::RUN))?;
        }
        for (file, path) in files {
            if path.exists() {
                file.bind(path)?;
            }
        }
        mounts::write(&self.files, self.account.as_ref(), &volumes.paths())?;
        // Hide other instances' data. Its own directories are already mounted.
        if self.data.exists() {
            identity_dir.bind(&self.data)?;
            mounts::read_only(&self.data)?;
        }
        identity_dir.create_and_bind(&self.pods)?;
        mounts::read_only(&self.pods)
    }
}

/// Drops the OOM protection that the calling process inherited from the agent.
pub(crate) fn reset_oom_score() -> io::Result<()> {
    match fs::write("/proc/self/oom_score_adj", "0") {
        // Lowering a positive score, as in a small container, may be denied.
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
        _ => Ok(()),
    }
}

/// Unshares the mount namespace and unmounts the pods' network namespaces, which this process would otherwise keep
/// alive.
pub(crate) fn unshare_mounts(pods: &Path) -> io::Result<()> {
    unshare_privately()?;
    for pod in Pod::list(pods)? {
        if is_netns(&pod.netns()) {
            umount2(&pod.netns(), MntFlags::MNT_DETACH)?;
        }
    }
    Ok(())
}

/// Gives the calling thread a mount namespace whose changes stay its own.
pub(crate) fn unshare_privately() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    Ok(mount(none, "/", none, private, none)?)
}

/// Mounts a new /proc for the first process of a PID namespace, which must have its own mount namespace.
pub(crate) fn mount_proc() -> io::Result<()> {
    let (path, flags) = (
        Path::new("/proc"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC,
    );
    let mounted = mount(Some("proc"), path, Some("proc"), flags, None::<&str>);
    mounted.map_err(|error| with_path("mount", path)(error.into()))
}
