//! `weft scale` and `--wait`.

use std::{cell::Cell, convert::Infallible, time::Duration};

use clap::{Args, builder::FalseyValueParser};
use control_api::{
    http::{Application, Binding, Changed, Explained, List, Migration},
    rollout::{Rollout, ScaleRequest, SlotState},
};
use control_model::{
    catalogue::MessageCode,
    name::{AppName, Name, ServiceName, Slot},
    placement::Verdict,
};
use tokio::time::{Instant, sleep};
use weft_explain::wait::{RolloutWait, check_trials, progress, reasons};

pub(crate) use self::budget::Budget;
use self::codes::rollout_codes;
use crate::{
    applications::call::last_lines,
    client::{
        ApiRequest, IdempotencyArgs, Leads, Refused, runtime,
        watch::{Listener, WatchControl, listen},
    },
    daemon::duration,
    remedies::help,
    terminal::Progress,
    user::Common,
};

mod budget;
mod codes;

/// The interval of polls while only other applications change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The interval of polls during a trial.
const TRIAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The failed instances whose logs are shown.
const MAX_LOGS: usize = 3;

/// The change was accepted but did not complete.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct WaitFailed(pub(crate) String);

impl WaitFailed {
    /// Adds the remedies of these codes.
    pub(crate) fn with_help(mut self, codes: impl IntoIterator<Item = MessageCode>) -> Self {
        self.0 += &help(codes);
        self
    }

    /// Adds the last output of these slots, as far as it can be read.
    async fn with_logs(mut self, leads: &Leads, slots: impl IntoIterator<Item = &str>) -> Self {
        for slot in slots.into_iter().take(MAX_LOGS) {
            let lines = last_lines(leads, slot).await.unwrap_or_default();
            if !lines.is_empty() {
                self.0 += &format!(
                    "\nthe last lines of weft logs {slot}:\n  {}",
                    lines.join("\n  ")
                );
            }
        }
        self
    }
}

/// The slots whose own output may explain the wait: ready ones that lack a path are left out.
fn failed_slots(rollout: &Rollout) -> impl Iterator<Item = &str> {
    let blocked = rollout.blocked_links.iter().map(|it| &it.reason);
    let failed = rollout.waiting.iter().filter(move |it| {
        matches!(it.state, SlotState::NotReady | SlotState::Stopped)
            && !blocked.clone().any(|reason| *reason == it.reason)
    });
    failed.map(|it| it.slot.as_str())
}

/// Whether to wait, and how long.
#[derive(Debug, Args)]
pub(crate) struct Wait {
    /// Wait for completion and show progress on standard error; exit with code 3 if the change does not complete.
    #[arg(long)]
    pub(crate) wait: bool,
    /// The longest time to wait, as in 90s or 10m; by default 5m, not counting image pulls and copies of volumes.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
    /// Do not wait for instances without a readiness probe to stay up for 10 s. Updates keep their trial.
    #[arg(long, env = "WEFT_NO_TRIAL", value_parser = FalseyValueParser::new())]
    no_trial: bool,
}

impl Wait {
    pub(crate) fn until_ready(timeout: Option<Duration>) -> Self {
        Self {
            wait: true,
            timeout,
            no_trial: true,
        }
    }

    /// With `--wait`, waits until all instances of these applications match their goals.
    pub(crate) fn for_applications(&self, leads: &Leads, names: Vec<String>) -> anyhow::Result<()> {
        if !self.wait || names.is_empty() {
            return Ok(());
        }
        let (budget, pulling) = (Budget::new(self.timeout), Cell::new(None));
        let mut rollouts = Rollouts {
            leads,
            has_trial: !self.no_trial,
            pulling: &pulling,
            waits: names.into_iter().map(RolloutProgress::new).collect(),
        };
        runtime()?.block_on(async {
            let heard = listen::<Application, _>(leads, "applications", &mut rollouts);
            let failure = match budget.run(heard, &pulling).await {
                Some(Ok(())) => return Ok(()),
                Some(Err(error)) => error.downcast()?,
                None => WaitFailed(rollouts.late(budget.limit())),
            };
            let last = Vec::from_iter(rollouts.waits.iter().flat_map(|it| &it.rollout));
            let failed = last.iter().copied().flat_map(failed_slots);
            let failure = failure.with_logs(leads, failed).await;
            Err(failure.with_help(rollout_codes(leads, &last).await).into())
        })
    }

