//! A cluster's facts, and the origin of their figures. The agent reads them; the Knowledge Base records source, time and problem.
//!
//! A figure without an entry in [`ClusterFacts::sources`] is the declared one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

pub use self::pools::{NodePool, pools_problem};
use crate::{
    goal::{Bandwidth, Tier, location::Location},
    name::Name,
    placement::Total,
};

mod pools;
pub mod stated;

pub const MAX_UPLINK_BPS: u64 = Bandwidth::MAX_BPS;
/// Limit of a source's name and of a problem's text.
pub const MAX_TEXT_BYTES: usize = 400;

/// A fact that a source can give. It is written as its field in [`ClusterFacts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Figure {
    #[serde(rename = "cpu_price_ueur_h")]
    CpuPrice,
    #[serde(rename = "memory_price_ueur_h")]
    MemoryPrice,
    #[serde(rename = "egress_price_ueur_gib")]
    EgressPrice,
    #[serde(rename = "cpu_power_mw")]
    Power,
    #[serde(rename = "carbon_g_kwh")]
    Carbon,
}

impl Figure {
    pub const ALL: [Self; 5] = [
        Self::CpuPrice,
        Self::MemoryPrice,
        Self::EgressPrice,
        Self::Power,
        Self::Carbon,
    ];

    /// The name of its field.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::CpuPrice => "cpu_price_ueur_h",
            Self::MemoryPrice => "memory_price_ueur_h",
            Self::EgressPrice => "egress_price_ueur_gib",
            Self::Power => "cpu_power_mw",
            Self::Carbon => "carbon_g_kwh",
        }
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The state of one figure's source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceStatus {
    /// `rapl`, `kepler`, `electricity_maps`, `great_britain` or `file`.
    pub source: String,
    /// The time that the reading is of, milliseconds since the Unix epoch. The agent may have a reading of about the
    /// same value that is up to an hour newer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_ms: Option<u64>,
    /// The reason why the declared figure holds instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl SourceStatus {
    /// True if the figure is the source's; otherwise it is the declared one.
    #[must_use]
    pub fn is_followed(&self) -> bool {
        self.read_ms.is_some() && self.problem.is_none()
    }

    /// True between the agent's start and its first result.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.read_ms.is_none() && self.problem.is_none()
    }
}

/// The facts that a hello carries beside its [`ClusterFacts`], where 0.5.0 reads and writes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FactDetails {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink_bps: Option<u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<Figure, SourceStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<BTreeSet<Name>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_pools: Vec<NodePool>,
    #[serde(default, skip_serializing_if = "Total::is_unlimited")]
    pub total: Total,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_mobile: bool,
}

impl FactDetails {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The reason why `bps` cannot be a cluster's uplink, with the way out.
#[must_use]
pub fn uplink_problem(bps: u64) -> Option<String> {
    let (uplink, limit) = (Bandwidth::bps(bps), Bandwidth::bps(MAX_UPLINK_BPS));
    let why = match bps {
        0 => "carries nothing".to_owned(),
        1..=MAX_UPLINK_BPS => return None,
        _ => format!("is more than {limit}, the speed of the fastest Ethernet port"),
    };
    Some(format!(
        "{uplink} {why}: state the bandwidth of the cluster's way to the others, such as 1Gbps, or leave it out for no limit"
    ))
}

impl ClusterFacts {
    #[must_use]
    pub fn figure(&self, figure: Figure) -> u64 {
        match figure {
            Figure::CpuPrice => self.cpu_price_ueur_h,
            Figure::MemoryPrice => self.memory_price_ueur_h,
            Figure::EgressPrice => self.egress_price_ueur_gib,
            Figure::Power => self.cpu_power_mw,
            Figure::Carbon => self.carbon_g_kwh,
        }
    }

    pub fn set_figure(&mut self, figure: Figure, value: u64) {
        *match figure {
            Figure::CpuPrice => &mut self.cpu_price_ueur_h,
            Figure::MemoryPrice => &mut self.memory_price_ueur_h,
            Figure::EgressPrice => &mut self.egress_price_ueur_gib,
            Figure::Power => &mut self.cpu_power_mw,
            Figure::Carbon => &mut self.carbon_g_kwh,
        } = value;
    }

