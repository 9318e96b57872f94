//! A container's names, privileges, limits, devices and hooks, as written in a goal file.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;

use super::{Numeral, Text, Whole};

/// A line of `/etc/hosts`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct HostAliasDoc {
    /// An address, or `host-gateway` for the instance's host.
    #[schemars(with = "String")]
    pub(crate) ip: Text,
    /// Its names.
    #[schemars(with = "Vec<String>")]
    pub(crate) hostnames: Vec<Text>,
}

/// The privileges of a container.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct SecurityContextDoc {
    /// It gets all capabilities and devices of its host, and no seccomp profile.
    pub(crate) privileged: bool,
    /// `false`: setuid programs and file capabilities give it nothing.
    pub(crate) allow_privilege_escalation: Option<bool>,
    /// Changes to the default capabilities.
    pub(crate) capabilities: CapabilitiesDoc,
    /// Kernel parameters of its network and IPC namespaces.
    pub(crate) sysctls: Vec<SysctlDoc>,
    /// Further groups of its user: numbers, or names in the image.
    #[schemars(with = "Vec<Numeral>")]
    pub(crate) supplemental_groups: Vec<Text>,
}

/// Capabilities by name, such as `NET_ADMIN`, or `ALL`.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct CapabilitiesDoc {
    /// Those that it gets too.
    #[schemars(with = "Vec<String>")]
    pub(crate) add: Vec<Text>,
    /// Those that it loses.
    #[schemars(with = "Vec<String>")]
    pub(crate) drop: Vec<Text>,
}

/// A kernel parameter.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SysctlDoc {
    /// As in `net.core.somaxconn`.
    #[schemars(with = "String")]
    pub(crate) name: Text,
    /// Its value.
    #[schemars(with = "Numeral")]
    pub(crate) value: Text,
}

/// A limit of each process; -1 is unlimited.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct UlimitDoc {
    /// As in `nofile` or `memlock`.
    #[schemars(with = "String")]
    pub(crate) name: Text,
    /// The limit.
    #[schemars(with = "i64", extend("minimum" = -1))]
    pub(crate) soft: Whole,
    /// The most to which a process may raise it; `soft` when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<i64>", extend("minimum" = -1))]
    pub(crate) hard: Option<Whole>,
}

/// A device of the host, or a directory of them.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct DeviceDoc {
    /// Its path on the host.
    #[schemars(with = "String")]
    pub(crate) host_path: Text,
    /// Its path in the container; the same when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(crate) path: Option<Text>,
}

/// A command inside the container.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct HookDoc {
    /// Program and arguments.
    #[schemars(with = "Vec<String>")]
    pub(crate) command: Vec<Text>,
    /// The user it runs as; the container's when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(crate) user: Option<Text>,
    /// Its working directory; the container's when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(crate) working_dir: Option<Text>,
    /// Variables beside the container's.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, String>")]
    pub(crate) env: BTreeMap<String, Text>,
}

/// A service's place on a network.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NetworkDoc {
    /// The network's name in the namespace.
    #[schemars(with = "String")]
    pub(crate) name: Text,
    /// Further host names, for callers on this network. Several services may have the same.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(crate) aliases: Vec<Text>,
}
