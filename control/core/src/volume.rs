//! The places of slots' volumes.
//!
//! A slot never starts away from its volumes unless a user abandons them. A volume's place is a cluster, because the
//! nodes of one agent share its data directory. The record outlives the instance, the service and the application.
//!
//! ```text
//!  bound here --> Current --(drain --abandon-data)--> Released --(bound elsewhere)--> Abandoned
//!  reported ----> Found --(bound here)--> Current          any --(volume delete)--> Deleting --> gone
//! ```

use serde::{Deserialize, Serialize};

use crate::{
    base::{Binding, KnowledgeBase},
    feature::Feature,
    name::{Name, Slot},
};

/// One of a slot's own volumes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VolumeId {
    /// `namespace/application/service`.
    pub service: String,
    pub instance: u32,
    pub name: Name,
}

/// A volume that an agent found in its data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeReport {
    pub id: VolumeId,
    /// Space on disk; 0 exactly when the directory is empty.
    pub bytes: u64,
}

/// The copy of a slot's volume in one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    pub name: Name,
    pub cluster: Name,
    pub state: VolumeState,
    /// The directory of a volume with `shared: false`; Weft neither measures nor deletes it.
    pub host_path: Option<String>,
    /// As last reported; `None` while its agent does not list it.
    pub bytes: Option<u64>,
    /// Whether it is known to have been used: an instance ran on it, or it held files.
    pub is_used: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    /// The slot's data.
    Current,
    /// Still the slot's data, but a user allowed the slot to leave without it.
    Released,
    /// A copy that an agent reported and the leads had no record of.
    Found,
    /// The slot left it behind.
    Abandoned,
    /// Its agent is asked to delete it.
    Deleting,
}

impl VolumeRecord {
    /// Whether it may hold files.
    fn may_hold_data(&self) -> bool {
        self.bytes.map_or(self.is_used, |bytes| bytes > 0)
    }
}

/// The reason why a slot's volumes keep it out of a cluster.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(rename_all = "snake_case")]
pub enum Objection {
    #[error(
        "its volume {volume} is in {cluster} and does not move (--abandon-data starts it without)"
    )]
    Elsewhere { volume: Name, cluster: Name },
    #[error(
        "its volume {volume} has copies in several clusters: see weft get volumes, and choose one with weft migrate --to CLUSTER --abandon-data"
    )]
    Ambiguous { volume: Name },
    #[error(
        "an abandoned copy of its volume {volume} is there: remove it with weft volume delete, or go back to it with weft migrate --abandon-data"
    )]
    Stale { volume: Name },
    #[error("its volume {volume} is being deleted there")]
    Deleting { volume: Name },
}

impl KnowledgeBase {
    /// The copies of a slot's volumes.
    #[must_use]
    pub fn volumes_of(&self, slot: &Slot) -> &[VolumeRecord] {
        self.volumes.get(slot).map_or(&[], Vec::as_slice)
    }

    /// The reason why the slot's next instance must not start in `cluster`, if its volumes give one.
    #[must_use]
    pub fn volume_objection(&self, slot: &Slot, cluster: &Name) -> Option<Objection> {
        let records = self.volumes.get(slot)?;
        let template = &self.services.get(&slot.service)?.template;
        let mut volumes = template.runtime.local_volumes();
        volumes.find_map(|volume| objection(records, &volume.name, cluster))
    }

    /// The slot's own volumes that its instance must find in its cluster.
    pub(crate) fn existing_volumes(&self, slot: &Slot, binding: &Binding) -> Vec<Name> {
        let records = self.volumes_of(slot).iter();
        let here = records.filter(|it| it.cluster == binding.cluster && it.host_path.is_none());
        let is_mounted = |name: &Name| {
            let mut volumes = binding.template.runtime.volumes.iter();
            volumes.any(|it| it.name == *name && it.host_path.is_none())
        };
        here.filter(|it| it.is_used && is_mounted(&it.name))
            .map(|it| it.name.clone())
            .collect()
    }

    /// The volumes that the agent of `cluster` must delete.
    #[must_use]
    pub fn volumes_to_delete(&self, cluster: &Name) -> Vec<VolumeId> {
        self.volumes_in(cluster)
            .filter(|(_, record)| record.state == VolumeState::Deleting)
            .map(|(slot, record)| VolumeId::of(slot, &record.name))
            .collect()
    }

    /// All copies of volumes in a cluster.
    pub fn volumes_in<'a>(
        &'a self,
        cluster: &'a Name,
    ) -> impl Iterator<Item = (&'a Slot, &'a VolumeRecord)> {
        let all = self.volumes.iter();
        all.flat_map(|(slot, records)| records.iter().map(move |record| (slot, record)))
            .filter(move |(_, record)| record.cluster == *cluster)
    }

    /// Whether [`Command::ReportVolumes`](crate::command::Command::ReportVolumes) is understood and worth a log entry.
    #[must_use]
    pub fn would_change_volumes(&self, cluster: &Name, reports: &[VolumeReport]) -> bool {
        self.supports(Feature::Volumes) && !self.reported_volumes(cluster, reports).is_empty()
    }
}

impl VolumeId {
    #[must_use]
    pub fn of(slot: &Slot, name: &Name) -> Self {
        Self {
            service: slot.service.to_string(),
            instance: slot.instance,
            name: name.clone(),
        }
    }

    /// `None` if the service's name is malformed.
    #[must_use]
    pub fn slot(&self) -> Option<Slot> {
        let service: crate::name::ServiceName = self.service.parse().ok()?;
        Some(service.slot(self.instance))
    }
}

fn objection(records: &[VolumeRecord], name: &Name, cluster: &Name) -> Option<Objection> {
    let volume = name.clone();
    let copies = || records.iter().filter(|record| record.name == *name);
    let in_state = |state| copies().filter(move |record| record.state == state);
    let only_in = |home: &VolumeRecord| {
        (home.cluster != *cluster).then(|| Objection::Elsewhere {
            volume: name.clone(),
            cluster: home.cluster.clone(),
        })
    };
    if let Some(home) = in_state(VolumeState::Current).next() {
        return only_in(home);
    }
    let is_released = in_state(VolumeState::Released).next().is_some();
    let mut found = in_state(VolumeState::Found).filter(|it| it.may_hold_data());
    match (found.next(), found.next()) {
        _ if is_released => {}
        (Some(home), None) => return only_in(home),
        (Some(_), Some(_)) => return Some(Objection::Ambiguous { volume }),
        (None, _) => {}
    }
    let here = copies().find(|record| record.cluster == *cluster)?;
    match here.state {
        VolumeState::Deleting => Some(Objection::Deleting { volume }),
        VolumeState::Found | VolumeState::Abandoned if here.may_hold_data() => {
            Some(Objection::Stale { volume })
        }
        _ => None,
    }
}
