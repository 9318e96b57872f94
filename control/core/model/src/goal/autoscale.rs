//! The bounds and targets of a service that scales by load, with the meanings of a HorizontalPodAutoscaler.

use serde::{Deserialize, Serialize};

use super::{Latency, MAX_REPLICAS, Service, Writers};

const NO_PORTS: &str = "a service without ports gets no calls: declare its ports, or use cpu";

/// The autoscaling of one service. It has at least one target; of several, the one that needs most replicas wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autoscale {
    /// At least 1.
    pub min: u32,
    /// At least `min`. Quotas and limits count this many replicas.
    pub max: u32,
    /// Target of the mean CPU use, in percent of `requests.cpu`; not 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_percent: Option<u32>,
    /// Target of the calls per second that one instance takes; not 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub calls_per_instance: Option<u32>,
    /// Target of the median response time that callers see; not 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_time: Option<Latency>,
    /// True if it scales ahead of the daily pattern.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub predict: bool,
}

impl Autoscale {
    /// True if `replicas` is within its bounds.
    #[must_use]
    pub fn allows(&self, replicas: u32) -> bool {
        (self.min..=self.max).contains(&replicas)
    }
}

impl Service {
    /// The most replicas that it can have without a change of its goal.
    #[must_use]
    pub fn most_replicas(&self) -> u32 {
        self.autoscale.map_or(self.replicas, |it| it.max)
    }

    /// The field and the reason, if its `autoscale` cannot work.
    pub fn autoscale_problem(&self) -> Option<(&'static str, String)> {
        let it = self.autoscale?;
        let (min, max, replicas) = (it.min, it.max, self.replicas);
        let targets = [it.cpu_percent, it.calls_per_instance];
        let (field, problem) = if !self.runtime.restart.is_always() {
            let problem =
                "a job runs to its end and cannot scale by load: leave out autoscale or restart";
            ("autoscale", problem.to_owned())
        } else if self.writers == Writers::One {
            let problem = "writers: one allows only one replica: leave out autoscale or writers";
            ("autoscale", problem.to_owned())
        } else if min == 0 {
            let problem = "0 leaves no instance whose load could be measured: use 1 or more";
            ("autoscale.min", problem.to_owned())
        } else if !(min..=MAX_REPLICAS).contains(&max) {
            let problem =
                format!("{max} is out of range with min: {min}: use {min} to {MAX_REPLICAS}");
            ("autoscale.max", problem)
        } else if targets == [None; 2] && it.response_time.is_none() || targets.contains(&Some(0)) {
            let problem =
                "has no target: add cpu: 70%, callsPerInstance: 100 or responseTime: 200ms";
            ("autoscale", problem.to_owned())
        } else if it.response_time == Some(Latency::us(0)) {
            let problem = "0 cannot be reached: use a time that the service meets without load, such as 200ms";
            ("autoscale.responseTime", problem.to_owned())
        } else if it.response_time.is_some() && self.ports.is_empty() {
            ("autoscale.responseTime", NO_PORTS.to_owned())
        } else if it.predict && targets == [None; 2] {
            let problem = "true needs a load to forecast, and responseTime is none: add cpu or callsPerInstance, or leave predict out";
            ("autoscale.predict", problem.to_owned())
        } else if let Some(percent) = it.cpu_percent.filter(|_| self.requests.cpu.as_milli() == 0) {
            let problem = format!(
                "{percent}% is a share of requests.cpu, and the service requests none: add requests: {{ cpu: 250m }}, or use callsPerInstance"
            );
            ("autoscale.cpu", problem)
        } else if it.calls_per_instance.is_some() && self.ports.is_empty() {
            ("autoscale.callsPerInstance", NO_PORTS.to_owned())
        } else if replicas != 0 && !it.allows(replicas) {
            let problem = format!(
                "{replicas} is outside autoscale's bounds: use {min} to {max}, or 0 to stop the service, or change autoscale.min and autoscale.max"
            );
            ("replicas", problem)
        } else {
            return None;
        };
        Some((field, problem))
    }
}
