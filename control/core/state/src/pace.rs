//! The budget of a service for updates, drains and moves: `maxSurge`, `maxUnavailable` and the canary.
//!
//! | service | by default |
//! |---|---|
//! | stateless | surges within the application's budget of moves; stops one first where there is no room |
//! | with volumes, or linked to itself | one at a time |
//!
//! Replacing an instance that is not ready costs nothing, so it needs no budget. One of the version that worked may
//! only be starting or overloaded, and is not given up for a version that has yet to prove itself.

use control_model::{
    feature::Feature,
    goal::{PolicyName, Portion},
    name::{ServiceName, Slot},
    report::Phase,
    table::BindingState,
};
use ebpf_common::addr::Policy;

use crate::{
    base::KnowledgeBase,
    bindings::{Binding, migration::State},
    query::{
        data,
        slots::{self, Activity},
        versions,
    },
    template::Template,
};

/// The surge of a service that only sets `maxUnavailable`, as in Kubernetes.
const DEFAULT_SURGE: Portion = Portion::Percent(25);
/// The time in which a host reports the `VOLUME`s of a running instance that gets `keepImageVolumes`. Without any it
/// reports nothing.
const ADOPTION_MS: u64 = 15_000;

/// The order in which a slot's two instances start and stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Make before break.
    Surge,
    StopFirst,
}

/// The reason why a slot must wait for its turn.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Hold {
    #[error("the first instance of the new version must stay ready for {seconds} s")]
    Canary { seconds: u64 },
    #[error(
        "it is starting the version that worked, because no instance of the new one has lasted yet"
    )]
    StandIn,
    #[error("maxSurge is {limit}, and as many instances are being replaced")]
    Surge { limit: u32 },
    #[error("{slot} is not available, and maxUnavailable is {limit}")]
    Unavailable { slot: Slot, limit: u32 },
    #[error("there is no room for a second copy, and maxUnavailable is 0: raise it, or make room")]
    NoRoom,
    #[error("its host is making persistent volumes of those that its image declares")]
    ImageVolumes,
    #[error("{0}")]
    Dependencies(String),
}

/// One service's budget at one moment.
#[derive(Clone, Debug)]
pub struct Pace<'a> {
    kb: &'a KnowledgeBase,
    /// `None`: only the application's budget of moves limits it.
    max_surge: Option<u32>,
    max_unavailable: Option<u32>,
    surging: u32,
    unavailable: Vec<Slot>,
    /// While the canary has not lasted: whether there is one.
    has_canary: Option<bool>,
    /// While no instance on trial has lasted: the template that worked, and the log time at which the trial began.
    fallback: Option<(&'a Template, u64)>,
    soak_ms: u64,
    is_explicit: bool,
    awaits_image_volumes: bool,
}

impl<'a> Pace<'a> {
    /// Linear in the service's replicas.
    #[must_use]
    pub fn of(kb: &'a KnowledgeBase, name: &ServiceName, now_ms: u64) -> Self {
        let mut pace = Self {
            kb,
            max_surge: None,
            max_unavailable: None,
            surging: 0,
            unavailable: Vec::new(),
            has_canary: None,
            fallback: None,
            soak_ms: 0,
            is_explicit: false,
            awaits_image_volumes: false,
        };
        let known = kb
            .applications
            .goal(name)
            .zip(kb.applications.service(name));
        let Some((goal, service)) = known.filter(|_| kb.meta.supports(Feature::Rollouts)) else {
            return pace;
        };
        pace.awaits_image_volumes = service
            .keeping_since_ms
            .is_some_and(|it| now_ms < it + ADOPTION_MS);
        let (update, replicas) = (goal.update, goal.replicas);
        let is_stateful = goal.runtime.volumes.iter().any(|it| !it.empty_dir)
            || service.template.calls.contains(name)
            || service.template.calls_all && goal.policies.contains(&PolicyName(Policy::Instance));
        let max_surge = update.max_surge.map(|it| it.ceil(replicas));
        pace.max_surge = max_surge.or(is_stateful.then_some(1));
        pace.max_unavailable = update.max_unavailable.map(|it: Portion| it.floor(replicas));
        pace.is_explicit = update.max_surge.is_some() || update.max_unavailable.is_some();
        if pace.is_explicit && pace.max_surge.is_none() {
            pace.max_surge = Some(DEFAULT_SURGE.ceil(replicas));
        }
        pace.soak_ms = versions::soak_ms(kb, name, now_ms);
        let fallback = versions::fallback(kb, name, now_ms);
        pace.fallback = fallback.map(|it| (&*it.template, service.versions.since_ms));
        let mut is_replacing = false;
        for slot in (0..replicas).map(|instance| name.slot(instance)) {
            let live = kb.bindings.live(&slot).map(|(_, binding)| binding);
            let migration = match slots::activity(kb, &slot) {
                Activity::Migrating(it) => Some(it),
                Activity::Idle | Activity::Transferring(_) | Activity::Mover(_) => None,
            };
            let is_stopped =
                migration.is_some_and(|it| it.state == State::Stopping) && live.is_none();
            // It counts as stopped already, or all replicas would stop as soon as their checks have passed.
            let is_stopped = is_stopped || migration.is_some_and(|it| it.state == State::Checking);
            is_replacing |= is_stopped
                || live.is_some_and(|it| it.node_wait.is_some())
                    && slots::successor(kb, &slot).is_some();
            pace.surging += u32::from(migration.is_some() && !is_stopped);
            // The source of a surge stands by until its target is available.
            let stands_by = migration.is_some() && live.is_some_and(|it| kb.clusters.is_ready(it));
            if is_stopped
                || !stands_by && !live.is_some_and(|it| pace.is_available(name, it, now_ms))
            {
                pace.unavailable.push(slot);
            }
        }
        if versions::awaits_canary(kb, name, now_ms) {
            let mut running = versions::current_bindings(kb, name);
            // A pod that waits for a node, and for which nothing has stopped, may never try the version.
            let is_trying = |it: &Binding| {
                !it.has_ended() && (it.node_wait.is_none() || it.state != BindingState::Active)
            };
            pace.has_canary = Some(is_replacing || running.any(is_trying));
        }
        pace
    }

