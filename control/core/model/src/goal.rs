//! The goal file: an application's desired state, as validated types.
//!
//! ```text
//!  YAML --serde-saphyr--> document (as written, with lines) --check--> Application (checked, with units)
//! ```
//!
//! [`parse`] reports the errors of all documents at once, each with its path, line and a hint. Checks that need the
//! mesh's state (is a requested VIP free, does a grant's cluster exist) are left to the Knowledge Base.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ebpf_common::addr::Policy;
pub use netmanager_table::PolicyName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::{
    autoscale::Autoscale,
    backup::Backup,
    errors::{ErrorList, GoalError, GoalErrors, InvalidField},
    graph::{Condition, Implied},
    image::{is_digest, objection as image_objection},
    runtime::{Restart, Runtime},
    size::MAX_REPLICAS,
    unit::{Bandwidth, Bytes, Cpu, Distance, Latency, Loss},
    update::{Portion, UpdatePolicy},
    yaml::{commas::split_arguments, decode},
};
use self::{
    check::Check, document::Document, location::Area, publish::PublishedPort,
    runtime::ProgramSource,
};
use crate::{
    feature::Feature,
    label::{Class, Operator, Requirement},
    name::{AppName, Name, ServiceName},
};

mod autoscale;
mod backup;
mod check;
pub mod crd;
mod document;
mod errors;
pub mod external;
pub mod fields;
pub mod fleet;
mod graph;
pub mod image;
pub mod location;
pub mod options;
pub mod publish;
pub mod runtime;
mod sharing;
pub mod size;
#[cfg(test)]
mod tests;
pub mod time;
pub mod unit;
mod update;
pub mod yaml;

/// The only version there is.
pub const API_VERSION: &str = "weft.dev/v1alpha1";
/// The only kind there is.
pub const KIND: &str = "MeshApplication";
/// The policies of a service that names none.
pub const DEFAULT_POLICIES: [PolicyName; 2] =
    [PolicyName(Policy::Balanced), PolicyName(Policy::Closest)];

/// A checked application: a graph of services and the goals of its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Application {
    pub name: AppName,
    pub services: BTreeMap<Name, Service>,
    /// The written ones, then the implied ones.
    pub links: Vec<Link>,
    pub weights: Weights,
    pub grants: Vec<Grant>,
    /// The application with the higher one runs when not all fit.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub priority: i32,
    /// Labels of the clusters among which it is planned first; never empty. Other clusters stay allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<BTreeMap<String, String>>,
    /// Its services' names also resolve below this domain, and below each beginning of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub budget: Option<Budget>,
    /// The Compose project that it stands for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// With it, this is the template of a fleet's members, and runs nowhere itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fleet: Option<Box<fleet::Fleet>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<fleet::Membership>,
}

/// Limits for all instances of an application together; at least one is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budget {
    pub watts: Option<u32>,
    /// Grams of CO2e per hour.
    pub carbon_g_h: Option<u32>,
}

