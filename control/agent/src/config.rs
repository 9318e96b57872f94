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
//! In a Kubernetes cluster `driver: { kubernetes: {} }` is enough. `docs/agent-file.md` lists every field.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use control_model::{
    facts::{ClusterFacts, pools_problem, uplink_problem},
    goal::{ErrorList, GoalErrors, Requests, yaml},
    name::NameError,
};
use serde::Deserialize;
#[cfg(feature = "kubernetes")]
use weft_agent_driver::kubernetes_config::EnrolmentConfig;
use weft_agent_driver::kubernetes_config::KubernetesConfig;
use weft_agent_host::config::{LocalConfig, LocalNode};
use weft_identity::is_label;

pub use self::{
    sources::{
        ElectricityMapsConfig, FileConfig, GreatBritainConfig, KeplerConfig, LocationFile,
        LocationSource, RaplConfig, SourceConfig, SourcesConfig,
    },
    url::Url,
};
use crate::{node_allocator::NodeStrategy, policy::Policy};

mod facts;
mod sources;
mod url;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The cluster's name; must be the one in the agent's certificate.
    pub cluster: String,
    #[serde(with = "facts::WrittenFacts")]
    pub facts: ClusterFacts,
    /// Live figures, which replace those of `facts`.
    #[serde(default)]
    pub sources: SourcesConfig,
    /// The operator's limits on instances in this cluster.
    #[serde(default)]
    pub accepts: Policy,
    /// The choice among the nodes that fit an instance.
    #[serde(default)]
    pub placement: NodeStrategy,
    /// `false` keeps the cluster's workers from taking over when this agent is gone.
    #[serde(default)]
    pub takeover: Option<bool>,
    pub driver: DriverConfig,
}

/// A worker's file: the agent's `driver.local`, with one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerConfig {
    pub local: LocalConfig,
    pub as_agent: AgentOverrides,
}

/// The settings that a worker uses in place of its predecessor's when it takes over as the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentOverrides {
    pub facts: Option<ClusterFacts>,
    pub sources: SourcesConfig,
    pub accepts: Option<Policy>,
    pub placement: Option<NodeStrategy>,
}

#[derive(Deserialize)]
#[serde(transparent)]
struct OwnFacts(#[serde(with = "facts::WrittenFacts")] ClusterFacts);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkerFile {
    facts: Option<OwnFacts>,
    #[serde(default)]
    sources: SourcesConfig,
    accepts: Option<Policy>,
    placement: Option<NodeStrategy>,
    driver: WorkerDriver,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkerDriver {
    local: LocalConfig,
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

    pub(crate) fn nodes(&self) -> &[LocalNode] {
        match self {
            Self::Local(local) => &local.nodes,
            Self::Kubernetes(_) => &[],
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("failed to read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{path}: {errors}")]
    Invalid { path: PathBuf, errors: GoalErrors },
}

/// The text of the agent's file, in whichever encoding it was saved.
pub(crate) fn read(path: &Path) -> std::io::Result<String> {
    Ok(yaml::decode(&std::fs::read(path)?)?)
}

fn load(path: &Path) -> Result<String, ConfigError> {
    read(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })
}

impl Config {
    /// The settings that keep work away from this cluster or its workers, as a JSON object; empty if there are none.
    pub(crate) fn restrictions(&self) -> String {
        let Policy {
            namespaces,
            cpu,
            memory,
            gpus,
            host_paths,
            host_programs,
            privileges,
            external,
            total,
        } = &self.accepts;
        let mut lent = serde_json::json!({
            "cpu": total.cpu.map(|it| it.to_string()), "memory": total.memory.map(|it| it.to_string()), "gpus": total.gpus,
        });
        if let Some(fields) = lent.as_object_mut() {
            fields.retain(|_, it| !it.is_null());
        }
        let accepts = serde_json::json!({
            "namespaces": namespaces, "cpu": cpu.map(|it| it.to_string()), "memory": memory.map(|it| it.to_string()), "gpus": gpus,
            "host_paths": host_paths, "host_programs": host_programs, "privileges": privileges, "external": external,
            "total": (!total.is_unlimited()).then_some(lent),
        });
        let mut accepts = accepts.as_object().cloned().unwrap_or_default();
        accepts.retain(|_, it| !it.is_null());
        let accepts = (!accepts.is_empty()).then(|| ("accepts".to_owned(), accepts.into()));
        let takeover = self.takeover.map(|it| ("takeover".to_owned(), it.into()));
        let all = serde_json::Map::from_iter(accepts.into_iter().chain(takeover));
        match all.is_empty() {
            true => String::new(),
            false => serde_json::Value::Object(all).to_string(),
        }
    }

    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&load(path)?, path)
    }

    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let config = yaml::document::<Self>(text);
        let config = config.and_then(|config| config.check(text).map(|()| config));
        config.map_err(|errors| ConfigError::Invalid {
            path: path.to_owned(),
            errors,
        })
    }

    #[must_use]
    pub fn capacity(&self, state: Option<&Path>) -> BTreeMap<String, Requests> {
        match &self.driver {
            DriverConfig::Local(local) => local.capacity(state),
            DriverConfig::Kubernetes(_) => BTreeMap::new(),
        }
    }

    /// Checks the names, the uplink and the sources; `text` has their lines.
    fn check(&self, text: &str) -> Result<(), GoalErrors> {
        collect_problems(text, |report| {
            report("cluster", label_problem(&self.cluster));
            check_facts(Some(&self.facts), &self.sources, report);
            if let DriverConfig::Local(local) = &self.driver {
                check_local(local, Some(&self.facts), report);
            }
        })
    }
}