    /// Removes the details. The figures stay.
    pub fn take_details(&mut self) -> FactDetails {
        FactDetails {
            uplink_bps: self.uplink_bps.take(),
            sources: std::mem::take(&mut self.sources),
            location: self.location.take(),
            namespaces: self.namespaces.take(),
            node_pools: std::mem::take(&mut self.node_pools),
            total: std::mem::take(&mut self.total),
            is_mobile: std::mem::take(&mut self.is_mobile),
        }
    }

    /// Undoes [`ClusterFacts::take_details`].
    pub fn set_details(&mut self, details: FactDetails) {
        (self.uplink_bps, self.sources) = (details.uplink_bps, details.sources);
        (self.location, self.namespaces) = (details.location, details.namespaces);
        (self.node_pools, self.total) = (details.node_pools, details.total);
        self.is_mobile = details.is_mobile;
    }

    /// Drops a list of namespaces that is too long for the log. The agent still refuses those that it leaves out.
    pub fn bound_namespaces(&mut self) {
        self.namespaces.take_if(|it| it.len() > stated::MAX_ENTRIES);
    }

    /// The reason why a lead refuses these facts. Declared figures have no limits.
    #[must_use]
    pub fn details_problem(&self) -> Option<String> {
        if let Some(problem) = self.uplink_bps.and_then(uplink_problem) {
            return Some(format!("facts.uplink: {problem}"));
        }
        if let Some(problem) = pools_problem(&self.node_pools) {
            return Some(format!("facts.node_pools: {problem}"));
        }
        self.sources.iter().find_map(|(figure, status)| {
            let problem = status.problem.as_ref().map_or(0, String::len);
            let bytes = status.source.len().max(problem);
            (bytes > MAX_TEXT_BYTES).then(|| {
                format!("sources.{figure}: a text has {bytes} bytes: send at most {MAX_TEXT_BYTES}")
            })
        })
    }

    /// Keeps the readings of `known` for sources that are pending, so that an agent's restart moves nothing.
    pub fn inherit_readings(&mut self, known: &Self) {
        for (figure, before) in known.sources.iter().filter(|it| it.1.is_followed()) {
            let waits = |now: &SourceStatus| now.is_pending() && now.source == before.source;
            if self.sources.get(figure).is_some_and(waits) {
                self.sources.insert(*figure, before.clone());
                self.set_figure(*figure, known.figure(*figure));
            }
        }
    }

    /// True if the two differ at most in [`ClusterFacts::sources`], which no decision reads.
    #[must_use]
    pub fn decides_like(&self, other: &Self) -> bool {
        let mut alike = self.clone();
        alike.sources.clone_from(&other.sources);
        alike == *other
    }
}

/// A cluster's properties, as its operator declared them or its agent read them from a source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterFacts {
    pub tier: Tier,
    /// Its jurisdiction, for residency constraints: an ISO 3166 code or an operator's own name.
    pub region: String,
    /// Free labels for constraints.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Price of one vCPU for an hour, micro-EUR.
    pub cpu_price_ueur_h: u64,
    /// Price of one GiB of memory for an hour, micro-EUR.
    #[serde(default)]
    pub memory_price_ueur_h: u64,
    /// Price of one GiB that leaves the cluster, micro-EUR.
    #[serde(default)]
    pub egress_price_ueur_gib: u64,
    /// Marginal power of one busy vCPU, milliwatt.
    pub cpu_power_mw: u64,
    /// Carbon intensity of the cluster's power, grams of CO2 equivalent per kWh.
    pub carbon_g_kwh: u64,
    /// The cluster's own prefixes (pod, service, node), checked against the mesh's.
    #[serde(default)]
    pub prefixes: Vec<ipnet::IpNet>,
    /// The bandwidth between this cluster and all others, which links book; bits per second. `None` is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink_bps: Option<u64>,
    /// The figures that have a source. The fields above hold the values in force.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<Figure, SourceStatus>,
    /// For `constraints.location`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<Location>,
    /// The agent's `accepts.namespaces`. Only its hello has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<BTreeSet<Name>>,
    /// On Kubernetes: the nodes that its autoscaler can add.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_pools: Vec<NodePool>,
    /// The agent's `accepts.total`. Only its hello has it.
    #[serde(default, skip_serializing_if = "Total::is_unlimited")]
    pub total: Total,
    /// The location has a source, so its changes are routine. Only the agent's hello has it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_mobile: bool,
}

