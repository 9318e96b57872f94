//! `weft rollout`, and `--wait` for fleets.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use control_api::{
    fleet::{Fleet, FleetAction, FleetPhase, FleetRequest},
    http::Changed,
};
use control_model::name::AppName;

use super::rollout::{Wait, WaitFailed};
use crate::{
    client::{ApiRequest, IdempotencyArgs, Leads},
    show,
    terminal::Progress,
    user::Common,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(crate) enum Rollout {
    /// Shows a fleet's sites, its revisions and the verdict on each wave.
    Status(Status),
    /// Updates no further site. The wave is still judged, and undone if it gets worse.
    Pause(Step),
    /// Resumes a paused rollout, and otherwise begins the next wave.
    Promote(Step),
    /// Takes all sites back to the last revision that finished.
    Abort(Step),
    /// Stops the members of the clusters that no longer match, after many did so at once. Their volumes stay.
    Prune(Step),
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// namespace/fleet.
    fleet: AppName,
    /// List every site, instead of folding those that are alike.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Step {
    /// namespace/fleet.
    pub(super) fleet: AppName,
    #[command(flatten)]
    pub(super) once: IdempotencyArgs,
    #[command(flatten)]
    pub(super) wait: Wait,
    #[command(flatten)]
    pub(super) common: Common,
}

impl Rollout {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Status(it) => {
                let (leads, name) = (&it.common.leads, it.fleet.to_string());
                let undoing = match ask(leads, &name)?.undone {
                    Some(_) => Undoing::IsWanted,
                    None => Undoing::Fails,
                };
                let waited = wait(leads, &name, &it.wait, undoing);
                let text = |fleet: &Fleet| match it.all {
                    true => show::fleet::whole_status(fleet),
                    false => show::fleet::folded_status(fleet),
                };
                it.common.write(&ask(leads, &name)?, text).and(waited)
            }
            Self::Pause(it) => it.run(FleetAction::Pause, None),
            Self::Promote(it) => it.run(FleetAction::Promote, None),
            Self::Abort(it) => it.run(FleetAction::Abort, None),
            Self::Prune(it) => it.run(FleetAction::Prune, None),
        }
    }
}

impl Step {
    pub(super) fn run(self, action: FleetAction, revision: Option<u64>) -> anyhow::Result<()> {
        let (name, leads) = (self.fleet.to_string(), &self.common.leads);
        let path = format!("/v1/fleets/{name}/rollout");
        let request = ApiRequest::post(&path).json(&FleetRequest { action, revision })?;
        let changed: Changed = leads.ask(&request.keyed(self.once.key()))?;
        let revision = ask(leads, &name)?.revision;
        let going = format!("goes to revision {revision}; the next weft apply overrides this");
        let (text, undoing) = match action {
            _ if !changed.changed => ("is as it was", Undoing::IsWanted),
            FleetAction::Pause => ("is paused", Undoing::Fails),
            FleetAction::Promote => ("goes on", Undoing::Fails),
            FleetAction::Prune => (
                "stops the members that have left; their volumes stay",
                Undoing::IsWanted,
            ),
            FleetAction::Abort | FleetAction::Rollback => (&*going, Undoing::IsWanted),
        };
        self.common
            .write(&changed, |_| format!("fleet {name} {text}"))?;
        wait(leads, &name, &self.wait, undoing)
    }
}

/// The meaning of an undone revision for a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Undoing {
    Fails,
    IsWanted,
}

fn ask(leads: &Leads, name: &str) -> anyhow::Result<Fleet> {
    leads.ask(&ApiRequest::get(&format!("/v1/fleets/{name}")))
}

/// With `--wait`, waits until every site that is online is ready and up to date. Waves have pauses of their own, so only
/// `--timeout` limits it.
pub(super) fn wait(leads: &Leads, name: &str, wait: &Wait, undoing: Undoing) -> anyhow::Result<()> {
    if !wait.wait {
        return Ok(());
    }
    let (started, line, mut shown) = (Instant::now(), Progress::new(), String::new());
    let mut verdicts = None;
    loop {
        let fleet = ask(leads, name)?;
        let passed = fleet.revisions.last().map_or(&[][..], |it| &it.verdicts);
        for it in passed.iter().skip(verdicts.unwrap_or(passed.len())) {
            line.report(&format!("{name}: wave {} {}", it.wave, it.text));
        }
        verdicts = Some(passed.len());
        let text = show::fleet::progress(&fleet);
        let failure = match (&fleet.undone, fleet.phase) {
            (Some(reason), _) if undoing == Undoing::Fails => {
                format!(
                    "{name}: {reason}; its sites go back to revision {}",
                    fleet.stable
                )
            }
            (_, FleetPhase::Running) => {
                line.report(&text);
                return Ok(());
            }
            (_, FleetPhase::Paused | FleetPhase::Stalled) => format!("{text}\n{}", fleet.message),
            _ if wait.timeout.is_some_and(|it| started.elapsed() >= it) => {
                format!("not done in time: {text}\n{}", fleet.message)
            }
            _ => {
                if text != shown {
                    line.replace(&text);
                    shown = text;
                }
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
        };
        return Err(WaitFailed(failure).into());
    }
}
