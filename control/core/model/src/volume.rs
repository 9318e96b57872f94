//! The names of slots' volumes, and agents' reports of them.

use serde::{Deserialize, Serialize};

use crate::{
    goal::Application,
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
    /// The worker that has it; empty for the agent's own data directory.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
}

impl Application {
    /// One warning for each `emptyDir` of `before` that becomes persistent, which suggests that it holds data.
    #[must_use]
    pub fn scratch_losses(&self, before: &Self) -> Vec<String> {
        let mut losses = Vec::new();
        for (name, service) in &self.services {
            let old = before.services.get(name).filter(|it| it.replicas > 0);
            let old = old.into_iter().flat_map(|it| &it.runtime.volumes);
            for path in old.filter(|it| it.empty_dir).map(|it| &it.mount_path) {
                let mut new = service.runtime.volumes.iter();
                if new.any(|it| it.mount_path == *path && !it.empty_dir && !it.read_only) {
                    losses.push(format!(
                        "spec.services.{name}.volumes: {path} is an emptyDir now, and its new volume starts without what was written there: \
                         save that first, with weft exec {} -- tar -cC {path:?} . > FILE",
                        self.name.service(name)
                    ));
                }
            }
        }
        losses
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
