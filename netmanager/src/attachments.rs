//! This node's attachments and their addresses.
//!
//! Endpoint numbers are never reused, so an IPv6 address identifies one endpoint for good. An instance that returns after a
//! reboot is the same endpoint, and gets its addresses back: the tables lead to them even if no agent is there to change those.
//! A released IPv4 address is
//! quarantined for [`REST4_MS`] while others are free. The state is a single value, persisted before any reply
//! ([`store`](crate::store)). This module does no I/O and takes the time as an argument.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, Ipv6Addr},
};

use ebpf_common::addr::{Mesh6, NODE_ENDPOINT, Name6};
use ipnet::Ipv4Net;
use netmanager_api::{
    cni::{AttachmentKey, PodRef, Reserve, Resident},
    stream::{Endpoint, InstanceRef},
    table::Table,
};
use serde::{Deserialize, Serialize};

use crate::plan::PodEndpoint;

mod mac;

pub use mac::{Mac, MacError};

/// Quarantine of a released IPv4 address while others are free, ms.
pub const REST4_MS: u64 = 10 * 60 * 1_000;

/// The wait for another block once all are full, ms. After it the mesh counts as out of IPv4, and pods get IPv6 alone.
pub const BLOCK_WAIT_MS: u64 = 30_000;

/// Limit of the vanished instances that keep their addresses; above what a host runs.
const MAX_VANISHED: usize = 2_048;

/// 2026-01-01, seconds since 1970.
const EPOCH_S: u64 = 1_767_225_600;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub key: AttachmentKey,
    pub number: u32,
    pub addr6: Ipv6Addr,
    pub addr4: Option<Ipv4Addr>,
    /// The pod's end's MAC address.
    pub mac: Mac,
    /// The host-side link's MAC address.
    pub host_mac: Mac,
    /// Name of the host-side link.
    pub host_ifname: String,
    /// Index of the host-side link, once it is activated.
    pub host_ifindex: Option<u32>,
    /// The pod's network namespace.
    pub netns: String,
    #[serde(default)]
    pub pod: PodRef,
    pub instance: Option<InstanceRef>,
    /// Time of the reservation, ms since the epoch.
    #[serde(default)]
    pub since_ms: u64,
}

/// All attachments, and the allocation state that outlives them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attachments {
    /// The highest endpoint number that was ever given; 0 before the first.
    last_number: u32,
    /// The node endpoint's IPv4 address.
    node4: Option<Ipv4Addr>,
    /// In creation order.
    attached: Vec<Attachment>,
    /// Released IPv4 addresses and when, ms since the epoch.
    resting4: BTreeMap<Ipv4Addr, u64>,
    /// The instances that vanished while no daemon ran, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    vanished: Vec<Endpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttachError {
    /// Every IPv4 address of the node's blocks is taken.
    #[error(
        "no free IPv4 address in this node's {blocks} blocks of 32: the leads give another block soon, or the pod gets IPv6 alone"
    )]
    NoAddress4 { blocks: usize },
    /// Every endpoint number was given once.
    #[error(
        "this node has run out of endpoint numbers, which form its pods' IPv6 addresses: register it again"
    )]
    NoNumber,
    /// The mesh's prefix in the table is no /48 of fd00::/8.
    #[error("the mesh prefix {0} is not a /48 of fd00::/8")]
    Mesh(ipnet::Ipv6Net),
    /// The requested MAC address is invalid.
    #[error(transparent)]
    Mac(#[from] MacError),
    /// Two keys have the same host-side name.
    #[error(
        "the host-side interface name {name} belongs to container {container}: detach that one first"
    )]
    NameTaken { name: String, container: String },
    /// Nobody reserved it.
    #[error(
        "no CNI attachment of container {container}, interface {ifname} in network {network}: it was never reserved, or released; replace the pod"
    )]
    Unknown {
        /// `CNI_CONTAINERID`.
        container: String,
        /// `CNI_IFNAME`.
        ifname: String,
        network: String,
    },
}

impl Attachments {
    pub fn iter(&self) -> impl Iterator<Item = &Attachment> {
        self.attached.iter()
    }

    /// The attachment of `key`.
    ///
    /// # Errors
    /// When there is none.
    pub fn get(&self, key: &AttachmentKey) -> Result<&Attachment, AttachError> {
        self.attached
            .iter()
            .find(|attachment| attachment.key == *key)
            .ok_or_else(|| unknown(key))
    }

