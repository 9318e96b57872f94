//! A placement decision, as the log records it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::name::{Atom, Name};

/// A slot's placement and the reasons for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The cluster that won.
    pub cluster: Name,
    /// Its parts of the objective.
    pub parts: Parts,
    /// The losing clusters; in a large mesh only the runners-up.
    pub others: BTreeMap<Name, Lost>,
    /// The objective of the whole application, micro-EUR per hour.
    pub objective: u64,
    /// No placement of the application in the searched clusters can be below this, micro-EUR per hour.
    pub lower_bound: u64,
    /// Hex SHA-256 of its [`Grounds`](super::Grounds), which are kept beside the log for a while. All decisions of a round share them;
    /// later ones also account for the capacity that earlier ones took.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grounds: Option<Atom>,
    /// The instance's footprint before and after, if the decision moves one that runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gain: Option<Box<Gain>>,
}

impl Decision {
    /// The choice of a cluster that was not compared with others.
    #[must_use]
    pub fn without_search(cluster: Name) -> Self {
        Self {
            cluster,
            parts: Parts::default(),
            others: BTreeMap::new(),
            objective: 0,
            lower_bound: 0,
            grounds: None,
            gain: None,
        }
    }
}

/// The reason why a cluster was not chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lost {
    /// Hard constraints, each with its numbers.
    Refused(Vec<String>),
    /// It would have cost more.
    Dearer {
        parts: Parts,
        /// The difference, micro-EUR per hour.
        by: u64,
    },
}

/// An instance in one cluster, with everything else where it is. Traffic and CPU use are measured, or else declared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Footprint {
    /// Rent of processor and memory, and egress of its own calls and of entering ones, micro-EUR per hour.
    pub cost_ueur_h: u64,
    /// Milligrams of CO2e per hour.
    pub carbon_mg_h: u64,
    /// The power of the CPU that it uses, milliwatt.
    #[serde(default)]
    pub power_mw: u64,
    /// Mean round trip of its calls in both directions, by their rates, microseconds; `None` without a measured one.
    pub rtt_us: Option<u64>,
}

/// The effect of a move on the instance, as it was expected when the move was decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gain {
    pub before: Footprint,
    pub after: Footprint,
    /// True if power and carbon are those of the CPU request, because the use was not measured yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub assumes_request: bool,
}

/// The terms of the objective, each already weighted: a score on the scale of micro-EUR per hour. Money is in [`Footprint`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Parts {
    /// Carbon of the power drawn.
    pub energy: u64,
    /// Processing power, memory, egress.
    pub cost: u64,
    /// Network latency of calls.
    pub latency: u64,
    /// The penalty for a crowded or unreliable cluster.
    pub performance: u64,
}

impl Parts {
    /// Each term with its name, in the order shown to users.
    #[must_use]
    pub fn terms(&self) -> [(&'static str, u64); 4] {
        [
            ("energy", self.energy),
            ("cost", self.cost),
            ("latency", self.latency),
            ("performance", self.performance),
        ]
    }

    /// Their sum, micro-EUR per hour.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.energy
            .saturating_add(self.cost)
            .saturating_add(self.latency)
            .saturating_add(self.performance)
    }

    pub fn plus(self, other: Self) -> Self {
        Self {
            energy: self.energy.saturating_add(other.energy),
            cost: self.cost.saturating_add(other.cost),
            latency: self.latency.saturating_add(other.latency),
            performance: self.performance.saturating_add(other.performance),
        }
    }
}