pub(crate) fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl Application {
    /// Checks the cross-field rules, also for commands that did not come through [`parse`].
    pub fn check(&self) -> Result<(), InvalidField> {
        let invalid = |path: String, problem: &str| {
            Err(InvalidField {
                path,
                problem: problem.to_owned(),
            })
        };
        for (name, service) in &self.services {
            let path = format!("spec.services.{name}.replicas");
            if service.replicas > MAX_REPLICAS {
                return invalid(path, "is out of range: use 0 to 1000");
            }
            if service.writers == Writers::One && service.replicas > 1 {
                return invalid(path, "is more than 1 with writers: one: set replicas: 1");
            }
            if service.replicas > 0 && !service.backends.is_empty() {
                return invalid(path, "must be 0 for a service with backends: scale those");
            }
            if let Some(path) = service.runtime.uploads().find(|it| !is_digest(it)) {
                let problem = format!(
                    "{path:?} is a path on your machine, which the leads cannot read: apply the file with weft apply"
                );
                return invalid(format!("spec.services.{name}.volumes.upload"), &problem);
            }
            if let Some(problem) = self.sharing_problem(name) {
                return invalid(format!("spec.services.{name}.volumes.claimName"), &problem);
            }
            if let Some((field, problem)) = service.autoscale_problem() {
                return invalid(format!("spec.services.{name}.{field}"), &problem);
            }
        }
        for (i, link) in self.links.iter().enumerate() {
            let path = format!("spec.links[{i}]");
            let own = link.to.app() == self.name;
            if !self.services.contains_key(&link.from) {
                return invalid(path, "is from a service that does not exist");
            }
            if own && !self.services.contains_key(&link.to.service) {
                return invalid(path, "is to a service that does not exist");
            }
        }
        Ok(())
    }

    /// One message for each setting that is accepted but has no effect.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let spliced = self.services.iter().filter(|(_, service)| service.splice);
        let spliced =
            spliced.map(|(name, _)| format!("spec.services.{name}.splice does nothing: remove it"));
        let starts = self.services.iter().filter(|(_, service)| {
            let autoscale = service.autoscale;
            autoscale.is_some_and(|it| service.replicas > it.min)
        });
        let starts = starts.map(|(name, _)| {
            format!(
                "spec.services.{name}.replicas sets only the initial number, then autoscale decides: use autoscale.min to keep that many"
            )
        });
        let bandwidths = self.excessive_bandwidths();
        let bandwidths = bandwidths.map(|(_, path, problem)| format!("{path}: {problem}"));
        let warnings = spliced.chain(starts).chain(bandwidths);
        let uncounted = self.services.iter().filter(|(_, it)| {
            self.budget.is_some() && it.replicas > 0 && it.requests.cpu.as_milli() == 0
        });
        let uncounted = uncounted.map(|(name, _)| {
            format!("spec.services.{name} does not count against the budget: give it requests.cpu")
        });
        warnings
            .chain(uncounted)
            .chain(self.restart_warnings())
            .collect()
    }

    /// The goal as the leads take it from a user: a `command` runs in the image, and a writable `hostPath` is its
    /// host's own. [`parse`] leaves both open, because goals that 0.5.0 has stored must still equal their files.
    #[must_use]
    pub fn with_safe_defaults(mut self) -> Self {
        for service in self.services.values_mut() {
            service.runtime.in_image |= service.may_ignore_image();
            // `shared: false` also makes an update stop first, and goes with neither of these.
            if service.backup.is_some()
                || service.update.max_unavailable.is_some_and(Portion::is_zero)
            {
                continue;
            }
            let volumes = service.runtime.volumes.iter_mut();
            for volume in volumes.filter(|it| it.is_sharing_unstated()) {
                volume.shared = Some(false);
            }
        }
        self
    }

    /// One message for each service of `before` that [`Self::with_safe_defaults`] changes in this goal.
    #[must_use]
    pub fn changed_defaults(&self, before: &Self) -> Vec<String> {
        let mut messages = Vec::new();
        for (name, new) in &self.services {
            let Some(old) = before.services.get(name) else {
                continue;
            };
            if old.may_ignore_image() && new.runtime.in_image {
                messages.push(format!(
                    "spec.services.{name}.command: its instances are replaced, and run it in the image even on a host that has this program: remove image to run the host's"
                ));
            }
            let was_unstated = |volume: &&runtime::Volume| {
                let mut old = old.runtime.volumes.iter();
                old.any(|it| it.is_sharing_unstated() && it.host_path == volume.host_path)
            };
            messages.extend(new.runtime.local_volumes().filter(was_unstated).map(|it| {
                format!(
                    "spec.services.{name}.volumes.{}: its instances are replaced on their hosts, and each stops before the next starts on this hostPath: add shared: true if all hosts see the same data there",
                    it.name
                )
            }));
        }
        messages
    }

    /// The feature level that every lead must have to understand it.
    #[must_use]
    pub fn level(&self) -> u32 {
        let features = self.services.values().flat_map(Service::features);
        let is_renewed = self.fleet.as_ref().is_some_and(|it| {
            it.check.is_some()
                || self.services.values().any(Service::has_templated_place)
                || (self.grants.iter()).any(|it| matches!(it.to, Grantee::Namespace(_)))
        });
        let features = features.chain(is_renewed.then_some(Feature::Renewals));
        features.map(Feature::level).max().unwrap_or(0)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Container image, for drivers that have containers.
    pub image: Option<String>,
    /// Program and arguments; empty means the image's own.
    pub command: Vec<String>,
    /// The ports its VIPs answer.
    pub ports: Vec<Port>,
    /// With `autoscale`: the starting count in a goal file, and the present count in the Knowledge Base.
    pub replicas: u32,
    pub requests: Requests,
    pub env: BTreeMap<String, String>,
    /// The number of copies of one slot that may write at a time.
    pub writers: Writers,
    pub constraints: Constraints,
    /// The policies for which it has VIPs.
    pub policies: BTreeSet<PolicyName>,
    /// Particular addresses asked for, by policy.
    pub vips: BTreeMap<PolicyName, Vec<IpAddr>>,
    pub ingress: Vec<Ingress>,
    /// Only causes a warning. It is part of the encoding of the log and of snapshots.
    #[serde(default)]
    pub splice: bool,
    /// Whether it stays where it is unless its cluster is lost or drained, or a user moves it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// The time for which its instances stay bound to a lost cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub toleration_s: Option<u32>,
    #[serde(default, skip_serializing_if = "Runtime::is_default")]
    pub runtime: Runtime,
    #[serde(default, skip_serializing_if = "UpdatePolicy::is_default")]
    pub update: UpdatePolicy,
    /// Without it, replicas are spread as far as the goals allow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<Spread>,
    /// By protocol and port. They are no part of the template.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<PublishedPort>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Autoscale>,
    /// True if undeclared ports of its VIPs lead to the same port of an instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_port: bool,
    /// True with `outlierDetection: false`: nodes eject none of its instances.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_outliers: bool,
    /// True if an instance that fails its readiness probe loses its connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closes_connections: bool,
    /// True if an instance gets calls as soon as it runs, ready or not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub publishes_unready: bool,
    /// True if the `VOLUME`s of its image outlast an instance, as a volume of the slot's own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_image_volumes: bool,
    /// Further host names, for callers in its application.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The services whose instances its VIPs lead to. With any, it has no instances of its own.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub backends: BTreeSet<Name>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: BTreeMap<Name, Condition>,
    /// No part of the template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Box<Backup>>,
    /// True with `move: auto`: it moves with its volumes when that pays.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moves_data: bool,
    /// True if its unready instances get calls while none is ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_open: bool,
    /// True if a container's files outlast a restart of its process.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_layer: bool,
    /// The networks of its namespace that it is on, each with its aliases there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, Vec<String>>,
    /// The standby, of the same namespace. It is no part of the template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<ServiceName>,
}