impl WorkerConfig {
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&load(path)?, path)
    }

    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let config = yaml::document::<WorkerFile>(text).and_then(|file| {
            let (local, facts) = (file.driver.local, file.facts.map(|it| it.0));
            collect_problems(text, |report| {
                check_local(&local, facts.as_ref(), report);
                check_facts(facts.as_ref(), &file.sources, report);
                let count = local.nodes.len();
                let problem = format!("there are {count}: a worker has exactly one node");
                report("driver.local.nodes", (count != 1).then_some(problem));
            })?;
            let as_agent = AgentOverrides {
                facts,
                sources: file.sources,
                accepts: file.accepts,
                placement: file.placement,
            };
            Ok(Self { local, as_agent })
        });
        config.map_err(|errors| ConfigError::Invalid {
            path: path.to_owned(),
            errors,
        })
    }
}

fn check_facts(
    facts: Option<&ClusterFacts>,
    sources: &SourcesConfig,
    report: &mut ProblemSink<'_>,
) {
    report(
        "facts.uplink",
        facts.and_then(|it| it.uplink_bps).and_then(uplink_problem),
    );
    report(
        "facts.node_pools",
        facts.and_then(|it| pools_problem(&it.node_pools)),
    );
    for (field, problem) in sources.problems() {
        report(&field, Some(problem));
    }
}

fn check_local(local: &LocalConfig, facts: Option<&ClusterFacts>, report: &mut ProblemSink<'_>) {
    let pooled = facts.filter(|it| !it.node_pools.is_empty());
    report(
        "facts.node_pools",
        pooled.map(|_| "only a Kubernetes cluster has a node autoscaler: remove it".to_owned()),
    );
    let mut names = BTreeSet::new();
    for (index, LocalNode { name, .. }) in local.nodes.iter().enumerate() {
        let problem = match names.insert(name) {
            true => label_problem(name),
            false => Some(format!("{name:?} is listed twice: name each node once")),
        };
        report(&format!("driver.local.nodes[{index}].name"), problem);
    }
    report("driver.local.images", local.images.validate().err());
}

/// Takes a field's path, and its problem if it has one.
type ProblemSink<'a> = dyn FnMut(&str, Option<String>) + 'a;

