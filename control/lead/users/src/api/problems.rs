//! The services that do not run as their goals say, for `weft diagnose` and the console alike.

use std::collections::BTreeMap;

use axum::{Json, extract::State};
use control_api::{
    http::{List, ReadQuery, ServiceProblem},
    rollout::Rollout,
};
use control_model::{
    name::{AppName, ServiceName, Slot},
    report::Phase,
};
use control_planner::{
    events::{Event, EventLog, REPEAT_MS, RESTARTED},
    plan::is_start_overdue,
};
use control_state::{
    base::{Binding, KnowledgeBase},
    update::CANARY_MS,
};
use weft_explain::show::units::span;
use weft_lead_clusters::rollout::rollout;

use super::{Answer, Freshness, Read, Users, params, readiness::Readiness};

/// An instance may be pending or not ready for this long, as in a restart.
const GRACE_MS: u64 = 5_000;
/// A longer start is a warning, and a fault once it is overdue.
const START_MS: u64 = 60_000;
const CRASH_LOOP_RESTARTS: u64 = 3;
/// Limit on the applications whose pending slots are explained; each costs a view of the whole mesh.
const MAX_EXPLAINED: usize = 16;

/// The services that crash, are pending or are not ready, and failed jobs and updates.
#[utoipa::path(get, path = "/v1/problems", params(ReadQuery), responses((status = 200, body = List<ServiceProblem>)))]
pub(super) async fn problems(
    State(Users { lead, jobs, .. }): State<Users>,
    query: Read,
) -> Answer<List<ServiceProblem>> {
    let fresh = Freshness::of(&lead, params(query)?).await?;
    let (events, now_ms) = (lead.events(), lead.clock.now_ms());
    let job = move |_| {
        lead.replica
            .read(|base| fresh.list(base, find(base, &events, now_ms)))
    };
    jobs.run(job).await.map(Json)
}

/// One problem of each kind per service. Services without a ready instance come first.
pub(super) fn find(base: &KnowledgeBase, events: &EventLog, now_ms: u64) -> Vec<ServiceProblem> {
    let mut finder = Finder {
        base,
        now_ms,
        restarts: BTreeMap::new(),
        rollouts: BTreeMap::new(),
    };
    for (_, it) in events.events() {
        if it.reason == RESTARTED
            && now_ms.abs_diff(it.last_ms) < REPEAT_MS
            && let Ok(slot) = it.object.parse()
        {
            finder.restarts.entry(slot).or_default().push(it);
        }
    }
    let mut services: Vec<_> = base
        .services
        .keys()
        .map(|it| (it, Readiness::of(base, it)))
        .collect();
    // A move reports its movers' failures itself.
    services.retain(|(it, _)| !base.activity(&it.slot(0)).is_mover());
    services.sort_by_key(|(_, it)| it.ready > 0);
    services
        .into_iter()
        .flat_map(|(name, counts)| finder.service(name, counts))
        .collect()
}

struct Finder<'a> {
    base: &'a KnowledgeBase,
    now_ms: u64,
    /// The recent ones, oldest first.
    restarts: BTreeMap<Slot, Vec<&'a Event>>,
    rollouts: BTreeMap<AppName, Option<Rollout>>,
}

fn warning(name: &impl ToString, code: &str, predicate: &str, cause: &str) -> ServiceProblem {
    let name = name.to_string();
    ServiceProblem {
        message: format!("{name} {predicate}"),
        name,
        code: code.to_owned(),
        is_fault: false,
        cause: cause.to_owned(),
    }
}

/// A problem that leaves a service short of instances.
fn shortage(name: &impl ToString, code: &str, counts: Readiness, cause: &str) -> ServiceProblem {
    let predicate = format!(
        "is {} ({} of {} ready)",
        code.replace('_', " "),
        counts.ready,
        counts.wanted
    );
    ServiceProblem {
        is_fault: counts.ready + counts.completed == 0,
        ..warning(name, code, &predicate, cause)
    }
}

