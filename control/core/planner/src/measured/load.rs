//! The present load of services and links, as users see it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use control_model::{
    goal::{self, PolicyName},
    name::ServiceName,
    usage::{Rate, ResponseSummary},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    demand::{Demand, Demands, blend},
    inventory::Inventory,
    readings::Readings,
};

/// The share of its limit from which an instance is throttled in bursts.
const NEAR_LIMIT_PERCENT: u64 = 90;

/// The last 15 s or so, without hysteresis. An absent entry is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Loads {
    pub services: BTreeMap<ServiceName, ServiceLoad>,
    /// By caller and callee.
    pub links: BTreeMap<ServiceName, BTreeMap<ServiceName, LinkLoad>>,
    pub callers: BTreeMap<ServiceName, CallHistory>,
}

/// A service's calls since this leader began to measure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallHistory {
    /// The intervals in which all of its instances were counted.
    pub intervals: u32,
    pub called: BTreeSet<ServiceName>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkLoad {
    pub rate: Rate,
    /// The policy that carries most calls; `None` while the link is idle.
    pub policy: Option<PolicyName>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceLoad {
    pub ready: u32,
    /// The mean use of one instance, thousandths of a vCPU.
    pub cpu_milli: Option<u64>,
    /// The mean use of one instance in percent of its request, if it has one.
    pub cpu_percent: Option<u32>,
    /// The calls to all instances together, thousandths per second.
    pub milli_calls_s: Option<u64>,
    pub saturation: Option<Saturation>,
    /// The outcomes of the calls that ended.
    pub responses: Option<ResponseSummary>,
}

/// The resource that a service has used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Saturation {
    /// Its instances use 90 % or more of their CPU limit.
    CpuLimit,
    /// Its instances have no CPU limit and use all of their request. They get more only while their nodes have some spare.
    CpuRequest,
    /// Its load is above the autoscaler's target, and it has its maximum of replicas.
    MaxReplicas,
}

impl fmt::Display for Saturation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CpuLimit => "at its CPU limit",
            Self::CpuRequest => "uses all the CPU that it requests",
            Self::MaxReplicas => "needs more replicas than autoscale.max",
        })
    }
}

impl ServiceLoad {
    fn of(goal: &goal::Service, demand: &Demand) -> Option<Self> {
        let cpu_milli = demand.mean_milli;
        let milli_calls_s = (!demand.lacks_calls).then_some(demand.milli_calls_s);
        cpu_milli.or(milli_calls_s)?;
        let percent_of = |whole: goal::Cpu| (cpu_milli? * 100).checked_div(whole.as_milli());
        let of_request = percent_of(goal.requests.cpu);
        let saturation = match percent_of(goal.runtime.limits.cpu) {
            Some(percent) => (percent >= NEAR_LIMIT_PERCENT).then_some(Saturation::CpuLimit),
            None => (of_request >= Some(100)).then_some(Saturation::CpuRequest),
        };
        Some(Self {
            ready: demand.ready,
            cpu_milli,
            cpu_percent: of_request.map(|it| u32::try_from(it).unwrap_or(u32::MAX)),
            milli_calls_s,
            saturation,
            responses: demand.responses,
        })
    }
}

impl Loads {
    /// The loads after one more interval. Only the autoscaler knows of [`Saturation::MaxReplicas`].
    #[must_use]
    pub fn next(&self, inventory: &Inventory, readings: &Readings, demands: &Demands) -> Self {
        let services = inventory.services().filter_map(|(service, goal)| {
            let load = ServiceLoad::of(goal, demands.0.get(&service)?)?;
            Some((service, load))
        });
        let mut loads = Self {
            services: services.collect(),
            links: BTreeMap::new(),
            callers: self.next_callers(readings),
        };
        for (from, link) in inventory.links() {
            let Some(reading) = readings.complete_link(&from, &link.to) else {
                continue;
            };
            let (before, now) = (self.link(&from, &link.to), reading.total());
            let rate = Rate {
                milli_calls_s: blend(before.map(|it| it.rate.milli_calls_s), now.milli_calls_s),
                bytes_s: blend(before.map(|it| it.rate.bytes_s), now.bytes_s),
            };
            let busiest = reading.by_policy.iter().max_by_key(|(_, rate)| **rate);
            let fading = before
                .and_then(|it| it.policy)
                .filter(|_| rate != Rate::default());
            let policy = busiest.map(|(policy, _)| *policy).or(fading);
            let links = loads.links.entry(from).or_default();
            links.insert(link.to.clone(), LinkLoad { rate, policy });
        }
        loads
    }

    fn next_callers(&self, readings: &Readings) -> BTreeMap<ServiceName, CallHistory> {
        let histories = readings.links.iter().map(|(from, links)| {
            let mut history = self.callers.get(from).cloned().unwrap_or_default();
            let is_counted = links
                .keys()
                .any(|to| readings.complete_link(from, to).is_some());
            history.intervals = history.intervals.saturating_add(is_counted.into());
            history.called.retain(|to| links.contains_key(to));
            let called = links.iter().filter(|(_, it)| it.is_called);
            history.called.extend(called.map(|(to, _)| to.clone()));
            (from.clone(), history)
        });
        histories.collect()
    }

    #[must_use]
    pub fn link(&self, from: &ServiceName, to: &ServiceName) -> Option<&LinkLoad> {
        self.links.get(from)?.get(to)
    }
}
