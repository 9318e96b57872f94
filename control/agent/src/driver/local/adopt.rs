//! Takes over the instances that an earlier agent left: those that run, their remains, and completed jobs.

use std::{
    io,
    time::{Duration, Instant},
};

use super::{LocalDriver, job::Job, pod::Pod, process::is_alive};
use crate::{
    driver::{
        State,
        life::{Event, Lifecycle},
    },
    lease::since_boot,
};

/// The grace for an instance whose node is no longer configured.
const REMOVED_NODE_GRACE: Duration = Duration::from_secs(5);

impl LocalDriver {
    /// Adopts a running instance or cleans up a dead one. The agent decides about restarting it.
    pub(super) fn take_over(&self, pod: Pod) {
        let Some(kept) = pod.kept() else {
            self.shared.clean(&pod);
            return;
        };
        // Reset the count: earlier OOM kills do not explain the next exit.
        self.shared.cgroups.ended_for_memory(pod.name());
        let now = Instant::now();
        let alive = kept.process.filter(|process| is_alive(*process));
        self.shared.volumes.adopt(&kept.id, &kept.run);
        if alive.is_none()
            && let Some(life) = self.completed(&pod, now)
        {
            return self.spawn(pod, kept, life);
        }
        let mended = alive.is_none_or(|process| {
            let mended = pod.mend_netns(process).and_then(|()| pod.enterable());
            mended
                .inspect_err(|error| {
                    tracing::error!(pod = pod.name(), %error, "failed to reach an instance's namespace");
                })
                .is_ok()
        });
        let left = || pod.processes().unwrap_or_default();
        let mut life = match (alive, kept.ends) {
            (Some(_), None) if mended => Lifecycle::adopted(kept.serves, now),
            // Alive and out of reach: it is ended like any other.
            (Some(_), None) => Lifecycle::adopted(false, now),
            (None, _) if left().is_empty() => Lifecycle::remains(now),
            (_, Some(ends)) => Lifecycle::ending(now + ends.saturating_sub(since_boot())),
            (None, None) => {
                let mut life = Lifecycle::adopted(false, now);
                let grace = REMOVED_NODE_GRACE;
                life.on(Event::Stop { grace }, now);
                life
            }
        };
        let homeless = !self.shared.nodes.contains_key(&kept.node);
        if alive.is_some() && (homeless || !mended) {
            let grace = REMOVED_NODE_GRACE;
            life.on(Event::Stop { grace }, now);
        }
        tracing::info!(
            pod = pod.name(),
            adopted = alive.is_some(),
            "found an instance of an earlier life"
        );
        self.spawn(pod, kept, life);
    }

    /// Publishes the completed jobs that have no pod any more, and drops the records of those that run again.
    pub(super) fn take_over_jobs(&self) -> io::Result<()> {
        for name in Job::list(&self.shared.data)? {
            let pod = Pod::named(&self.shared.pods, name);
            if pod.kept().is_some() {
                continue;
            }
            let job = self.shared.job(&pod);
            match job.completed()? {
                Some((id, status)) => self.shared.publish(&id, status),
                None => job.remove()?,
            }
        }
        Ok(())
    }

    /// The lifecycle of a job that completed while no agent ran.
    fn completed(&self, pod: &Pod, now: Instant) -> Option<Lifecycle> {
        let (_, status) = self.shared.job(pod).completed().ok()??;
        let State::Completed(code) = status.state else {
            return None;
        };
        let (mut life, reason) = (Lifecycle::adopted(false, now), status.reason);
        life.on(Event::Completed { code, reason }, now);
        Some(life)
    }
}
