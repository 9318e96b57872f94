//! The namespaces in which clusters may declare objects of their own (`weft lead --share`).
//!
//! A cluster's agent is a deployer in these namespaces, and may add backends to their exported Services. Without the
//! option an agent speaks of its own nodes and instances only.

use std::{fmt, str::FromStr};

use control_core::name::{Name, NameError};

/// `NAMESPACE` for every cluster, or `NAMESPACE@CLUSTER` for one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    namespace: Name,
    cluster: Option<Name>,
}

impl Share {
    /// The namespace that this opens to `cluster`, if any.
    pub fn with(&self, cluster: &Name) -> Option<&Name> {
        let is_meant = self.cluster.as_ref().is_none_or(|only| only == cluster);
        is_meant.then_some(&self.namespace)
    }
}

impl FromStr for Share {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let (namespace, cluster) = match text.split_once('@') {
            Some((namespace, cluster)) => (namespace, Some(cluster.parse()?)),
            None => (text, None),
        };
        Ok(Self {
            namespace: namespace.parse()?,
            cluster,
        })
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.cluster {
            Some(cluster) => write!(f, "{}@{cluster}", self.namespace),
            None => self.namespace.fmt(f),
        }
    }
}
