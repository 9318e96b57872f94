//! The launcher's work for a container: it mounts the image, writes the bundle and executes the runtime.
//!
//! ```text
//!  fence --> weft launch --exec--> runc run --detach --> the container's first process
//!    '------------ becomes its parent when the runtime exits ------------^
//! ```
//!
//! Every container runs under a fence (`fence.rs`), which signals it, sees its exit and takes it along when it is
//! killed. The launcher's mount namespace ends with the runtime, so nothing has to be unmounted. The runtime resolves
//! mount points inside the container's root; the launcher opens no path of the image.

mod apparmor;
mod cdi;
pub(crate) mod copy;
pub(crate) mod devices;
pub(crate) mod dns;
pub(crate) mod exec;
pub(crate) mod host;
pub(crate) mod image_volumes;
pub(crate) mod lab;
pub(crate) mod rootfs;
mod seccomp;
mod spec;
pub(crate) mod uploads;
pub(crate) mod writes;

use std::{
    collections::BTreeMap,
    fs, io,
    os::{fd::AsRawFd, unix::process::CommandExt},
    path::{Path, PathBuf},
};

use control_model::goal::options::ContainerOptions;
use serde::{Deserialize, Serialize};
use weft_image::Image;

use self::cdi::ContainerEdits;
use super::{
    error::{SpawnError, failed_to, with_path},
    oci::{Bundle, CONSOLE},
};
use crate::{
    instance::{
        etc,
        pod::{Pod, identity},
        sandbox::{Sandbox, reset_oom_score, unshare_mounts},
    },
    linux::{capabilities::bounding_set, read_only::protect_tree, removal::remove_all},
    storage::{
        mounts::{self, Bind, MountedFile},
        private_dirs::{tmpfs, tmpfs_with},
    },
};

/// The directory of the identity file inside a container.
pub(crate) const IDENTITY_DIR: &str = "/run/weft";
/// The program `init/main.rs`; empty on an architecture that it does not know.
pub(crate) const INIT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/init"));
/// Every container has a writable /dev, also one with a read-only root.
const INIT_PATH: &str = "/dev/init";

/// The part of a launcher's order that only a container has.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) bundle: Bundle,
    pub(crate) image: Image,
    /// The directory of its writable layer, which [`rootfs::prepare_layer`] has prepared.
    pub(crate) layer: PathBuf,
    pub(crate) image_volumes: Vec<Bind>,
    pub(crate) is_read_only: bool,
    /// The edits for its GPUs.
    pub(crate) devices: ContainerEdits,
    #[serde(default)]
    pub(crate) options: ContainerOptions,
    /// An AppArmor profile that the kernel has.
    #[serde(default)]
    pub(crate) apparmor_profile: Option<String>,
}

/// The container's first process.
#[derive(Debug)]
pub(crate) struct Program<'a> {
    pub(crate) command: &'a [String],
    pub(crate) env: &'a BTreeMap<String, String>,
    pub(crate) working_dir: Option<&'a str>,
    /// True if the runtime only prepares it.
    pub(crate) is_check: bool,
}

impl Container {
    /// Executes the runtime; returns only on failure.
    pub(crate) fn start(&self, program: &Program<'_>, sandbox: &Sandbox) -> SpawnError {
        let mut runtime = match (self.options.tty.then_some(CONSOLE), program.is_check) {
            (console, true) => self.bundle.create(console),
            (console, false) => self.bundle.run(console),
        };
        let prepared = self.prepare(program, sandbox).and_then(|()| {
            if self.options.stdin {
                runtime.stdin(endless_input()?);
            }
            Ok(())
        });
        match prepared {
            Ok(()) => failed_to("run the container runtime")(runtime.exec()),
            Err(error) => failed_to("prepare its container")(error),
        }
    }

    fn prepare(&self, program: &Program<'_>, sandbox: &Sandbox) -> io::Result<()> {
        reset_oom_score()?;
        unshare_mounts(&sandbox.pods)?;
        // The network namespace is private, so any user may bind any port and ping.
        let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
        let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", "0 2147483647");
        // The runtime takes a namespace that it has not made for the host's, and would refuse these.
        for (name, value) in self
            .options
            .sysctls
            .iter()
            .filter(|it| it.0.starts_with("net."))
        {
            let path = Path::new("/proc/sys").join(name.replace('.', "/"));
            fs::write(&path, value).map_err(with_path("set", &path))?;
        }
        let dir = &self.bundle.dir;
        remove_all(dir)?;
        let root = dir.join("rootfs");
        fs::create_dir_all(&root).map_err(with_path("make", &root))?;
        rootfs::mount_writable(&self.image, &self.layer, &root)?;
        let files = self.files(sandbox)?;
        let config = spec::config(
            self,
            program,
            sandbox,
            [
                &self.with_parts("image", &self.image_volumes)?,
                &self.with_parts("part", &sandbox.volumes)?,
                &files,
            ],
            bounding_set()?,
        );
        fs::write(self.bundle.config(), serde_json::to_vec(&config)?)?;
        // Join last, so that the setup is charged to the agent.
        for group in &sandbox.groups {
            group.join()?;
        }
        protect_cgroups()
    }

