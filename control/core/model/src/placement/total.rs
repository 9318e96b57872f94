//! The part of a cluster that its operator lends to the mesh. The leads and the agent judge by the same rules.
//!
//! It limits the sum of the requests of all instances there, as a ResourceQuota of Kubernetes does. It does not limit their use.

use serde::{Deserialize, Serialize};

use super::Load;
use crate::goal::{Bytes, Cpu};

/// `accepts.total`; `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Total {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Cpu>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Bytes>,
}

impl Total {
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// The part that `taken` leaves. A resource without a limit has nearly `u64::MAX`.
    #[must_use]
    pub fn free(&self, taken: Load) -> Load {
        let all = Load {
            cpu_milli: self.cpu.map_or(u64::MAX, Cpu::as_milli),
            disk: u64::MAX,
            gpus: self.gpus.map_or(u64::MAX, u64::from),
            memory: self.memory.map_or(u64::MAX, Bytes::get),
        };
        all.minus(taken)
    }

    /// The reason why `needs` does not fit beside `taken`, with the numbers.
    #[must_use]
    pub fn shortage(&self, taken: Load, needs: Load) -> Option<String> {
        let free = self.free(taken);
        let (what, amounts) =
            if let Some(of) = self.cpu.filter(|_| needs.cpu_milli > free.cpu_milli) {
                let amounts = [Cpu::milli(needs.cpu_milli), Cpu::milli(free.cpu_milli), of];
                ("cpu", amounts.map(|it| it.to_string()))
            } else if let Some(of) = self.memory.filter(|_| needs.memory > free.memory) {
                let amounts = [Bytes::new(needs.memory), Bytes::new(free.memory), of];
                ("memory", amounts.map(|it| it.to_string()))
            } else {
                let of = self.gpus.filter(|_| needs.gpus > free.gpus)?;
                (
                    "gpus",
                    [needs.gpus, free.gpus, of.into()].map(|it| it.to_string()),
                )
            };
        let [needs, free, of] = amounts;
        Some(format!(
            "{what}: needs {needs}, {free} free of the {of} that its operator lends (accepts.total.{what})"
        ))
    }

    /// The reason for refusing an instance that does not request a limited resource: any number of those would fit.
    #[must_use]
    pub fn missing_request(&self, needs: Load) -> Option<String> {
        let what = if self.cpu.is_some() && needs.cpu_milli == 0 {
            "cpu"
        } else if self.memory.is_some() && needs.memory == 0 {
            "memory"
        } else {
            return None;
        };
        Some(format!(
            "{what}: its operator lends a total (accepts.total.{what}), and the service requests none: set requests.{what}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_resource_is_limited_on_its_own_and_a_refusal_has_the_numbers() {
        let total = Total {
            cpu: None,
            memory: Some(Bytes::new(2 << 30)),
            gpus: Some(1),
        };
        let load = |gib: u64, gpus| Load {
            cpu_milli: 9_000,
            memory: gib << 30,
            gpus,
            disk: 0,
        };
        for (taken, needs, want) in [
            (load(1, 0), load(1, 1), None),
            // A total that was lowered bars only those that need more of it.
            (load(1, 3), load(1, 0), None),
            (
                load(1, 0),
                load(2, 0),
                Some(
                    "memory: needs 2Gi, 1Gi free of the 2Gi that its operator lends (accepts.total.memory)",
                ),
            ),
            (
                load(0, 3),
                load(1, 1),
                Some("gpus: needs 1, 0 free of the 1 that its operator lends (accepts.total.gpus)"),
            ),
        ] {
            assert_eq!(total.shortage(taken, needs).as_deref(), want);
        }
        assert_eq!(total.missing_request(load(1, 0)), None);
        let missing = total.missing_request(Load::default()).unwrap();
        assert!(missing.ends_with("set requests.memory"), "{missing}");
    }
}