    /// Returns the existing attachment for the request's key, or creates one.
    ///
    /// # Errors
    /// When numbers or addresses are exhausted, or the request cannot be granted.
    pub fn reserve(
        &mut self,
        request: &Reserve,
        table: &Table,
        now_ms: u64,
    ) -> Result<&Attachment, AttachError> {
        let present = self
            .attached
            .iter()
            .position(|attachment| attachment.key == request.key);
        if let Some(position) = present {
            return Ok(&self.attached[position]);
        }
        let mesh = mesh_of(table)?;
        let host_ifname = host_ifname(&request.key);
        if let Some(other) = self
            .attached
            .iter()
            .find(|other| other.host_ifname == host_ifname)
        {
            let container = other.key.container_id.clone();
            return Err(AttachError::NameTaken {
                name: host_ifname,
                container,
            });
        }
        let earlier = self
            .vanished
            .iter()
            .find(|it| it.instance == request.instance)
            .cloned();
        let number = earlier.as_ref().map(|it| it.number);
        let number = number.or(self.last_number.max(NODE_ENDPOINT).checked_add(1));
        let number = number.ok_or(AttachError::NoNumber)?;
        let mac = match &request.mac {
            Some(text) => text.parse()?,
            None => Mac::derived(table.node.number, number, mac::Side::Pod),
        };
        let held4 = earlier
            .and_then(|it| it.addr4)
            .filter(|it| blocks(table).iter().any(|block| block.contains(it)));
        let addr4 = held4
            .map_or_else(|| self.free4(table, now_ms), |it| Ok(Some(it)))
            .or_else(|error| {
                let with4 = self.attached.iter().filter(|it| it.addr4.is_some());
                let full_since_ms = with4.map(|it| it.since_ms).max().unwrap_or(0);
                match now_ms.abs_diff(full_since_ms) < BLOCK_WAIT_MS {
                    true => Err(error),
                    false => Ok(None),
                }
            })?;
        let node = table.node.number;
        self.raise_numbers(number);
        self.vanished
            .retain(|it| it.number != number && (it.addr4.is_none() || it.addr4 != addr4));
        if let Some(address) = addr4 {
            self.resting4.remove(&address);
        }
        self.attached.push(Attachment {
            key: request.key.clone(),
            number,
            addr6: Ipv6Addr::from_bits(mesh.encode(Name6::Endpoint {
                node,
                endpoint: number,
            })),
            addr4,
            mac,
            host_mac: Mac::derived(node, number, mac::Side::Host),
            host_ifname,
            host_ifindex: None,
            netns: request.netns.clone(),
            pod: request.pod.clone(),
            instance: request.instance.clone(),
            since_ms: now_ms,
        });
        Ok(self.attached.last().expect("one was just pushed"))
    }

    /// Notes the host-side link of an attachment.
    ///
    /// # Errors
    /// When nobody reserved it.
    pub fn activate(&mut self, key: &AttachmentKey, ifindex: u32) -> Result<(), AttachError> {
        let attachment = self
            .attached
            .iter_mut()
            .find(|attachment| attachment.key == *key)
            .ok_or_else(|| unknown(key))?;
        attachment.host_ifindex = Some(ifindex);
        Ok(())
    }

    /// Gives the pods whose runtime has passed no UID the one that their name has.
    pub fn add_uids(&mut self, residents: &BTreeMap<String, Resident>) {
        for attachment in self.attached.iter_mut().filter(|it| it.pod.uid.is_empty()) {
            if let Some(resident) = residents.get(&attachment.pod.key()) {
                attachment.pod.uid.clone_from(&resident.uid);
            }
        }
    }

    /// Assigns instances to pods by UID. An unlisted pod is only a client. Attachments without a pod are unchanged.
    pub fn identify(&mut self, pods: &BTreeMap<String, InstanceRef>) {
        let of_pods = self.attached.iter_mut().filter(|it| !it.pod.uid.is_empty());
        for attachment in of_pods {
            attachment.instance = pods.get(&attachment.pod.uid).cloned();
        }
    }

    /// Removes an attachment and quarantines its IPv4 address.
    pub fn release(&mut self, key: &AttachmentKey, now_ms: u64) -> Option<Attachment> {
        let position = self
            .attached
            .iter()
            .position(|attachment| attachment.key == *key)?;
        let attachment = self.attached.remove(position);
        if let Some(address) = attachment.addr4 {
            self.resting4.insert(address, now_ms);
        }
        Some(attachment)
    }

    /// Holds the addresses of the instances that were attached `before` and are not now. Returns true if there are any.
    pub fn hold_vanished(&mut self, before: &Self) -> bool {
        let mut gone = before.endpoints();
        gone.retain(|it| {
            it.instance.is_some()
                && it.pod.is_empty()
                && !self.attached.iter().any(|own| own.number == it.number)
        });
        let slot = |it: &Endpoint| {
            it.instance
                .as_ref()
                .map(|of| (of.service.clone(), of.instance))
        };
        self.vanished
            .retain(|old| !gone.iter().any(|it| slot(it) == slot(old)));
        let has_any = !gone.is_empty();
        self.vanished.append(&mut gone);
        self.vanished
            .drain(..self.vanished.len().saturating_sub(MAX_VANISHED));
        has_any
    }

    /// The keys in `network` that are not in `keep`.
    #[must_use]
    pub fn not_kept(&self, network: &str, keep: &[AttachmentKey]) -> Vec<AttachmentKey> {
        self.attached
            .iter()
            .map(|attachment| &attachment.key)
            .filter(|key| key.network == network && !keep.contains(key))
            .cloned()
            .collect()
    }

