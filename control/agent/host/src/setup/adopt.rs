//! Takes over the instances that an earlier agent left: those that run, their remains, and completed jobs.

use std::{
    io,
    time::{Duration, Instant},
};

use weft_agent_driver::{
    State,
    lease::since_boot,
    lifecycle::{Event, Lifecycle},
};

use crate::{
    instance::{
        job::Job,
        pod::{Pod, PodRecord},
    },
    linux::process::is_alive,
    shared::Shared,
};

/// The grace for an instance whose node is no longer configured.
const REMOVED_NODE_GRACE: Duration = Duration::from_secs(5);

/// Adopts a running instance or cleans up a dead one. The agent decides about restarting it.
pub(crate) fn adopt(shared: &Shared, pod: &Pod) -> Option<(PodRecord, Lifecycle)> {
    let Some(record) = pod.load_record() else {
        shared.remove_unreadable(pod);
        return None;
    };
    // Reset the count: earlier OOM kills do not explain the next exit.
    shared.cgroups.ended_for_memory(pod.name());
    let now = Instant::now();
    let alive = record.process.filter(|process| is_alive(*process));
    shared.volumes.adopt(&record.id, &record.run);
    if alive.is_none()
        && let Some(lifecycle) = completed(shared, pod, now)
    {
        return Some((record, lifecycle));
    }
    let is_reachable = alive.is_none_or(|process| {
        let checked = pod.remount_netns(process).and_then(|()| pod.check_netns());
        checked
            .inspect_err(|error| {
                tracing::error!(pod = pod.name(), %error, "failed to reopen a running instance's network namespace: stopping the instance");
            })
            .is_ok()
    });
    let remaining = || pod.processes().unwrap_or_default();
    let mut lifecycle = match (alive, record.kill_deadline) {
        (Some(_), None) if is_reachable => Lifecycle::adopted(record.is_serving, now),
        // Alive and out of reach: it is ended like any other.
        (Some(_), None) => Lifecycle::adopted(false, now),
        (None, _) if remaining().is_empty() => Lifecycle::dead(now),
        (_, Some(deadline)) => Lifecycle::ending(now + deadline.saturating_sub(since_boot())),
        (None, None) => {
            let mut lifecycle = Lifecycle::adopted(false, now);
            let grace = REMOVED_NODE_GRACE;
            lifecycle.on(Event::Stop { grace }, now);
            lifecycle
        }
    };
    let is_node_removed = !shared.nodes.contains_key(&record.node);
    if alive.is_some() && (is_node_removed || !is_reachable) {
        let grace = REMOVED_NODE_GRACE;
        lifecycle.on(Event::Stop { grace }, now);
    }
    let outcome = if alive.is_none() {
        "cleaning up an instance that exited while the agent or worker was down"
    } else if is_node_removed || !is_reachable || record.kill_deadline.is_some() {
        "stopping an instance left by a previous run of the agent or worker"
    } else {
        "resumed supervising a running instance after a restart of the agent or worker"
    };
    tracing::info!(pod = pod.name(), adopted = alive.is_some(), "{outcome}");
    Some((record, lifecycle))
}

/// Restores the assignment of GPUs and notes the writable volumes before any supervisor starts an instance, and frees
/// the images of pods that are gone.
pub(crate) fn adopt_containers(shared: &Shared, pods: &[Pod]) {
    for pod in pods {
        let Some(PodRecord {
            id, run, container, ..
        }) = pod.load_record()
        else {
            continue;
        };
        for volume in run.runtime.volumes.iter().filter(|_| !run.is_check()) {
            shared.volumes.note_writable((&id, &run), volume);
        }
        if let Some(container) = container {
            shared.containers.adopt_gpus(pod.name(), &container.gpus);
        }
    }
    let names = pods.iter().map(|pod| pod.name().to_owned());
    shared.containers.retain(&names.collect());
}

/// Publishes the completed jobs that have no pod any more, and drops the records of those that run again.
pub(crate) fn adopt_jobs(shared: &Shared) -> io::Result<()> {
    for name in Job::list(&shared.data)? {
        let pod = Pod::named(&shared.pods, name);
        if pod.load_record().is_some() {
            continue;
        }
        let job = shared.job(&pod);
        match job.completed()? {
            Some((id, status)) => shared.publish(&id, status),
            None => job.remove()?,
        }
    }
    Ok(())
}

/// The lifecycle of a job that completed while no agent ran.
fn completed(shared: &Shared, pod: &Pod, now: Instant) -> Option<Lifecycle> {
    let (_, status) = shared.job(pod).completed().ok()??;
    let State::Completed(code) = status.state else {
        return None;
    };
    let (mut lifecycle, reason) = (Lifecycle::adopted(false, now), status.reason);
    lifecycle.on(Event::Completed { code, reason }, now);
    Some(lifecycle)
}