impl Finder<'_> {
    fn age_ms(&self, since_ms: u64) -> u64 {
        self.now_ms.saturating_sub(since_ms)
    }

    fn service(&mut self, name: &ServiceName, counts: Readiness) -> Vec<ServiceProblem> {
        let (base, mut found) = (self.base, Vec::<ServiceProblem>::new());
        let Some((app, goal)) = base.applications.get(&name.app()).zip(base.goal(name)) else {
            return found;
        };
        for slot in (0..goal.replicas).map(|it| name.slot(it)) {
            let problem = match (base.completion(&slot), base.live(&slot)) {
                (Some(end), live) => (end.exit_code != Some(0)).then(|| {
                    warning(
                        &slot,
                        "failed_job",
                        &end.to_string(),
                        live.map_or("", |(_, it)| &it.reason),
                    )
                }),
                (None, Some((_, live))) => self
                    .crashes(&slot, live)
                    .or_else(|| self.unready(&slot, live, counts)),
                (None, None)
                    if base
                        .migrating(&slot)
                        .is_some_and(|it| self.age_ms(it.state_since_ms) < START_MS) =>
                {
                    None
                }
                (None, None) => (self.age_ms(app.changed_ms) >= GRACE_MS)
                    .then(|| shortage(name, "pending", counts, &self.obstacle(&slot))),
            };
            let data = base.data_problem(&slot).map(|cause| ServiceProblem {
                is_fault: true,
                ..warning(&slot, "volume", "may lack data that it has had", &cause)
            });
            for new in data.into_iter().chain(problem) {
                if found.iter().all(|it| it.code != new.code) {
                    found.push(new);
                }
            }
        }
        if goal.replicas == 0 && counts.lacks_instances() {
            found.push(shortage(
                name,
                "not_ready",
                counts,
                "see the pods of its Kubernetes Service",
            ));
        }
        let undone = app
            .failed
            .as_ref()
            .and_then(|it| it.reasons.get(&name.service));
        found.extend(
            undone.map(|why| warning(name, "rolled_back", "runs its earlier version", why)),
        );
        found
    }

    fn crashes(&self, slot: &Slot, live: &Binding) -> Option<ServiceProblem> {
        // An update or a move ends the matter.
        let updated_ms = self
            .base
            .services
            .get(&slot.service)?
            .versions
            .since_ms
            .max(live.since_ms);
        let mut events = self
            .restarts
            .get(slot)?
            .iter()
            .filter(|it| it.last_ms >= updated_ms);
        let count = events
            .clone()
            .map(|it| it.count)
            .fold(0, u64::saturating_add);
        let last = events
            .next_back()
            .filter(|_| count >= CRASH_LOOP_RESTARTS && self.base.is_in_touch(live))?;
        let restarts = format!(
            "{count} restarts, the last {} ago",
            span(self.age_ms(last.last_ms))
        );
        Some(
            match live.phase == Phase::Ready && self.age_ms(live.phase_since_ms) >= CANARY_MS {
                true => warning(
                    slot,
                    "restarts",
                    &format!("runs after {restarts}"),
                    &last.message,
                ),
                false => ServiceProblem {
                    is_fault: true,
                    ..warning(
                        slot,
                        "crash_loop",
                        &format!("keeps crashing ({restarts})"),
                        &last.message,
                    )
                },
            },
        )
    }

    fn unready(&self, slot: &Slot, live: &Binding, counts: Readiness) -> Option<ServiceProblem> {
        if self.base.is_lost(&live.cluster) {
            let cause = self
                .base
                .data_wait(slot)
                .unwrap_or_else(|| format!("cluster {} is lost", live.cluster));
            return Some(shortage(&slot.service, "not_ready", counts, &cause));
        }
        let grace_ms = match live.phase {
            Phase::Ready | Phase::Completed => return None,
            Phase::Starting if !live.lacks_image() => START_MS,
            _ => GRACE_MS,
        };
        let mut problem = shortage(slot, "not_ready", counts, &live.reason);
        problem.is_fault &= grace_ms == GRACE_MS
            || !live.is_withheld
                && !live.is_pulling()
                && is_start_overdue(self.base, live, self.now_ms);
        (self.age_ms(live.phase_since_ms) >= grace_ms).then_some(problem)
    }

    /// The reason why a slot is pending; empty past the limits.
    fn obstacle(&mut self, slot: &Slot) -> String {
        let app = slot.service.app();
        if self.rollouts.len() < MAX_EXPLAINED {
            self.rollouts
                .entry(app.clone())
                .or_insert_with(|| rollout(self.base, &app, self.now_ms));
        }
        let mut waiting = self
            .rollouts
            .get(&app)
            .into_iter()
            .flatten()
            .flat_map(|it| &it.waiting);
        let name = slot.to_string();
        waiting
            .find(|it| it.slot == name)
            .map(|it| it.reason.clone())
            .unwrap_or_default()
    }
}
