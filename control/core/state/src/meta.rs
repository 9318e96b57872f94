//! The part that all others read: the mesh, log time, the feature level and the epochs.

use std::net::{Ipv4Addr, Ipv6Addr};

use control_model::{feature::Feature, name::Name};
use ebpf_common::addr::{BLOCK4_LEN, BLOCK4_SIZE, Mesh4, Mesh6, Name4, Name6};
use ipnet::{Ipv4Net, Ipv6Net};
use netmanager_table::Revision;
use serde::{Deserialize, Serialize};

use crate::{
    log_time::{LogTimes, Rewind},
    marks::{Change, Marks, Spreading},
    outcome::{Applied, Outcome, Refusal},
};

/// Upper bound on times and epochs: never reached, and low enough that sums cannot overflow.
pub const LAST: u64 = 1 << 53;
/// Quarantine of released IPv4 numbers and blocks.
pub const REST_MS: u64 = 600_000;
/// Valid leases: long enough for a busy network, short enough for a user to wait out.
const LEASE_MS: std::ops::RangeInclusive<u64> = 500..=3_600_000;
/// Upper bound on the epochs issued since a backup.
pub(crate) const EPOCHS: u64 = 1 << 24;

/// The mesh's settings, the log's position and the counters that all parts read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// The mesh; `None` before the first command.
    mesh: Option<Mesh>,
    /// Index of the last log entry that was applied.
    index: u64,
    /// Index of the last entry that changed what a node's table may show.
    tables_index: u64,
    /// Log time, milliseconds since the Unix epoch; goes back only by a rewind.
    log_time_ms: u64,
    /// The epoch that the next binding gets; epochs are unique in the mesh, and for ever.
    next_epoch: u64,
    /// The feature level that every lead has: commands of a higher one are not proposed.
    level: u32,
    /// Log time until which instances that nobody bound are adopted; 0 unless this state was restored.
    adopt_until_ms: u64,
    marks: Marks,
}

impl Meta {
    pub(crate) fn from_stored(
        (mesh, [index, tables_index, log_time_ms, next_epoch, adopt_until_ms], level): StoredMeta,
    ) -> Self {
        Self {
            mesh,
            index,
            tables_index,
            log_time_ms,
            next_epoch,
            level,
            adopt_until_ms,
            marks: Marks::default(),
        }
    }

    #[must_use]
    pub fn mesh(&self) -> Option<&Mesh> {
        self.mesh.as_ref()
    }

    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    #[must_use]
    pub fn tables_index(&self) -> u64 {
        self.tables_index
    }

    #[must_use]
    pub fn log_time_ms(&self) -> u64 {
        self.log_time_ms
    }

    #[must_use]
    pub fn next_epoch(&self) -> u64 {
        self.next_epoch
    }

    #[must_use]
    pub fn level(&self) -> u32 {
        self.level
    }

    #[must_use]
    pub fn adopt_until_ms(&self) -> u64 {
        self.adopt_until_ms
    }

    /// Makes the current entry the revision of all tables.
    pub(crate) fn revise_tables(&mut self) {
        self.tables_index = self.index;
    }

    pub(crate) fn marks(&self) -> &Marks {
        &self.marks
    }

    pub(crate) fn drain_marks(&mut self, into: &mut Vec<Change>) {
        self.marks.drain(into);
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn raw(&mut self) -> (&mut Option<Mesh>, [&mut u64; 3], &mut u32) {
        (
            &mut self.mesh,
            [&mut self.index, &mut self.log_time_ms, &mut self.next_epoch],
            &mut self.level,
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mesh {
    pub name: String,
    /// The ULA /48.
    pub prefix6: Ipv6Net,
    /// The IPv4 space, /12 to /16; `None` where it is off.
    pub prefix4: Option<Ipv4Net>,
    /// Seed of the flow hash.
    pub seed: u64,
    /// Raised by restore and recovery.
    #[serde(default)]
    pub incarnation: u64,
    /// A cluster that is silent for this long is lost.
    #[serde(default = "default_lease_ms")]
    pub lease_ms: u64,
}

impl Mesh {
    /// The IPv6 space; `None` for prefixes that [`KnowledgeBase::apply`](crate::base::KnowledgeBase::apply) does not accept.
    #[must_use]
    pub fn space6(&self) -> Option<Mesh6> {
        (self.prefix6.prefix_len() == Mesh6::LEN)
            .then(|| Mesh6::new(self.prefix6.addr().to_bits()))
            .flatten()
    }

    /// The IPv4 space, where the mesh has one.
    #[must_use]
    pub fn space4(&self) -> Option<Mesh4> {
        let prefix = self.prefix4?;
        Mesh4::new(prefix.addr().to_bits(), prefix.prefix_len())
    }

    /// The number of the node that an endpoint's IPv6 address is on; `None` for any other address.
    #[must_use]
    pub fn node_of(&self, addr6: Ipv6Addr) -> Option<u32> {
        match self.space6()?.decode(addr6.to_bits()) {
            Some(Name6::Endpoint { node, .. }) => Some(node),
            _ => None,
        }
    }

    /// The number of the /27 block that an endpoint's IPv4 address is in; `None` for any other address.
    #[must_use]
    pub fn block_of(&self, addr4: Ipv4Addr) -> Option<u32> {
        match self.space4()?.decode(addr4.to_bits()) {
            Some(Name4::Endpoint { offset }) => Some(offset / BLOCK4_SIZE),
            _ => None,
        }
    }

    /// A /27 block by its number.
    #[must_use]
    pub fn block4(&self, block: u32) -> Option<Ipv4Net> {
        Ipv4Net::new(self.space4()?.block_base(block)?.into(), BLOCK4_LEN).ok()
    }
}

type StoredMeta = (Option<Mesh>, [u64; 5], u32);

impl LogTimes for Meta {
    fn shift(&mut self, by: Rewind) {
        self.log_time_ms.shift(by);
        self.adopt_until_ms.shift(by);
        self.marks.touch_everything();
    }
}

impl Meta {
    /// The state's revision, as tables show it: the last change that a table may show.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision {
            incarnation: self.incarnation(),
            index: self.tables_index,
        }
    }

    /// Whether every lead has the feature.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.level >= feature.level()
    }

    pub(crate) fn take_epoch(&mut self) -> u64 {
        self.next_epoch += 1;
        self.next_epoch - 1
    }

    pub(crate) fn init_mesh(&mut self, mesh: &Mesh) -> Outcome {
        if let Some(current) = &self.mesh {
            return if current == mesh {
                Ok(Applied::Unchanged)
            } else {
                Err(Refusal::OtherMesh(current.name.clone()))
            };
        }
        let bad = |field: &str, problem: String| {
            Err(Refusal::BadMesh {
                field: field.to_owned(),
                problem,
            })
        };
        if mesh.name.is_empty() {
            return bad("name", "is empty: give the mesh a name".to_owned());
        }
        if mesh.space6().is_none() {
            return bad(
                "prefix6",
                format!(
                    "{} is not a /48 of fd00::/8 without host bits",
                    mesh.prefix6
                ),
            );
        }
        if let Some(prefix) = mesh.prefix4
            && mesh.space4().is_none()
        {
            return bad(
                "prefix4",
                format!("{prefix} is not a /12 to /16 without host bits"),
            );
        }
        if !LEASE_MS.contains(&mesh.lease_ms) {
            let (least, most) = (LEASE_MS.start(), LEASE_MS.end());
            let problem = format!("{} is out of range: use {least} to {most}", mesh.lease_ms);
            return bad("lease_ms", problem);
        }
        self.mesh = Some(mesh.clone());
        self.next_epoch = self.next_epoch.max(1);
        self.marks.touch_everything();
        Ok(Applied::Changed)
    }

    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.mesh.as_ref().map_or(0, |it| it.incarnation)
    }

