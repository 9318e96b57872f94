//! The namespaces that are open to Weft, as of one complete list of them.
//!
//! With a list, Kubernetes enforces it: the agent has rights in no other namespace. With a selector the agent has its rights
//! cluster-wide, and only its own checks keep it out of the others.

use std::collections::BTreeSet;

/// Kubernetes reserves this prefix for its own namespaces.
pub(crate) const SYSTEM_PREFIX: &str = "kube-";

/// The way in which namespaces are opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    #[default]
    List,
    Selector,
    All,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OpenNamespaces {
    pub(crate) scope: Scope,
    /// The listed and the selected ones. [`Scope::All`] needs no names, so a new namespace is open before a watch shows it.
    pub(crate) names: BTreeSet<String>,
    /// The namespace of Weft's own pods.
    pub(crate) own: String,
}

impl OpenNamespaces {
    pub(crate) fn contains(&self, namespace: &str) -> bool {
        self.names.contains(namespace) || (self.scope == Scope::All && !self.is_system(namespace))
    }

    /// Fails for a closed namespace, with the way out.
    pub(crate) fn check(&self, namespace: &str) -> Result<(), String> {
        if self.contains(namespace) {
            return Ok(());
        }
        let way_out = match self.scope {
            Scope::List => "add it to the chart's value namespaces",
            _ if self.is_system(namespace) => {
                "it is a system namespace, which only a list in the chart's value namespaces can open"
            }
            _ => "create it with labels that the chart's value namespaces selects, or add them",
        };
        Err(format!(
            "namespace {namespace} is not open to Weft: {way_out}"
        ))
    }

    /// True if the agent has its rights in closed namespaces too, and the chart makes no objects in open ones.
    pub(crate) fn is_cluster_wide(&self) -> bool {
        self.scope != Scope::List
    }

    pub(crate) fn is_system(&self, namespace: &str) -> bool {
        namespace.starts_with(SYSTEM_PREFIX) || namespace == self.own
    }
}

#[cfg(test)]
impl<const N: usize> From<[String; N]> for OpenNamespaces {
    fn from(names: [String; N]) -> Self {
        Self {
            names: names.into(),
            ..Self::default()
        }
    }
}
