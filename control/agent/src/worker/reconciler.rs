//! Makes one host's instances match its orders. No tasks, I/O or clock.
//!
//! - Stale copies, which the agent's orders do not name, stop before anything starts.
//! - A single writer starts only under a lease and ends with it, for good.
//! - Without the agent's word only servers with `writers: many` come back after a reboot: any other instance may have
//!   been run elsewhere meanwhile.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use control_api::worker::{InstanceStatus, Order, Refusal, Want, WorkerOrders};
use control_model::{
    assignment::Run,
    goal::{Writers, runtime::Restart},
    name::InstanceId,
};
use weft_agent_driver::{Driver, State, Status, Statuses};

use crate::{
    cluster::show,
    reconcile::{CUT_OFF_GRACE, RESTORE_DELAY},
    secrets,
    store::WorkerState,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contact {
    /// No agent has answered this process.
    None,
    /// An agent answers, and listens to another process under this name.
    Refused,
    Ordered,
}

#[derive(Debug)]
pub struct Reconciler {
    node: String,
    state: WorkerState,
    contact: Contact,
    lease_ends: Option<Instant>,
    /// The attempts that the driver was given, each with its last `Run`.
    given: BTreeMap<u64, Box<Run>>,
    /// The attempts that an earlier process may have started.
    inherited: BTreeSet<u64>,
    /// The grace of each stop that the driver was given.
    stops: BTreeMap<InstanceId, Duration>,
    /// The attempts that the agent only keeps. Their stored orders may be outdated, so they go on but do not start.
    kept: BTreeSet<u64>,
    started: Instant,
}

/// True if `new` would turn a server into another version.
fn is_other_server(known: &Order, new: &Order) -> bool {
    let hashes = known.template_hash.zip(new.template_hash);
    matches!((&known.want, &new.want), (Want::Run(run), Want::Run(_)) if run.runtime.restart.is_always())
        && hashes.is_some_and(|(known, new)| known != new)
}

impl Reconciler {
    #[must_use]
    pub fn new(node: &str, state: WorkerState, lease_ends: Option<Instant>, now: Instant) -> Self {
        Self {
            node: node.to_owned(),
            inherited: state.orders.instances.iter().map(|it| it.attempt).collect(),
            state,
            contact: Contact::None,
            lease_ends,
            given: BTreeMap::new(),
            stops: BTreeMap::new(),
            kept: BTreeSet::new(),
            started: now,
        }
    }

    #[must_use]
    pub fn state(&self) -> &WorkerState {
        &self.state
    }

    #[must_use]
    pub fn lease_ends(&self) -> Option<Instant> {
        self.lease_ends
    }

    pub fn ordered(&mut self, mut orders: WorkerOrders) {
        let kept = orders.instances.iter().filter(|it| it.want == Want::Keep);
        self.kept = kept.map(|it| it.attempt).collect();
        let state = &mut self.state;
        let before = std::mem::take(&mut state.orders.instances).into_iter();
        let mut before: BTreeMap<_, _> = before.map(|it| (it.attempt, it)).collect();
        for order in &mut orders.instances {
            match before.remove(&order.attempt).filter(|it| it.id == order.id) {
                Some(known) if order.want == Want::Keep || is_other_server(&known, order) => {
                    (order.want, order.template_hash) = (known.want, known.template_hash);
                }
                // An agent that crashed may not have stored its stop.
                Some(Order {
                    want: stop @ Want::Stop { .. },
                    ..
                }) if matches!(order.want, Want::Run(_)) => order.want = stop,
                None if order.attempt <= state.last_attempt => {
                    state.ended.insert(order.attempt);
                }
                _ => {}
            }
        }
        let named: BTreeSet<u64> = orders.instances.iter().map(|it| it.attempt).collect();
        state.last_attempt = state.last_attempt.max(named.last().copied().unwrap_or(0));
        state.ended.retain(|it| named.contains(it));
        self.given.retain(|it, _| named.contains(it));
        orders
            .revoked
            .join(std::mem::take(&mut state.orders.revoked));
        // A deletion is not stored: after a restart it might hit a new volume of that name.
        orders.delete_volumes.clear();
        orders.retirements.clear();
        state.orders = orders;
        self.contact = Contact::Ordered;
    }

    pub fn refused(&mut self, refusal: &Refusal) {
        if refusal.is_displaced {
            self.ordered(WorkerOrders::default());
        } else if self.contact == Contact::None {
            self.contact = Contact::Refused;
        }
    }

    /// Extends the lease to `ends`. That does not revive a writer whose lease had run out.
    pub fn granted(&mut self, ends: Instant, now: Instant) {
        self.expire(now);
        self.lease_ends = self.lease_ends.max(Some(ends));
    }

    fn holds_lease(&self, now: Instant) -> bool {
        self.lease_ends.is_some_and(|end| now < end)
    }

    fn expire(&mut self, now: Instant) {
        if self.holds_lease(now) {
            return;
        }
        for Order { attempt, want, .. } in &self.state.orders.instances {
            // The fence completes a job that runs once, and the driver reports its exit code.
            let is_fenced = matches!(want, Want::Run(run)
                if run.writers == Writers::One && run.runtime.restart != Restart::Never);
            if is_fenced && (self.given.contains_key(attempt) || self.inherited.contains(attempt)) {
                self.state.ended.insert(*attempt);
            }
        }
    }

    /// The next time at which [`Reconciler::step`] may act without new input.
    #[must_use]
    pub fn wakes(&self, now: Instant) -> Option<Instant> {
        let times = [self.lease_ends, Some(self.started + RESTORE_DELAY)];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Carries the orders out. Returns the status of each, and whether stale copies are left.
    pub fn step(&mut self, driver: &dyn Driver, now: Instant) -> (Vec<InstanceStatus>, bool) {
        self.expire(now);
        let statuses = driver.statuses().borrow().clone();
        let is_live = |id: &InstanceId| statuses.get(id).is_some_and(|it| !it.is_over());
        self.stops.retain(|id, _| is_live(id));
        let has_stale = self.stop_unwanted(driver, &statuses);
        let mut report = Vec::new();
        let mut orders = std::mem::take(&mut self.state.orders.instances);
        for order in &mut orders {
            if let Want::Run(run) = &mut order.want
                && self.state.ended.contains(&order.attempt)
            {
                secrets::strip(run);
            }
            let status = match &order.want {
                Want::Run(run) if !self.state.ended.contains(&order.attempt) => {
                    self.run(driver, (order, run), has_stale, now)
                }
                _ => {
                    let status = driver.statuses().borrow().get(&order.id).cloned();
                    let status = status.filter(|it| !it.is_over());
                    status.unwrap_or_else(|| Status::new(&self.node, State::Gone, ""))
                }
            };
            report.push(InstanceStatus {
                id: order.id.clone(),
                attempt: order.attempt,
                fence_grace_ms: order.fence_grace_ms,
                template_hash: order.template_hash,
                status,
            });
        }
        self.state.orders.instances = orders;
        (report, has_stale)
    }

    /// Stops what must not run, and forgets what no order names. Returns `true` while stale copies are left.
    fn stop_unwanted(&mut self, driver: &dyn Driver, statuses: &Statuses) -> bool {
        let orders = self.state.orders.instances.iter();
        let orders: BTreeMap<_, _> = orders.map(|it| (&it.id, it)).collect();
        let mut has_stale = false;
        for (id, status) in statuses {
            let grace = match orders.get(id) {
                // Stored orders may be older than the instance.
                None if self.contact != Contact::Ordered => continue,
                None if status.is_over() => {
                    driver.forget(id);
                    continue;
                }
                None => {
                    has_stale = true;
                    CUT_OFF_GRACE
                }
                Some(order) => match order.want {
                    Want::Stop { grace_ms } => Duration::from_millis(grace_ms),
                    // A completed job needs no lease, and would run again without its result.
                    _ if matches!(status.state, State::Completed(_)) => continue,
                    _ if self.state.ended.contains(&order.attempt) => order
                        .fence_grace_ms
                        .map_or(CUT_OFF_GRACE, Duration::from_millis),
                    Want::Run(_) | Want::Keep => continue,
                },
            };
            if !status.is_over() && self.stops.get(id).is_none_or(|given| grace < *given) {
                tracing::info!(instance = %show(id), ?grace, "stopping an instance");
                driver.stop(id, grace);
                self.stops.insert(id.clone(), grace);
            }
        }
        has_stale
    }

    /// Starts or updates an instance that is ordered to run, and returns its status.
    fn run(
        &mut self,
        driver: &dyn Driver,
        (order, run): (&Order, &Run),
        has_stale: bool,
        now: Instant,
    ) -> Status {
        let id = &order.id;
        let current = || driver.statuses().borrow().get(id).cloned();
        let given = self.given.get(&order.attempt);
        let is_due = match current().map(|it| it.state) {
            Some(State::Stopping) => false,
            Some(State::Refused) if given.is_some() => false,
            None | Some(State::Gone | State::Refused) => {
                if run.has_completed {
                    return Status::new(&self.node, State::Gone, "");
                }
                if let Some(reason) = self.obstacle((order, run), has_stale, now) {
                    return Status::new(&self.node, State::Starting, reason);
                }
                tracing::info!(instance = %show(id), "starting an instance");
                true
            }
            Some(_) => given.is_none_or(|given| **given != *run),
        };
        if is_due {
            driver.run(id, &self.node, run);
            self.given.insert(order.attempt, Box::new(run.clone()));
        }
        let is_own = self.given.contains_key(&order.attempt);
        match current() {
            Some(status) if status.state == State::Refused && is_own => status,
            Some(status) if !status.is_over() && status.state != State::Stopping => status,
            // An earlier process is being cleared away.
            _ => Status::new(&self.node, State::Starting, ""),
        }
    }

    /// The reason why an instance may not start now.
    fn obstacle(
        &self,
        (order, run): (&Order, &Run),
        has_stale: bool,
        now: Instant,
    ) -> Option<&'static str> {
        let is_restored = self.contact == Contact::None
            && now >= self.started + RESTORE_DELAY
            && run.writers == Writers::Many
            && run.runtime.restart.is_always();
        if self.contact != Contact::Ordered && !is_restored || self.kept.contains(&order.attempt) {
            Some("its worker waits for the agent's assignments")
        } else if has_stale {
            Some("it waits until its node has stopped stale copies")
        } else if run.writers == Writers::One && !self.holds_lease(now) {
            Some("it has one writer, and its node waits for the lease")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests;