    /// With `--wait`, waits until a slot has moved to a cluster and its application's links have paths.
    pub(crate) fn for_move(&self, leads: &Leads, slot: &Slot, to: &Name) -> anyhow::Result<()> {
        self.follow(leads, slot, to, MoveStage::Migration)
    }

    /// With `--wait`, waits for the instance and the links' paths of a slot that is in that cluster already.
    pub(crate) fn for_arrival(&self, leads: &Leads, slot: &Slot, to: &Name) -> anyhow::Result<()> {
        self.follow(leads, slot, to, MoveStage::Instance)
    }

    fn follow(
        &self,
        leads: &Leads,
        slot: &Slot,
        to: &Name,
        first: MoveStage,
    ) -> anyhow::Result<()> {
        if !self.wait {
            return Ok(());
        }
        let (budget, pulling) = (Budget::new(self.timeout), Cell::new(None));
        let mut arrival = Move {
            leads,
            slot,
            to,
            state: String::new(),
            line: Progress::new(),
            target: 0,
            has_trial: !self.no_trial,
        };
        let heard = runtime()?.block_on(async {
            let heard = async {
                if matches!(first, MoveStage::Migration) {
                    listen::<Migration, _>(leads, "migrations", &mut arrival).await?;
                }
                // A slot that stopped first is only bound when its migration is done.
                "waiting for an instance".clone_into(&mut arrival.state);
                listen::<Binding, _>(leads, "bindings", &mut arrival).await?;
                arrival.wait_until_settled().await
            };
            tokio::select! {
                heard = budget.run(heard, &pulling) => heard,
                never = follow_pulls(leads, slot, &pulling) => match never {},
            }
        });
        match heard {
            Some(heard) => heard,
            None => {
                let (limit, state) = (budget.limit(), arrival.state);
                let why =
                    format!("{slot} is not ready in {to} after {limit:?}: the move is {state}");
                Err(WaitFailed(why).into())
            }
        }
    }
}

/// Prints the progress of a slot's pulls, and notes in `pulling` when one was last seen.
async fn follow_pulls(leads: &Leads, slot: &Slot, pulling: &Cell<Option<Instant>>) -> Infallible {
    let (path, name) = (
        format!("/v1/services/{}/instances", slot.service),
        slot.to_string(),
    );
    let (mut shown, line) = (String::new(), Progress::new());
    loop {
        sleep(POLL_INTERVAL).await;
        // The wait itself reports the leads' failures.
        let Ok(all) = leads
            .ask_within::<List<Binding>>(&ApiRequest::get(&path))
            .await
        else {
            continue;
        };
        let pull = all
            .items
            .into_iter()
            .find(|it| it.slot == name && it.is_pulling);
        pulling.set(pull.is_some().then(Instant::now));
        match pull {
            Some(Binding {
                cluster, reason, ..
            }) if reason != shown => {
                line.report(&format!("replica {slot} moves to {cluster}: {reason}"));
                shown = reason;
            }
            Some(_) => {}
            None => line.clear(),
        }
    }
}

/// An application that is waited for.
struct RolloutProgress {
    name: String,
    /// The last progress printed.
    shown: String,
    line: Progress,
    /// The last answer.
    rollout: Option<Rollout>,
    verdict: RolloutWait,
    started: Instant,
    awaits_only_trials: bool,
    polled: Instant,
    is_done: bool,
}

impl RolloutProgress {
    fn new(name: String) -> Self {
        Self {
            name,
            shown: String::new(),
            line: Progress::new(),
            rollout: None,
            verdict: RolloutWait::default(),
            started: Instant::now(),
            awaits_only_trials: false,
            polled: Instant::now(),
            is_done: false,
        }
    }

