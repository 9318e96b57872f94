//! From a document as written to a checked application: all errors at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::IpAddr,
    ops::RangeInclusive,
    str::FromStr,
};

use ebpf_common::addr::Policy;

use super::{
    API_VERSION, Application, Constraints, DEFAULT_POLICIES, ErrorList, Ingress, KIND,
    MAX_REPLICAS, PolicyName, Port, Protocol, Requests, Service, Spread, Weights, Writers,
    document::{
        ConstraintsDoc, Document, MetadataDoc, PortDoc, ServiceDoc, SpecDoc, Text, Time,
        WeightsDoc, Whole,
    },
    size::{MAX_CONSTRAINT_BYTES, MAX_LABELS, MAX_TOLERATION_S},
    time,
};
use crate::{
    goal::Tier,
    name::{AppName, Name},
};

mod autoscale;
mod calls;
mod container;
mod external;
mod fleet;
mod graph;
mod options;
mod placement;
mod pod_template;
mod policy;
mod probe;
mod process;
mod publish;
mod runtime;
mod selector;
mod update;
mod volume;

/// Collects errors; a value that is wrong is left out and the check goes on.
#[derive(Default)]
pub(super) struct Check {
    pub(super) errors: ErrorList,
}

impl Check {
    fn error(&mut self, path: &str, line: u64, message: impl AsRef<str>) {
        self.errors.push(path, line, message.as_ref());
    }

    fn parse<T: FromStr<Err: Display>>(&mut self, path: &str, text: &Text) -> Option<T> {
        text.value
            .parse()
            .map_err(|error: T::Err| self.error(path, text.referenced.line(), error.to_string()))
            .ok()
    }

    fn whole<T: TryFrom<i64>>(
        &mut self,
        path: &str,
        number: &Whole,
        range: RangeInclusive<i64>,
    ) -> Option<T> {
        let (low, high) = (*range.start(), *range.end());
        let value = range
            .contains(&number.value)
            .then(|| T::try_from(number.value).ok())
            .flatten();
        if value.is_none() {
            let message = format!("{} is out of range: use {low} to {high}", number.value);
            self.error(path, number.referenced.line(), message);
        }
        value
    }

    fn seconds(&mut self, path: &str, time: &Time, range: RangeInclusive<u32>) -> Option<u32> {
        let (text, low, high) = (&time.value.0, range.start(), range.end());
        let seconds = time::seconds(text).map(|seconds| u32::try_from(seconds).ok());
        let message = match seconds {
            Ok(Some(seconds)) if range.contains(&seconds) => return Some(seconds),
            Err(error) if !text.starts_with('-') => error.to_string(),
            _ => format!("{text} is out of range: use {low} to {high} seconds"),
        };
        self.error(path, time.referenced.line(), message);
        None
    }

    /// One of a few words, in any case.
    fn word<T: Copy>(&mut self, path: &str, text: &Text, words: &[(&str, T)]) -> Option<T> {
        let found = words
            .iter()
            .find(|(word, _)| word.eq_ignore_ascii_case(&text.value));
        if found.is_none() {
            let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
            let message = format!("{:?} is not known: use {}", text.value, known.join(", "));
            self.error(path, text.referenced.line(), message);
        }
        found.map(|(_, value)| *value)
    }

    /// The name of a document's application. A wrong part is an error, and is replaced so that the rest can be checked.
    pub(super) fn name(
        &mut self,
        api_version: &Text,
        kind: &Text,
        metadata: &MetadataDoc,
    ) -> Option<AppName> {
        self.word("apiVersion", api_version, &[(API_VERSION, ())]);
        self.word("kind", kind, &[(KIND, ())]);
        let name = self.parse("metadata.name", &metadata.name);
        let namespace = metadata.namespace.as_ref();
        let namespace = namespace.and_then(|text| self.parse("metadata.namespace", text));
        let default = || "default".parse::<Name>().ok();
        Some(AppName {
            name: name.or_else(default)?,
            namespace: namespace.or_else(default)?,
        })
    }

