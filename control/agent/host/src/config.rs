//! The host driver's part of the agent's and the worker's files.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    str::FromStr,
};

use control_model::goal::{Bytes, Cpu, Requests, runtime::Egress};
use serde::{Deserialize, Deserializer, de};

pub(crate) mod capacity;

/// The local driver: processes in network namespaces of this machine.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalConfig {
    /// Directory for state that must outlive the agent's process.
    pub run_dir: PathBuf,
    /// Folder of instances' private directories and volumes; below the agent's state directory when left out.
    #[serde(default)]
    pub data_dir: Option<PathBuf>,
    /// The `weft-cni` binary.
    pub cni_plugin: PathBuf,
    /// The container runtime; runc or else crun of `PATH` when left out.
    #[serde(default)]
    pub runtime: Option<PathBuf>,
    /// Registries and the collection of layers.
    #[serde(default)]
    pub images: weft_image::Settings,
    /// Directories of the CDI files that describe GPUs; `/etc/cdi` and `/var/run/cdi` when left out.
    #[serde(default)]
    pub cdi_dirs: Option<Vec<PathBuf>>,
    /// `none` closes the egress of all instances.
    #[serde(default)]
    pub egress: Egress,
    pub nodes: Vec<LocalNode>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalNode {
    /// Must match the name in its NetManager's certificate.
    pub name: String,
    /// The node's network namespace; defaults to the host's.
    #[serde(default)]
    pub netns: Option<PathBuf>,
    /// The CNI socket of its NetManager.
    pub cni_socket: PathBuf,
    /// Allocatable CPU; by default the machine's, less a reserve.
    #[serde(default, deserialize_with = "some_quantity")]
    pub cpu: Option<Cpu>,
    /// Allocatable memory; likewise.
    #[serde(default, deserialize_with = "some_quantity")]
    pub memory: Option<Bytes>,
    #[serde(default)]
    pub gpus: u32,
    /// Labels for `nodeSelector`.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

impl LocalConfig {
    /// Each node's capacity. `state` is the agent's state directory.
    #[must_use]
    pub fn capacity(&self, state: Option<&Path>) -> BTreeMap<String, Requests> {
        capacity::divide(&self.nodes, capacity::of_machine(&self.data_path(state)))
    }

    pub(crate) fn data_path(&self, state: Option<&Path>) -> PathBuf {
        let default = || state.unwrap_or(&self.run_dir).join("instances");
        self.data_dir.clone().unwrap_or_else(default)
    }
}

/// A quantity as written, with or without quotes (`2`, `500m`, `4Gi`).
fn quantity<'de, D, Q>(deserializer: D) -> Result<Q, D::Error>
where
    D: Deserializer<'de>,
    Q: FromStr,
    Q::Err: fmt::Display,
{
    String::deserialize(deserializer)?
        .parse()
        .map_err(de::Error::custom)
}

/// A [`quantity`] that may be left out.
pub fn some_quantity<'de, D, Q>(deserializer: D) -> Result<Option<Q>, D::Error>
where
    D: Deserializer<'de>,
    Q: FromStr,
    Q::Err: fmt::Display,
{
    quantity(deserializer).map(Some)
}
