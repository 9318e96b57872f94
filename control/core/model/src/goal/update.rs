//! The pace at which a service's instances are replaced, with the meanings of a Kubernetes Deployment.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::MAX_REPLICAS;

/// The update settings of a service, as far as the goal file gives them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdatePolicy {
    /// Seconds that a new instance must stay ready before it counts as available.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_ready_s: Option<u32>,
    /// Replicas that may be unavailable because of updates and moves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<Portion>,
    /// Instances that may run beyond the number of replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_surge: Option<Portion>,
}

impl UpdatePolicy {
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A number of replicas: absolute, or in percent of all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Portion {
    Count(u32),
    Percent(u32),
}

impl Portion {
    #[must_use]
    pub fn is_zero(self) -> bool {
        matches!(self, Self::Count(0) | Self::Percent(0))
    }

    /// Its share of `replicas`, rounded down.
    #[must_use]
    pub fn floor(self, replicas: u32) -> u32 {
        match self {
            Self::Count(count) => count,
            Self::Percent(percent) => replicas.saturating_mul(percent) / 100,
        }
    }

    /// Its share of `replicas`, rounded up.
    #[must_use]
    pub fn ceil(self, replicas: u32) -> u32 {
        match self {
            Self::Count(count) => count,
            Self::Percent(percent) => replicas.saturating_mul(percent).div_ceil(100),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid number of replicas: use 0 to {MAX_REPLICAS}, or 0% to 100%")]
pub struct PortionError(String);

impl FromStr for Portion {
    type Err = PortionError;

    fn from_str(text: &str) -> Result<Self, PortionError> {
        let number = |digits: &str, most| digits.trim().parse().ok().filter(|it| *it <= most);
        let portion = match text.strip_suffix('%') {
            Some(digits) => number(digits, 100).map(Self::Percent),
            None => number(text, MAX_REPLICAS).map(Self::Count),
        };
        portion.ok_or_else(|| PortionError(text.to_owned()))
    }
}
