//! Finds the events since the last observation.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{name::Slot, report::Phase};
use control_state::{
    applications::Verdict,
    base::KnowledgeBase,
    bindings::migration::{Reason, State},
    clusters::ClusterState,
    fleets::Fate,
    query::{offline, slots},
    volumes::Stage,
};
use serde::{Deserialize, Serialize};

use super::{Event, FACTS_CHANGED, Kind, RESTARTED};
use crate::{
    health::{Code, ServiceHealth, Severity},
    measured::{Calls, InstanceReadings},
};

/// Marks a service from the event of a condition until it is healthy again.
const UNHEALTHY: &str = "unhealthy";
const LAG_MS: u64 = 24 * 3_600_000;

/// The state at the last observation. It names only the objects that have had an event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Baseline {
    /// The Knowledge Base's own records are covered up to this log time.
    log_ms: u64,
    /// The conditions that hold, as the object and the reason of the event that began them.
    conditions: BTreeSet<(String, String)>,
    /// By epoch.
    restarts: BTreeMap<u64, u64>,
    /// The Unix time of each slot's last backup, seconds.
    backups: BTreeMap<String, u64>,
}

impl Baseline {
    /// The next baseline, and the events since this one. Takes linear time.
    #[must_use]
    pub fn observe(
        &self,
        kb: &KnowledgeBase,
        (calls, readings): (&Calls, &InstanceReadings),
        health: &[ServiceHealth],
        now_ms: u64,
    ) -> (Self, Vec<Event>) {
        let next = Self {
            log_ms: kb.meta().log_time_ms(),
            ..Self::default()
        };
        let mut observer = Observer {
            kb,
            now_ms,
            last: self,
            next,
            events: Vec::new(),
        };
        observer.clusters();
        observer.services();
        observer.fleets();
        observer.moves();
        observer.instances(calls, readings);
        observer.backups();
        health.iter().for_each(|it| observer.condition(it));
        (observer.next, observer.events)
    }

    /// True if the condition that this event began still holds.
    pub(super) fn holds(&self, event: &Event) -> bool {
        self.conditions
            .contains(&(event.object.clone(), event.reason.clone()))
    }

    /// False if only time has passed, which is not worth a copy or a write.
    pub(super) fn supersedes(&self, last: &Self) -> bool {
        self.log_ms < last.log_ms
            || (&self.conditions, &self.restarts, &self.backups)
                != (&last.conditions, &last.restarts, &last.backups)
    }
}

struct Observer<'a> {
    kb: &'a KnowledgeBase,
    now_ms: u64,
    last: &'a Baseline,
    next: Baseline,
    events: Vec<Event>,
}