    pub(super) fn document(&mut self, document: &Document) -> Option<Application> {
        let app = self.name(&document.api_version, &document.kind, &document.metadata)?;
        let spec = &document.spec;
        let services = self.services(spec);
        self.count_published(spec, &services);
        let declared: BTreeSet<&str> = spec
            .services
            .iter()
            .map(|s| s.name.value.as_str())
            .collect();
        let links = self.links(&app, &spec.links, &declared);
        self.link_policies(&app, &spec.links, &services);
        let weights = self.weights(spec.weights.as_ref());
        let grants = spec
            .grants
            .iter()
            .enumerate()
            .filter_map(|(i, grant)| self.grant(&format!("spec.grants[{i}]"), grant, &declared))
            .collect();
        let (priority, partition) = (self.priority(spec), self.partition(spec));
        let mut application = Application {
            domain: None,
            project: None,
            fleet: None,
            member: None,
            budget: self.budget(spec),
            priority,
            partition,
            name: app,
            services,
            links,
            weights: weights.unwrap_or_default(),
            grants,
        };
        self.graph(spec, &mut application, &declared);
        self.sharing(spec, &application);
        self.fallbacks(spec, &mut application, &declared);
        self.fleet(spec, &mut application);
        Some(application)
    }

    fn services(&mut self, spec: &SpecDoc) -> BTreeMap<Name, Service> {
        if spec.services.is_empty() {
            self.error("spec.services", 0, "is empty: name at least one service");
        }
        let mut services = BTreeMap::new();
        let mut lines: BTreeMap<&str, u64> = BTreeMap::new();
        for (i, document) in spec.services.iter().enumerate() {
            let path = format!("spec.services[{i}]");
            let (text, line) = (
                document.name.value.as_str(),
                document.name.referenced.line(),
            );
            if let Some(first) = lines.get(text) {
                let message = format!(
                    "{text:?} is declared twice, first on line {first}: give it another name"
                );
                self.error(&format!("{path}.name"), line, message);
            } else {
                lines.insert(text, line);
            }
            let name: Option<Name> = self.parse(&format!("{path}.name"), &document.name);
            let service = self.service(&path, document);
            if let (Some(name), Some(service)) = (name, service) {
                services.insert(name, service);
            }
        }
        services
    }

