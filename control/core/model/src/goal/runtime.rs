//! Runtime settings of an instance: probes, termination, files, user and limits.
//!
//! The names and meanings are Kubernetes' where it has them. Everything here is part of a service's template: a
//! change makes new instances. Paths are absolute, ports are the instance's own.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Bytes, Cpu, options::ContainerOptions};
use crate::{feature::Feature, goal::external::External, name::Name};

/// Bytes of `files` that one service may have, as much as a ConfigMap.
pub const MAX_FILES: usize = 1 << 20;
/// The permissions of an entry of `files` without `mode`.
pub const DEFAULT_MODE: u32 = 0o644;
/// A new volume with this entry of `files` at its top hides the image's directory instead of copying it.
pub const NO_COPY_FILE: &str = ".weft-nocopy";
/// The slot's volume that holds the `VOLUME`s of its image, with `keepImageVolumes`.
pub const IMAGE_VOLUMES: &str = "image-volumes";
/// The default termination grace, as in Kubernetes.
const STOP_MS: u64 = 30_000;

/// The runtime settings of a service's instances.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Runtime {
    /// Decides whether an instance takes traffic; without it, listening on every declared TCP port does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub readiness: Option<Probe>,
    /// Decides whether its process is restarted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub liveness: Option<Probe>,
    /// Seconds until an instance that is not ready yet counts as failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub startup_s: Option<u32>,
    /// Seconds from the stop signal to SIGKILL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_s: Option<u32>,
    /// Defaults to SIGTERM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<StopSignal>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    /// User by name or number, perhaps with `:group`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Directories that outlive the instance.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
    /// Files that Weft writes before the instance starts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<ConfigFile>,
    /// Secrets of the namespace that the instance is given.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretUse>,
    /// Ceilings beside the requests.
    #[serde(skip_serializing_if = "Limits::is_default")]
    pub limits: Limits,
    #[serde(skip_serializing_if = "Restart::is_always")]
    pub restart: Restart,
    /// Arguments after the command, or after the image's entrypoint if there is no command.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// True if the command is a program of the image, even on a host that has one of that name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub in_image: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only_root: bool,
    /// Secrets of the namespace with logins to registries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub image_pull_secrets: Vec<Name>,
    #[serde(skip_serializing_if = "Egress::is_host")]
    pub egress: Egress,
    /// True for `egress: all`. An old agent ignores it, and blocks nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reaches_metadata: bool,
    /// The node's architecture must be one of these, by their OCI names; empty means any.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub arch: BTreeSet<String>,
    /// Labels that the node must have, with these values.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub node_selector: BTreeMap<String, String>,
    /// Only Kubernetes clusters run a service that has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_template: Option<PodTemplate>,
    /// The target ports that an instance without a readiness probe need not listen on.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unprobed_ports: BTreeSet<u16>,
    /// True if an instance may use more memory than it requests, without any limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uncapped_memory: bool,
    /// Never the default value. Few services have any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<Box<ContainerOptions>>,
    /// Makes its instances forwarders to this target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<Box<External>>,
}

/// A part of a Kubernetes pod template, which the agent merges into its own. JSON text with sorted keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PodTemplate(pub String);

impl PodTemplate {
    /// Its `metadata.labels`.
    #[must_use]
    pub fn labels(&self) -> BTreeMap<String, String> {
        let template: serde_json::Value = serde_json::from_str(&self.0).unwrap_or_default();
        serde_json::from_value(template["metadata"]["labels"].clone()).unwrap_or_default()
    }

    /// The part that chooses a pod's node; `None` if it has none.
    #[must_use]
    pub fn scheduling(&self) -> Option<Self> {
        const FIELDS: [&str; 5] = [
            "affinity",
            "nodeName",
            "nodeSelector",
            "schedulerName",
            "tolerations",
        ];
        let template: serde_json::Value = serde_json::from_str(&self.0).ok()?;
        let mut spec = template.get("spec")?.as_object()?.clone();
        spec.retain(|field, _| FIELDS.contains(&field.as_str()));
        (!spec.is_empty()).then(|| Self(serde_json::json!({ "spec": spec }).to_string()))
    }
}