impl Observer<'_> {
    fn is_new(&self, log_ms: u64) -> bool {
        (self.last.log_ms.max(1)..=self.next.log_ms).contains(&log_ms)
    }

    /// Notes a condition that holds. Its event counts only if it did not hold before.
    fn holds(&mut self, event: Event) {
        let key = (event.object.clone(), event.reason.clone());
        let is_known = self.last.conditions.contains(&key);
        if self.next.conditions.insert(key) && !is_known {
            self.events.push(event);
        }
    }

    /// Notes a condition that does not hold. The event counts only if it did before.
    fn ends(&mut self, reason: &str, event: Event) {
        if self
            .last
            .conditions
            .contains(&(event.object.clone(), reason.to_owned()))
        {
            self.events.push(event);
        }
    }

    fn drain(&mut self, kind: Kind, name: &str, since_ms: Option<u64>) {
        match since_ms {
            Some(at_ms) => self.holds(Event::new(kind, name, at_ms, "drained", "it is drained")),
            None => self.ends(
                "drained",
                Event::new(
                    kind,
                    name,
                    self.now_ms,
                    "undrained",
                    "it takes instances again",
                ),
            ),
        }
    }

    fn fleets(&mut self) {
        for (name, fleet) in self.kb.fleets().iter() {
            let event = |at_ms, reason, message: &str| {
                Event::new(Kind::Fleet, name, at_ms, reason, message)
            };
            for (number, revision) in &fleet.revisions {
                let key = (name.to_string(), format!("revision {number}"));
                if self.is_new(revision.since_ms) {
                    let cause = revision.cause.as_ref().map(|it| format!(", for {it}"));
                    let message = format!("revision {number}{}", cause.unwrap_or_default());
                    self.events
                        .push(event(revision.since_ms, "rollout_begun", &message));
                }
                let was_open =
                    self.last.conditions.contains(&key) || self.is_new(revision.since_ms);
                match &revision.fate {
                    Fate::RollingOut => _ = self.next.conditions.insert(key),
                    Fate::Finished if was_open => {
                        self.events
                            .push(event(self.now_ms, "rollout_finished", &key.1));
                    }
                    Fate::Undone(reason) if was_open => {
                        let message = format!("revision {number}: {reason}");
                        self.events
                            .push(event(self.now_ms, "rollout_undone", &message).warning());
                    }
                    _ => {}
                }
            }
            if let Some(revision) = fleet.target_revision().filter(|_| fleet.rollout.is_some())
                && self.next.log_ms.saturating_sub(revision.since_ms) >= LAG_MS
            {
                let message = format!("revision {} has been rolling out for a day", fleet.target());
                self.holds(event(self.now_ms, "rollout_lagging", &message).warning());
            }
            if let Some(rollout) = &fleet.rollout
                && let Some(reason) = &rollout.hold
            {
                let message = format!(
                    "revision {}, wave {}: {reason}",
                    rollout.revision,
                    rollout.wave + 1
                );
                self.holds(event(self.now_ms, "rollout_held", &message).warning());
            }
        }
    }

    fn clusters(&mut self) {
        let now_ms = self.now_ms;
        for (name, cluster) in self.kb.clusters().iter() {
            let event =
                |at_ms, reason, message| Event::new(Kind::Cluster, name, at_ms, reason, message);
            let is_offline = offline::site_since_ms(self.kb, name).is_some();
            match cluster.state {
                ClusterState::Lost { since_ms } if is_offline => {
                    let message = "it keeps what it runs, and catches up when it returns";
                    self.holds(event(since_ms, "offline", message).warning());
                }
                ClusterState::Lost { since_ms } => {
                    self.holds(event(since_ms, "lost", "its agent is silent").warning())
                }
                ClusterState::Ready => {
                    self.ends("lost", event(now_ms, "ready", "its agent is back"));
                    self.ends("offline", event(now_ms, "ready", "it is online again"));
                }
            }
            self.drain(Kind::Cluster, name.as_str(), cluster.drained_since_ms);
            if let Some(change) = cluster
                .fact_change
                .as_ref()
                .filter(|it| self.is_new(it.at_ms))
            {
                let message = format!("its agent has changed {}", change.what);
                let event = Event::new(Kind::Cluster, name, change.at_ms, FACTS_CHANGED, &message);
                self.events.push(event.warning());
            }
            for (short, node) in &cluster.nodes {
                let name = format!("{name}/{short}");
                let was_lost = self
                    .last
                    .conditions
                    .contains(&(name.clone(), "lost".to_owned()));
                // A node without a table is still joining, unless it returns from a reboot.
                if !node.report.ready && node.report.applied == (0, 0) && !was_lost {
                    continue;
                }
                let event = |at_ms, reason, message: &str| {
                    Event::new(Kind::Node, &name, at_ms, reason, message)
                };
                match node.not_ready_since_ms.or(node.absent_since_ms) {
                    // The site's event stands for its nodes.
                    Some(_) if is_offline && !was_lost => {}
                    Some(at_ms) => self.holds(event(at_ms, "lost", "it is not ready").warning()),
                    None => self.ends("lost", event(now_ms, "ready", "it is ready again")),
                }
                match node.report.host.pressure {
                    Some(it) => self.holds(
                        event(now_ms, "pressure", &format!("it is short of {it}")).warning(),
                    ),
                    None => self.ends(
                        "pressure",
                        event(now_ms, "no_pressure", "it has enough disk and memory again"),
                    ),
                }
                self.drain(
                    Kind::Node,
                    &name,
                    cluster.drained_nodes.get(short).map(|it| it.since_ms),
                );
            }
        }
    }

    fn services(&mut self) {
        // A move has an event of its own.
        let kb = self.kb;
        for (name, service) in kb.applications().services() {
            let scalings = service.scalings.as_deref().into_iter().flatten();
            let times = scalings
                .map(|it| it.at_ms)
                .chain([service.versions.since_ms]);
            let times = times.chain(service.versions.earlier.iter().map(|it| it.since_ms));
            let mut times = times.chain(service.completed.values().map(|it| it.at_ms));
            if !times.any(|it| self.is_new(it)) || slots::activity(kb, &name.slot(0)).is_mover() {
                continue;
            }
            let event = |at_ms, reason, message: String| {
                Event::new(Kind::Service, name, at_ms, reason, &message)
            };
            for it in self.kb.applications().scalings_of(name) {
                if self.is_new(it.at_ms) {
                    let message = format!(
                        "from {} to {} replicas: {}",
                        it.from, it.to, it.reason.cause
                    );
                    self.events.push(event(it.at_ms, "scaled", message));
                }
            }
            let (versions, mut before) = (&service.versions, None);
            let earlier = versions
                .earlier
                .iter()
                .map(|it| (it.number, it.since_ms, Some(&it.verdict)));
            for (number, at_ms, verdict) in
                earlier.chain([(versions.current(), versions.since_ms, None)])
            {
                let found = self.is_new(at_ms).then(|| match before {
                    Some(Verdict::Failed(ref why)) => {
                        event(at_ms, "rolled_back", format!("to revision {number}: {why}"))
                            .warning()
                    }
                    None if number == 1 => event(at_ms, "created", "it is deployed".to_owned()),
                    _ => event(at_ms, "updated", format!("to revision {number}")),
                });
                self.events.extend(found);
                before = verdict.cloned();
            }
            for (number, end) in &service.completed {
                if self.is_new(end.at_ms) {
                    let event = Event::new(
                        Kind::Service,
                        name.slot(*number),
                        end.at_ms,
                        "completed",
                        &format!("it {end}"),
                    );
                    self.events.push(Event {
                        is_warning: end.exit_code != Some(0),
                        ..event
                    });
                }
            }
        }
    }

    fn condition(&mut self, service: &ServiceHealth) {
        let (condition, now_ms) = (&service.condition, self.now_ms);
        let has_other_event = match condition.code {
            Code::Restarts | Code::RolledBack | Code::FailedJob | Code::ClusterLost => true,
            Code::Degraded => condition.severity < Severity::Fault,
            _ => false,
        };
        let event = |reason, message: &str| {
            Event::new(Kind::Service, &service.name, now_ms, reason, message)
        };
        let mark = (service.name.to_string(), UNHEALTHY.to_owned());
        if condition.needs_attention() && !has_other_event {
            let message = match (service.instance, &*condition.cause) {
                (None, cause) => cause.to_owned(),
                (Some(number), "") => format!("replica {number}"),
                (Some(number), cause) => format!("replica {number}: {cause}"),
            };
            self.holds(event(condition.code.name(), &message).warning());
            self.next.conditions.insert(mark);
        } else if condition.severity == Severity::Ok || condition.code == Code::Restarts {
            self.ends(
                UNHEALTHY,
                event(Code::Healthy.name(), "it runs as its goal says again"),
            );
        } else if self.last.conditions.contains(&mark) {
            self.next.conditions.insert(mark);
        }
    }

    /// Notes the new restores. Returns their slots and times, as each is also recorded as a move.
    fn restores(&mut self) -> BTreeSet<(Slot, u64)> {
        let mut restored = BTreeSet::new();
        for it in self.kb.volumes().transfers().values() {
            if let Some(snapshot) = &it.request.snapshot
                && it.stage == Stage::Done
                && self.is_new(it.stage_since_ms)
            {
                let message = format!("on {}, from snapshot {snapshot}", it.to);
                for slot in it.slots.keys() {
                    self.events.push(
                        Event::new(Kind::Service, slot, it.stage_since_ms, "restored", &message)
                            .warning(),
                    );
                    restored.insert((slot.clone(), it.stage_since_ms));
                }
            }
        }
        restored
    }

    fn moves(&mut self) {
        let restored = self.restores();
        let is_move = |slot: &Slot, at_ms| !restored.contains(&(slot.clone(), at_ms));
        // The history has only the moves between clusters.
        for (slot, it) in self.kb.bindings().migrations().iter() {
            if it.from == it.to
                && it.reason != Reason::Update
                && self.is_new(it.state_since_ms)
                && is_move(slot, it.state_since_ms)
            {
                let event = |reason, rest: String| {
                    Event::new(
                        Kind::Service,
                        slot,
                        it.state_since_ms,
                        reason,
                        &format!("within {}{rest}", it.to),
                    )
                };
                self.events
                    .extend(match (&it.state, self.kb.bindings().live(slot)) {
                        (State::Done, Some((_, live))) if !live.node.is_empty() => {
                            Some(event("moved", format!(", to node {}", live.node)))
                        }
                        (State::Done, _) => Some(event("moved", String::new())),
                        (State::RolledBack, _) => {
                            Some(event("move_failed", format!(": {}", it.failure)).warning())
                        }
                        _ => None,
                    });
            }
        }
        for it in self
            .kb
            .applications()
            .history()
            .values()
            .flat_map(|it| it.iter())
        {
            let event = |reason, rest: String| {
                Event::new(
                    Kind::Service,
                    &it.slot,
                    it.at_ms,
                    reason,
                    &format!("from {}{rest}", it.from),
                )
            };
            let is_new = self.is_new(it.at_ms) && is_move(&it.slot, it.at_ms);
            let found = is_new.then(|| match (&it.to, &it.failure) {
                (Some(to), None) => event("moved", format!(" to {to}: {}", it.cause)),
                (Some(to), Some(why)) => event("move_failed", format!(" to {to}: {why}")).warning(),
                (None, _) => event("evicted", format!(": {}", it.cause)).warning(),
            });
            self.events.extend(found);
        }
    }

    fn instances(&mut self, calls: &Calls, readings: &InstanceReadings) {
        let stats = readings
            .values()
            .flatten()
            .filter_map(|it| Some((it.epoch, it.stats.as_ref()?)));
        let has_restarts = |epoch: &u64, count| count > 0 || self.last.restarts.contains_key(epoch);
        let stats = BTreeMap::from_iter(stats.filter(|it| has_restarts(&it.0, it.1.restarts)));
        let is_needed = !stats.is_empty() || !self.last.restarts.is_empty();
        for (slot, bindings) in self.kb.bindings().iter().take_while(|_| is_needed) {
            for (epoch, binding) in bindings.iter() {
                // A count outlasts a missing report.
                let known = self.last.restarts.get(epoch).copied().unwrap_or(0);
                let restarts = stats.get(epoch).map_or(known, |it| it.restarts);
                self.next
                    .restarts
                    .extend((restarts > 0).then_some((*epoch, restarts)));
                if let Some(exit) = stats
                    .get(epoch)
                    .and_then(|it| it.last_exit.as_ref())
                    .filter(|_| restarts > known)
                {
                    // A report may come hours late, and the node's clock may be wrong.
                    let at_ms = match binding.phase {
                        Phase::Ready => exit.at_ms.max(binding.phase_since_ms).min(self.now_ms),
                        _ => self.now_ms,
                    };
                    let event = Event::new(Kind::Service, slot, at_ms, RESTARTED, &exit.reason);
                    self.events.push(Event {
                        count: restarts - known,
                        ..event.warning()
                    });
                }
            }
        }
        for (service, calls) in &calls.services {
            for it in &calls.instances {
                if let Some((why, _)) = it.ejections.iter().max_by_key(|(_, nodes)| **nodes) {
                    self.holds(
                        Event::new(
                            Kind::Service,
                            service.slot(it.number),
                            self.now_ms,
                            "ejected",
                            &why.to_string(),
                        )
                        .warning(),
                    );
                }
            }
        }
    }

    fn backups(&mut self) {
        for (slot, records) in self.kb.volumes().iter() {
            let statuses = records
                .iter()
                .filter(|it| it.is_home())
                .filter_map(|it| it.backup.as_ref());
            let Some(status) = statuses.max_by_key(|it| it.taken_s) else {
                continue;
            };
            let event =
                |at_ms, reason, message| Event::new(Kind::Service, slot, at_ms, reason, message);
            if let Some(why) = &status.failure {
                self.holds(event(self.now_ms, "backup_failed", why).warning());
            }
            if let Some(taken_s) = status.taken_s {
                self.next.backups.insert(slot.to_string(), taken_s);
                if self.last.backups.get(&slot.to_string()) != Some(&taken_s) {
                    self.events.push(event(
                        taken_s.saturating_mul(1_000).min(self.now_ms),
                        "backed_up",
                        "its volumes are backed up",
                    ));
                }
            }
        }
    }
}
