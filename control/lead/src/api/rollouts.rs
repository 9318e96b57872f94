//! Routes for rollout status, restarts and scaling.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State, rejection::JsonRejection},
};
use control_api::{
    http::{Changed, Problem, ReadQuery},
    rollout::{NAMED, Rollout, ScaleRequest, SlotState, WaitingSlot},
};
use control_core::{
    base::{AppState, Binding, KnowledgeBase, RESTARTS},
    command::Command,
    migration::State as Step,
    name::{AppName, ServiceName, Slot},
    placement::{Verdict, View},
    report::Phase,
};

use super::{Answer, Read, Shared, change, check_level, read};
use crate::{lead::Lead, once::Key, problem::Refusal};

/// Maximum number of names in a hint.
const NAMES: usize = 10;

/// How far an application is from what its owner wants, and what each slot that is not there waits for.
#[utoipa::path(get, path = "/v1/rollouts/{namespace}/{application}",
    params(("namespace" = String, Path), ("application" = String, Path), ReadQuery),
    responses((status = 200, body = Rollout), (status = 404, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn show(
    State(lead): Shared,
    Path((namespace, application)): Path<(String, String)>,
    query: Read,
) -> Answer<Rollout> {
    let text = format!("{namespace}/{application}");
    let name: AppName = text
        .parse()
        .map_err(|error| Refusal::name("application", &text, &error))?;
    let now_ms = lead.clock.now_ms();
    let shown = read(&lead, query, |base, _| rollout(base, &name, now_ms));
    let Json(shown) = shown.await?;
    let missing = || Refusal::missing("application", &text, "see weft get applications");
    shown.map(Json).ok_or_else(missing)
}

pub(crate) fn rollout(base: &KnowledgeBase, name: &AppName, now_ms: u64) -> Option<Rollout> {
    let app = base.applications.get(name)?;
    let mut waiting = Vec::new();
    let mut wanted = 0;
    for (service, goal) in &app.spec.services {
        let service = name.service(service);
        wanted += goal.replicas;
        let slots = (0..goal.replicas).map(|instance| service.slot(instance));
        waiting.extend(slots.filter_map(|slot| Some((wait(base, app, &slot)?, slot))));
    }
    let updated = wanted - u32::try_from(waiting.len()).unwrap_or(wanted);
    // Stuck slots first; slots that only wait for their turn last.
    waiting.sort_by_key(|(wait, _)| (!wait.is_stuck, wait.state == SlotState::Outdated));
    waiting.truncate(NAMED);
    let mut verdicts = None;
    for (wait, slot) in &mut waiting {
        if matches!(
            wait.state,
            SlotState::Pending | SlotState::Refused | SlotState::Outdated
        ) {
            let view = verdicts.get_or_insert_with(|| View::new(base, now_ms));
            look_around(wait, view.verdicts(slot));
        }
    }
    Some(Rollout {
        name: name.to_string(),
        generation: app.generation,
        wanted,
        updated,
        waiting: waiting.into_iter().map(|(wait, _)| wait).collect(),
        index: base.index,
    })
}

/// The reason that a slot is not done; `None` if it is ready and up to date.
fn wait(base: &KnowledgeBase, app: &AppState, slot: &Slot) -> Option<WaitingSlot> {
    let service = base.services.get(&slot.service)?;
    let live = base.live(slot).map(|(_, binding)| binding);
    let is_current = |binding: &Binding| binding.template == service.template;
    let say = |state, binding: Option<&Binding>| WaitingSlot {
        slot: slot.to_string(),
        state,
        cluster: binding.map(|binding| binding.cluster.to_string()),
        reason: binding.map_or_else(String::new, |binding| binding.reason.to_string()),
        is_stuck: false,
    };
    if let Some(live) = live.filter(|live| is_current(live)) {
        return match live.phase {
            Phase::Ready => None,
            Phase::Starting => Some(say(SlotState::Starting, Some(live))),
            Phase::NotReady => Some(say(SlotState::NotReady, Some(live))),
            Phase::Refused => Some(say(SlotState::Refused, Some(live))),
            Phase::Stopped => Some(say(SlotState::Stopped, Some(live))),
        };
    }
    let migration = base.migrations.get(slot);
    let bindings = base.slots.get(slot);
    match migration {
        Some(migration) if migration.state.is_running() => {
            let target = bindings.and_then(|it| it.get(&migration.target));
            let mut wait = say(SlotState::Moving, target.map(|it| &**it));
            wait.cluster = Some(migration.to.to_string());
            Some(wait)
        }
        Some(migration)
            if migration.state == Step::RolledBack
                && migration.state_since_ms >= app.changed_ms =>
        {
            let refused = service.refused_by.get(&migration.to);
            Some(WaitingSlot {
                cluster: Some(migration.to.to_string()),
                reason: refused.map_or_else(String::new, |refused| refused.reason.clone()),
                is_stuck: true,
                ..say(SlotState::RolledBack, None)
            })
        }
        _ if live.is_some() => Some(say(SlotState::Outdated, live)),
        _ => Some(say(SlotState::Pending, None)),
    }
}

/// Marks a slot as stuck, with the reasons, if no cluster can take it.
fn look_around(wait: &mut WaitingSlot, verdicts: BTreeMap<control_core::name::Name, Verdict>) {
    let mut reasons = Vec::new();
    for (cluster, verdict) in verdicts {
        match verdict {
            Verdict::Refused(why) => reasons.push(format!("{cluster}: {}", why.join(", "))),
            Verdict::Eligible(_) => return,
        }
    }
    wait.is_stuck = true;
    wait.reason = match reasons.is_empty() {
        true => "there is no cluster: see weft get clusters".to_owned(),
        false => reasons.join("; "),
    };
}

/// Has new instances take the place of all that run, one after another.
#[utoipa::path(post, path = "/v1/services/{namespace}/{application}/{service}/restart",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path)),
    responses((status = 200, body = Changed), (status = 403, body = Problem), (status = 404, body = Problem),
        (status = 503, body = Problem)))]
