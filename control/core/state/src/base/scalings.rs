//! The recent changes of each service's replicas, for `weft history`. No decision reads them.

use std::{fmt, sync::Arc};

use control_model::{feature::Feature, name::ServiceName};
use serde::{Deserialize, Serialize};

use super::KnowledgeBase;

/// Changes kept per service.
pub const SCALINGS_KEPT: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scaling {
    /// Log time.
    pub at_ms: u64,
    pub from: u32,
    pub to: u32,
    pub reason: ScaleReason,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScaleReason {
    pub cause: ScaleCause,
    /// The autoscaler's measurement, in percent of its target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_percent: Option<u32>,
}

impl ScaleReason {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl From<ScaleCause> for ScaleReason {
    fn from(cause: ScaleCause) -> Self {
        Self {
            cause,
            load_percent: None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScaleCause {
    Goal,
    User,
    /// Its command names no target.
    #[default]
    Autoscaler,
    Cpu,
    Calls,
    ResponseTime,
    NoGain,
    Forecast,
}

impl fmt::Display for ScaleCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Goal => "its goal changed",
            Self::User => "a user scaled it",
            Self::Autoscaler => "autoscaled",
            Self::Cpu => "autoscaled by CPU use",
            Self::Calls => "autoscaled by calls",
            Self::ResponseTime => "autoscaled by response time",
            Self::NoGain => "more replicas did not shorten the response time",
            Self::Forecast => "autoscaled by the daily pattern",
        })
    }
}

impl KnowledgeBase {
    pub(super) fn record_scaling(&mut self, name: &ServiceName, scaling: Scaling) {
        if self.supports(Feature::ScaleHistory)
            && let Some(service) = self.services.get_mut(name)
        {
            let scalings = Arc::make_mut(service).scalings.get_or_insert_default();
            let scalings = Arc::make_mut(scalings);
            if scalings.len() >= SCALINGS_KEPT {
                scalings.pop_front();
            }
            scalings.push_back(scaling);
        }
    }

    /// A service's recent changes of replicas, oldest first.
    pub fn scalings_of<'a>(
        &'a self,
        name: &ServiceName,
    ) -> impl Iterator<Item = &'a Scaling> + use<'a> {
        let scalings = self
            .services
            .get(name)
            .and_then(|it| it.scalings.as_deref());
        scalings.into_iter().flatten()
    }
}