    /// The node endpoint's addresses; its IPv4 address stays the same while the node has the block.
    ///
    /// # Errors
    /// When the table's mesh prefix is invalid.
    pub fn node_addresses(
        &mut self,
        table: &Table,
        now_ms: u64,
    ) -> Result<(Ipv6Addr, Option<Ipv4Addr>), AttachError> {
        let endpoint = Name6::Endpoint {
            node: table.node.number,
            endpoint: NODE_ENDPOINT,
        };
        let addr6 = Ipv6Addr::from_bits(mesh_of(table)?.encode(endpoint));
        let blocks = blocks(table);
        if self
            .node4
            .is_some_and(|own| !blocks.iter().any(|block| block.contains(&own)))
        {
            self.node4 = None;
        }
        if self.node4.is_none() {
            // A node whose pods took every address still answers by IPv6.
            self.node4 = self.free4(table, now_ms).unwrap_or(None);
            self.vanished
                .retain(|it| it.addr4.is_none() || it.addr4 != self.node4);
        }
        Ok((addr6, self.node4))
    }

    /// Marks all numbers up to `number` as used. After a loss of state, the kernel or the table may still refer to
    /// them.
    pub fn raise_numbers(&mut self, number: u32) {
        self.last_number = self.last_number.max(number);
    }

    /// True if `number` is, or may have been, an endpoint's.
    #[must_use]
    pub fn has_given(&self, number: u32) -> bool {
        number <= self.last_number
    }

    /// After a loss of state, skips every number that this node can have used. Numbering restarts at the seconds since
    /// 2026, which is safe if the node attached fewer than one endpoint per second.
    pub fn begin_anew(&mut self, now_ms: u64) {
        let seconds = (now_ms / 1_000).saturating_sub(EPOCH_S);
        self.raise_numbers(u32::try_from(seconds).unwrap_or(u32::MAX / 2));
    }

    /// The activated attachments, for the planner.
    #[must_use]
    pub fn pods(&self) -> Vec<PodEndpoint> {
        self.attached
            .iter()
            .filter_map(|attachment| {
                Some(PodEndpoint {
                    number: attachment.number,
                    ifindex: attachment.host_ifindex?,
                    mac: attachment.mac.octets(),
                    host_mac: attachment.host_mac.octets(),
                    addr6: attachment.addr6,
                    addr4: attachment.addr4,
                    service: attachment
                        .instance
                        .as_ref()
                        .map(|instance| instance.service.clone()),
                    namespace: attachment.pod.namespace.clone(),
                    uid: attachment.pod.uid.clone(),
                })
            })
            .collect()
    }

    /// The activated attachments, for the agent.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.attached
            .iter()
            .filter(|attachment| attachment.host_ifindex.is_some())
            .map(|attachment| Endpoint {
                number: attachment.number,
                addr6: attachment.addr6,
                addr4: attachment.addr4,
                instance: attachment.instance.clone(),
                pod: attachment.pod.uid.clone(),
            })
            .collect()
    }

    /// The first address that is unused or out of quarantine, else the one quarantined longest. `None` if the node has
    /// no block.
    fn free4(&self, table: &Table, now_ms: u64) -> Result<Option<Ipv4Addr>, AttachError> {
        let blocks = blocks(table);
        if blocks.is_empty() {
            return Ok(None);
        }
        let is_taken = |address: &Ipv4Addr| {
            self.node4 == Some(*address)
                || self
                    .attached
                    .iter()
                    .any(|attachment| attachment.addr4 == Some(*address))
        };
        blocks
            .iter()
            .flat_map(|block| u32::from(block.network())..=u32::from(block.broadcast()))
            .map(Ipv4Addr::from)
            // Some stacks take an address ending in .0 or .255 for a network's or a broadcast's.
            .filter(|address| !matches!(address.octets()[3], 0 | 255))
            .filter(|address| !is_taken(address))
            .min_by_key(|address| {
                let resting = self
                    .resting4
                    .get(address)
                    .filter(|since| now_ms.abs_diff(**since) < REST4_MS);
                (
                    resting.copied(),
                    self.vanished.iter().any(|it| it.addr4 == Some(*address)),
                )
            })
            .map(Some)
            .ok_or(AttachError::NoAddress4 {
                blocks: blocks.len(),
            })
    }
}

fn blocks(table: &Table) -> &[Ipv4Net] {
    if table.mesh.prefix4.is_some() {
        &table.node.blocks4
    } else {
        &[]
    }
}

fn mesh_of(table: &Table) -> Result<Mesh6, AttachError> {
    let prefix = table.mesh.prefix6;
    Mesh6::new(prefix.network().to_bits())
        .filter(|_| prefix.prefix_len() == Mesh6::LEN)
        .ok_or(AttachError::Mesh(prefix))
}

fn unknown(key: &AttachmentKey) -> AttachError {
    AttachError::Unknown {
        container: key.container_id.clone(),
        ifname: key.ifname.clone(),
        network: key.network.clone(),
    }
}

/// "wf" and 11 hexadecimal digits, of the same hash that names the attachment elsewhere.
fn host_ifname(key: &AttachmentKey) -> String {
    key.file_name()
        .chars()
        .take(11)
        .fold("wf".to_owned(), |mut name, digit| {
            name.push(digit);
            name
        })
}

#[cfg(test)]
mod tests;
