//! The rights that reach beyond a namespace.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A right that an admin gives a namespace's deployers, and the clusters that share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Grant {
    /// Host programs, `hostPath`, backups to a folder, and `egress: all`.
    Hosts,
    /// The logs of all namespaces.
    Logs,
    /// A `priority` above 0, which stops other namespaces' instances.
    Preemption,
}

impl Grant {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hosts => "hosts",
            Self::Logs => "logs",
            Self::Preemption => "preemption",
        }
    }
}

impl FromStr for Grant {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Hosts, Self::Logs, Self::Preemption].into_iter();
        all.find(|it| it.as_str() == text)
            .ok_or("use hosts, logs or preemption")
    }
}
