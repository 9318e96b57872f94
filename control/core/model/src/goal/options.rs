//! A container's names, privileges, limits, devices and hooks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Linux's capabilities, by their numbers.
pub const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE \
    NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE SYS_PACCT \
    SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE \
    MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE";
/// Docker's without `MKNOD`, which would open the host's disks, since no device cgroup applies. `NET_RAW` forges nothing,
/// because the node's ends of both links check the source.
const DEFAULT_CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL NET_BIND_SERVICE NET_RAW SETFCAP SETGID \
    SETPCAP SETUID SYS_CHROOT";
/// Stands for every capability.
pub const ALL: &str = "ALL";
/// In place of an address: the instance's host.
pub const HOST_GATEWAY: &str = "host-gateway";
/// The [fields](ContainerOptions::fields) that `weft plan` hides: a hook's variables may be confidential.
pub(super) const CONFIDENTIAL: [&str; 2] = ["postStart", "preStop"];
/// The resources of getrlimit(2).
pub(super) const ULIMITS: &str = "as core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack";
/// These put a process before the host's own.
const PRIVILEGED_ULIMITS: [&str; 2] = ["nice", "rtprio"];
/// The beginnings of the sysctls that belong to a namespace.
pub(super) const SYSCTLS: [&str; 5] = [
    "net.",
    "kernel.shm",
    "kernel.msg",
    "kernel.sem",
    "fs.mqueue.",
];
/// Kubernetes' safe sysctls, and the backlog that Redis asks for.
const SAFE_SYSCTLS: &str = "kernel.shm_rmid_forced net.core.somaxconn net.ipv4.ip_local_port_range \
    net.ipv4.ip_local_reserved_ports net.ipv4.ip_unprivileged_port_start net.ipv4.ping_group_range net.ipv4.tcp_fin_timeout \
    net.ipv4.tcp_keepalive_intvl net.ipv4.tcp_keepalive_probes net.ipv4.tcp_keepalive_time net.ipv4.tcp_syncookies";

pub(super) fn is_in(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|it| it == word)
}

/// The settings that only containers have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerOptions {
    pub hostname: Option<String>,
    pub host_aliases: Vec<HostAlias>,
    /// True if it runs in its node's network namespace.
    pub host_network: bool,
    pub privileged: bool,
    pub no_new_privileges: bool,
    /// Of [`CAPABILITIES`], or [`ALL`].
    pub added_capabilities: BTreeSet<String>,
    pub dropped_capabilities: BTreeSet<String>,
    pub sysctls: BTreeMap<String, String>,
    /// Names in the image, or numbers.
    pub groups: Vec<String>,
    /// The soft and the hard limit; -1 is unlimited.
    pub ulimits: BTreeMap<String, (i64, i64)>,
    /// The host's path, by the container's.
    pub devices: BTreeMap<String, String>,
    /// True if it sees the host's `/etc/localtime` and `/etc/timezone`.
    pub host_time_zone: bool,
    /// True if the image's `HEALTHCHECK` stands in for a missing readiness probe.
    pub image_healthcheck: bool,
    /// True if an exit with 0 completes it, although it is a server until then.
    pub may_complete: bool,
    /// The restarts after which a failure of its process ends an instance for good.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_restarts: Option<u32>,
    /// True if its standard streams are a terminal.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// True if its standard input never ends.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin: bool,
    /// True if PID 1 is a program that forwards signals and reaps orphans.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub init: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub post_start: Vec<Hook>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pre_stop: Vec<Hook>,
    /// The variables of the image that it does not get.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unset_env: BTreeSet<String>,
    /// True if it cannot write to its `files` and `secrets`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only_files: bool,
}

/// A command that runs inside a container, by default as its first process does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Hook {
    pub command: Vec<String>,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    /// Further variables.
    pub env: BTreeMap<String, String>,
}

/// A line of `/etc/hosts`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HostAlias {
    /// `None` is [`HOST_GATEWAY`].
    pub ip: Option<IpAddr>,
    pub hostnames: Vec<String>,
}