    fn service(&mut self, path: &str, document: &ServiceDoc) -> Option<Service> {
        let line = document.name.referenced.line();
        let is_group = !document.backends.is_empty();
        if !is_group
            && !document.is_external()
            && document.image.is_none()
            && document.command.is_empty()
            && document.entrypoint.is_none()
        {
            self.error(
                path,
                line,
                "has neither image nor command: give one of them",
            );
        }
        let autoscale = document.autoscale.as_ref();
        let autoscale = autoscale.and_then(|it| self.autoscale(&format!("{path}.autoscale"), it));
        let replicas = match &document.replicas {
            Some(number) => self.whole(
                &format!("{path}.replicas"),
                number,
                0..=i64::from(MAX_REPLICAS),
            ),
            None => Some(autoscale.map_or(u32::from(!is_group), |it| it.min)),
        };
        let writers = match &document.writers {
            Some(text) => self.word(
                &format!("{path}.writers"),
                text,
                &[("one", Writers::One), ("many", Writers::Many)],
            ),
            None => Some(Writers::Many),
        };
        if let (Some(Writers::One), Some(replicas @ 2..), Some(text)) =
            (writers, replicas, &document.replicas)
        {
            let message = format!(
                "{replicas} replicas and writers: one exclude each other: set replicas: 1 or leave writers out"
            );
            self.error(&format!("{path}.replicas"), text.referenced.line(), message);
        }
        let env = self.env(&format!("{path}.env"), document);
        let image = document.image.as_ref();
        let image = image.map(|text| self.image(&format!("{path}.image"), text));
        let command = self.program(path, document, &env);
        // All are evaluated before the first `?`, so that one error does not hide another.
        let policies = self.policies(path, document);
        let vips = self.vips(path, document, &policies);
        let ports = self.ports(path, &document.ports);
        let published = self.published(path, (&document.ports, &ports), &policies);
        let requests = self.requests(path, document);
        let constraints =
            self.constraints(&format!("{path}.constraints"), line, &document.constraints);
        let ingress = self.ingress(path, document);
        let runtime = self.runtime(path, document, (&ports, requests), &env);
        let update = self.update(path, document, (writers, &runtime));
        let domains = [("cluster", Spread::Cluster), ("node", Spread::Node)];
        let spread = document.spread.as_ref();
        let spread = spread.and_then(|text| self.word(&format!("{path}.spread"), text, &domains));
        let toleration_s = (document.toleration_seconds.as_ref()).and_then(|it| {
            self.seconds(
                &format!("{path}.tolerationSeconds"),
                it,
                0..=MAX_TOLERATION_S,
            )
        });
        let moves = document.moves.as_ref().and_then(|it| {
            self.word(
                &format!("{path}.move"),
                it,
                &[("auto", true), ("manual", false)],
            )
        });
        let service = Service {
            moves_data: moves == Some(true),
            backup: self.backup(path, document, &runtime).map(Box::new),
            image,
            command,
            ports,
            replicas: replicas?,
            requests: requests?,
            env,
            writers: writers?,
            constraints,
            policies,
            vips,
            ingress,
            splice: document.splice,
            pinned: document.pinned,
            toleration_s: toleration_s.filter(|seconds| *seconds > 0),
            runtime,
            update,
            spread,
            published,
            autoscale,
            any_port: document.any_port,
            keeps_outliers: document.outlier_detection == Some(false),
            closes_connections: document.close_connections_on_unready,
            publishes_unready: document.publish_not_ready_addresses,
            keeps_image_volumes: document.keep_image_volumes,
            keeps_layer: document.keep_writable_layer,
            fails_open: document.fail_open,
            networks: self.networks(path, document),
            // `graph` sets these, once all services are known.
            aliases: Vec::new(),
            fallback: None,
            backends: BTreeSet::new(),
            depends_on: BTreeMap::new(),
        };
        self.autoscale_fits(path, document, &service);
        Some(service)
    }

    fn ports(&mut self, path: &str, documents: &[PortDoc]) -> Vec<Port> {
        let mut ports: Vec<Port> = Vec::new();
        let (mut names, mut owners) = (BTreeSet::new(), BTreeMap::new());
        for (i, document) in documents.iter().enumerate() {
            let path = format!("{path}.ports[{i}]");
            let line = document.name.referenced.line();
            let name: Option<Name> = self.parse(&format!("{path}.name"), &document.name);
            let port: Option<u16> = self.whole(&format!("{path}.port"), &document.port, 1..=65535);
            let target_port = match &document.target_port {
                Some(number) => self.whole(&format!("{path}.targetPort"), number, 1..=65535),
                None => port,
            };
            let protocol = match &document.protocol {
                Some(text) => self.word(
                    &format!("{path}.protocol"),
                    text,
                    &[("TCP", Protocol::Tcp), ("UDP", Protocol::Udp)],
                ),
                None => Some(Protocol::Tcp),
            };
            let (Some(name), Some(port), Some(target_port), Some(protocol)) =
                (name, port, target_port, protocol)
            else {
                continue;
            };
            let follow = document.follow.as_ref().filter(|it| it.value);
            if let Some(follow) = follow
                && protocol == Protocol::Tcp
            {
                let message = "follow is only for UDP ports, since TCP connections are drained: remove it or set protocol: UDP".to_owned();
                self.error(&format!("{path}.follow"), follow.referenced.line(), message);
            }
            if !names.insert(name.clone()) {
                let message = format!(
                    "{name:?} names two ports: give each its own name",
                    name = name.as_str()
                );
                self.error(&format!("{path}.name"), line, message);
            }
            if let Some(other) = owners.insert((port, protocol), name.clone()) {
                let message = format!(
                    "port {port} is listed twice, also as {:?}: choose another",
                    other.as_str()
                );
                self.error(
                    &format!("{path}.port"),
                    document.port.referenced.line(),
                    message,
                );
            }
            ports.push(Port {
                name,
                protocol,
                port,
                target_port,
                follow: follow.is_some(),
            });
        }
        ports
    }

