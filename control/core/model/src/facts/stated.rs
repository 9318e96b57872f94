//! The facts of a cluster that an admin has stated. They override those that its agent reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

use super::ClusterFacts;
use crate::{
    goal::{Constraints, Tier},
    label::Class,
    name::Name,
};

/// The limit on a cluster's namespaces, and on its stated labels.
pub const MAX_ENTRIES: usize = 1_000;
/// The limit on a stated region, and on a label's key or value. A key of Kubernetes has up to 317 bytes.
const MAX_BYTES: usize = 320;

/// A fact that an admin can state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fact {
    Namespaces,
    Region,
    Tier,
    Labels,
    Share,
}

impl Fact {
    pub const ALL: [Self; 5] = [
        Self::Namespaces,
        Self::Region,
        Self::Tier,
        Self::Labels,
        Self::Share,
    ];
    /// The facts that stay as they were at the join, until an admin changes them.
    pub const RECORDED: [Self; 3] = [Self::Region, Self::Tier, Self::Labels];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Namespaces => "namespaces",
            Self::Region => "region",
            Self::Tier => "tier",
            Self::Labels => "labels",
            Self::Share => "share",
        }
    }
}

/// The entry of [`StatedFacts::share`] that stands for all namespaces.
pub const EVERY_NAMESPACE: &str = "*";

/// `None` leaves a fact to the cluster's agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StatedFacts {
    /// The only namespaces that the cluster may run or deploy in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<BTreeSet<Name>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<Tier>,
    /// All its labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    /// The namespaces in which it may declare goals and exports, in place of those that the leads share with every cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<BTreeSet<String>>,
}

impl StatedFacts {
    /// All that an agent reports of these facts.
    #[must_use]
    pub fn of(facts: &ClusterFacts) -> Self {
        Self {
            namespaces: facts.namespaces.clone(),
            region: Some(facts.region.clone()),
            tier: Some(facts.tier),
            labels: Some(facts.labels.clone()),
            share: None,
        }
    }

