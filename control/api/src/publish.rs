//! Published ports, and the namespaces that an admin has opened for them or for privileges, or has restricted.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A published port of a service in one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PublishedPort {
    /// `TCP` or `UDP`.
    pub protocol: String,
    /// The port that the goal file asks for.
    pub port: u16,
    /// The declared port that it leads to.
    pub vip_port: u16,
    /// The cluster whose nodes open it.
    pub cluster: String,
    /// `HOST:PORT` wherever it is open; empty until a node has opened it.
    pub addresses: Vec<String>,
    /// The reasons why it is closed, in the cluster or on some of its nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<String>,
}

/// A namespace that may publish ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Publisher {
    /// Its name.
    pub namespace: String,
    /// Its services that publish a port.
    pub services: Vec<String>,
}

/// A namespace whose containers may have devices and privileges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PrivilegedNamespace {
    /// Its name.
    pub namespace: String,
    /// Its services that have any.
    pub services: Vec<String>,
}

/// A namespace whose deployers, and the clusters that share it, have rights beyond it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NamespaceGrants {
    /// Its name.
    pub namespace: String,
    /// Of `hosts`, `logs` and `preemption`.
    pub grants: Vec<String>,
}

/// A namespace that gets nothing of its hosts, and whose deployers see no other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestrictedNamespace {
    /// Its name.
    pub namespace: String,
}