    /// A poll is due after a change of the application, after the watch's heartbeat (an empty event), and at intervals:
    /// a rollout also advances by time, or by a cluster's new reason for refusing.
    fn is_due(&self, changed: &[(String, Option<Application>)], now: Instant) -> bool {
        let is_concerned = changed.is_empty() || changed.iter().any(|(name, _)| *name == self.name);
        !self.is_done && (is_concerned || now >= self.polled + POLL_INTERVAL)
    }

    /// Records and prints progress; fails if the rollout will not complete.
    fn take(&mut self, mut rollout: Rollout, now: Instant) -> Result<(), WaitFailed> {
        self.awaits_only_trials = rollout.waiting.is_empty() && !rollout.on_trial.is_empty();
        rollout.await_trials();
        self.polled = now;
        let text = progress(&rollout);
        if text != self.shown {
            self.line.report(&text);
            self.shown = text;
        }
        self.is_done = rollout.waiting.is_empty();
        for job in rollout
            .completed
            .iter()
            .filter(|it| it.exit_code == Some(0) && self.is_done)
        {
            eprintln!("the job is complete: {} exited with code 0", job.slot);
        }
        if self.is_done {
            print_notes(&rollout);
        }
        let verdict = self
            .verdict
            .check(&rollout, now.duration_since(self.started));
        self.rollout = Some(rollout);
        verdict.map_err(WaitFailed)
    }
}

fn print_notes(rollout: &Rollout) {
    for note in &rollout.notes {
        eprintln!("note: {}: {note}", rollout.name);
    }
    for warning in &rollout.warnings {
        eprintln!("warning: {}: {warning}", rollout.name);
    }
}

/// The reasons of the blocked links that begin or end at a service.
fn blocked_links<'a>(rollout: &'a Rollout, service: &ServiceName) -> Vec<&'a str> {
    let service = service.to_string();
    let links = rollout.blocked_links.iter();
    let own = links.filter(|it| it.services.contains(&service));
    own.map(|it| it.reason.as_str()).collect()
}

/// Rollouts in progress.
struct Rollouts<'a> {
    leads: &'a Leads,
    has_trial: bool,
    /// The time at which a pull was last seen, unless it has ended.
    pulling: &'a Cell<Option<Instant>>,
    waits: Vec<RolloutProgress>,
}

impl Rollouts<'_> {
    async fn poll(&mut self, changed: &[(String, Option<Application>)]) -> anyhow::Result<()> {
        for wait in &mut self.waits {
            if !wait.is_due(changed, Instant::now()) {
                continue;
            }
            let path = format!("/v1/rollouts/{}", wait.name);
            let mut rollout: Rollout = self.leads.ask_within(&ApiRequest::get(&path)).await?;
            if !self.has_trial {
                rollout.on_trial.clear();
            }
            wait.take(rollout, Instant::now())?;
        }
        let open = self.waits.iter().filter(|wait| !wait.is_done);
        let is_pulling = open
            .filter_map(|wait| wait.rollout.as_ref())
            .any(|it| it.is_pulling);
        self.pulling.set(is_pulling.then(Instant::now));
        Ok(())
    }

    fn late(&self, limit: Duration) -> String {
        let mut text = format!("not done after {limit:?}:");
        for wait in self.waits.iter().filter(|wait| !wait.is_done) {
            text += &match &wait.rollout {
                Some(rollout) => format!("\n{}{}", progress(rollout), reasons(rollout)),
                None => format!(
                    "\n{}: no lead reported its status; the change stays applied: see weft diagnose",
                    wait.name
                ),
            };
        }
        text
    }
}

impl Listener<Application> for Rollouts<'_> {
    async fn step(
        &mut self,
        changes: Vec<(String, Option<Application>)>,
        _: bool,
    ) -> anyhow::Result<WatchControl> {
        self.poll(&changes).await?;
        // A trial ends without an event, and the next heartbeat may be seconds away.
        while self.waits.iter().any(|it| it.awaits_only_trials) {
            sleep(TRIAL_POLL_INTERVAL).await;
            self.poll(&[]).await?;
        }
        Ok(match self.waits.iter().all(|wait| wait.is_done) {
            true => WatchControl::Enough,
            false => WatchControl::More,
        })
    }
}

#[derive(Clone, Copy)]
enum MoveStage {
    Migration,
    Instance,
}

