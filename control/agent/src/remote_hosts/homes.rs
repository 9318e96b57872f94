//! The host of each local volume, as the agent has seen it.
//!
//! The leads learn a volume's node from reports and name it in [`Run::volume_node`]. Until they do, and with leads that
//! never do, these records keep a slot with its data.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    assignment::Run,
    name::InstanceId,
    volume::{VolumeId, VolumeReport},
};
use serde::{Deserialize, Serialize};

/// A volume, with its `hostPath` if it has one.
type VolumeKey = (VolumeId, Option<String>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeHomes(#[serde(with = "crate::pairs")] BTreeMap<VolumeKey, Home>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    /// `None` is the agent's own host.
    pub worker: Option<String>,
    /// True if a process may have written to it.
    pub is_used: bool,
    /// True once the leads have named it. From then on they decide, since a user may abandon the data.
    pub is_confirmed: bool,
}

impl VolumeHomes {
    /// The homes of an instance's local volumes, each with the volume's name.
    pub fn of<'a>(
        &'a self,
        id: &'a InstanceId,
        run: &'a Run,
    ) -> impl Iterator<Item = (&'a VolumeId, &'a Home)> {
        let known = keys(id, run).filter_map(|key| self.0.get_key_value(&key));
        known.map(|((volume, _), home)| (volume, home))
    }

    /// Records that an instance is placed as `seen` says.
    pub(super) fn claim(&mut self, id: &InstanceId, run: &Run, seen: &Home) {
        for key in keys(id, run) {
            let home = self.0.entry(key).or_insert_with(|| seen.clone());
            if home.worker == seen.worker {
                home.is_used |= seen.is_used;
                home.is_confirmed |= seen.is_confirmed;
            } else if home.is_confirmed || !home.is_used || seen.is_confirmed {
                home.clone_from(seen);
            }
        }
    }

    /// Takes a host's current list of volumes, and drops the records that it disproves. `is_placed` is true for the
    /// volumes of slots that have an instance there.
    pub(super) fn list(
        &mut self,
        worker: Option<&str>,
        volumes: &[VolumeReport],
        is_placed: impl Fn(&VolumeId) -> bool,
    ) {
        for volume in volumes {
            let key = (volume.id.clone(), None);
            let home = self.0.entry(key).or_insert_with(|| Home {
                worker: worker.map(str::to_owned),
                is_used: false,
                is_confirmed: false,
            });
            home.is_used |= volume.bytes > 0 && home.worker.as_deref() == worker;
        }
        let listed: BTreeSet<_> = volumes.iter().map(|it| &it.id).collect();
        self.0.retain(|(volume, host_path), home| {
            let is_there = match host_path {
                Some(_) => home.is_used,
                None => listed.contains(volume),
            };
            home.worker.as_deref() != worker || is_there || is_placed(volume)
        });
    }

    /// True if data on this worker is still needed.
    pub(super) fn has_data_on(&self, worker: &str) -> bool {
        let mut homes = self.0.values();
        homes.any(|home| home.is_used && home.worker.as_deref() == Some(worker))
    }

    pub(super) fn forget(&mut self, worker: &str) {
        let is_elsewhere = |home: &Home| home.worker.as_deref() != Some(worker);
        self.0.retain(|_, home| is_elsewhere(home));
    }
}

fn keys<'a>(id: &'a InstanceId, run: &'a Run) -> impl Iterator<Item = VolumeKey> + 'a {
    let volumes = run.runtime.local_volumes();
    volumes.map(|it| (run.volume_id(id, &it.name), it.host_path.clone()))
}
