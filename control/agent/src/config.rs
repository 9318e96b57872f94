//! The agent's configuration file.
//!
//! ```yaml
//!  cluster: edge
//!  facts: { tier: edge, region: AT, cpu_price_ueur_h: 40000, cpu_power_mw: 9000, carbon_g_kwh: 120 }
//!  accepts: { namespaces: [shop], cpu: 2, memory: 4Gi }       # without it, everything that there is room for
//!  driver:
//!    local:
//!      run_dir: /run/weft/edge
//!      cni_plugin: /opt/cni/bin/weft-cni
//!      nodes:
//!        - { name: edge-1, netns: /run/netns/edge-1, cni_socket: /run/weft/edge-1.sock, cpu: 2, memory: 4Gi }
//! ```
//!
//! In a Kubernetes cluster `driver: { kubernetes: {} }` is enough.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    str::FromStr,
};

use control_core::{
    goal::{Bytes, Cpu, Requests},
    report::ClusterFacts,
};
use netmanager_api::identity::is_label;
use serde::{Deserialize, Deserializer, de};

use crate::policy::Policy;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The cluster's name; must be the one in the agent's certificate.
    pub cluster: String,
    pub facts: ClusterFacts,
    /// The operator's limits on instances in this cluster.
    #[serde(default)]
    pub accepts: Policy,
    pub driver: DriverConfig,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum DriverConfig {
    /// Processes on this machine.
    Local(LocalConfig),
    /// Pods of the Kubernetes cluster that the agent runs in, or that `KUBECONFIG` names.
    Kubernetes(KubernetesConfig),
}

impl DriverConfig {
    /// Directory for the lease and other state that must outlive the agent's process.
    #[must_use]
    pub fn run_dir(&self) -> &Path {
        match self {
            Self::Local(local) => &local.run_dir,
            Self::Kubernetes(kubernetes) => &kubernetes.run_dir,
        }
    }

    #[cfg(feature = "kubernetes")]
    pub(crate) fn enrolment(&self) -> Option<&EnrolmentConfig> {
        match self {
            Self::Local(_) => None,
            Self::Kubernetes(kubernetes) => kubernetes.enrolment.as_ref(),
        }
    }

    #[cfg(feature = "kubernetes")]
    pub(crate) fn credentials_secret(&self) -> Option<String> {
        match self {
            Self::Local(_) => None,
            Self::Kubernetes(kubernetes) => kubernetes.credentials_secret.clone(),
        }
    }

    fn nodes(&self) -> &[LocalNode] {
        match self {
            Self::Local(local) => &local.nodes,
            Self::Kubernetes(_) => &[],
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KubernetesConfig {
    /// Directory for state that must outlive the agent's process.
    #[serde(default = "run_dir")]
    pub run_dir: PathBuf,
    /// The NetworkAttachmentDefinition with which Multus attaches instances. Without it, `weft-cni` is part of the
    /// cluster's plugin chain.
    #[serde(default)]
    pub network: Option<String>,
    /// Automatic node certificates. Without it, the operator issues them (`weft cert`).
    #[serde(default)]
    pub enrolment: Option<EnrolmentConfig>,
    /// The namespaces whose annotated Services and MeshApplications are declared to the mesh.
    #[serde(default)]
    pub namespaces: BTreeSet<String>,
    /// The Secret that is mounted as the agent's credentials; a renewed certificate goes there.
    #[serde(default)]
    pub credentials_secret: Option<String>,
}

/// The enrolment server for nodes that have no certificate yet.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnrolmentConfig {
    pub listen: SocketAddr,
    /// The NetManagers' ServiceAccount, `NAMESPACE/NAME`.
    pub service_account: String,
}

fn run_dir() -> PathBuf {
    PathBuf::from("/run/weft/agent")
}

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
    /// Allocatable CPU.
    #[serde(deserialize_with = "quantity")]
    pub cpu: Cpu,
    /// Allocatable memory.
    #[serde(deserialize_with = "quantity")]
    pub memory: Bytes,
    #[serde(default)]
    pub gpus: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("failed to read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{path}: {message}")]
    Parse { path: PathBuf, message: String },
    #[error("{path}: {field}: {problem}")]
    Field {
        path: PathBuf,
        /// The path of the field.
        field: String,
        /// The invalid value and how to fix it.
        problem: String,
    },
}