/// An instance's access to networks outside the mesh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Egress {
    /// It reaches what its host reaches, except a cloud's metadata service.
    #[default]
    Host,
    /// It reaches only its links.
    None,
}

/// An instance's access to networks outside the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, JsonSchema)]
#[schemars(rename = "Egress", rename_all = "camelCase")]
pub(super) enum EgressWord {
    /// It reaches what its host reaches, except a cloud's metadata service.
    Host,
    /// It reaches only its links.
    None,
    /// It reaches the metadata service too, and so the host's role in the cloud.
    All,
}

impl Egress {
    #[must_use]
    pub fn is_host(&self) -> bool {
        *self == Self::Host
    }
}

/// The exits after which a process is started again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Restart {
    /// After every exit: a server.
    #[default]
    Always,
    /// Until it exits with 0.
    OnFailure,
    /// It runs once.
    Never,
}

impl Restart {
    #[must_use]
    pub fn is_always(&self) -> bool {
        *self == Self::Always
    }
}

impl Runtime {
    /// True if an instance has TCP ports, and neither they nor a probe decide whether it is ready.
    #[must_use]
    pub fn lacks_probes(&self, ports: &[super::Port]) -> bool {
        let mut tcp = ports
            .iter()
            .filter(|it| it.protocol == super::Protocol::Tcp);
        self.readiness.is_none()
            && !self.unprobed_ports.is_empty()
            && tcp.all(|it| self.unprobed_ports.contains(&it.target_port))
    }

    /// Whether the goal file sets none of these.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    #[must_use]
    pub fn options(&self) -> &ContainerOptions {
        self.options.as_deref().unwrap_or(ContainerOptions::NONE)
    }

    /// The exits that end an instance for good.
    #[must_use]
    pub fn restart_policy(&self) -> Restart {
        match self.restart {
            Restart::Always if self.options().may_complete => Restart::OnFailure,
            restart => restart,
        }
    }

    /// The features that its fields may need, each with whether they do. The pattern has no `..`, so that a new field
    /// does not compile until its feature is decided.
    pub(super) fn features(&self) -> impl Iterator<Item = (bool, Feature)> {
        let Self {
            // Every level from `FLOOR` on has these.
            startup_s: _,
            grace_s: _,
            stop_signal: _,
            working_dir: _,
            user: _,
            files: _,
            args: _,
            in_image: _,
            read_only_root: _,
            image_pull_secrets: _,
            egress: _,
            arch: _,
            node_selector: _,
            readiness: _,
            liveness: _,
            unprobed_ports: _,
            uncapped_memory: _,
            limits: _,
            volumes: _,
            secrets: _,
            restart: _,
            pod_template: _,
            options: _,
            external: _,
            reaches_metadata,
        } = self;
        [(*reaches_metadata, Feature::Grants)].into_iter()
    }

    /// The secrets that an instance needs, for itself or for its image. One may come twice.
    pub fn secret_names(&self) -> impl Iterator<Item = &Name> {
        let own = self.secrets.iter().map(|it| &it.name);
        own.chain(&self.image_pull_secrets)
    }

