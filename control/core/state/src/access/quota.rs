//! Resource quotas per namespace.
//!
//! ```text
//!  goals of a namespace --usage--> Amounts --check(quota)--> taken, or what is too much
//! ```
//!
//! Usage counts the requests of all replicas in the goals, not running instances. So it does not depend on the order of
//! changes, and a migration's second copy needs no quota. Applications that predate a new or lowered quota stay; they
//! may shrink but not grow. An autoscaled service counts with its `max`, so a quota never stops it from scaling.

use std::fmt;

use control_model::{
    goal::{Application, Bytes, Cpu},
    name::Name,
};
use serde::{Deserialize, Serialize};

use super::Access;
use crate::outcome::{Applied, Outcome, Refusal};

/// The limit on namespaces with a quota.
const QUOTAS: usize = 10_000;

/// A namespace's limits; `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    pub applications: Option<u64>,
    /// Replicas of all services.
    pub instances: Option<u64>,
    /// Processing power of all replicas.
    pub cpu: Option<Cpu>,
    /// Memory of all replicas.
    pub memory: Option<Bytes>,
    /// GPUs of all replicas.
    pub gpus: Option<u64>,
}

/// The total requests of some goals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amounts {
    pub applications: u64,
    /// Replicas of all services.
    pub instances: u64,
    /// Processing power of all replicas.
    pub cpu: Cpu,
    /// Memory of all replicas.
    pub memory: Bytes,
    /// GPUs of all replicas.
    pub gpus: u64,
}

impl Amounts {
    pub(crate) fn of(application: &Application) -> Self {
        let mut sum = Self {
            applications: 1,
            ..Self::default()
        };
        for service in application.services.values() {
            let (count, one) = (u64::from(service.most_replicas()), service.requests);
            sum = sum.plus(Self {
                applications: 0,
                instances: count,
                cpu: Cpu::milli(one.cpu.as_milli().saturating_mul(count)),
                memory: Bytes::new(one.memory.get().saturating_mul(count)),
                gpus: u64::from(one.gpus).saturating_mul(count),
            });
        }
        sum
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        let cpu = self.cpu.as_milli().saturating_add(other.cpu.as_milli());
        Self {
            applications: self.applications.saturating_add(other.applications),
            instances: self.instances.saturating_add(other.instances),
            cpu: Cpu::milli(cpu),
            memory: Bytes::new(self.memory.get().saturating_add(other.memory.get())),
            gpus: self.gpus.saturating_add(other.gpus),
        }
    }
}

/// Describes one exceeded limit. An amount that does not grow is tolerated.
fn problem<T: Copy + Ord + fmt::Display>(
    what: &str,
    (now, then): (T, T),
    most: Option<T>,
) -> Option<String> {
    let most = most.filter(|most| then > *most && then > now)?;
    Some(format!("{what} would be {then} of {most} ({now} now)"))
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |what, most: Option<u64>| most.map(|most| format!("{what} {most}"));
        let amounts = [
            count("applications", self.applications),
            count("instances", self.instances),
            self.cpu.map(|most| format!("cpu {most}")),
            self.memory.map(|most| format!("memory {most}")),
            count("gpus", self.gpus),
        ];
        let amounts: Vec<_> = amounts.into_iter().flatten().collect();
        f.write_str(&amounts.join(", "))
    }
}

impl Quota {
    /// The limits exceeded if usage changes from `now` to `then`.
    pub(crate) fn problems(&self, now: &Amounts, then: &Amounts) -> Vec<String> {
        let problems = [
            problem(
                "applications",
                (now.applications, then.applications),
                self.applications,
            ),
            problem("instances", (now.instances, then.instances), self.instances),
            problem("cpu", (now.cpu, then.cpu), self.cpu),
            problem("memory", (now.memory, then.memory), self.memory),
            problem("gpus", (now.gpus, then.gpus), self.gpus),
        ];
        problems.into_iter().flatten().collect()
    }
}

impl Access {
    pub(crate) fn set_quota(&mut self, namespace: &Name, quota: &Quota) -> Outcome {
        if *quota == Quota::default() {
            return Err(Refusal::Invalid {
                path: "quota".to_owned(),
                problem: "bounds nothing: name an amount, or remove the quota".to_owned(),
            });
        }
        if self.quotas.get(namespace) == Some(quota) {
            return Ok(Applied::Unchanged);
        }
        if self.quotas.len() >= QUOTAS && !self.quotas.contains_key(namespace) {
            return Err(Refusal::Exhausted {
                what: "quotas".to_owned(),
                size: QUOTAS as u64,
            });
        }
        self.quotas.insert(namespace.clone(), *quota);
        Ok(Applied::Changed)
    }

    pub(crate) fn remove_quota(&mut self, namespace: &Name) -> Outcome {
        Ok(match self.quotas.remove(namespace) {
            Some(_) => Applied::Changed,
            None => Applied::Unchanged,
        })
    }
}
