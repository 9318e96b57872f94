//! The lifecycle of one instance: a state machine without I/O.
//!
//! ```text
//!                             .------------- Cleared (after a back-off) -----------.
//!                             v                                                     |
//!  Attaching --Attached--> Starting --Started--> Running --Ended, liveness--> Ending, to restart
//!      |                      |                     |                               |
//!      | Stop                 | StartRefused, Stop  | Stop                          | Stop
//!      |                      v                     v                               |
//!      '----------------> Detaching <--Cleared-- Ending <---------------------------'
//!                             '--Detached--> Over
//! ```
//!
//! A container's image is pulled in Starting, in steps between which a Stop is seen.
//!
//! A job's last exit leads through Ending and Detaching to Completed, where it waits for its Stop.
//!
//! Termination is graceful: the stop signal first, then SIGKILL for processes that outlast the grace. The main process
//! may exit before the others.
//!
//! A supervisor gets the next action from [`Lifecycle::next_action`], runs it, and reports the outcome to [`Lifecycle::on`].

use std::time::{Duration, Instant};

use netmanager_api::backoff::exponential;

use crate::{
    State,
    health::{Check, Health, Plan},
};

/// The first wait after a process ended or an attachment failed; doubles each time.
const BACK_OFF: Duration = Duration::from_millis(250);
const BACK_OFF_MAX: Duration = Duration::from_secs(30);
/// Failed pulls wait this many times longer, because registries limit requests.
const PULL_BACK_OFF_FACTOR: u32 = 4;
const PULL_BACK_OFF_MAX: Duration = Duration::from_secs(60);
/// Polling interval for a pull.
const PULL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Uptime after which the back-off resets.
const BACK_OFF_RESET: Duration = Duration::from_secs(30);
/// Default time from the stop signal to SIGKILL, as in Kubernetes.
pub const GRACE: Duration = Duration::from_secs(30);
/// The wait while all probes are running; their results wake the supervisor.
const IDLE: Duration = Duration::from_secs(1);
/// The wait of a completed job; only a stop concerns its supervisor.
const DORMANT: Duration = Duration::from_hours(1);
/// Attempts to detach before the namespace is simply removed; the NetManager collects the rest.
const DETACH_TRIES: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleAction {
    /// Give it an interface.
    Attach,
    /// Start its process.
    Start,
    /// Run this probe.
    Probe(Check),
    /// Send the stop signal.
    Terminate,
    /// Send SIGKILL.
    Kill,
    /// Detach, remove everything.
    Detach {
        /// The plugin kept failing, so skip it.
        by_force: bool,
    },
    /// Nothing before this instant, unless something happens.
    Wait(Instant),
    End,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// It has its interface.
    Attached,
    /// Attaching failed; a retry may succeed.
    AttachFailed(String),
    /// Its image is being pulled, with this progress.
    Pulling(String),
    /// Its image is on the machine.
    Pulled,
    /// Pulling failed; a retry may succeed.
    PullFailed(String),
    /// Its process must be replaced, for this reason.
    Outdated(String),
    /// Its process runs.
    Started,
    /// Starting failed permanently.
    StartRefused(String),
    /// Starting failed; a retry may succeed.
    StartFailed(String),
    /// A calling node has ejected it or suspects it.
    Suspected,
    /// A probe finished.
    Probed(Check, Result<(), String>),
    /// The main process exited, as described.
    Ended(String),
    /// A job's main process exited, and is not to be started again.
    Completed { code: i32, reason: String },
    /// No process of it is left.
    Cleared,
    /// A stop was ordered.
    Stop {
        /// Time from the stop signal to SIGKILL.
        grace: Duration,
    },
    /// Nothing of it is left.
    Detached,
    /// Detaching failed and may have left resources behind.
    DetachFailed(String),
}

#[derive(Clone, Debug)]
pub struct Lifecycle {
    plan: Plan,
    /// Time from the stop signal to SIGKILL when no stop was ordered.
    grace: Duration,
    phase: Phase,
    reason: String,
    /// Consecutive failures.
    failures: u32,
    /// True if the final state is `Refused` rather than `Gone`.
    refused: bool,
    /// A completed job's exit code, until it is stopped.
    exit_code: Option<i32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "there is one per instance, and nearly all of them run"
)]
enum Phase {
    Attaching { at: Instant },
    Starting { at: Instant, is_restart: bool },
    Running(Health),
    Ending(Ending),
    Detaching { at: Instant, tries: u32 },
    Completed,
    Over,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ending {
    /// True if the stop signal was sent.
    is_signalled: bool,
    kill_at: Instant,
    /// True if it is started again.
    restart: bool,
}

impl Lifecycle {
    pub fn new(now: Instant) -> Self {
        Self::at(Phase::Attaching { at: now })
    }

    /// An instance whose process was found running; it serves if it did before.
    pub fn adopted(is_serving: bool, now: Instant) -> Self {
        Self::at(Phase::Running(Health::adopted(
            Plan::default(),
            is_serving,
            now,
        )))
    }