    #[must_use]
    pub fn lease_ms(&self) -> u64 {
        self.mesh.as_ref().map_or(0, |it| it.lease_ms)
    }

    /// Begins an incarnation whose epochs lie beyond those that a lost history may have issued.
    pub(crate) fn next_incarnation(&mut self) {
        if let Some(mesh) = &mut self.mesh {
            mesh.incarnation = mesh.incarnation.saturating_add(1);
        }
        self.next_epoch = self.next_epoch.saturating_add(EPOCHS).min(LAST);
        self.begin_adoption();
        self.marks.touch_everything();
    }

    /// The time that a node may need to fence an instance after its lease expires: a tenth of the lease plus
    /// `grace_ms`.
    pub(crate) fn fence_margin_ms(&self, grace_ms: u64) -> u64 {
        self.lease_ms() / 10 + grace_ms
    }

    /// The holder of a cluster's agent's certificates.
    #[must_use]
    pub fn agent(&self, cluster: &Name) -> String {
        let mesh = self.mesh.as_ref().map_or("", |mesh| &mesh.name);
        format!("weft://{mesh}/agent/{cluster}")
    }

    /// The holder of a node's certificates.
    #[must_use]
    pub fn node_identity(&self, cluster: &Name, node: &Name) -> String {
        let mesh = self.mesh.as_ref().map_or("", |mesh| &mesh.name);
        format!("weft://{mesh}/node/{cluster}/{node}")
    }

    /// The cluster of a node's identity.
    pub(crate) fn cluster_of_node(&self, holder: &str) -> Option<Name> {
        let prefix = format!("weft://{}/node/", self.mesh.as_ref()?.name);
        holder
            .strip_prefix(&prefix)?
            .split_once('/')?
            .0
            .parse()
            .ok()
    }

    /// Begins entry `index`. Neither the index nor log time goes back.
    pub(crate) fn advance(&mut self, index: u64, log_time_ms: u64) {
        self.index = self.index.max(index);
        self.log_time_ms = self.log_time_ms.max(log_time_ms.min(LAST));
    }

    /// Returns the level before.
    pub(crate) fn set_level(&mut self, level: u32) -> u32 {
        self.marks.spread(Spreading::Peers);
        // The level decides whether refused bindings use capacity.
        self.marks.reindex();
        std::mem::replace(&mut self.level, level)
    }

    /// Returns the epoch that was next before.
    pub(crate) fn set_next_epoch(&mut self, epoch: u64) -> u64 {
        std::mem::replace(&mut self.next_epoch, epoch)
    }

    /// Lets instances that nobody bound be adopted for [`REST_MS`].
    pub(crate) fn begin_adoption(&mut self) {
        self.adopt_until_ms = self.log_time_ms.saturating_add(REST_MS);
    }

    /// Lets a backup go on from the `present` log. Nothing that the log has counted goes back.
    pub(crate) fn continue_log(&mut self, present: &Self) {
        self.index = present.index;
        self.log_time_ms = present.log_time_ms.max(self.log_time_ms.min(LAST));
        self.next_epoch = present.next_epoch.max(self.next_epoch.min(LAST));
        self.level = present.level;
        if let Some((own, now)) = self.mesh.as_mut().zip(present.mesh.as_ref()) {
            own.incarnation = own.incarnation.max(now.incarnation);
        }
        self.marks.touch_everything();
    }
}

fn default_lease_ms() -> u64 {
    10_000
}

pub(crate) fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}