impl Service {
    fn may_ignore_image(&self) -> bool {
        ProgramSource::of(self.image.as_deref(), &self.command, &self.runtime)
            == ProgramSource::HostOrImage
    }

    /// Its demands on classes that a cluster with these `stated` labels fails. Without a statement it fails all, so that
    /// an agent gains nothing by leaving a class out. A node has only the class of its cluster.
    pub fn unmet_classes(
        &self,
        stated: Option<&BTreeMap<String, String>>,
    ) -> impl Iterator<Item = Requirement> {
        let labels = (self.constraints.labels.iter()).chain(&self.runtime.node_selector);
        let labels = labels.filter(|(key, _)| Class::of(key).is_some());
        let labels = labels.map(|(key, value)| Requirement {
            key: key.clone(),
            operator: Operator::In,
            values: [value.clone()].into(),
        });
        let expressions = self.constraints.expressions.iter();
        let expressions = expressions.filter(|it| Class::of(&it.key).is_some());
        labels
            .chain(expressions.cloned())
            .filter(move |it| stated.is_none_or(|labels| !it.matches(labels)))
    }

    /// The features that its fields need. The pattern has no `..`, so that a new field does not compile until its
    /// feature is decided.
    fn features(&self) -> impl Iterator<Item = Feature> {
        let Self {
            // Every level from `FLOOR` on has these.
            image: _,
            command: _,
            ports: _,
            replicas: _,
            env: _,
            writers: _,
            vips: _,
            splice: _,
            constraints: _,
            ingress: _,
            pinned: _,
            toleration_s: _,
            update: _,
            spread: _,
            published: _,
            autoscale: _,
            any_port: _,
            keeps_outliers: _,
            closes_connections: _,
            publishes_unready: _,
            keeps_image_volumes: _,
            aliases: _,
            backends: _,
            depends_on: _,
            backup: _,
            moves_data: _,
            fails_open: _,
            keeps_layer: _,
            networks: _,
            fallback: _,
            requests,
            policies,
            runtime,
        } = self;
        let used = runtime
            .features()
            .filter_map(|(is_used, feature)| is_used.then_some(feature));
        let disk = (!is_zero(&requests.disk)).then_some(Feature::EphemeralStorage);
        used.chain(disk)
            .chain(policies.iter().copied().filter_map(policy_feature))
    }
}