    fn requests(&mut self, path: &str, document: &ServiceDoc) -> Option<Requests> {
        let gpu = |check: &mut Self, field: &str, number: &Option<Whole>| match number {
            Some(number) => check.whole(&format!("{path}.{field}"), number, 0..=1024),
            None => Some(0),
        };
        let requested: Option<u32> = gpu(self, "requests.gpu", &document.requests.gpu);
        let constrained: Option<u32> = gpu(self, "constraints.gpu", &document.constraints.gpu);
        let cpu = match &document.requests.cpu {
            Some(text) => self.parse(&format!("{path}.requests.cpu"), text),
            None => Some(super::Cpu::default()),
        };
        let mut bytes = |field: &str, text: &Option<Text>| match text {
            Some(text) => self.parse(&format!("{path}.requests.{field}"), text),
            None => Some(super::Bytes::default()),
        };
        let memory = bytes("memory", &document.requests.memory);
        let disk = bytes("ephemeralStorage", &document.requests.ephemeral_storage);
        Some(Requests {
            cpu: cpu?,
            memory: memory?,
            gpus: requested?.max(constrained?),
            disk: disk?,
        })
    }

    fn constraints(&mut self, path: &str, line: u64, document: &ConstraintsDoc) -> Constraints {
        let labels = document
            .labels
            .iter()
            .map(|(key, value)| key.len() + value.len());
        let regions = document.residency.iter().map(|text| text.value.len());
        for (field, amount, unit, most) in [
            ("labels", document.labels.len(), "entries", MAX_LABELS),
            ("labels", labels.sum(), "bytes", MAX_CONSTRAINT_BYTES),
            ("residency", regions.sum(), "bytes", MAX_CONSTRAINT_BYTES),
            ("cluster", document.cluster.0.len(), "entries", MAX_LABELS),
        ] {
            if amount > most {
                let message = format!(
                    "has {amount} {unit}, and the limit is {most}: give the clusters that fit one label in common, and require that label"
                );
                self.error(&format!("{path}.{field}"), line, message);
            }
        }
        let tiers = [
            ("cloud", Tier::Cloud),
            ("fog", Tier::Fog),
            ("edge", Tier::Edge),
        ];
        Constraints {
            labels: document.labels.clone(),
            expressions: self.requirements(
                &format!("{path}.matchExpressions"),
                &document.match_expressions,
            ),
            min_uplink: (document.min_uplink.as_ref())
                .and_then(|it| self.parse(&format!("{path}.minUplink"), it)),
            location: (document.location.as_ref())
                .and_then(|it| self.area(&format!("{path}.location"), it)),
            tiers: document
                .tier
                .iter()
                .enumerate()
                .filter_map(|(i, text)| self.word(&format!("{path}.tier[{i}]"), text, &tiers))
                .collect(),
            residency: document.residency.iter().map(|t| t.value.clone()).collect(),
            clusters: (document.cluster.0.iter())
                .filter_map(|text| self.parse(&format!("{path}.cluster"), text))
                .collect(),
        }
    }

    fn policy(&mut self, path: &str, text: &Text) -> Option<PolicyName> {
        let words = Policy::ALL.map(|policy| (policy.name(), PolicyName(policy)));
        self.word(path, text, &words)
    }

    fn policies(&mut self, path: &str, document: &ServiceDoc) -> BTreeSet<PolicyName> {
        let Some(texts) = &document.policies else {
            return DEFAULT_POLICIES.into();
        };
        texts
            .iter()
            .enumerate()
            .filter_map(|(i, text)| self.policy(&format!("{path}.policies[{i}]"), text))
            .collect()
    }