    /// An instance that was found ending; it has until `kill_at`.
    pub fn ending(kill_at: Instant) -> Self {
        Self::at(Phase::Ending(Ending {
            is_signalled: true,
            kill_at,
            restart: false,
        }))
    }

    /// An instance of which only remains were found.
    pub fn dead(now: Instant) -> Self {
        Self::at(Phase::Detaching { at: now, tries: 0 })
    }

    fn at(phase: Phase) -> Self {
        Self {
            plan: Plan::default(),
            grace: GRACE,
            phase,
            reason: String::new(),
            failures: 0,
            refused: false,
            exit_code: None,
        }
    }

    /// Replaces the probes of the next process.
    pub fn set_probes(&mut self, plan: Plan) {
        self.plan = plan;
    }

    /// Sets the probes, and the grace for terminations that were not ordered.
    #[must_use]
    pub fn with_probes(mut self, plan: Plan, grace: Duration) -> Self {
        (self.plan, self.grace) = (plan, grace);
        if let Phase::Running(health) = &mut self.phase {
            *health = Health::adopted(plan, health.state == State::Serving, health.since);
        }
        self
    }

    /// The state reported to the agent.
    pub fn state(&self) -> State {
        if let Some(code) = self.exit_code {
            return State::Completed(code);
        }
        match self.phase {
            Phase::Attaching { .. }
            | Phase::Starting {
                is_restart: false, ..
            } => State::Starting,
            Phase::Starting {
                is_restart: true, ..
            } => State::Restarting,
            Phase::Running(health) => health.state,
            Phase::Ending(Ending { restart: true, .. }) => State::Restarting,
            Phase::Ending(_) | Phase::Detaching { .. } | Phase::Completed => State::Stopping,
            Phase::Over if self.refused => State::Refused,
            Phase::Over => State::Gone,
        }
    }

    /// The reason it does not serve; empty while it serves.
    pub fn reason(&self) -> &str {
        match self.state() {
            State::Serving => "",
            _ => &self.reason,
        }
    }

    /// True if a process should be there.
    pub fn has_process(&self) -> bool {
        matches!(self.phase, Phase::Running(_) | Phase::Ending(_))
    }

    /// The end of its grace period, also before the stop signal is sent.
    pub fn grace_end(&self) -> Option<Instant> {
        match self.phase {
            Phase::Ending(ending) => Some(ending.kill_at),
            _ => None,
        }
    }