/// A lead cannot read the name of a policy that is newer than itself.
fn policy_feature(PolicyName(policy): PolicyName) -> Option<Feature> {
    use Policy::{Balanced, Closest, Greenest, Instance, LeastLoaded, Sticky};
    match policy {
        Balanced | Closest | LeastLoaded | Greenest | Sticky | Instance => None,
    }
}

/// The failure domain that no two replicas may share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Spread {
    /// Each replica runs in a cluster of its own.
    Cluster,
    /// Each replica runs on a node of its own.
    Node,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Port {
    /// Its name, unique within the service.
    pub name: Name,
    pub protocol: Protocol,
    /// The VIP's port.
    pub port: u16,
    /// The instances' port.
    pub target_port: u16,
    /// Whether its UDP flows move to another instance at once when theirs drains or dies (QUIC, telemetry).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
}

/// Transport protocol of a port.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

impl From<Protocol> for netmanager_table::Protocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Tcp => Self::Tcp,
            Protocol::Udp => Self::Udp,
        }
    }
}

/// Resources that one instance needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Requests {
    pub cpu: Cpu,
    pub memory: Bytes,
    pub gpus: u32,
    /// `requests.ephemeralStorage`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk: Bytes,
}

impl Requests {
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            cpu: Cpu::milli(self.cpu.as_milli().saturating_add(other.cpu.as_milli())),
            memory: Bytes::new(self.memory.get().saturating_add(other.memory.get())),
            gpus: self.gpus.saturating_add(other.gpus),
            disk: Bytes::new(self.disk.get().saturating_add(other.disk.get())),
        }
    }
}

/// The number of copies of one slot that may write at a time.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Writers {
    /// Copies may overlap for a moment: make-before-break.
    #[default]
    Many,
    /// Never two: the old one is stopped, or fenced, before the new one starts.
    One,
}

/// Placement constraints; each non-empty list must be met.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraints {
    /// Labels that the cluster must have, with these values.
    pub labels: BTreeMap<String, String>,
    /// Tiers, any of them.
    pub tiers: BTreeSet<Tier>,
    /// Regions, any of them.
    pub residency: BTreeSet<String>,
    /// Clusters, any of them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub clusters: BTreeSet<Name>,
    /// The area that the cluster's stated location must be in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<Area>,
    /// Requirements on the cluster's labels, all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expressions: Vec<Requirement>,
    /// The least uplink of a cluster that states one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_uplink: Option<Bandwidth>,
}

impl Constraints {
    /// A quick test that rules a cluster out. One that passes may still break other constraints.
    #[must_use]
    pub fn may_admit(&self, cluster: &Name, tier: Tier, labels: &BTreeMap<String, String>) -> bool {
        (self.clusters.is_empty() || self.clusters.contains(cluster))
            && (self.tiers.is_empty() || self.tiers.contains(&tier))
            && (self.labels.iter()).all(|(key, value)| labels.get(key) == Some(value))
    }
}