    /// The volumes whose data is in one cluster only.
    pub fn local_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| volume.is_local())
    }

    /// The digests or paths of the folders that fill its volumes.
    pub fn uploads(&self) -> impl Iterator<Item = &String> {
        self.volumes.iter().filter_map(|it| it.upload.as_ref())
    }

    /// The first field that is set and that Kubernetes' driver lacks.
    #[must_use]
    pub fn host_field(&self) -> Option<&'static str> {
        self.volumes.iter().find_map(|it| {
            let upload = it.upload.as_ref().map(|_| "volumes[].upload");
            upload.or(it.sub_path.as_ref().map(|_| "volumes[].subPath"))
        })
    }

    /// The first field that gives an instance power over its host, with its value.
    #[must_use]
    pub fn privilege(&self) -> Option<String> {
        let mut paths = self.volumes.iter().filter_map(|it| it.host_path.as_deref());
        let devices = paths.find(|it| holds_devices(it));
        let devices = devices.map(|it| format!("volumes[].hostPath ({it})"));
        self.options().privilege().or(devices)
    }

    /// Whether two copies of a slot would write to the same local directory.
    #[must_use]
    pub fn has_exclusive_volume(&self) -> bool {
        self.local_volumes().any(|volume| !volume.read_only)
    }

    /// From the stop signal to SIGKILL, milliseconds, where nothing waits for the instance's end.
    #[must_use]
    pub fn stop_grace_ms(&self) -> u64 {
        self.grace_s.map_or(STOP_MS, |s| u64::from(s) * 1_000)
    }

    /// From the stop signal to SIGKILL, milliseconds, where the lease has ended and another copy waits for the instance's end.
    #[must_use]
    pub fn fence_grace_ms(&self) -> u64 {
        self.grace_s.map_or(STOP_GRACE_MS, |s| u64::from(s) * 1_000)
    }
}

/// A repeated check of an instance.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Probe {
    pub check: ProbeCheck,
    /// Seconds from the start of the process to the first check.
    pub initial_delay_s: u32,
    /// Seconds from one check to the next.
    pub period_s: u32,
    /// Seconds after which a check has failed.
    pub timeout_s: u32,
    /// Failures in a row that count.
    pub failure_threshold: u32,
    /// Successes in a row that count after a failure.
    pub success_threshold: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeCheck {
    /// A GET is answered with a status from 200 to 399.
    Http {
        /// Path and query.
        path: String,
        /// The instance's port.
        port: u16,
        /// Names and values, valid in an HTTP request. A name may come twice.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        headers: Vec<(String, String)>,
    },
    /// A TCP connection that is accepted.
    Tcp {
        /// The instance's port.
        port: u16,
    },
    /// A command inside the instance exits with 0.
    Exec {
        /// Program and arguments.
        command: Vec<String>,
    },
    /// `grpc.health.v1.Health/Check` answers `SERVING`, without TLS.
    Grpc {
        /// The instance's port.
        port: u16,
        /// Empty means the server as a whole.
        service: String,
    },
}

/// The signal that asks a process to end.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub enum StopSignal {
    /// Hang up.
    #[serde(rename = "SIGHUP")]
    Hup,
    /// As by Ctrl-C; PostgreSQL's fast shutdown.
    #[serde(rename = "SIGINT")]
    Int,
    /// nginx's and PHP-FPM's graceful end.
    #[serde(rename = "SIGQUIT")]
    Quit,
    /// Kills the process immediately.
    #[serde(rename = "SIGKILL")]
    Kill,
    /// A signal whose meaning the program defines.
    #[serde(rename = "SIGUSR1")]
    Usr1,
    /// A signal whose meaning the program defines.
    #[serde(rename = "SIGUSR2")]
    Usr2,
    /// Graceful shutdown of most programs.
    #[serde(rename = "SIGTERM")]
    Term,
    /// Apache's graceful end.
    #[serde(rename = "SIGWINCH")]
    Winch,
}

impl StopSignal {
    /// Every signal by its name.
    pub const ALL: [(&str, Self); 8] = [
        ("SIGTERM", Self::Term),
        ("SIGINT", Self::Int),
        ("SIGQUIT", Self::Quit),
        ("SIGHUP", Self::Hup),
        ("SIGUSR1", Self::Usr1),
        ("SIGUSR2", Self::Usr2),
        ("SIGWINCH", Self::Winch),
        ("SIGKILL", Self::Kill),
    ];

    #[must_use]
    pub fn name(self) -> &'static str {
        let found = Self::ALL.iter().find(|(_, signal)| *signal == self);
        found.map_or("SIGTERM", |(name, _)| name)
    }
}