impl Config {
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&text, path)
    }

    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let config: Self = serde_saphyr::from_str(text).map_err(|error| ConfigError::Parse {
            path: path.to_owned(),
            message: error.to_string(),
        })?;
        config
            .check()
            .map_err(|(field, problem)| ConfigError::Field {
                path: path.to_owned(),
                field,
                problem,
            })?;
        Ok(config)
    }

    #[must_use]
    pub fn capacity(&self) -> BTreeMap<String, Requests> {
        let nodes = self.driver.nodes().iter();
        nodes
            .map(|node| {
                let capacity = Requests {
                    cpu: node.cpu,
                    memory: node.memory,
                    gpus: node.gpus,
                };
                (node.name.clone(), capacity)
            })
            .collect()
    }

    fn check(&self) -> Result<(), (String, String)> {
        check_label("cluster".to_owned(), &self.cluster)?;
        let mut names = BTreeSet::new();
        for (index, node) in self.driver.nodes().iter().enumerate() {
            let field = format!("driver.local.nodes[{index}].name");
            check_label(field.clone(), &node.name)?;
            if !names.insert(&node.name) {
                return Err((
                    field,
                    format!("{:?} stands twice: name each node once", node.name),
                ));
            }
        }
        if names.is_empty() && matches!(self.driver, DriverConfig::Local(_)) {
            return Err((
                "driver.local.nodes".to_owned(),
                "there is none: a cluster needs at least one node".to_owned(),
            ));
        }
        Ok(())
    }
}

fn check_label(field: String, name: &str) -> Result<(), (String, String)> {
    if is_label(name) {
        Ok(())
    } else {
        Err((
            field,
            format!(
                "{name:?} is not a name: use 1 to 63 of a-z, 0-9 and '-', first and last a letter or digit"
            ),
        ))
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
pub(crate) fn some_quantity<'de, D, Q>(deserializer: D) -> Result<Option<Q>, D::Error>
where
    D: Deserializer<'de>,
    Q: FromStr,
    Q::Err: fmt::Display,
{
    quantity(deserializer).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "
cluster: edge
facts: { tier: edge, region: AT, cpu_price_ueur_h: 40000, cpu_power_mw: 9000, carbon_g_kwh: 120 }
driver:
  local:
    run_dir: /run/weft/edge
    cni_plugin: /opt/cni/bin/weft-cni
    nodes:
      - { name: edge-1, netns: /run/netns/edge-1, cni_socket: /run/weft/edge-1.sock, cpu: 2, memory: 4Gi }
      - { name: edge-2, cni_socket: /run/weft/edge-2.sock, cpu: 500m, memory: 64Mi, gpus: 1 }
";

    fn parse(text: &str) -> Result<Config, String> {
        Config::parse(text, Path::new("agent.yaml")).map_err(|error| error.to_string())
    }

    #[test]
    fn a_configuration_has_units_with_and_without_quotes() {
        let capacity = parse(GOOD).unwrap().capacity();
        let both = ["edge-1", "edge-2"].map(|name| capacity[name]);
        assert_eq!(both.map(|node| node.cpu.as_milli()), [2000, 500]);
        assert_eq!(both.map(|node| node.memory.get()), [4 << 30, 64 << 20]);
        assert_eq!(both.map(|node| node.gpus), [0, 1]);
    }

    #[test]
    fn the_nodes_of_a_kubernetes_cluster_are_not_configured() {
        let (head, _) = GOOD.split_once("driver:").unwrap();
        let config = parse(&format!(
            "{head}driver: {{ kubernetes: {{ network: weft }} }}"
        ))
        .unwrap();
        assert_eq!(config.capacity(), BTreeMap::new());
        assert_eq!(config.driver.run_dir(), Path::new("/run/weft/agent"));
        let error = parse(&format!("{head}driver: {{ kubernetes: {{ nodes: [] }} }}")).unwrap_err();
        assert!(error.contains("nodes"), "{error}");
    }

    #[test]
    fn what_an_operator_accepts_is_everything_unless_it_says_so() {
        assert_eq!(parse(GOOD).unwrap().accepts, Policy::default());
        let some = "accepts: { namespaces: [shop], cpu: 500m, memory: 1Gi }\ndriver:";
        let some = parse(&GOOD.replace("driver:", some)).unwrap().accepts;
        assert_eq!(some.namespaces, Some(BTreeSet::from(["shop".to_owned()])));
        assert_eq!((some.cpu, some.gpus), (Some(Cpu::milli(500)), None));
        assert_eq!(some.memory, Some(Bytes::new(1 << 30)));
    }

    #[test]
    fn an_error_names_the_file_the_field_and_the_value() {
        for (right, wrong, needles) in [
            ("cluster: edge", "cluster: Edge", ["cluster", "\"Edge\""]),
            ("run_dir:", "rundir:", ["rundir", "run_dir"]),
            ("cpu: 500m", "cpu: 500u", ["500u", "line 10"]),
            (
                "name: edge-2",
                "name: edge-1",
                ["driver.local.nodes[1].name", "twice"],
            ),
            ("tier: edge", "tier: shore", ["shore", "cloud"]),
        ] {
            let error = parse(&GOOD.replace(right, wrong)).unwrap_err();
            assert!(error.starts_with("agent.yaml: "), "{error}");
            for needle in needles {
                assert!(error.contains(needle), "{needle:?} is not in: {error}");
            }
        }
    }
}