    /// The SIGKILL deadline, once it is terminating.
    pub fn kill_deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Ending(ending) if ending.is_signalled => Some(ending.kill_at),
            _ => None,
        }
    }

    pub fn next_action(&self, now: Instant) -> LifecycleAction {
        let due = |at: Instant, action| {
            if now >= at {
                action
            } else {
                LifecycleAction::Wait(at)
            }
        };
        match self.phase {
            Phase::Attaching { at } => due(at, LifecycleAction::Attach),
            Phase::Starting { at, .. } => due(at, LifecycleAction::Start),
            Phase::Running(health) => match health.next() {
                Some((at, check)) => due(at, LifecycleAction::Probe(check)),
                None => LifecycleAction::Wait(now + IDLE),
            },
            Phase::Ending(Ending {
                is_signalled: false,
                ..
            }) => LifecycleAction::Terminate,
            Phase::Ending(Ending { kill_at, .. }) => due(kill_at, LifecycleAction::Kill),
            Phase::Detaching { at, tries } => {
                let by_force = tries >= DETACH_TRIES;
                due(at, LifecycleAction::Detach { by_force })
            }
            Phase::Completed => LifecycleAction::Wait(now + DORMANT),
            Phase::Over => LifecycleAction::End,
        }
    }

    /// Handles an order or an action's outcome. Ignores events that do not fit the phase.
    pub fn on(&mut self, event: Event, now: Instant) {
        if matches!(event, Event::Stop { .. }) {
            self.exit_code = None;
        }
        match (self.phase, event) {
            (Phase::Attaching { .. }, Event::Attached) => {
                self.failures = 0;
                self.phase = Phase::Starting {
                    at: now,
                    is_restart: false,
                };
            }
            (Phase::Attaching { .. }, Event::AttachFailed(reason)) => {
                let at = now + self.back_off();
                self.set(Phase::Attaching { at }, reason);
            }
            (Phase::Starting { is_restart, .. }, Event::Pulling(progress)) => {
                let at = now + PULL_POLL_INTERVAL;
                self.set(Phase::Starting { at, is_restart }, progress);
            }
            (Phase::Starting { .. }, Event::Pulled) => {
                self.failures = 0;
                self.reason.clear();
            }
            (Phase::Starting { is_restart, .. }, Event::PullFailed(reason)) => {
                let at = now + PULL_BACK_OFF_MAX.min(self.back_off() * PULL_BACK_OFF_FACTOR);
                self.set(Phase::Starting { at, is_restart }, reason);
            }
            (Phase::Starting { .. }, Event::Started) => {
                self.phase = Phase::Running(Health::new(self.plan, now));
            }
            (Phase::Starting { .. }, Event::StartRefused(reason)) => {
                self.refused = true;
                self.set(Phase::Detaching { at: now, tries: 0 }, reason);
            }
            (Phase::Starting { is_restart, .. }, Event::StartFailed(reason)) => {
                let at = now + self.back_off();
                self.set(Phase::Starting { at, is_restart }, reason);
            }
            (Phase::Running(mut health), Event::Suspected) => {
                health.probe_early(now);
                self.phase = Phase::Running(health);
            }
            (Phase::Running(mut health), Event::Probed(check, result)) => {
                let must_restart = health.probed(check, result.is_ok(), now);
                if must_restart {
                    let reason = result.err().unwrap_or_default();
                    self.restart(health.since, reason, now);
                } else if let (Check::Readiness, Err(reason)) = (check, result) {
                    self.set(Phase::Running(health), reason);
                } else {
                    self.phase = Phase::Running(health);
                }
            }
            (Phase::Running(health), Event::Ended(reason) | Event::Outdated(reason)) => {
                self.restart(health.since, reason, now)
            }
            (Phase::Running(_) | Phase::Starting { .. }, Event::Completed { code, reason }) => {
                self.complete(code, reason, now);
            }
            // Its liveness probe ended it.
            (Phase::Ending(Ending { restart: true, .. }), Event::Completed { code, reason }) => {
                self.complete(code, format!("{reason}; {}", self.reason), now);
            }
            (Phase::Running(_), Event::Stop { grace }) => {
                self.phase = Phase::Ending(Ending {
                    is_signalled: false,
                    kill_at: now + grace,
                    restart: false,
                });
            }
            (Phase::Ending(ending), Event::Stop { grace }) => {
                self.phase = Phase::Ending(Ending {
                    kill_at: ending.kill_at.min(now + grace),
                    restart: false,
                    ..ending
                });
            }
            (Phase::Ending(Ending { restart: true, .. }), Event::Cleared) => {
                let at = now + self.back_off();
                self.phase = Phase::Starting {
                    at,
                    is_restart: true,
                };
            }
            (Phase::Ending(_), Event::Cleared)
            | (Phase::Attaching { .. } | Phase::Starting { .. }, Event::Stop { .. }) => {
                self.phase = Phase::Detaching { at: now, tries: 0 };
            }
            // Stopped while it was being refused: the stop is what was asked for last.
            (Phase::Detaching { .. }, Event::Stop { .. }) => self.refused = false,
            (Phase::Detaching { .. }, Event::Detached) if self.exit_code.is_some() => {
                self.phase = Phase::Completed;
            }
            (Phase::Detaching { .. }, Event::Detached) | (Phase::Completed, Event::Stop { .. }) => {
                self.phase = Phase::Over;
            }
            (Phase::Detaching { tries, .. }, Event::DetachFailed(reason)) => {
                let (at, tries) = (now + BACK_OFF, tries + 1);
                if self.refused || self.exit_code.is_some() {
                    self.phase = Phase::Detaching { at, tries };
                } else {
                    self.set(Phase::Detaching { at, tries }, reason);
                }
            }
            _ => {}
        }
    }

    /// A probe is under way.
    pub fn probe_started(&mut self, check: Check) {
        if let Phase::Running(health) = &mut self.phase {
            health.probe_started(check);
        }
    }

    /// The stop signal was sent.
    pub fn terminated(&mut self) {
        if let Phase::Ending(ending) = &mut self.phase {
            ending.is_signalled = true;
        }
    }

    /// SIGKILL was sent; it is sent again until no process is left.
    pub fn killed(&mut self, now: Instant) {
        if let Phase::Ending(ending) = &mut self.phase {
            ending.kill_at = now + BACK_OFF;
        }
    }

    /// Terminates the remains of a process started at `since`, then starts it again.
    fn restart(&mut self, since: Instant, reason: String, now: Instant) {
        if now >= since + BACK_OFF_RESET {
            self.failures = 0;
        }
        let ending = Ending {
            is_signalled: false,
            kill_at: now + self.grace,
            restart: true,
        };
        self.set(Phase::Ending(ending), reason);
    }

    /// Terminates the remains of a job's last process.
    fn complete(&mut self, code: i32, reason: String, now: Instant) {
        self.exit_code = Some(code);
        let ending = Ending {
            is_signalled: false,
            kill_at: now + self.grace,
            restart: false,
        };
        self.set(Phase::Ending(ending), reason);
    }

    fn set(&mut self, phase: Phase, reason: String) {
        self.phase = phase;
        self.reason = reason;
    }

    fn back_off(&mut self) -> Duration {
        let delay = exponential(BACK_OFF, self.failures, BACK_OFF_MAX);
        self.failures = self.failures.saturating_add(1);
        delay
    }
}

#[cfg(test)]
mod tests;