/// A slot on its way to a cluster.
struct Move<'a> {
    leads: &'a Leads,
    slot: &'a Slot,
    to: &'a Name,
    state: String,
    line: Progress,
    /// The epoch that it goes to.
    target: u64,
    has_trial: bool,
}

impl Move<'_> {
    /// Waits while a link or an `ingress` of the moved service has no path, or none that is known, and for the slot's trial.
    async fn wait_until_settled(&mut self) -> anyhow::Result<()> {
        let path = format!("/v1/rollouts/{}", self.slot.service.app());
        let (slot, started) = (self.slot.to_string(), Instant::now());
        loop {
            let mut rollout: Rollout = match self.leads.ask_within(&ApiRequest::get(&path)).await {
                // The application is deleted.
                Err(error) if error.is::<Refused>() => return Ok(()),
                answer => answer?,
            };
            rollout
                .on_trial
                .retain(|it| self.has_trial && it.slot == slot);
            if let Err(failure) = check_trials(&rollout, started.elapsed()) {
                return Err(WaitFailed(failure)
                    .with_logs(self.leads, [&*slot])
                    .await
                    .with_help([MessageCode::Crashing])
                    .into());
            }
            let mut blocked = blocked_links(&rollout, &self.slot.service);
            blocked.extend(rollout.on_trial.first().map(|_| "it to stay up"));
            if blocked.is_empty() {
                print_notes(&rollout);
                return Ok(());
            }
            let state = format!("waiting for {}", blocked.join("; "));
            if state != self.state {
                eprintln!("replica {} has moved to {}: {state}", self.slot, self.to);
                self.state = state;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The reason the move failed, as far as the leads know.
    async fn why(&self) -> String {
        let path = format!("/v1/explain/{}", self.slot.service);
        let explained = self
            .leads
            .ask_within::<Explained>(&ApiRequest::get(&path))
            .await;
        let slots = explained.map(|it| it.slots).unwrap_or_default();
        let slot = slots.into_iter().find(|it| it.slot == *self.slot);
        match slot.and_then(|mut slot| slot.now.remove(self.to)) {
            Some(Verdict::Refused(reasons)) => format!(": {}", reasons.join(", ")),
            _ => String::new(),
        }
    }
}

impl Listener<Migration> for Move<'_> {
    async fn step(
        &mut self,
        changes: Vec<(String, Option<Migration>)>,
        _: bool,
    ) -> anyhow::Result<WatchControl> {
        let slot = self.slot.to_string();
        let of_it = |(key, it): (String, _)| (key == slot).then_some(it);
        let Some(news) = changes.into_iter().filter_map(of_it).next_back() else {
            return Ok(WatchControl::More);
        };
        let (slot, to) = (self.slot, self.to);
        let Some(news) = news.filter(|news: &Migration| news.to == to.as_str()) else {
            let why = format!(
                "the migration of {slot} to {to} is no longer in progress: see weft get migrations"
            );
            return Err(WaitFailed(why).into());
        };
        (self.state, self.target) = (news.state, news.target);
        match &*self.state {
            "done" => Ok(WatchControl::Enough),
            "rolled_back" => {
                let why = self.why().await;
                let from = news.from;
                let why = format!("{slot} did not become ready in {to}, and stays in {from}{why}");
                Err(WaitFailed(why).with_help([MessageCode::MoveFailed]).into())
            }
            state => {
                eprintln!("replica {slot} moves to {to}: {state}");
                Ok(WatchControl::More)
            }
        }
    }
}

impl Listener<Binding> for Move<'_> {
    async fn step(
        &mut self,
        changes: Vec<(String, Option<Binding>)>,
        _: bool,
    ) -> anyhow::Result<WatchControl> {
        let (slot, to) = (self.slot.to_string(), self.to);
        let bindings = changes.into_iter().filter_map(|(_, binding)| binding);
        let new = bindings
            .filter(|it| it.slot == slot && it.epoch >= self.target && it.state == "active");
        let Some(binding) = new.max_by_key(|it| it.epoch) else {
            return Ok(WatchControl::More);
        };
        let Binding {
            cluster,
            phase,
            reason,
            ..
        } = &binding;
        let failure = match &**phase {
            _ if cluster != to.as_str() => {
                format!("{slot} did not become ready in {to}, and is in {cluster} now")
            }
            "refused" => format!("{to} refused {slot}: {reason}"),
            "ready" | "completed" => {
                self.line.report(&format!("replica {slot} runs in {to}"));
                return Ok(WatchControl::Enough);
            }
            _ if binding.runs_unready => {
                self.line.report(&format!(
                    "replica {slot} runs in {to}, and is not ready: see weft get bindings"
                ));
                return Ok(WatchControl::Enough);
            }
            _ => {
                self.state =
                    format!("waiting for its instance ({phase}: {reason})").replace(": )", ")");
                let sentence = format!("replica {slot} moves to {to}: {}", self.state);
                self.line.report(&sentence);
                return Ok(WatchControl::More);
            }
        };
        Err(WaitFailed(failure)
            .with_help([MessageCode::MoveFailed])
            .into())
    }
}

