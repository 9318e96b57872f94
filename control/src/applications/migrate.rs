//! `weft migrate`, and the wait for a copy of volumes.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Context;
use clap::Args;
use control_api::http::{Changed, List, Migration, MigrationRequest};
use control_model::{
    catalogue::MessageCode,
    goal::Bandwidth,
    host::NodePath,
    name::{Name, Slot},
};
use serde::de::DeserializeOwned;

use super::rollout::{Wait, WaitFailed};
use crate::{
    client::{ApiRequest, IdempotencyArgs, Leads},
    daemon::duration,
    terminal::Progress,
    user::{Common, slot},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A wait outlasts an election or a short outage.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Moves a slot to another cluster.
#[derive(Debug, Args)]
pub(crate) struct Migrate {
    /// The replica, as namespace/application/service/N, where N is its number.
    #[arg(value_parser = slot)]
    slot: Slot,
    /// The destination cluster; for a replica with volumes also CLUSTER/NODE.
    #[arg(long, value_name = "CLUSTER", value_parser = destination, required_unless_present = "cancel")]
    to: Option<String>,
    /// Move the replica without its volumes. It uses existing copies at the destination, or starts with empty volumes.
    #[arg(long)]
    abandon_data: bool,
    /// Cancel the replica's move or restore.
    #[arg(long, conflicts_with_all = ["to", "abandon_data", "wait"])]
    cancel: bool,
    #[command(flatten)]
    copy: CopyArgs,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct CopyArgs {
    /// The most bandwidth for copying a replica's volumes, as in 50Mbps.
    #[arg(long, value_name = "RATE")]
    bandwidth: Option<Bandwidth>,
    /// Give up instead of stopping a replica if the last pass over its volumes would take longer; by default 30s.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    max_pause: Option<Duration>,
    /// Copy volumes to another architecture, or those of a host's program to another distribution. That can corrupt a database's indexes.
    #[arg(long)]
    any_platform: bool,
}

/// The time for which nodes let new connections wait.
const MAX_HOLD: Duration = Duration::from_secs(30);

impl CopyArgs {
    /// A move to any host that fits.
    pub(crate) fn request(&self, slot: String) -> MigrationRequest {
        if self.max_pause > Some(MAX_HOLD) {
            eprintln!(
                "warning: --max-pause: new connections to {slot} wait for {MAX_HOLD:?}, and are refused for the rest of a longer pause"
            );
        }
        MigrationRequest {
            slot,
            bandwidth_bps: self.bandwidth.map(Bandwidth::as_bps),
            max_pause_s: self
                .max_pause
                .map(|it| it.as_secs().try_into().unwrap_or(u32::MAX)),
            any_platform: self.any_platform,
            ..MigrationRequest::default()
        }
    }
}

pub(crate) fn destination(text: &str) -> anyhow::Result<String> {
    Ok(if text.contains('/') {
        text.parse::<NodePath>()?.to_string()
    } else {
        text.parse::<Name>()?.to_string()
    })
}

impl Migrate {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let Self { slot, common, .. } = &self;
        let Some(to) = &self.to else {
            let path = format!("/v1/migrations/{}/{}", slot.service, slot.instance);
            let ask = ApiRequest::delete(&path).keyed(self.once.key());
            return common.answer(&ask, |_: &Changed| {
                format!("the move of {slot} is cancelled")
            });
        };
        let request = MigrationRequest {
            to: to.clone(),
            abandon_data: self.abandon_data,
            ..self.copy.request(slot.to_string())
        };
        let started = start(&common.leads, &request, self.once.key())?;
        common.write(&started, |it| match it.changed {
            true => format!("{slot} moves to {to}: weft get migrations"),
            false => format!("{slot} is in {to} already"),
        })?;
        let cluster = to.split('/').next().unwrap_or(to).parse()?;
        if !started.changed {
            return self.wait.for_arrival(&common.leads, slot, &cluster);
        }
        if self.wait.wait {
            await_copy(&common.leads, &request.slot, self.wait.timeout)?;
        }
        self.wait.for_move(&common.leads, slot, &cluster)
    }
}

pub(crate) fn start(
    leads: &Leads,
    request: &MigrationRequest,
    key: Option<String>,
) -> anyhow::Result<Changed> {
    leads.ask(&ApiRequest::post("/v1/migrations").json(request)?.keyed(key))
}

/// Reads a list until `step` has a result; `None` after `timeout`.
pub(crate) fn poll<T: DeserializeOwned, R>(
    leads: &Leads,
    path: &str,
    timeout: Option<Duration>,
    mut step: impl FnMut(Vec<T>) -> Option<R>,
) -> anyhow::Result<Option<R>> {
    let (start, mut answered) = (Instant::now(), Instant::now());
    loop {
        match leads
            .ask::<List<T>>(&ApiRequest::get(path))
            .map(|it| step(it.items))
        {
            Ok(None) => answered = Instant::now(),
            Err(_) if answered.elapsed() < OUTAGE_TIMEOUT => {}
            result => {
                return result.context("the change goes on, but checking its progress failed");
            }
        }
        if timeout.is_some_and(|it| start.elapsed() >= it) {
            return Ok(None);
        }
        sleep(POLL_INTERVAL);
    }
}

/// Shows the progress of a slot's migration for as long as it copies, and returns it then.
pub(crate) fn await_copy(
    leads: &Leads,
    slot: &str,
    timeout: Option<Duration>,
) -> anyhow::Result<Option<Migration>> {
    let mut seen = CopyProgress::default();
    // A restore reports no bytes, nor does a copy between its passes.
    let _waiting = Progress::timed(format!("waiting for the volumes of {slot}"));
    let line = Progress::new();
    let last = poll(leads, "/v1/migrations", timeout, |all: Vec<Migration>| {
        let own = all.into_iter().find(|it| it.slot == slot);
        seen.was_listed |= own.is_some();
        if let Some(Migration {
            to,
            progress: Some(progress),
            ..
        }) = &own
            && *progress != seen.shown
        {
            line.report(&format!("replica {slot} moves to {to}: {progress}"));
            seen.shown.clone_from(progress);
        }
        own.as_ref()
            .is_none_or(|it| it.state != "copying")
            .then_some(own)
    });
    Ok(seen.verdict(slot, last?)?)
}

/// The part of a copy that a wait has seen.
#[derive(Default)]
struct CopyProgress {
    shown: String,
    was_listed: bool,
}

impl CopyProgress {
    /// `last` is `None` after a timeout, and otherwise the slot's migration once that no longer copies.
    fn verdict(
        self,
        slot: &str,
        last: Option<Option<Migration>>,
    ) -> Result<Option<Migration>, WaitFailed> {
        let Self { shown, was_listed } = self;
        let failure = match last {
            None => format!(
                "the copy of {slot} goes on ({shown}): weft get migrations follows it, and weft migrate --cancel ends it"
            ),
            Some(Some(Migration {
                from,
                failure: Some(failure),
                ..
            })) if !shown.is_empty() => {
                let why = format!("{slot} stays with its data in {from}: {failure}");
                return Err(WaitFailed(why).with_help([MessageCode::CopyFailed]));
            }
            Some(None) if was_listed => format!(
                "the copy of {slot} was given up, as when its service is deleted: weft get volumes shows where its data is"
            ),
            Some(migration) => return Ok(migration),
        };
        Err(WaitFailed(failure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_vanishes_has_not_finished() {
        for was_listed in [false, true] {
            let shown = String::new();
            let verdict = CopyProgress { shown, was_listed }.verdict("a/b/c#0", Some(None));
            assert_eq!(verdict.is_err(), was_listed);
        }
    }
}
