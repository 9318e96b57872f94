//! `weft rollout`, and `--wait` for fleets.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use control_api::{
    fleet::{Fleet, FleetAction, FleetPhase, FleetRequest},
    http::{Changed, List},
};
use control_model::name::{AppName, Name};

use super::{
    rollout::{Wait, WaitFailed},
    subject::Subject,
};
use crate::{
    client::{ApiRequest, IdempotencyArgs, Leads, Refused},
    show,
    terminal::Progress,
    user::Common,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A wait outlasts a restart of the leads.
const LEADS_AWAY: Duration = Duration::from_secs(60);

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
    /// Keeps one site on its revision, or takes it to another, until it is released.
    #[command(visible_alias = "hold")]
    Pin(Pin),
    /// Lets a pinned site follow the fleet again.
    Release(OfSite),
}

#[derive(Debug, Args)]
pub(crate) struct OfSite {
    #[command(flatten)]
    step: Step,
    /// The cluster.
    site: Name,
}

#[derive(Debug, Args)]
pub(crate) struct Pin {
    #[command(flatten)]
    of: OfSite,
    /// Any revision that weft history lists; by default the site's own.
    #[arg(long, value_name = "REVISION")]
    to_revision: Option<u64>,
}

impl OfSite {
    fn run(self, action: FleetAction, revision: Option<u64>) -> anyhow::Result<()> {
        self.step.run(&FleetRequest {
            site: Some(self.site.to_string()),
            revision,
            ..action.into()
        })
    }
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
                let undoing = Undoing::from_now(&ask(leads, &name)?);
                let waited = wait(leads, &name, &it.wait, undoing);
                let text = |fleet: &Fleet| match it.all {
                    true => show::fleet::whole_status(fleet),
                    false => show::fleet::folded_status(fleet),
                };
                it.common.write(&ask(leads, &name)?, text).and(waited)
            }
            Self::Pin(it) => it.of.run(FleetAction::Pin, it.to_revision),
            Self::Release(it) => it.run(FleetAction::Release, None),
            Self::Pause(it) => it.run(&FleetAction::Pause.into()),
            Self::Promote(it) => it.run(&FleetAction::Promote.into()),
            Self::Abort(it) => it.run(&FleetAction::Abort.into()),
            Self::Prune(it) => it.run(&FleetAction::Prune.into()),
        }
    }
}

