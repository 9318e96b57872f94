//! Derives a process's health from probe results: a state machine without I/O.
//!
//! ```text
//!            successes in a row                 failures in a row
//!  Starting --------------------> Serving <---------------------> Silent      (readiness)
//!
//!  failures in a row of liveness: the process is restarted
//! ```
//!
//! Liveness probes begin once the process has been ready or its startup time has elapsed.

use std::time::{Duration, Instant};

use control_model::goal::{Runtime, runtime::Probe};

use crate::State;

/// Default startup time.
const STARTUP: Duration = Duration::from_secs(30);
/// The longest probe interval until a process is first ready, whatever its goal file sets.
const MAX_STARTING_PERIOD: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Decides whether the process receives traffic.
    Readiness,
    /// Decides whether the process is restarted.
    Liveness,
}

/// A probe's intervals and thresholds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeSchedule {
    /// From the start of the process to the first probe.
    delay: Duration,
    /// Between two probes until the process is ready for the first time.
    starting: Duration,
    /// Between two probes after a success.
    period: Duration,
    /// Between two probes after a failure.
    failing: Duration,
    failures: u32,
    successes: u32,
}

impl ProbeSchedule {
    /// Checking for listening ports is nearly free.
    const LISTENING: Self = Self {
        delay: Duration::ZERO,
        starting: Duration::from_millis(50),
        period: Duration::from_secs(1),
        failing: Duration::from_millis(250),
        failures: 2,
        successes: 1,
    };

    fn of(probe: &Probe) -> Self {
        let period = Duration::from_secs(probe.period_s.max(1).into());
        Self {
            delay: Duration::from_secs(probe.initial_delay_s.into()),
            starting: period.min(MAX_STARTING_PERIOD),
            period,
            failing: period,
            failures: probe.failure_threshold.max(1),
            successes: probe.success_threshold.max(1),
        }
    }
}

/// The probes of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    readiness: ProbeSchedule,
    liveness: Option<ProbeSchedule>,
    startup: Duration,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            readiness: ProbeSchedule::LISTENING,
            liveness: None,
            startup: STARTUP,
        }
    }
}

impl Plan {
    #[must_use]
    pub fn of(runtime: &Runtime) -> Self {
        let readiness = runtime.readiness.as_ref();
        let startup = runtime.startup_s.map(|s| Duration::from_secs(s.into()));
        Self {
            readiness: readiness.map_or(ProbeSchedule::LISTENING, ProbeSchedule::of),
            liveness: runtime.liveness.as_ref().map(ProbeSchedule::of),
            startup: startup.unwrap_or(STARTUP),
        }
    }
}

/// The results of one kind of probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Results {
    /// Time of the next probe; `None` while one is running.
    due: Option<Instant>,
    failures: u32,
    successes: u32,
}

impl Results {
    fn due(at: Instant) -> Self {
        Self {
            due: Some(at),
            failures: 0,
            successes: 0,
        }
    }

    fn count(&mut self, passed: bool) {
        (self.successes, self.failures) = match passed {
            true => (self.successes.saturating_add(1), 0),
            false => (0, self.failures.saturating_add(1)),
        };
    }
}

/// The health of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    plan: Plan,
    pub(crate) since: Instant,
    pub state: State,
    readiness: Results,
    liveness: Results,
    /// The earliest time at which a suspicion may advance a probe.
    next_early: Instant,
}

impl Health {
    pub(crate) fn new(plan: Plan, now: Instant) -> Self {
        let delay = plan.liveness.map_or(Duration::ZERO, |it| it.delay);
        Self {
            plan,
            since: now,
            state: State::Starting,
            readiness: Results::due(now + plan.readiness.delay),
            liveness: Results::due(now + delay.max(plan.startup)),
            next_early: now,
        }
    }

    /// The health of a process that was found running.
    pub(crate) fn adopted(plan: Plan, serves: bool, now: Instant) -> Self {
        let new = Self {
            readiness: Results::due(now),
            ..Self::new(plan, now)
        };
        if !serves {
            return new;
        }
        Self {
            state: State::Serving,
            liveness: Results::due(now),
            ..new
        }
    }

    /// The next probe, and when it is due; `None` while all are under way.
    pub(crate) fn next(&self) -> Option<(Instant, Check)> {
        let readiness = self.readiness.due.map(|due| (due, Check::Readiness));
        let liveness = self.plan.liveness.and(self.liveness.due);
        let liveness = liveness.map(|due| (due, Check::Liveness));
        readiness
            .into_iter()
            .chain(liveness)
            .min_by_key(|(due, _)| *due)
    }

    /// Makes the readiness probe due, at most once a period. After a failure the probes keep their pace, so an overloaded
    /// process has as long to recover as its goal file grants.
    pub(crate) fn probe_early(&mut self, now: Instant) {
        let is_passing = self.state == State::Serving && self.readiness.failures == 0;
        if is_passing && now >= self.next_early && self.readiness.due > Some(now) {
            self.readiness.due = Some(now);
            self.next_early = now + self.plan.readiness.period;
        }
    }

    /// A probe is under way.
    pub(crate) fn probe_started(&mut self, check: Check) {
        match check {
            Check::Readiness => self.readiness.due = None,
            Check::Liveness => self.liveness.due = None,
        }
    }

