//! The state that the driver shares with its supervisors.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use control_core::{assignment::Run, report::InstanceId};
use tokio::sync::watch;

use super::{
    cgroup::Cgroups, cni::Plugin, container_host::ContainerHost, job::Job, network::Network,
    output::Recorder, pod::Pod, process::kill_all, volumes::VolumeStore,
};
use crate::driver::{Hosts, State, Status, Statuses};

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) pods: PathBuf,
    /// The lease file, with the deadline for single-writer instances.
    pub(super) lease: PathBuf,
    /// Private directories and volumes of instances.
    pub(super) data: PathBuf,
    pub(super) volumes: Arc<VolumeStore>,
    pub(super) weft: PathBuf,
    pub(super) nodes: BTreeMap<String, Plugin>,
    pub(super) networks: BTreeMap<String, Network>,
    pub(super) cgroups: Arc<Cgroups>,
    pub(super) recorder: Arc<Recorder>,
    pub(super) containers: Arc<ContainerHost>,
    pub(super) statuses: watch::Sender<Statuses>,
    pub(super) hosts: watch::Sender<Hosts>,
}

impl Shared {
    pub(super) fn plugin(&self, node: &str) -> Option<&Plugin> {
        self.nodes.get(node)
    }

    pub(super) fn job(&self, pod: &Pod) -> Job {
        Job::of(&self.data, pod)
    }

    pub(super) fn status(&self, id: &InstanceId) -> Option<Status> {
        self.statuses.borrow().get(id).cloned()
    }

    pub(super) fn starts(&self, id: &InstanceId) -> u64 {
        self.status(id).map_or(0, |status| status.life)
    }

    pub(super) fn publish(&self, id: &InstanceId, status: Status) {
        self.statuses.send_if_modified(|statuses| {
            statuses.insert(id.clone(), status.clone()).as_ref() != Some(&status)
        });
    }

    /// Publishes what was ordered, unless the supervisor was faster.
    pub(super) fn publish_unless_gone(&self, id: &InstanceId, status: Status) {
        self.statuses.send_if_modified(|statuses| {
            let have = statuses.get(id);
            if have.is_some_and(|have| have.state == State::Gone) || have == Some(&status) {
                return false;
            }
            statuses.insert(id.clone(), status);
            true
        });
    }

    /// Describes an instance's exit, mentioning any OOM kill.
    pub(super) fn describe_exit(&self, pod: &Pod, run: &Run, how: String) -> String {
        if self.cgroups.ended_for_memory(pod.name()) == 0 {
            return how;
        }
        if run.runtime.uncapped_memory {
            return format!("out of memory: its node has none left; {how}");
        }
        let limit = run.runtime.limits.memory;
        let (memory, field) = if limit.get() > 0 {
            (limit, "limits.memory")
        } else {
            (run.requests.memory, "requests.memory")
        };
        format!("out of memory: it may have {memory} ({field}); {how}")
    }

    /// Removes a pod that has no readable state.
    pub(super) fn remove_unreadable(&self, pod: &Pod) {
        kill_all(&pod.processes().unwrap_or_default());
        for network in self.networks.values() {
            network.detach(pod.name());
        }
        for plugin in self.nodes.values() {
            if let Err(error) = plugin.del(pod) {
                tracing::warn!(pod = pod.name(), %error, "CNI DEL failed for an instance left by a previous run of the agent");
            }
        }
        self.containers.release(pod.name());
        let removed = self.cgroups.remove(pod.name()).and_then(|()| pod.remove());
        if let Err(error) = removed {
            tracing::warn!(pod = pod.name(), %error, "failed to remove an instance left by a previous run of the agent");
        }
    }
}