impl ClusterFacts {
    /// A cluster with zero prices and zero carbon.
    #[must_use]
    pub fn new(tier: Tier, region: &str) -> Self {
        Self {
            tier,
            region: region.to_owned(),
            labels: BTreeMap::new(),
            cpu_price_ueur_h: 0,
            memory_price_ueur_h: 0,
            egress_price_ueur_gib: 0,
            cpu_power_mw: 0,
            carbon_g_kwh: 0,
            prefixes: Vec::new(),
            uplink_bps: None,
            sources: BTreeMap::new(),
            location: None,
            namespaces: None,
            node_pools: Vec::new(),
            total: Total::default(),
            is_mobile: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::goal::Tier;

    fn facts(
        carbon: u64,
        source: &str,
        read_ms: Option<u64>,
        problem: Option<&str>,
    ) -> ClusterFacts {
        let status = SourceStatus {
            source: source.to_owned(),
            read_ms,
            problem: problem.map(str::to_owned),
        };
        ClusterFacts {
            carbon_g_kwh: carbon,
            sources: [(Figure::Carbon, status)].into(),
            ..ClusterFacts::new(Tier::Edge, "AT")
        }
    }

    #[test]
    fn a_figure_is_named_as_its_field() {
        for figure in Figure::ALL {
            let mut facts = ClusterFacts::new(Tier::Edge, "AT");
            facts.set_figure(figure, 7);
            assert_eq!(facts.figure(figure), 7);
            assert_eq!(serde_json::to_value(facts).unwrap()[figure.as_str()], 7);
            assert_eq!(serde_json::to_value(figure).unwrap(), figure.as_str());
        }
    }

    #[test]
    fn details_leave_the_facts_and_return_whole() {
        let mut whole = facts(40, "file", Some(1), None);
        whole.uplink_bps = Some(1000);
        whole.location = Location::parse("1", "2").ok();
        whole.total.gpus = Some(1);
        whole.is_mobile = true;
        let mut bare = whole.clone();
        let details = bare.take_details();
        let json = serde_json::to_string(&bare).unwrap();
        assert!(
            !json.contains("uplink") && !json.contains("sources") && !json.contains("location"),
            "{json}"
        );
        assert_eq!(bare.carbon_g_kwh, 40);
        bare.set_details(details);
        assert_eq!(bare, whole);
    }

    #[test]
    fn a_lead_refuses_an_impossible_uplink_and_a_long_text() {
        let with = |bps| ClusterFacts {
            uplink_bps: Some(bps),
            ..ClusterFacts::new(Tier::Edge, "AT")
        };
        assert_eq!(with(MAX_UPLINK_BPS).details_problem(), None);
        let long = "x".repeat(MAX_TEXT_BYTES + 1);
        for (facts, begin) in [
            (
                with(1_000_000_000_000),
                "facts.uplink: 1000Gbps is more than 800Gbps",
            ),
            (with(0), "facts.uplink: 0bps carries nothing"),
            (facts(1, "file", None, Some(&long)), "sources.carbon_g_kwh"),
        ] {
            let problem = facts.details_problem().unwrap();
            assert!(problem.starts_with(begin), "{problem}");
        }
    }

    #[test]
    fn only_a_pending_source_inherits_and_only_its_own_good_reading() {
        let good = facts(40, "file", Some(1), None);
        let mut restarted = facts(300, "file", None, None);
        restarted.inherit_readings(&good);
        assert_eq!(restarted, good);
        let stale = facts(200, "file", Some(1), Some("stale"));
        for (new, known) in [
            (facts(300, "great_britain", None, None), &good),
            (facts(300, "file", None, Some("unreadable")), &good),
            (facts(50, "file", Some(2), None), &good),
            (facts(300, "file", None, None), &stale),
        ] {
            let mut merged = new.clone();
            merged.inherit_readings(known);
            assert_eq!(merged, new);
        }
    }

    #[test]
    fn a_newer_reading_of_the_same_value_decides_alike() {
        let first = facts(40, "file", Some(1), None);
        assert!(first.decides_like(&facts(40, "file", Some(2), None)));
        assert!(!first.decides_like(&facts(41, "file", Some(1), None)));
    }
}