/// A directory that is mounted into the instance.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Volume {
    /// Its name, unique in the service.
    pub name: Name,
    pub mount_path: String,
    /// The host's directory; without it the slot has one of its own on its machine.
    pub host_path: Option<String>,
    #[serde(default)]
    pub read_only: bool,
    /// True if every host sees the same `host_path`. A writable one lacks it only in a goal from before 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<bool>,
    /// Each instance gets an empty directory, which ends with the instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub empty_dir: bool,
    /// The space that its claim requests on Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<Bytes>,
    /// The storage class of that claim; without it, the cluster's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<String>,
    /// The application's mounts with one claim run on one node. Without `host_path` they are one directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim_name: Option<Name>,
    /// The relative path of the part that is mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sub_path: Option<String>,
    /// True if a missing `host_path` is created as a directory, unless the slot had data there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub create: bool,
    /// The digest of the folder that fills it. In a client it may still be that folder's path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload: Option<String>,
    /// Set for an `emptyDir` in memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Tmpfs>,
}

/// The settings of a file system in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Tmpfs {
    pub size: Option<Bytes>,
    /// The permissions of its root.
    pub mode: Option<u32>,
    pub uid: u32,
    pub gid: u32,
}

impl Volume {
    /// A writable directory of the slot's own.
    #[must_use]
    pub fn new(name: Name, mount_path: String) -> Self {
        Self {
            name,
            mount_path,
            host_path: None,
            read_only: false,
            shared: None,
            empty_dir: false,
            size: None,
            storage_class: None,
            claim_name: None,
            sub_path: None,
            create: false,
            upload: None,
            memory: None,
        }
    }

    /// True for a writable `host_path` without `shared`.
    #[must_use]
    pub fn is_sharing_unstated(&self) -> bool {
        self.host_path.is_some() && self.shared.is_none() && !self.read_only
    }

    /// True if it creates a `host_path` on which its slot has no data.
    #[must_use]
    pub fn creates_untied(&self) -> bool {
        self.create && !self.is_local()
    }

    /// Whether its data is in one cluster only.
    #[must_use]
    pub fn is_local(&self) -> bool {
        !self.empty_dir && (self.host_path.is_none() || self.shared == Some(false))
    }
}

/// True for `/dev` and the paths below it, except shared memory and the log's socket.
#[must_use]
pub fn holds_devices(host_path: &str) -> bool {
    let mut parts = host_path.split('/').skip(1);
    parts.next() == Some("dev") && !matches!(parts.next(), Some("shm" | "log"))
}

/// A file that Weft writes before the instance starts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConfigFile {
    pub path: String,
    pub content: String,
    pub mode: u32,
}

/// A secret of the namespace that the instance is given, as a variable, a file or both.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SecretUse {
    pub name: Name,
    pub env: Option<String>,
    pub path: Option<String>,
    /// The permissions of its file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
    /// Tells apart the values that imports have given the secret. The leads set it, and no goal file has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u32>,
}

/// Ceilings of one instance; 0 means that none is given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    pub cpu: Cpu,
    /// Memory; without it the requested memory is the ceiling.
    pub memory: Bytes,
    /// The rate at which it may send through its mesh interface.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress_bandwidth: Option<super::Bandwidth>,
}

impl Limits {
    /// The range of `egress_bandwidth`, bits per second. Kubernetes takes no less, and no network carries more.
    pub const EGRESS_BPS: std::ops::RangeInclusive<u64> = 1_000..=super::Bandwidth::MAX_BPS;

    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The source of an instance's program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgramSource {
    Host,
    Image,
    /// A version from before 0.6.0 with both `command` and `image`: the host's program if it has one and may run it, else the image's.
    HostOrImage,
}

impl ProgramSource {
    #[must_use]
    pub fn of(image: Option<&str>, command: &[String], runtime: &Runtime) -> Self {
        match image {
            None => Self::Host,
            Some(_) if command.is_empty() || runtime.in_image => Self::Image,
            Some(_) => Self::HostOrImage,
        }
    }
}

/// Default time for a one-writer instance to stop after its lease has expired.
pub const STOP_GRACE_MS: u64 = 5_000;