    /// Fills in the facts that a host which nobody has seen must not choose.
    #[must_use]
    pub fn with_safe_defaults(self) -> Self {
        let defaults = Self {
            namespaces: Some("default".parse().into_iter().collect()),
            region: Some("unknown".to_owned()),
            tier: Some(Tier::Edge),
            labels: Some(BTreeMap::new()),
            share: Some(BTreeSet::new()),
        };
        defaults.updated(&self, &BTreeSet::new())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// One fact as `weft cluster set` takes it.
    #[must_use]
    pub fn text(&self, fact: Fact) -> Option<String> {
        let joined = |items: Vec<String>| match items.is_empty() {
            true => "''".to_owned(),
            false => items.join(","),
        };
        match fact {
            Fact::Namespaces => (self.namespaces.as_ref())
                .map(|it| joined(it.iter().map(Name::to_string).collect())),
            Fact::Region => self.region.clone(),
            Fact::Tier => self.tier.map(|it| format!("{it:?}").to_lowercase()),
            Fact::Labels => (self.labels.as_ref())
                .map(|it| joined(it.iter().map(|(k, v)| format!("{k}={v}")).collect())),
            Fact::Share => (self.share.as_ref()).map(|it| joined(it.iter().cloned().collect())),
        }
    }

    /// Drops the facts of `unset`, then takes those that `set` has.
    #[must_use]
    pub fn updated(mut self, set: &Self, unset: &BTreeSet<Fact>) -> Self {
        for fact in unset {
            match fact {
                Fact::Namespaces => self.namespaces = None,
                Fact::Region => self.region = None,
                Fact::Tier => self.tier = None,
                Fact::Labels => self.labels = None,
                Fact::Share => self.share = None,
            }
        }
        Self {
            namespaces: set.namespaces.clone().or(self.namespaces),
            region: set.region.clone().or(self.region),
            tier: set.tier.or(self.tier),
            labels: set.labels.clone().or(self.labels),
            share: set.share.clone().or(self.share),
        }
    }

    /// Writes region, tier and labels over `facts`. The agent's namespaces stay, since it refuses all others itself.
    pub fn override_in(&self, facts: &mut ClusterFacts) {
        if let Some(region) = &self.region {
            facts.region.clone_from(region);
        }
        if let Some(labels) = &self.labels {
            facts.labels.clone_from(labels);
        }
        facts.tier = self.tier.unwrap_or(facts.tier);
    }

    #[must_use]
    pub fn accepts(&self, namespace: &Name) -> bool {
        (self.namespaces.as_ref()).is_none_or(|it| it.contains(namespace))
    }

    /// The first of these facts that rules out a service.
    #[must_use]
    pub fn objection(&self, namespace: &Name, wanted: &Constraints) -> Option<Fact> {
        let is_elsewhere = |region: &String| {
            let mut regions = wanted.residency.iter();
            regions.len() > 0 && !regions.any(|it| it.eq_ignore_ascii_case(region))
        };
        let is_other_tier = |it| !wanted.tiers.is_empty() && !wanted.tiers.contains(&it);
        let lacks_label = |labels: &BTreeMap<String, String>| {
            (wanted.labels.iter()).any(|(key, value)| labels.get(key) != Some(value))
                || wanted.expressions.iter().any(|it| !it.matches(labels))
        };
        Fact::ALL.into_iter().find(|fact| match fact {
            Fact::Namespaces => !self.accepts(namespace),
            Fact::Region => self.region.as_ref().is_some_and(is_elsewhere),
            Fact::Tier => self.tier.is_some_and(is_other_tier),
            Fact::Labels => self.labels.as_ref().is_some_and(lacks_label),
            Fact::Share => false,
        })
    }

    /// The reason why a stated class is invalid.
    #[must_use]
    pub fn class_problem(&self) -> Option<String> {
        let mut labels = self.labels.iter().flatten();
        labels.find_map(|(key, value)| Class::of(key)?.problem(value))
    }

    /// The fact that is invalid, and why.
    #[must_use]
    pub fn problem(&self) -> Option<(Fact, String)> {
        let is_bad = |it: &&String| it.len() > MAX_BYTES || it.chars().any(char::is_control);
        let rule = format!("write up to {MAX_BYTES} bytes without control characters");
        let counts = [
            (Fact::Namespaces, self.namespaces.iter().flatten().count()),
            (Fact::Labels, self.labels.iter().flatten().count()),
            (Fact::Share, self.share.iter().flatten().count()),
        ];
        if let Some((fact, count)) = counts.into_iter().find(|it| it.1 > MAX_ENTRIES) {
            return Some((
                fact,
                format!("has {count} entries: give at most {MAX_ENTRIES}"),
            ));
        }
        let shared = self
            .share
            .iter()
            .flatten()
            .filter(|it| *it != EVERY_NAMESPACE);
        if let Some(error) = shared.filter_map(|it| it.parse::<Name>().err()).next() {
            return Some((Fact::Share, format!("takes namespaces or *: {error}")));
        }
        if self.region.iter().any(|it| it.is_empty() || is_bad(&it)) {
            return Some((
                Fact::Region,
                format!("is empty or invalid: {rule}, as in DE"),
            ));
        }
        let mut labels = self.labels.iter().flatten();
        labels
            .any(|(key, value)| key.is_empty() || is_bad(&key) || is_bad(&value))
            .then(|| {
                (
                    Fact::Labels,
                    format!("has an empty key or an invalid text: {rule}"),
                )
            })
    }
}

/// As the flags of `weft cluster set`.
impl fmt::Display for StatedFacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flag = |it: Fact| Some(format!("--{} {}", it.as_str(), self.text(it)?));
        f.write_str(&Vec::from_iter(Fact::ALL.into_iter().filter_map(flag)).join(" "))
    }
}