    fn vips(
        &mut self,
        path: &str,
        document: &ServiceDoc,
        policies: &BTreeSet<PolicyName>,
    ) -> BTreeMap<PolicyName, Vec<IpAddr>> {
        let mut vips: BTreeMap<PolicyName, Vec<IpAddr>> = BTreeMap::new();
        for (i, vip) in document.vips.iter().enumerate() {
            let path = format!("{path}.vips[{i}]");
            let policy = self.policy(&format!("{path}.policy"), &vip.policy);
            let address: Option<IpAddr> = match vip.address.value.parse() {
                Ok(address) => Some(address),
                Err(_) => {
                    let message = format!("{:?} is not an IPv4 or IPv6 address", vip.address.value);
                    self.error(
                        &format!("{path}.address"),
                        vip.address.referenced.line(),
                        message,
                    );
                    None
                }
            };
            let (Some(policy), Some(address)) = (policy, address) else {
                continue;
            };
            let line = vip.policy.referenced.line();
            if policy.0 == Policy::Instance {
                let message = "addresses of policy instance cannot be chosen: leave it out";
                self.error(&format!("{path}.policy"), line, message);
            } else if !policies.contains(&policy) {
                let message = format!("the service has no policy {policy}: add it to policies");
                self.error(&format!("{path}.policy"), line, message);
            }
            vips.entry(policy).or_default().push(address);
        }
        vips
    }

    fn ingress(&mut self, path: &str, document: &ServiceDoc) -> Vec<Ingress> {
        let mut entries = Vec::new();
        for (i, entry) in document.ingress.iter().enumerate() {
            let path = format!("{path}.ingress[{i}]");
            let cluster = self.parse(&format!("{path}.cluster"), &entry.cluster);
            let rate = self.whole(&format!("{path}.rate"), &entry.rate, 0..=1_000_000_000);
            let limit = entry.max_latency.as_ref();
            let max_latency = limit.and_then(|it| self.parse(&format!("{path}.maxLatency"), it));
            if let (Some(cluster), Some(rate)) = (cluster, rate) {
                entries.push(Ingress {
                    cluster,
                    rate,
                    max_latency,
                });
            }
        }
        entries
    }

    fn weights(&mut self, document: Option<&WeightsDoc>) -> Option<Weights> {
        let Some(document) = document else {
            return Some(Weights::default());
        };
        let mut weight = |name: &str, text: &Option<Text>| match text {
            None => Some(0),
            Some(text) => self.weight(&format!("spec.weights.{name}"), text),
        };
        let energy = weight("energy", &document.energy);
        let cost = weight("cost", &document.cost);
        let latency = weight("latency", &document.latency);
        let performance = weight("performance", &document.performance);
        let weights = Weights {
            energy: energy?,
            cost: cost?,
            latency: latency?,
            performance: performance?,
        };
        let line = [
            &document.energy,
            &document.cost,
            &document.latency,
            &document.performance,
        ]
        .into_iter()
        .flatten()
        .map(|text| text.referenced.line())
        .next()
        .unwrap_or(0);
        if [
            weights.energy,
            weights.cost,
            weights.latency,
            weights.performance,
        ] == [0; 4]
        {
            self.error(
                "spec.weights",
                line,
                "all are zero: give at least one of energy, cost, latency, performance a positive weight",
            );
            return None;
        }
        Some(weights)
    }

    /// A number from 0 to 1000 with at most three decimals, in thousandths.
    fn weight(&mut self, path: &str, text: &Text) -> Option<u32> {
        let (whole, fraction) = text.value.split_once('.').unwrap_or((&text.value, "0"));
        let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
        let milli = (digits(whole) && digits(fraction) && fraction.len() <= 3)
            .then(|| format!("{fraction:0<3}"))
            .and_then(|padded| Some((whole.parse::<u32>().ok()?, padded.parse::<u32>().ok()?)))
            .filter(|(whole, _)| *whole <= 1000)
            .map(|(whole, milli)| whole * 1000 + milli);
        if milli.is_none() {
            let message = format!(
                "{:?} is not a weight: use a number from 0 to 1000 with at most three decimals",
                text.value
            );
            self.error(path, text.referenced.line(), message);
        }
        milli
    }
}