pub(super) async fn restart(
    State(lead): Shared,
    key: Key,
    Path(path): Path<(String, String, String)>,
) -> Answer<Changed> {
    check_level(&lead, "restarts", RESTARTS)?;
    let service = known(&lead, path).await?;
    let request = key.request(&lead, b"");
    change(&lead, &request, Command::Restart { service }).await
}

/// Gives a service another number of replicas, until a goal file that says otherwise is applied.
#[utoipa::path(post, path = "/v1/services/{namespace}/{application}/{service}/scale",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path)),
    request_body = ScaleRequest,
    responses((status = 200, body = Changed), (status = 400, body = Problem), (status = 403, body = Problem),
        (status = 404, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn scale(
    State(lead): Shared,
    key: Key,
    Path(path): Path<(String, String, String)>,
    wish: Result<Json<ScaleRequest>, JsonRejection>,
) -> Answer<Changed> {
    let Json(ScaleRequest { replicas }) =
        wish.map_err(|error| Refusal::field("body", "", error.body_text()))?;
    check_level(&lead, "other numbers of replicas", RESTARTS)?;
    let service = known(&lead, path).await?;
    let request = key.request(&lead, replicas.to_string().as_bytes());
    change(&lead, &request, Command::Scale { service, replicas }).await
}

/// The service that a path names, or an error that lists existing ones.
async fn known(
    lead: &Lead,
    (namespace, application, service): (String, String, String),
) -> Result<ServiceName, Refusal> {
    let text = format!("{namespace}/{application}/{service}");
    let name: ServiceName = text
        .parse()
        .map_err(|error| Refusal::name("service", &text, &error))?;
    lead.catch_up().await?;
    lead.replica
        .read(|base| match base.services.contains_key(&name) {
            true => Ok(name),
            false => Err(no_service(base, &name)),
        })
}

/// Says that there is no such service, and which there are: of its application, else of its namespace, else of all.
pub(super) fn no_service(base: &KnowledgeBase, name: &ServiceName) -> Refusal {
    let near: [&dyn Fn(&ServiceName) -> bool; 3] = [
        &|it| it.app() == name.app(),
        &|it| it.namespace == name.namespace,
        &|_| true,
    ];
    let found = near.iter().find_map(|is_near| {
        let names = base.services.keys().filter(|it| is_near(it));
        let names: Vec<_> = names.take(NAMES + 1).map(ToString::to_string).collect();
        (!names.is_empty()).then_some(names)
    });
    let hint = match found {
        None => "no service is there: weft apply".to_owned(),
        Some(names) if names.len() > NAMES => {
            format!(
                "there are {} and more: weft get services",
                names[..NAMES].join(", ")
            )
        }
        Some(names) => format!("there are: {}", names.join(", ")),
    };
    Refusal::missing("service", &name.to_string(), &hint)
}