/// Calls of users from outside the application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ingress {
    /// The cluster in which they enter.
    pub cluster: Name,
    /// Calls per second.
    pub rate: u32,
    /// The longest round trip from there to any replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_latency: Option<Latency>,
}

/// One service calls another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The caller, of this application.
    pub from: Name,
    /// The callee, possibly of another application.
    pub to: ServiceName,
    /// Round-trip time that must not be exceeded.
    pub max_latency: Option<Latency>,
    /// The share of lost round trips that must not be exceeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_loss: Option<Loss>,
    /// Traffic in both directions together.
    pub bandwidth: Option<Bandwidth>,
    /// Calls per second.
    pub rate: u32,
    /// The policy of the VIP that the callee's plain name leads to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PolicyName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub implied: Option<Implied>,
}

/// Weights of the objective's terms, in thousandths; not all are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weights {
    /// Carbon of the power drawn.
    pub energy: u32,
    /// Money for processing power, memory and egress.
    pub cost: u32,
    /// Network latency of calls.
    pub latency: u32,
    /// Spare capacity in the cluster.
    pub performance: u32,
}

impl Default for Weights {
    fn default() -> Self {
        Self {
            energy: 1000,
            cost: 1000,
            latency: 1000,
            performance: 1000,
        }
    }
}

/// Permission to call without a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The services that may be called; empty means all of the application.
    pub services: BTreeSet<Name>,
    pub to: Grantee,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Grantee {
    /// All instances and attached pods of a namespace; for a fleet's member, those in its own site.
    Namespace(Name),
    /// Processes on the hosts of a cluster, and unattached pods there.
    HostsOf(Name),
}

/// The applications of a goal file, one per document. It takes linear time, and refuses a file past a limit of [`size`].
pub fn parse(text: &str) -> Result<Vec<Application>, GoalErrors> {
    let documents: Vec<Document> = yaml::documents(text)?;
    size::check(&documents)?;
    let mut check = Check::default();
    let (mut applications, mut names) = (Vec::new(), BTreeSet::new());
    for document in &documents {
        let Some(application) = check.document(document) else {
            continue;
        };
        let name = &application.name;
        if !names.insert(name.clone()) {
            let message = format!("{name} is in this file twice: remove one of the documents");
            let line = document.metadata.name.referenced.line();
            check.errors.push("metadata.name", line, &message);
        }
        applications.push(application);
    }
    if applications.iter().map(|it| it.links.len()).sum::<usize>() > size::MAX_LINKS {
        let message = size::too_many(
            "links, with one for each of a callee's backends,",
            size::MAX_LINKS,
        );
        check.errors.push("spec.links", 0, &message);
    }
    if documents.is_empty() {
        check.errors.push("", 0, NO_DOCUMENT);
    }
    check.errors.finish().map(|()| applications)
}

const NO_DOCUMENT: &str = "the file holds no document: write one of kind MeshApplication";

/// The names of a goal file's applications. Their specs are not checked: an earlier version may have accepted them.
pub fn names(text: &str) -> Result<Vec<AppName>, GoalErrors> {
    let headings: Vec<document::Heading> = yaml::documents(text)?;
    let mut check = Check::default();
    if headings.is_empty() {
        check.errors.push("", 0, NO_DOCUMENT);
    }
    let names = headings
        .iter()
        .filter_map(|it| check.name(&it.api_version, &it.kind, &it.metadata));
    let names = names.collect();
    check.errors.finish().map(|()| names)
}

/// The JSON Schema of a goal file's document.
#[must_use]
pub fn schema() -> serde_json::Value {
    schemars::schema_for!(Document).to_value()
}

/// A cluster's position in the cloud-edge continuum.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    schemars::JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Tier {
    /// A large data centre, far from users.
    Cloud,
    /// A regional site between cloud and edge.
    Fog,
    /// A small site close to users.
    Edge,
}
