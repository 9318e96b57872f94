//! The protocol between `weft-cni` and its node's NetManager.
//!
//! A connection carries one request and one reply, each a line of JSON. The NetManager checks the peer's credentials
//! and serves only root. Attaching takes two steps, so a plugin that dies between them leaves only a reservation, which
//! carries no traffic and is garbage-collected:
//!
//! ```text
//!  plugin                       NetManager
//!    | reserve(key, netns, ...) -> | gives addresses, names, MTU; idempotent per key
//!    | makes the veth pair, wires the pod's end
//!    | activate(key, ifindex)   -> | attaches the programs, publishes the endpoint
//!    | sets the host-side link up  | (it stays down until the programs are attached, so nothing leaves in clear)
//! ```
//!
//! Both ends of the pair are created with [`AttachmentKey::mark`] as their link group, so a killed plugin's leftovers
//! can be recognised without any state.
//!
//! While the NetManager is down, the plugin queues releases in [`pending_dir`]: one file per attachment, named
//! [`AttachmentKey::file_name`], holding a [`Request::Release`] line. The NetManager executes and removes them at
//! startup. A name that starts with a dot marks a file still being written.

use std::{
    collections::BTreeMap,
    hash::Hasher,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
};

use fnv::FnvHasher;
use serde::{Deserialize, Serialize};

/// The versions of the CNI specification that the plugin speaks.
pub const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
pub const DEFAULT_SOCKET: &str = "/run/weft/cni.sock";
/// Kubernetes' annotation for the rate at which a pod may send: a quantity of bits per second.
pub const EGRESS_BANDWIDTH: &str = "kubernetes.io/egress-bandwidth";
/// The annotation that every pod of a goal has. It names the version of the pod template.
pub const TEMPLATE_VERSION: &str = "weft.dev/version";
/// The annotation of a pod whose goal says `egress: all`.
pub const REACHES_METADATA: &str = "weft.dev/reaches-metadata";
/// Clouds' metadata services: the address that most use, then those of ECS, Alibaba, Scaleway and Azure's WireServer; those of AWS, Google,
/// Scaleway and Linode. Clouds answer DNS and NTP at these addresses too.
pub const METADATA_SERVICES: [IpAddr; 9] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 169, 254)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 170, 2)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(169, 254, 42, 42)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1)),
];
/// The longest line either side accepts, bytes.
pub const MAX_LINE: usize = 1 << 20;

/// One attachment, as the runtime names it (CNI spec 1.1, section 2: network, container and interface).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttachmentKey {
    /// `name` of the network configuration.
    pub network: String,
    /// `CNI_CONTAINERID`.
    pub container_id: String,
    /// `CNI_IFNAME`, or the plugin's own interface when it is chained.
    pub ifname: String,
}

impl AttachmentKey {
    /// The link group (`IFLA_GROUP`) of both ends of the attachment's veth pair; never a small number, which
    /// people give to groups of their own.
    #[must_use]
    pub fn mark(&self) -> u32 {
        let hash = self.hash64();
        ((hash >> 32) ^ (hash & 0xffff_ffff)) as u32 | 1 << 31
    }

    /// Name of the file that queues the attachment's release.
    #[must_use]
    pub fn file_name(&self) -> String {
        format!("{:016x}.json", self.hash64())
    }

    /// FNV-1a over the three names, a zero byte after each (no name holds one).
    fn hash64(&self) -> u64 {
        let mut hasher = FnvHasher::default();
        for name in [&self.network, &self.container_id, &self.ifname] {
            hasher.write(name.as_bytes());
            hasher.write_u8(0);
        }
        hasher.finish()
    }
}

/// The directory in which releases are queued while nothing listens on `socket`.
#[must_use]
pub fn pending_dir(socket: &Path) -> PathBuf {
    socket.with_file_name("cni-pending")
}

/// The pod being attached, as the runtime reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodRef {
    /// `K8S_POD_NAMESPACE`.
    pub namespace: String,
    /// `K8S_POD_NAME`.
    pub name: String,
    /// `K8S_POD_UID`.
    pub uid: String,
}

impl PodRef {
    /// `NAMESPACE/NAME`.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

/// An instance of a service in one epoch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct InstanceRef {
    /// `namespace/application/service`.
    pub service: String,
    /// The slot's number.
    pub instance: u32,
    /// The binding's epoch.
    pub epoch: u64,
}

/// A pod according to the API server. Multus passes no annotations to its delegates, and cri-dockerd not even the UID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resident {
    pub uid: String,
    /// True if it or its namespace asks for the mesh.
    pub is_attached: bool,
    /// Its annotation for Multus names the network `weft`.
    pub names_weft: bool,
    /// It names only others, the first of which gets the interface `net1`.
    pub has_networks: bool,
    /// Its annotation [`EGRESS_BANDWIDTH`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_bandwidth: Option<String>,
    /// The result of [`blocks_metadata`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocks_metadata: bool,
}

