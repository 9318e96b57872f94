//! The times, owner and state of a pod that decide about its eviction.

use k8s_openapi::{
    api::core::v1::{ContainerStatus, Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};

/// Times are seconds since the epoch, by the clock of the pod's node.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Lifecycle {
    /// The UID of the controller that makes a successor. `None` for bare and static pods, and for those that run to
    /// completion, whose work an eviction would lose.
    pub(super) controller: Option<String>,
    /// The kubelet took the pod on. A reboot does not change this time.
    pub(super) admitted_at: Option<i64>,
    /// The earliest of its containers' latest starts. A reboot renews them all.
    pub(super) started_at: Option<i64>,
    /// `None` while it is unready or terminating.
    pub(super) ready_since: Option<i64>,
    pub(super) is_finished: bool,
    pub(super) has_restarted: bool,
    /// It has an `emptyDir` on disk, which outlasts a reboot but not the pod.
    has_local_data: bool,
}

impl Lifecycle {
    pub(super) fn of(pod: &Pod) -> Self {
        let status = pod.status.as_ref();
        let policy = pod
            .spec
            .as_ref()
            .and_then(|it| it.restart_policy.as_deref());
        let mut owners = pod.metadata.owner_references.iter().flatten();
        let controller = owners.find(|it| it.controller == Some(true) && it.kind != "Node");
        let containers = status.and_then(|it| it.container_statuses.as_ref());
        let started_at = containers.into_iter().flatten().filter_map(start).min();
        let conditions = status.and_then(|it| it.conditions.as_ref());
        let mut conditions = conditions.into_iter().flatten();
        let ready = conditions.find(|it| it.type_ == "Ready" && it.status == "True");
        let volumes = pod.spec.iter().flat_map(|it| it.volumes.iter().flatten());
        let mut scratch = volumes.filter_map(|it| it.empty_dir.as_ref());
        Self {
            has_local_data: scratch.any(|it| it.medium.as_deref().is_none_or(str::is_empty)),
            controller: controller
                .filter(|_| matches!(policy, None | Some("Always")))
                .map(|it| it.uid.clone()),
            admitted_at: status.and_then(|it| it.start_time.as_ref()).map(seconds),
            started_at,
            has_restarted: containers
                .into_iter()
                .flatten()
                .any(|it| it.restart_count > 0),
            // The condition can outlast a quick reboot.
            ready_since: ready
                .filter(|_| pod.metadata.deletion_timestamp.is_none())
                .and_then(|it| {
                    it.last_transition_time
                        .as_ref()
                        .map(seconds)
                        .max(started_at)
                }),
            is_finished: matches!(
                status.and_then(|it| it.phase.as_deref()),
                Some("Succeeded" | "Failed")
            ),
        }
    }

    /// True if it works, and its replacement would lose what it has written.
    pub(super) fn holds_data(&self) -> bool {
        self.has_local_data && self.ready_since.is_some()
    }
}

fn start(container: &ContainerStatus) -> Option<i64> {
    let mut states = container.state.iter().chain(&container.last_state);
    let time = states.find_map(|state| match (&state.running, &state.terminated) {
        (Some(running), _) => running.started_at.as_ref(),
        (None, Some(ended)) => ended.started_at.as_ref(),
        (None, None) => None,
    });
    time.map(seconds)
}

fn seconds(time: &Time) -> i64 {
    time.0.as_second()
}