    /// Records a probe result; returns whether the process must be restarted.
    pub(crate) fn probed(&mut self, check: Check, passed: bool, now: Instant) -> bool {
        match check {
            Check::Readiness => {
                self.ready(passed, now);
                false
            }
            Check::Liveness => {
                let schedule = self.plan.liveness.unwrap_or(ProbeSchedule::LISTENING);
                self.liveness.count(passed);
                self.liveness.due = Some(now + schedule.period);
                self.liveness.failures >= schedule.failures
            }
        }
    }

    fn ready(&mut self, passed: bool, now: Instant) {
        let schedule = self.plan.readiness;
        self.readiness.count(passed);
        let was_starting = self.state == State::Starting;
        if self.readiness.successes >= schedule.successes {
            self.state = State::Serving;
        } else if self.readiness.failures >= schedule.failures && !was_starting {
            self.state = State::Silent;
        }
        let wait = match self.state {
            State::Starting => schedule.starting,
            _ if passed => schedule.period,
            _ => schedule.failing,
        };
        self.readiness.due = Some(now + wait);
        if was_starting && self.state == State::Serving {
            let delay = self.plan.liveness.map_or(Duration::ZERO, |it| it.delay);
            let first = now.max(self.since + delay);
            self.liveness.due = self.liveness.due.map(|due| due.min(first));
        }
    }
}

#[cfg(test)]
mod tests {
    use control_model::goal::runtime::ProbeCheck;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn probe(initial_delay_s: u32, failure_threshold: u32, success_threshold: u32) -> Probe {
        Probe {
            check: ProbeCheck::Tcp { port: 80 },
            initial_delay_s,
            period_s: 10,
            timeout_s: 1,
            failure_threshold,
            success_threshold,
        }
    }

    #[test]
    fn readiness_is_lost_and_won_by_as_many_results_in_a_row_as_the_goal_file_says() {
        let now = Instant::now();
        let plan = Plan::of(&Runtime {
            readiness: Some(probe(5, 3, 2)),
            ..Runtime::default()
        });
        let mut health = Health::new(plan, now);
        assert_eq!(health.next(), Some((now + 5 * SECOND, Check::Readiness)));
        for (passed, state, wait) in [
            (false, State::Starting, 1),
            (true, State::Starting, 1),
            (false, State::Starting, 1),
            (true, State::Starting, 1),
            (true, State::Serving, 10),
            (false, State::Serving, 10),
            (false, State::Serving, 10),
            (true, State::Serving, 10),
            (false, State::Serving, 10),
            (false, State::Serving, 10),
            (false, State::Silent, 10),
            (true, State::Silent, 10),
            (true, State::Serving, 10),
        ] {
            health.probe_started(Check::Readiness);
            assert_eq!(health.next(), None);
            assert!(!health.probed(Check::Readiness, passed, now));
            let next = Some((now + wait * SECOND, Check::Readiness));
            assert_eq!((health.state, health.next()), (state, next));
        }
    }

    #[test]
    fn a_suspicion_advances_one_probe_a_period_and_none_after_a_failure() {
        let start = Instant::now();
        let plan = Plan {
            readiness: ProbeSchedule::of(&probe(0, 3, 1)),
            ..Plan::default()
        };
        let mut health = Health::adopted(plan, true, start);
        for (probed, passed, suspected, due) in [
            (0, true, 2, 2),
            (2, true, 5, 12),
            (12, true, 13, 13),
            (14, false, 23, 24),
        ] {
            health.probe_started(Check::Readiness);
            health.probe_early(start + probed * SECOND);
            assert_eq!(health.next(), None, "one is under way");
            health.probed(Check::Readiness, passed, start + probed * SECOND);
            health.probe_early(start + suspected * SECOND);
            assert_eq!(health.readiness.due, Some(start + due * SECOND));
        }
    }

    #[test]
    fn liveness_begins_when_the_process_was_ready_or_had_its_time_to_start() {
        let now = Instant::now();
        let plan = |delay| {
            Plan::of(&Runtime {
                liveness: Some(probe(delay, 2, 1)),
                startup_s: Some(60),
                ..Runtime::default()
            })
        };
        let first = |health: Health| health.liveness.due.map(|due| (due - now).as_secs());
        assert_eq!(first(Health::new(plan(0), now)), Some(60));
        assert_eq!(first(Health::new(plan(90), now)), Some(90));
        for (delay, due) in [(0, 3), (20, 20)] {
            let mut ready = Health::new(plan(delay), now);
            ready.probed(Check::Readiness, true, now + 3 * SECOND);
            assert_eq!(first(ready), Some(due));
        }
    }

    #[test]
    fn a_process_is_restarted_when_its_liveness_failed_often_enough_in_a_row() {
        let now = Instant::now();
        let plan = Plan::of(&Runtime {
            liveness: Some(probe(0, 2, 1)),
            ..Runtime::default()
        });
        let mut health = Health::adopted(plan, true, now);
        for (passed, restarts) in [(false, false), (true, false), (false, false), (false, true)] {
            assert_eq!(health.probed(Check::Liveness, passed, now), restarts);
            assert_eq!(health.state, State::Serving);
        }
    }
}
