//! Finds the service's container among a pod's sidecars and init containers, whose statuses are sorted by name.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use crate::manifest::NAME;

/// The container that is named like the service.
pub(crate) fn own(pod: &Pod) -> Option<&ContainerStatus> {
    let name = pod.metadata.labels.as_ref()?.get(NAME)?;
    let mut all = pod.status.as_ref()?.container_statuses.iter().flatten();
    all.find(|it| it.name == *name)
}

/// The container that keeps the pod from being ready, or else the service's.
pub(crate) fn blocking(pod: &Pod) -> Option<&ContainerStatus> {
    let (own, status) = (own(pod)?, pod.status.as_ref()?);
    let mut first = status.init_container_statuses.iter().flatten();
    let other = if own.ready {
        let mut all = first.chain(status.container_statuses.iter().flatten());
        all.find(|it| !it.ready)
    } else if waiting(own) == Some("PodInitializing") {
        first.find(|it| !it.ready)
    } else {
        None
    };
    other.or(Some(own))
}

/// True while the kubelet creates that container, which includes the pull.
pub(crate) fn is_being_created(pod: &Pod) -> bool {
    let reason = blocking(pod).and_then(waiting);
    matches!(reason, Some("ContainerCreating" | "PodInitializing"))
}

/// Puts that container's name before its reason, unless it is the service's.
pub(crate) fn attributed(pod: &Pod, reason: String) -> String {
    match blocking(pod).zip(own(pod)) {
        Some((other, own)) if other.name != own.name && !reason.is_empty() => {
            format!("container {}: {reason}", other.name)
        }
        _ => reason,
    }
}

fn waiting(container: &ContainerStatus) -> Option<&str> {
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    waiting.reason.as_deref()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn container(name: &str, waiting: Option<&str>) -> Value {
        json!({ "name": name, "ready": waiting.is_none(), "state": { "waiting": { "reason": waiting } } })
    }

    #[test]
    fn a_reason_names_the_container_that_holds_the_pod_back() {
        let (crash, initializing) = (Some("CrashLoopBackOff"), Some("PodInitializing"));
        for (init, sidecar, web, wanted) in [
            (None, None, None, "why"),
            (None, crash, crash, "why"),
            (None, crash, None, "container agent: why"),
            (crash, initializing, initializing, "container setup: why"),
        ] {
            let pod = json!({ "metadata": { "labels": { NAME: "web" } }, "status": {
                "initContainerStatuses": [container("setup", init)],
                "containerStatuses": [container("agent", sidecar), container("web", web)],
            }});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            assert_eq!(own(&pod).unwrap().name, "web");
            assert_eq!(attributed(&pod, "why".to_owned()), wanted);
        }
    }
}