    /// Whether a binding is ready, and for long enough if it runs the current version.
    #[must_use]
    pub fn is_available(&self, name: &ServiceName, binding: &Binding, now_ms: u64) -> bool {
        self.kb.clusters.is_ready(binding)
            && (binding.phase_age_ms(now_ms) >= self.soak_ms
                || !self.kb.applications.is_current(name, binding))
    }

    /// The time that an instance must have been ready to count as available.
    #[must_use]
    pub fn soak_ms(&self) -> u64 {
        self.soak_ms
    }

    /// Whether the goal sets the limits itself, so that the application's budget of moves does not apply.
    pub fn is_explicit(&self) -> bool {
        self.is_explicit
    }

    /// Whether the goal allows stopping instances first, rather than only putting up with it.
    pub fn prefers_stopping(&self) -> bool {
        self.max_unavailable.is_some_and(|limit| limit > 0)
    }

    /// The way in which a slot may be replaced now.
    ///
    /// # Errors
    /// The reason why it must wait.
    pub fn way(&self, slot: &Slot) -> Result<Way, Hold> {
        if let Some(reason) = self.kb.applications.dependency_wait(&slot.service) {
            return Err(Hold::Dependencies(reason));
        }
        if self.awaits_image_volumes && !data::has_image_volumes(self.kb, slot) {
            return Err(Hold::ImageVolumes);
        }
        let must_stop = slots::must_stop_first(self.kb, slot) || self.max_surge == Some(0);
        let live = self.kb.bindings.live(slot);
        let mut is_free = self.is_free(slot);
        if let (Some((_, live)), Some((fallback, trial_ms))) = (live, self.fallback)
            && *live.template == *fallback
        {
            if live.phase == Phase::Starting && live.since_ms > trial_ms {
                return Err(Hold::StandIn);
            }
            is_free &= self.has_canary != Some(true);
        }
        if is_free {
            return Ok(if must_stop {
                Way::StopFirst
            } else {
                Way::Surge
            });
        }
        let is_outdated =
            live.is_some_and(|(_, it)| !self.kb.applications.is_current(&slot.service, it));
        if is_outdated && self.has_canary == Some(true) {
            let seconds = self.soak_ms / 1_000;
            return Err(Hold::Canary { seconds });
        }
        if must_stop {
            return self.within(slot, self.max_unavailable.unwrap_or(1).max(1));
        }
        match self.max_surge.filter(|limit| self.surging >= *limit) {
            None => Ok(Way::Surge),
            Some(_) if is_outdated && self.prefers_stopping() => self.without_room(slot),
            Some(limit) => Err(Hold::Surge { limit }),
        }
    }

    /// The way to replace a slot where there is no room for a second copy.
    ///
    /// # Errors
    /// The reason why it must wait.
    pub fn without_room(&self, slot: &Slot) -> Result<Way, Hold> {
        match self.max_unavailable.unwrap_or(1) {
            _ if self.is_free(slot) => Ok(Way::StopFirst),
            0 => Err(Hold::NoRoom),
            limit => self.within(slot, limit),
        }
    }

    /// True if a slot whose check has passed may stop. Another replica may have failed meanwhile.
    #[must_use]
    pub fn may_stop(&self, slot: &Slot) -> bool {
        self.is_free(slot)
            || self
                .within(slot, self.max_unavailable.unwrap_or(1).max(1))
                .is_ok()
    }

    /// Whether replacing the slot takes nothing away from its service.
    fn is_free(&self, slot: &Slot) -> bool {
        let is_down = |it: &Binding| it.phase != Phase::Ready && self.kb.clusters.is_in_touch(it);
        let live = self.kb.bindings.live(slot);
        !self.kb.meta.supports(Feature::Rollouts)
            || live.is_none_or(|(_, it)| it.is_job() || is_down(it))
    }

    fn within(&self, slot: &Slot, limit: u32) -> Result<Way, Hold> {
        let mut others = self.unavailable.iter().filter(|other| *other != slot);
        match others.nth(limit as usize - 1) {
            Some(other) => Err(Hold::Unavailable {
                slot: other.clone(),
                limit,
            }),
            None => Ok(Way::StopFirst),
        }
    }

    /// Counts a replacement that begins.
    pub fn take(&mut self, slot: &Slot, way: Way) {
        match way {
            Way::Surge => self.surging += 1,
            Way::StopFirst if self.unavailable.contains(slot) => {}
            Way::StopFirst => self.unavailable.push(slot.clone()),
        }
        self.has_canary = self.has_canary.map(|_| true);
    }
}