/// Runs `check`, and gives each problem its line in `text`.
fn collect_problems(
    text: &str,
    check: impl FnOnce(&mut ProblemSink<'_>),
) -> Result<(), GoalErrors> {
    let mut errors = ErrorList::default();
    check(&mut |field, problem| {
        if let Some(problem) = problem {
            errors.push(field, yaml::line_of(text, field), &problem);
        }
    });
    errors.finish()
}

fn label_problem(name: &str) -> Option<String> {
    (!is_label(name)).then(|| NameError::Label(name.to_owned()).to_string())
}

#[cfg(test)]
mod tests {
    use control_model::goal::{Bytes, Cpu};
    use serde_json::{Map, Value, json};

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
        let capacity = parse(GOOD).unwrap().capacity(None);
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
        assert_eq!(config.capacity(None), BTreeMap::new());
        assert_eq!(config.driver.run_dir(), Path::new("/run/weft/agent"));
        let error = parse(&format!("{head}driver: {{ kubernetes: {{ nodes: [] }} }}")).unwrap_err();
        assert!(error.contains("nodes"), "{error}");
    }

    #[test]
    fn the_restrictions_read_back_as_lines_of_the_file() {
        assert_eq!(parse(GOOD).unwrap().restrictions(), "");
        let lines = "accepts: { namespaces: [shop], cpu: 500m, memory: 1Gi, host_paths: false, total: { cpu: 1.5, gpus: 0 } }\ntakeover: false\ndriver:";
        let config = parse(&GOOD.replace("driver:", lines)).unwrap();
        let saved: Value = serde_json::from_str(&config.restrictions()).unwrap();
        let lines = format!(
            "accepts: {}\ntakeover: {}\ndriver:",
            saved["accepts"], saved["takeover"]
        );
        assert_eq!(parse(&GOOD.replace("driver:", &lines)).unwrap(), config);
    }

    #[test]
    fn an_operator_accepts_everything_by_default() {
        assert_eq!(parse(GOOD).unwrap().accepts, Policy::default());
        let some = "accepts: { namespaces: [shop], cpu: 500m, memory: 1Gi }\ndriver:";
        let some = parse(&GOOD.replace("driver:", some)).unwrap().accepts;
        assert_eq!(some.namespaces, Some(BTreeSet::from(["shop".to_owned()])));
        assert_eq!((some.cpu, some.gpus), (Some(Cpu::milli(500)), None));
        assert_eq!(some.memory, Some(Bytes::new(1 << 30)));
    }

    #[test]
    fn an_error_names_the_file_the_line_the_field_the_value_and_the_way_out() {
        for (right, wrong, place, needles) in [
            (
                "cluster: edge",
                "cluster: Edge",
                "2: cluster",
                ["\"Edge\"", "use 1 to 63"],
            ),
            (
                "run_dir:",
                "rundir:",
                "6: driver.local.rundir",
                ["rundir", "run_dir"],
            ),
            (
                "cpu: 500m",
                "cpu: 500u",
                "10: driver.local.nodes[1].cpu",
                ["500u", "write 250m"],
            ),
            (
                "gpus: 1",
                "gpus: 1.5",
                "10: driver.local.nodes[1].gpus",
                ["1.5", "whole number"],
            ),
            (
                "name: edge-2",
                "name: edge-1",
                "10: driver.local.nodes[1].name",
                ["edge-1", "once"],
            ),
            (
                "tier: edge",
                "tier: shore",
                "3: facts.tier",
                ["shore", "cloud"],
            ),
            (
                "kwh: 120",
                "kwh: -1",
                "3: facts.carbon_g_kwh",
                ["\"-1\"", "212.5"],
            ),
            (
                "kwh: 120",
                "kwh: 120g",
                "3: facts.carbon_g_kwh",
                ["120g", "without a unit"],
            ),
            (
                "kwh: 120",
                "kwh: 120,5",
                "3: facts.carbon_g_kwh",
                ["120,5", "comma"],
            ),
            (
                "kwh: 120",
                "kwh: 120, uplink: 1000Gbps",
                "3: facts.uplink",
                ["1000Gbps is more than 800Gbps", "leave it out"],
            ),
            (
                "kwh: 120",
                "kwh: 120, uplink: 100MB",
                "3: facts.uplink",
                ["100MB", "5Mbps"],
            ),
            (
                ", carbon_g_kwh: 120",
                "",
                "3: facts",
                ["carbon_g_kwh", "add it"],
            ),
        ] {
            let error = parse(&GOOD.replace(right, wrong)).unwrap_err();
            let begin = format!("agent.yaml: line {place}: ");
            assert!(error.starts_with(&begin), "{begin}: {error}");
            for needle in needles {
                assert!(error.contains(needle), "{needle:?} is not in: {error}");
            }
        }
    }

    #[test]
    fn an_agent_may_have_no_node_and_a_worker_has_one() {
        let (head, nodes) = GOOD.split_once("nodes:").unwrap();
        let agent = parse(&format!("{head}nodes: []")).unwrap();
        assert_eq!(agent.capacity(None), BTreeMap::new());
        let (_, driver) = head.split_once("driver:").unwrap();
        let worker = |nodes: &str| {
            let text = format!("driver:{driver}nodes:{nodes}");
            WorkerConfig::parse(&text, Path::new("worker.yaml")).map_err(|it| it.to_string())
        };
        let one = worker(" [{ name: pi, cni_socket: /s, labels: { room: lab } }]").unwrap();
        assert!(one.local.capacity(None)["pi"].cpu > Cpu::milli(0));
        for nodes in [nodes, " []"] {
            let error = worker(nodes).unwrap_err();
            assert!(error.contains("exactly one node"), "{error}");
        }
    }

    #[test]
    fn a_bad_total_is_refused_with_its_field_and_value() {
        for (total, parts) in [
            ("{ cpu: lots }", ["accepts.total.cpu", "lots"]),
            ("{ memory: -1Gi }", ["accepts.total.memory", "-1Gi"]),
            ("{ gpu: 1 }", ["gpu", "cpu, memory, gpus"]),
        ] {
            let lines = format!("accepts:\n  total: {total}\ndriver:");
            let error = parse(&GOOD.replace("driver:", &lines)).unwrap_err();
            assert!(parts.iter().all(|it| error.contains(it)), "{error}");
        }
    }

    #[test]
    fn every_fact_takes_decimals() {
        let facts = "facts: { tier: Edge, region: AT, cpu_price_ueur_h: 4e+04, memory_price_ueur_h: 1.4, \
                     egress_price_ueur_gib: \"7.5\", cpu_power_mw: 9_000, carbon_g_kwh: 212.5, uplink: 2.5Gbps, \
                     location: { latitude: 47.07, longitude: -15 } }";
        let text = GOOD.replace(GOOD.lines().nth(2).unwrap(), facts);
        let want = ClusterFacts {
            memory_price_ueur_h: 1,
            egress_price_ueur_gib: 8,
            carbon_g_kwh: 213,
            uplink_bps: Some(2_500_000_000),
            location: control_model::goal::location::Location::parse("47.07", "-15").ok(),
            ..parse(GOOD).unwrap().facts
        };
        assert_eq!(parse(&text).unwrap().facts, want);
    }

    #[test]
    fn a_file_may_be_utf_16() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let units = [0xfeff].into_iter().chain(GOOD.encode_utf16());
        std::fs::write(&file, units.flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
        assert_eq!(Config::load(file.path()).unwrap(), parse(GOOD).unwrap());
    }

    /// The fields of the mapping at `pointer` and below, as the parser lists them when it meets an unknown one.
    fn fields(example: &Value, pointer: &str, path: &str, found: &mut BTreeSet<String>) {
        let mut probe = example.clone();
        let known = match probe.pointer_mut(pointer) {
            Some(Value::Array(_)) if !path.ends_with("node_pools") => {
                return fields(
                    example,
                    &format!("{pointer}/0"),
                    &format!("{path}[]"),
                    found,
                );
            }
            // Pools, images and sources have pages of their own, and a selector is Kubernetes' type.
            Some(Value::Object(mapping))
                if !path.ends_with("labels")
                    && !path.ends_with("images")
                    && !path.ends_with("sources")
                    && !path.ends_with("selector") =>
            {
                *mapping = Map::from_iter([("?".to_owned(), json!(0))]);
                let error = parse(&format!("{probe:#}")).unwrap_err();
                let (_, known) = error.split_once("expected one of ").expect(&error);
                known.split(';').next().unwrap().to_owned()
            }
            Some(_) => {
                found.insert(path.trim_start_matches('.').to_owned());
                return;
            }
            // Each example has one driver.
            None if pointer.rsplit_once('/').unwrap().0 == "/driver" => return,
            None => panic!("the examples lack {path}"),
        };
        for field in known.split(", ") {
            fields(
                example,
                &format!("{pointer}/{field}"),
                &format!("{path}.{field}"),
                found,
            );
        }
    }

    #[test]
    fn the_reference_page_has_a_row_for_every_field_and_its_examples_parse() {
        let page = include_str!("../../../docs/agent-file.md");
        let blocks = page.split("```yaml\n").skip(1);
        let (mut example, mut found) = (Map::new(), BTreeSet::new());
        for block in blocks.map(|it| it.split_once("```").unwrap().0) {
            example.extend(serde_saphyr::from_str::<Map<_, _>>(block).unwrap());
            let example = Value::Object(example.clone());
            parse(&example.to_string()).unwrap();
            fields(&example, "", "", &mut found);
        }
        let rows = page.lines().filter_map(|row| row.strip_prefix("| `"));
        let rows: BTreeSet<_> = rows.map(|row| row.split('`').next().unwrap()).collect();
        let found = found.iter().map(|path| path.trim_end_matches("[]"));
        assert_eq!(rows, found.collect());
    }
}
