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
    goal::runtime::Volume,
    name::{Name, ServiceName, Slot},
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
    /// Whether it is the slot's data.
    #[must_use]
    pub fn is_home(&self) -> bool {
        matches!(self.state, VolumeState::Current | VolumeState::Released)
    }

    /// Whether it is a copy of that volume of a goal.
    pub(crate) fn is_of(&self, volume: &Volume) -> bool {
        self.name == volume.name && self.host_path == volume.host_path
    }

    pub(crate) fn is_mounted_by(&self, binding: &Binding) -> bool {
        let mut volumes = binding.template.runtime.local_volumes();
        self.cluster == binding.cluster && volumes.any(|it| self.is_of(it))
    }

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
        volumes.find_map(|volume| objection(records, volume, cluster))
    }

    /// The slot's own volumes that its instance must find in its cluster.
    pub(crate) fn existing_volumes(&self, slot: &Slot, binding: &Binding) -> Vec<Name> {
        let records = self.volumes_of(slot).iter();
        let own = records.filter(|it| it.host_path.is_none() && it.is_mounted_by(binding));
        own.filter(|it| it.is_used)
            .map(|it| it.name.clone())
            .collect()
    }

    /// A volume that the slot's next instance needs and that no user has abandoned.
    #[must_use]
    pub fn data_of(&self, slot: &Slot) -> Option<&VolumeRecord> {
        let records = self.volumes.get(slot)?;
        let runtime = &self.services.get(&slot.service)?.template.runtime;
        let is_needed = |it: &VolumeRecord| runtime.local_volumes().any(|volume| it.is_of(volume));
        let mut records = records.iter();
        records.find(|it| it.state == VolumeState::Current && is_needed(it))
    }

    /// The reason why the slot's data keeps it from failing over or from leaving a drained cluster, with the way out.
    #[must_use]
    pub fn data_wait(&self, slot: &Slot) -> Option<String> {
        let VolumeRecord { name, cluster, .. } = self.data_of(slot)?;
        let is_unbound = self.live(slot).is_none() && self.migrating(slot).is_none();
        let (state, which) = match self.clusters.get(cluster) {
            None => ("waits for", ", which has left the mesh"),
            Some(_) if self.is_lost(cluster) => ("waits for", ", which is lost"),
            Some(it) if it.drained_since_ms.is_some() => ("stays with", ", which is drained"),
            Some(_) if is_unbound => ("waits to start beside", ""),
            Some(_) => return None,
        };
        let (service, instance) = (&slot.service, slot.instance);
        Some(format!(
            "it {state} its volume {name} in cluster {cluster}{which}; weft migrate {service}/{instance} --to CLUSTER --abandon-data starts it without"
        ))
    }

    /// A warning if the service's running update mounts other storage where the version that worked had its data.
    pub(crate) fn storage_change(&self, name: &ServiceName) -> Option<String> {
        let (update, service) = (self.updates.get(name)?, self.services.get(name)?);
        let old = &service
            .versions
            .get(update.fallback)?
            .template
            .runtime
            .volumes;
        let is_replaced_by = |old: &Volume, new: &Volume| {
            let is_same =
                old.host_path == new.host_path && (old.host_path.is_some() || old.name == new.name);
            old.mount_path == new.mount_path
                && !old.read_only
                && !old.empty_dir
                && (!is_same || new.empty_dir)
        };
        let mut new = service.template.runtime.volumes.iter();
        let new = new.find(|new| old.iter().any(|old| is_replaced_by(old, new)))?;
        Some(format!(
            "spec.services.{}.volumes.{}: {} is another directory than before, and the data is not copied: weft rollback {name} goes back",
            name.service, new.name, new.mount_path
        ))
    }

    /// Whether the slot's data keeps it in `cluster`.
    #[must_use]
    pub fn is_tied(&self, slot: &Slot, cluster: &Name) -> bool {
        self.data_of(slot).is_some_and(|it| it.cluster == *cluster)
    }

    /// Whether an instance has the copy mounted, or a slot of a goal will.
    #[must_use]
    pub fn is_volume_in_use(&self, slot: &Slot, record: &VolumeRecord) -> bool {
        let goal = self
            .goal(&slot.service)
            .filter(|goal| slot.instance < goal.replicas);
        let mut wanted = goal
            .into_iter()
            .flat_map(|goal| goal.runtime.local_volumes());
        let mut bindings = self.slots.get(slot).into_iter().flat_map(|it| it.values());
        record.is_home() && wanted.any(|it| record.is_of(it))
            || bindings.any(|it| record.is_mounted_by(it))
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
        let service: ServiceName = self.service.parse().ok()?;
        Some(service.slot(self.instance))
    }
}

fn objection(records: &[VolumeRecord], wanted: &Volume, cluster: &Name) -> Option<Objection> {
    let name = &wanted.name;
    let volume = name.clone();
    let copies = || records.iter().filter(|record| record.is_of(wanted));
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