impl Step {
    pub(super) fn run(self, step: &FleetRequest) -> anyhow::Result<()> {
        let (name, leads) = (self.fleet.to_string(), &self.common.leads);
        let path = format!("/v1/fleets/{name}/rollout");
        let request = ApiRequest::post(&path).json(step)?;
        let changed: Changed = leads.ask(&request.keyed(self.once.key()))?;
        let fleet = ask(leads, &name)?;
        let revision = fleet.revision;
        let going = format!("goes to revision {revision}; the next weft apply overrides this");
        let pace = if step.now {
            "in all sites at once"
        } else {
            "in waves"
        };
        let restarting = format!("restarts {pace}, as revision {revision}");
        let site = step.site.as_deref().unwrap_or_default();
        let pinned = step
            .revision
            .map_or("its revision".to_owned(), |it| format!("revision {it}"));
        let (pinning, releasing) = (
            format!("keeps {site} on {pinned} until weft rollout release"),
            format!("takes {site} along again"),
        );
        let (text, undoing) = match step.action {
            _ if !changed.changed => ("is as it was", Undoing::IsWanted),
            FleetAction::Restart => (&*restarting, Undoing::from_now(&fleet)),
            FleetAction::Pin => (&*pinning, Undoing::from_now(&fleet)),
            FleetAction::Release => (&*releasing, Undoing::from_now(&fleet)),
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

impl Undoing {
    /// An earlier undo does not fail the wait.
    fn from_now(fleet: &Fleet) -> Self {
        match fleet.undone {
            Some(_) => Self::IsWanted,
            None => Self::Fails,
        }
    }
}

/// The fleet of this name, for a request about an application that the lead has refused with `error`.
pub(crate) fn instead(
    leads: &Leads,
    name: &impl Display,
    error: anyhow::Error,
) -> anyhow::Result<Fleet> {
    match error.is::<Refused>() {
        true => ask(leads, &name.to_string()).map_err(|_| error),
        false => Err(error),
    }
}

/// Like [`instead`], for a command that shows a fleet only as a whole.
pub(super) fn whole_instead(
    leads: &Leads,
    subject: &Subject,
    error: anyhow::Error,
) -> anyhow::Result<Fleet> {
    let fleet = instead(leads, &subject.app(), error)?;
    anyhow::ensure!(
        matches!(subject, Subject::Application(_)),
        "{0} is a fleet: name it without a service, or name a member's, as in {0}-SITE/SERVICE",
        fleet.name
    );
    Ok(fleet)
}

/// The fleets that a caller may see, without their sites.
pub(super) fn list(leads: &Leads) -> anyhow::Result<Vec<Fleet>> {
    let fleets: List<Fleet> = leads.ask(&ApiRequest::get("/v1/fleets?consistent=true"))?;
    Ok(fleets.items)
}

/// Makes a change, and names the fleets in which it has started a revision.
pub(super) fn noting_revisions<T>(
    leads: &Leads,
    change: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let before = list(leads)?;
    let result = change()?;
    for Fleet { name, revision, .. } in list(leads).unwrap_or_default() {
        let has_changed = before
            .iter()
            .any(|it| it.name == name && it.revision != revision);
        // A revision without a cause is a goal that someone has applied meanwhile.
        let is_of_goal = |fleet: Fleet| {
            let newest = fleet.revisions.last();
            newest.is_some_and(|it| it.revision == revision && it.cause.is_none())
        };
        if has_changed && !ask(leads, &name).is_ok_and(is_of_goal) {
            eprintln!(
                "fleet {name} goes to revision {revision}: weft rollout status {name} --wait follows it"
            );
        }
    }
    Ok(result)
}

pub(crate) fn ask(leads: &Leads, name: &str) -> anyhow::Result<Fleet> {
    leads.ask(&ApiRequest::get(&format!("/v1/fleets/{name}")))
}

/// With `--wait`, waits until every site that is online is ready and up to date. Waves have pauses of their own, so only
/// `--timeout` limits it.
pub(super) fn wait(leads: &Leads, name: &str, wait: &Wait, undoing: Undoing) -> anyhow::Result<()> {
    if !wait.wait {
        return Ok(());
    }
    let (started, line, mut shown) = (Instant::now(), Progress::new(), String::new());
    let (mut verdicts, mut awaited) = (None, None);
    let (mut heard, is_late) = (started, || {
        wait.timeout.is_some_and(|it| started.elapsed() >= it)
    });
    loop {
        let fleet = match ask(leads, name) {
            Err(error) if !error.is::<Refused>() && heard.elapsed() < LEADS_AWAY && !is_late() => {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
            Err(error) if !error.is::<Refused>() => {
                let text = format!("{name} goes on, but cannot be followed: {error:#}");
                return Err(WaitFailed(text).into());
            }
            fleet => fleet?,
        };
        heard = Instant::now();
        let passed = fleet.revisions.last().map_or(&[][..], |it| &it.verdicts);
        for it in passed.iter().skip(verdicts.unwrap_or(passed.len())) {
            line.report(&format!("{name}: wave {} {}", it.wave, it.text));
        }
        verdicts = Some(passed.len());
        let text = show::fleet::progress(&fleet);
        let awaited = *awaited.get_or_insert(fleet.revision);
        let own = fleet.revisions.iter().find(|it| it.revision == awaited);
        let own = own.and_then(|it| {
            Some(format!(
                "revision {awaited} was undone: {}",
                it.reason.as_ref()?
            ))
        });
        let undone = fleet
            .undone
            .clone()
            .filter(|_| undoing == Undoing::Fails)
            .or(own);
        let failure = match (undone, fleet.phase) {
            (Some(reason), _) => {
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
            _ if is_late() => {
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
