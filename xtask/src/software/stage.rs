//! The lab as stories share it.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use weft_rig::wait::wait_every;

use super::START;
use crate::demo::{mesh::Mesh, report::Report};

/// Polling interval; a dozen cases poll at once, and each question starts two processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Deadline for anything that Weft does by itself: several leases and starts on a busy machine.
const DEADLINE: Duration = Duration::from_secs(90);

/// A named part of a story, with applications of its own.
pub(super) type Case = (&'static str, fn(Stage<'_>) -> Result<()>);

#[derive(Clone, Copy, Debug)]
pub(super) struct Stage<'a> {
    pub(super) mesh: &'a Mesh,
    pub(super) report: &'a Report,
}

impl Stage<'_> {
    /// Claims something that has no figures to show.
    pub(super) fn claim<T>(self, claim: &str, check: impl FnOnce() -> Result<T>) {
        self.report.check(claim, || check().map(|_| ""));
    }

    /// Turns the error of a story into a failed claim, so that the other stories go on.
    pub(super) fn unless_failed<T>(self, story: &str, result: Result<T>) -> Option<T> {
        let claim = format!("{story}: every step ran to its end");
        let failed = |error| self.claim(&claim, || Err::<(), _>(error));
        result.map_err(failed).ok()
    }

    /// Runs cases at the same time.
    pub(super) fn together(self, cases: &[Case]) {
        thread::scope(|scope| {
            for (name, case) in cases {
                scope.spawn(move || self.unless_failed(name, case(self)));
            }
        });
    }

    /// Kills a cluster's agent, nodes and instances. Its lead goes on.
    pub(super) fn switch_off(self, cluster: &str) -> Result<()> {
        self.power("kill", cluster)
    }

    pub(super) fn switch_on(self, cluster: &str) -> Result<()> {
        self.power("start", cluster)
    }

    fn power(self, verb: &str, cluster: &str) -> Result<()> {
        let machines = ["agent-*", "*-1", "*-2"].map(|name| name.replace('*', cluster));
        let machines = machines.each_ref().map(String::as_str);
        self.mesh.lab(verb, &machines).map(drop)
    }

    /// Waits until every cluster and node is back.
    pub(super) fn all_up(self) -> Result<()> {
        eventually("every cluster is ready", || {
            let clusters = self.mesh.get("clusters")?;
            let away = clusters.iter().find(|cluster| cluster["state"] != "ready");
            away.map_or(Ok(()), |cluster| anyhow::bail!("{cluster}"))
        })?;
        self.mesh.nodes_ready(START).map(drop)
    }
}

/// Polls until `check` succeeds.
pub(super) fn eventually(what: &str, check: impl FnMut() -> Result<()>) -> Result<Duration> {
    wait_every(POLL_INTERVAL, what, DEADLINE, check)
}

/// Polls until `end`, at least once, and fails as soon as `check` does.
pub(super) fn until(end: Instant, mut check: impl FnMut() -> Result<()>) -> Result<()> {
    loop {
        let left = end.saturating_duration_since(Instant::now());
        check().with_context(|| format!("{} s before the end", left.as_secs()))?;
        if left.is_zero() {
            return Ok(());
        }
        thread::sleep(POLL_INTERVAL);
    }
}