    /// Mounts here first, under the name `kind`, what the runtime would get wrong: host paths and parts of volumes, which
    /// an instance could redirect; read-only volumes, whose inner mounts would stay writable; a tmpfs, whose mode runc 1.1.5 overwrites.
    fn with_parts(&self, kind: &str, binds: &[Bind]) -> io::Result<Vec<Bind>> {
        let mut binds = binds.to_vec();
        for (number, bind) in binds.iter_mut().enumerate() {
            let staged = self.bundle.dir.join(format!("files/{kind}.{number}"));
            if let Some(options) = &bind.tmpfs {
                fs::create_dir(&staged)?;
                tmpfs_with(&staged, options)?;
                bind.from = staged;
                continue;
            }
            let is_plain = !bind.is_resolved && bind.scratch.is_none() && bind.sub_path.is_none();
            if is_plain && !(bind.read_only && bind.from.is_dir()) {
                continue;
            }
            bind.open()?.create_and_bind(&staged)?;
            bind.from = staged;
            if bind.read_only {
                protect_tree(&bind.from)?;
            }
        }
        Ok(binds)
    }

    /// The instance's files. Those of the goal file are written to memory first.
    fn files(&self, sandbox: &Sandbox) -> io::Result<Vec<Bind>> {
        let pod = Pod::named(&sandbox.pods, sandbox.pod.clone());
        let resolv_conf = match self.options.host_network {
            true => "/etc/resolv.conf".into(),
            false => pod.container_resolv_conf(),
        };
        let generated = [
            (pod.hosts(), "/etc/hosts".into()),
            (pod.host_name(), "/etc/hostname".into()),
            (resolv_conf, "/etc/resolv.conf".into()),
            (
                identity(&pod.identity_dir()),
                identity(Path::new(IDENTITY_DIR)),
            ),
        ];
        let time_zone = ["/etc/localtime", "/etc/timezone"].map(|it| (it.into(), it.into()));
        let time_zone = time_zone
            .into_iter()
            .filter(|_| self.options.host_time_zone);
        let generated = generated
            .into_iter()
            .chain(time_zone)
            .filter(|(from, _)| from.is_file());
        // Read-only, because they are in the host's run directory, which a container must not fill.
        let read_only = true;
        let mut binds: Vec<_> = generated
            .map(|(from, to)| Bind {
                from,
                to,
                read_only,
                ..Bind::default()
            })
            .collect();
        let staging = self.bundle.dir.join("files");
        fs::create_dir(&staging)?;
        tmpfs(&staging, 0o700)?;
        for (number, file) in sandbox.files.iter().enumerate() {
            let from = staging.join(number.to_string());
            file.write(&from, sandbox.account.as_ref())?;
            binds.push(Bind {
                from,
                to: PathBuf::from(&file.path),
                read_only: self.is_read_only || self.options.read_only_files,
                ..Bind::default()
            });
        }
        let own = [pod.hosts(), pod.host_name(), pod.container_resolv_conf()];
        for bind in binds
            .iter_mut()
            .filter(|it| !self.is_read_only && own.contains(&it.from))
        {
            bind.from = etc::copy(&bind.from, &sandbox.private)?;
            bind.read_only = false;
        }
        if self.options.init {
            let (from, to) = (staging.join("init"), INIT_PATH.into());
            let file = MountedFile {
                path: INIT_PATH.to_owned(),
                content: INIT.to_vec(),
                mode: 0o755,
            };
            file.write(&from, None)?;
            binds.push(Bind {
                from,
                to,
                read_only,
                ..Bind::default()
            });
        }
        Ok(binds)
    }
}

/// A pipe that never ends, because its reader is a writer too.
fn endless_input() -> io::Result<fs::File> {
    let (reader, _writer) = io::pipe()?;
    let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
    fs::File::options().read(true).write(true).open(path)
}

/// Refuses a capability that the goal names and this host cannot give. `privileged` and `ALL` take what there is.
pub(crate) fn check_capabilities(options: &ContainerOptions) -> Result<(), String> {
    let available = bounding_set().map_err(|error| format!("failed to read /proc: {error}"))?;
    let lacking = options.capabilities().filter(|(number, name)| {
        available >> number & 1 == 0 && options.added_capabilities.contains(*name)
    });
    match &*Vec::from_iter(lacking.map(|it| it.1)).join(", ") {
        "" => Ok(()),
        names => Err(format!(
            "securityContext.capabilities.add: this node's agent or worker lacks {names}: leave that out, or allow it \
             in the CapabilityBoundingSet of its unit or in the container that it runs in"
        )),
    }
}

/// Makes all cgroup hierarchies read-only for the calling process. runc would otherwise move the container into groups
/// of its own, and leave them behind.
fn protect_cgroups() -> io::Result<()> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    for line in mounts.lines() {
        if let [_, path, "cgroup" | "cgroup2", ..] = line.split(' ').collect::<Vec<_>>()[..]
            && Path::new(path).starts_with(spec::CGROUPS)
            && Path::new(path).join("cgroup.procs").exists()
        {
            mounts::read_only(Path::new(path))?;
        }
    }
    Ok(())
}