impl ContainerOptions {
    pub(super) const NONE: &'static Self = &Self {
        hostname: None,
        host_aliases: Vec::new(),
        host_network: false,
        privileged: false,
        no_new_privileges: false,
        added_capabilities: BTreeSet::new(),
        dropped_capabilities: BTreeSet::new(),
        sysctls: BTreeMap::new(),
        groups: Vec::new(),
        ulimits: BTreeMap::new(),
        devices: BTreeMap::new(),
        host_time_zone: false,
        image_healthcheck: false,
        may_complete: false,
        max_restarts: None,
        tty: false,
        stdin: false,
        init: false,
        post_start: Vec::new(),
        pre_stop: Vec::new(),
        unset_env: BTreeSet::new(),
        read_only_files: false,
    };

    /// The form in which [`Runtime`](super::Runtime) holds them.
    #[must_use]
    pub fn boxed(self) -> Option<Box<Self>> {
        (self != *Self::NONE).then(|| Box::new(self))
    }

    /// The fields that are set, as a goal file has them. They are part of a service's [description](super::fields).
    #[must_use]
    pub fn fields(&self) -> Vec<(&'static str, Value)> {
        let Self {
            hostname,
            host_aliases,
            host_network,
            privileged,
            no_new_privileges,
            added_capabilities,
            dropped_capabilities,
            sysctls,
            groups,
            ulimits,
            devices,
            host_time_zone,
            image_healthcheck,
            may_complete,
            max_restarts,
            tty,
            stdin,
            init,
            post_start,
            pre_stop,
            unset_env,
            read_only_files,
        } = self;
        let aliases = host_aliases.iter().map(|HostAlias { ip, hostnames }| {
            json!({ "ip": ip.map_or(json!(HOST_GATEWAY), |it| json!(it)), "hostnames": hostnames })
        });
        let sysctls: Value = sysctls
            .iter()
            .map(|(name, value)| json!({ "name": name, "value": value }))
            .collect();
        let ulimits = ulimits.iter();
        let ulimits =
            ulimits.map(|(name, (soft, hard))| json!({ "name": name, "soft": soft, "hard": hard }));
        let devices = devices.iter();
        let devices = devices.map(|(path, host)| json!({ "hostPath": host, "path": path }));
        let capabilities = object([
            ("add", json!(added_capabilities)),
            ("drop", json!(dropped_capabilities)),
        ]);
        let mut context = object([
            ("privileged", json!(privileged)),
            ("capabilities", capabilities),
            ("sysctls", sysctls),
            ("supplementalGroups", json!(groups)),
        ]);
        if *no_new_privileges {
            context["allowPrivilegeEscalation"] = json!(false);
        }
        let hook = |it: &Hook| {
            object([
                ("command", json!(it.command)),
                ("user", json!(it.user)),
                ("workingDir", json!(it.working_dir)),
                ("env", json!(it.env)),
            ])
        };
        let fields = [
            ("hostname", json!(hostname)),
            ("hostAliases", aliases.collect()),
            ("hostNetwork", json!(host_network)),
            ("securityContext", context),
            ("ulimits", ulimits.collect()),
            ("devices", devices.collect()),
            ("hostTimeZone", json!(host_time_zone)),
            ("imageHealthcheck", json!(image_healthcheck)),
            ("mayComplete", json!(may_complete)),
            ("maxRestarts", json!(max_restarts)),
            ("tty", json!(tty)),
            ("stdin", json!(stdin)),
            ("init", json!(init)),
            ("postStart", post_start.iter().map(hook).collect()),
            ("preStop", pre_stop.iter().map(hook).collect()),
            ("unsetEnv", json!(unset_env)),
            ("readOnlyFiles", json!(read_only_files)),
        ];
        fields.into_iter().filter(|it| is_set(&it.1)).collect()
    }

    /// True if a node must know these options. Without the others, an instance runs as it did before they existed.
    #[must_use]
    pub fn are_essential(&self) -> bool {
        let Self {
            hostname,
            host_aliases,
            host_network,
            privileged,
            no_new_privileges,
            added_capabilities,
            dropped_capabilities,
            sysctls,
            groups,
            ulimits,
            devices,
            host_time_zone: _,
            image_healthcheck: _,
            may_complete: _,
            max_restarts: _,
            tty: _,
            stdin: _,
            init: _,
            post_start: _,
            pre_stop: _,
            unset_env: _,
            read_only_files: _,
        } = self;
        let lengths = [
            host_aliases.len(),
            added_capabilities.len(),
            dropped_capabilities.len(),
            sysctls.len(),
            groups.len(),
            ulimits.len(),
            devices.len(),
        ];
        hostname.is_some()
            || *host_network
            || *privileged
            || *no_new_privileges
            || lengths != [0; 7]
    }

    /// True if it holds something of its host, which two instances cannot share.
    #[must_use]
    pub fn are_exclusive(&self) -> bool {
        self.host_network || !self.devices.is_empty()
    }

    /// The first field that gives the container power over its host, with its value.
    #[must_use]
    pub fn privilege(&self) -> Option<String> {
        let mut added = self.added_capabilities.iter();
        let mut sysctls = self.sysctls.keys();
        let mut ulimits = self.ulimits.keys();
        let found = [
            ("devices", self.devices.values().next()),
            (
                "securityContext.capabilities.add",
                added.find(|it| !is_in(DEFAULT_CAPABILITIES, it)),
            ),
            (
                "securityContext.sysctls",
                sysctls.find(|it| !is_in(SAFE_SYSCTLS, it)),
            ),
            (
                "ulimits",
                ulimits.find(|it| PRIVILEGED_ULIMITS.contains(&it.as_str())),
            ),
        ];
        let mut found = found.into_iter();
        let named = found.find_map(|(field, value)| Some(format!("{field} ({})", value?)));
        self.privileged
            .then(|| "securityContext.privileged".to_owned())
            .or(self.host_network.then(|| "hostNetwork".to_owned()))
            .or(named)
    }

    /// The container's capabilities with their numbers. As in Docker, adding one beats dropping it.
    pub fn capabilities(&self) -> impl Iterator<Item = (usize, &'static str)> {
        let (added, dropped) = (&self.added_capabilities, &self.dropped_capabilities);
        let all = CAPABILITIES.split_whitespace().enumerate();
        all.filter(move |(_, name)| {
            let is_base =
                added.contains(ALL) || !dropped.contains(ALL) && is_in(DEFAULT_CAPABILITIES, name);
            self.privileged || added.contains(*name) || is_base && !dropped.contains(*name)
        })
    }
}

fn is_set(value: &Value) -> bool {
    ![json!(null), json!(false), json!([]), json!({})].contains(value)
}

fn object<const N: usize>(entries: [(&str, Value); N]) -> Value {
    entries.into_iter().filter(|it| is_set(&it.1)).collect()
}