/// True if a pod with these annotations must not reach the [`METADATA_SERVICES`]. Users' own pods may.
#[must_use]
pub fn blocks_metadata(annotations: &BTreeMap<String, String>) -> bool {
    annotations.contains_key(TEMPLATE_VERSION) && !annotations.contains_key(REACHES_METADATA)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Request {
    /// Gives the attachment its addresses; the same answer when asked again with the same key.
    Reserve(Reserve),
    /// The pod's end is wired: attach the programs and publish the endpoint.
    Activate {
        key: AttachmentKey,
        /// Index of the host-side link, in the NetManager's network namespace.
        host_ifindex: u32,
    },
    /// Forgets the attachment; succeeds when there is none.
    Release { key: AttachmentKey },
    /// Checks that the attachment is published and its programs are attached.
    Check { key: AttachmentKey },
    /// Releases every attachment of `network` that is not in `keep`.
    Gc {
        /// `name` of the network configuration.
        network: String,
        /// `cni.dev/valid-attachments`.
        keep: Vec<AttachmentKey>,
    },
    /// Checks that ADD would succeed now.
    Status,
    /// Asks for a pod whose annotations the runtime has not passed. The reply waits a moment for the agent to name it.
    Lookup { pod: PodRef },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserve {
    pub key: AttachmentKey,
    /// `CNI_NETNS`, an absolute path.
    pub netns: String,
    #[serde(default)]
    pub pod: PodRef,
    /// `None` for a client that backs no service.
    #[serde(default)]
    pub instance: Option<InstanceRef>,
    /// A MAC address asked for (`runtimeConfig.mac` or `CNI_ARGS` `MAC`).
    #[serde(default)]
    pub mac: Option<String>,
}

/// The configuration that the plugin must apply to the pod's interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserved {
    /// The endpoint's number on this node.
    pub endpoint: u32,
    /// Name of the host-side link, unique on the node.
    pub host_ifname: String,
    /// The pod's end's MAC address.
    pub mac: String,
    /// The host-side link's MAC address, the permanent neighbour of both gateways.
    pub host_mac: String,
    /// Its IPv6 address, to be set as /128 without DAD.
    pub addr6: Ipv6Addr,
    /// Its IPv4 address, to be set as /32; `None` where the mesh has no IPv4.
    pub addr4: Option<Ipv4Addr>,
    /// The node endpoint's IPv6 address.
    pub gateway6: Ipv6Addr,
    /// The node endpoint's IPv4 address.
    pub gateway4: Option<Ipv4Addr>,
    /// The mesh's prefixes, to be routed on-link through the gateway with the address as source.
    pub mesh6: ipnet::Ipv6Net,
    /// `None` where the mesh has no IPv4.
    pub mesh4: Option<ipnet::Ipv4Net>,
    /// The pod's MTU, bytes.
    pub mtu: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum Reply {
    /// Answers [`Request::Reserve`].
    Reserved(Reserved),
    /// Answers [`Request::Lookup`]; `None` if the pod is not known.
    Found { pod: Option<Resident> },
    /// Any other request succeeded.
    Done,
    /// The request failed.
    Refused(Refused),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Refused {
    /// The CNI error code that the plugin should answer (CNI spec 1.1, section 5 "Error").
    pub code: u32,
    /// The problem and its remedy; lower case, no full stop.
    pub message: String,
}

/// The file beside the node's `socket` in which its worker names the agent, as `HOST:PORT`, if that is not the configured one.
#[must_use]
pub fn agent_file(socket: &Path) -> PathBuf {
    socket.with_added_extension("agent")
}

/// The file beside it in which the NetManager maps the addresses of peers in its table to those that they now send from.
#[must_use]
pub fn roamed_file(socket: &Path) -> PathBuf {
    socket.with_added_extension("roamed")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(network: &str, container_id: &str, ifname: &str) -> AttachmentKey {
        AttachmentKey {
            network: network.into(),
            container_id: container_id.into(),
            ifname: ifname.into(),
        }
    }

    #[test]
    fn an_attachment_keeps_its_mark_and_file_name_across_versions() {
        let key = key("weft", "c1", "net1");
        assert_eq!(key.file_name(), "d93fba428b3e00bb.json");
        assert_eq!(key.mark(), 0xd201_baf9);
    }

    #[test]
    fn names_that_run_together_alike_are_different_attachments() {
        assert_ne!(key("ab", "c", "d").mark(), key("a", "bc", "d").mark());
        assert_ne!(
            key("a", "b", "cd").file_name(),
            key("a", "bc", "d").file_name()
        );
    }

    #[test]
    fn releases_wait_beside_the_socket() {
        assert_eq!(
            pending_dir(Path::new(DEFAULT_SOCKET)),
            Path::new("/run/weft/cni-pending")
        );
    }
}