pub(super) fn wait_for(wait: &Wait, leads: &Leads, application: &AppName) -> anyhow::Result<()> {
    wait.for_applications(leads, vec![application.to_string()])
}

/// Sets a service's number of replicas, until a goal file with another number is applied.
#[derive(Debug, Args)]
pub(crate) struct Scale {
    /// namespace/application/service.
    service: ServiceName,
    /// The number of replicas.
    replicas: u32,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: Common,
}

impl Scale {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/services/{}/scale", self.service);
        let request = ScaleRequest {
            replicas: self.replicas,
        };
        let ask = ApiRequest::post(&path)
            .json(&request)?
            .keyed(self.once.key());
        let text = |changed: &Changed| {
            let (service, replicas) = (&self.service, self.replicas);
            match changed.changed {
                true => {
                    format!("{service} has {replicas} replicas; the next weft apply overrides this")
                }
                false => format!("{service} had {replicas} replicas already"),
            }
        };
        self.common.answer(&ask, text)?;
        wait_for(&self.wait, &self.common.leads, &self.service.app())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollout_is_polled_although_only_other_applications_change() {
        let wait = RolloutProgress::new("shop/db".to_owned());
        let other = [("shop/busy".to_owned(), None)];
        assert!(!wait.is_due(&other, wait.polled));
        assert!(wait.is_due(&other, wait.polled + POLL_INTERVAL));
    }

    #[tokio::test]
    async fn a_move_does_not_wait_for_a_probe_that_fails_open() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            leads: Leads,
        }
        let mut arrival = Move {
            leads: &<Line as clap::Parser>::parse_from([
                "weft",
                "--lead",
                "127.0.0.1:1",
                "--credentials",
                "unused",
            ])
            .leads,
            slot: &"a/b/c#0".parse().unwrap(),
            to: &"fog".parse().unwrap(),
            state: String::new(),
            line: Progress::new(),
            target: 2,
            has_trial: false,
        };
        for runs_unready in [false, true] {
            let binding = serde_json::json!({
                "slot": "a/b/c#0", "epoch": 2, "cluster": "fog", "node": "n1", "state": "active", "phase": "starting",
                "reason": "", "generation": 1, "since_ms": 1, "runs_unready": runs_unready,
            });
            let binding: Binding = serde_json::from_value(binding).unwrap();
            let next = arrival
                .step(vec![(String::new(), Some(binding))], true)
                .await;
            assert_eq!(matches!(next, Ok(WatchControl::Enough)), runs_unready);
        }
    }

    #[test]
    fn a_move_does_not_wait_for_the_link_of_a_namesake() {
        let reason = "link web -> db: edge/n1 does not reach cloud/n1";
        let rollout = serde_json::json!({
            "name": "shop/one", "generation": 1, "wanted": 2, "updated": 1, "waiting": [], "index": 1,
            "blocked_links": [{ "services": ["shop/one/web", "shop/other/db"], "reason": reason }],
        });
        let rollout: Rollout = serde_json::from_value(rollout).unwrap();
        let blocked = |service: &str| blocked_links(&rollout, &service.parse().unwrap());
        assert_eq!(blocked("shop/one/web"), [reason]);
        assert_eq!(blocked("shop/one/db"), [""; 0]);
    }
}
