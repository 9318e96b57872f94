//! Formats the services' health: all conditions, and the problems for `weft diagnose` and the console.

use std::cmp::Reverse;

use axum::{Json, extract::State};
use control_api::{
    http::{self, Cause, List, ReadQuery, ServiceCondition, ServiceProblem},
    rollout::NAMED,
};
use control_planner::{
    health::{Code, Condition, ServiceHealth, Severity},
    measured::Degradation,
};
use weft_explain::show::units::{moment, span};
use weft_lead_leader::health::{Rota, judge};

use super::{Answer, Freshness, Read, Users, measured::from_leader, params, scope::Scope};

/// The condition of each service, and of its slots that are not healthy.
#[utoipa::path(get, path = "/v1/conditions", params(ReadQuery), responses((status = 200, body = List<ServiceCondition>)))]
pub(super) async fn conditions(
    State(users): State<Users>,
    scope: Scope,
    query: Read,
) -> Answer<List<ServiceCondition>> {
    list(users, (scope, query), Wanted::All, |all, now_ms| {
        all.iter().map(|it| with_slots(it, now_ms)).collect()
    })
    .await
}

/// The warnings and faults among the conditions, one of each code per service. Those of paths, ports and calls have routes of their own.
#[utoipa::path(get, path = "/v1/problems", params(ReadQuery), responses((status = 200, body = List<ServiceProblem>)))]
pub(super) async fn problems(
    State(users): State<Users>,
    scope: Scope,
    query: Read,
) -> Answer<List<ServiceProblem>> {
    list(users, (scope, query), Wanted::Problems, find_problems).await
}

#[derive(Clone, Copy)]
enum Wanted {
    All,
    Problems,
}

async fn list<T: Send + 'static>(
    Users { lead, jobs, .. }: Users,
    (scope, query): (Scope, Read),
    wanted: Wanted,
    format: fn(Vec<ServiceHealth>, u64) -> Vec<T>,
) -> Answer<List<T>> {
    let fresh = Freshness::of(&lead, params(query)?).await?;
    let mut warnings = Vec::new();
    let live = match wanted {
        Wanted::All => from_leader(fresh, lead.live(None), &mut warnings).await,
        Wanted::Problems => from_leader(fresh, lead.notable(), &mut warnings).await,
    };
    let (observed, now_ms) = (lead.observations(), lead.log_now_ms());
    let job = move |_| {
        let evidence = observed.evidence(Some(&live));
        let list = lead.replica.read(|base| fresh.list(base, Vec::<T>::new()));
        let mut health = match wanted {
            Wanted::All => judge(&lead.replica, None, &evidence, now_ms),
            Wanted::Problems => Rota::after(&live).judge(&lead.replica, &evidence, now_ms),
        };
        health.retain(|it| scope.lists(it.name.namespace.as_str()));
        let items = format(health, now_ms);
        List {
            items,
            warnings,
            ..list
        }
    };
    jobs.run(job).await.map(Json)
}

/// Services without a ready instance come first.
pub(super) fn find_problems(mut all: Vec<ServiceHealth>, now_ms: u64) -> Vec<ServiceProblem> {
    all.retain(|it| it.condition.needs_attention());
    all.sort_by_key(|it| it.counts.ready > 0);
    all.iter().flat_map(|it| problems_of(it, now_ms)).collect()
}

fn problems_of(service: &ServiceHealth, now_ms: u64) -> Vec<ServiceProblem> {
    let of_slots = service
        .slots
        .iter()
        .map(|it| (Some(it.slot.instance), &it.condition));
    let mut all = Vec::from_iter(of_slots.chain(service.own.iter().map(|it| (None, it))));
    all.retain(|(_, it)| {
        it.needs_attention()
            && !matches!(
                it.code,
                Code::Unreachable | Code::PortClosed | Code::Degraded
            )
    });
    all.sort_by_key(|(_, it)| Reverse(it.severity));
    let (mut found, mut effect) = (Vec::<ServiceProblem>::new(), service.effect.as_ref());
    for (instance, it) in all {
        if found.iter().any(|known| known.code == it.code.name()) {
            continue;
        }
        let name = subject(service, instance, it);
        let effect = effect.take_if(|it| match it {
            Degradation::Ejected(number, _) => instance == Some(*number),
            _ => true,
        });
        found.push(ServiceProblem {
            message: format!("{name} {}", predicate(service, it, now_ms)),
            name,
            code: it.code.name().to_owned(),
            is_fault: it.severity == Severity::Fault,
            cause: it.cause.clone(),
            effect: effect.map(|it| Cause {
                code: it.code().to_owned(),
                text: it.to_string(),
            }),
        });
    }
    found
}

fn with_slots(service: &ServiceHealth, now_ms: u64) -> ServiceCondition {
    let mut slots = Vec::from_iter(&service.slots);
    slots.retain(|it| it.condition.severity > Severity::Ok);
    slots.sort_by_key(|it| Reverse(it.condition.severity));
    let slots = slots.into_iter().take(NAMED);
    ServiceCondition {
        service: of_service(service, now_ms),
        slots: slots
            .map(|it| show(service, it.slot.to_string(), &it.condition, now_ms))
            .collect(),
    }
}

pub(super) fn of_service(service: &ServiceHealth, now_ms: u64) -> http::Condition {
    let subject = subject(service, service.instance, &service.condition);
    http::Condition {
        name: service.name.to_string(),
        ..show(service, subject, &service.condition, now_ms)
    }
}

fn show(
    service: &ServiceHealth,
    name: String,
    condition: &Condition,
    now_ms: u64,
) -> http::Condition {
    http::Condition {
        message: format!("{name} {}", predicate(service, condition, now_ms)),
        name,
        code: condition.code.name().to_owned(),
        severity: match condition.severity {
            Severity::Ok => http::Severity::Ok,
            Severity::Progressing => http::Severity::Progressing,
            Severity::Warning => http::Severity::Warning,
            Severity::Fault => http::Severity::Fault,
        },
        since_ms: condition.since_ms,
        cause: condition.cause.clone(),
    }
}

/// The slot, if its instance is the place to look; else the service.
fn subject(service: &ServiceHealth, instance: Option<u32>, condition: &Condition) -> String {
    let is_own = !matches!(
        condition.code,
        Code::Pending | Code::Offline | Code::ClusterLost | Code::RolledBack
    );
    match instance.filter(|_| is_own) {
        Some(number) => service.name.slot(number).to_string(),
        None => service.name.to_string(),
    }
}

fn predicate(service: &ServiceHealth, condition: &Condition, now_ms: u64) -> String {
    let counts = format!(
        "({} of {} ready)",
        service.counts.ready, service.counts.wanted
    );
    let restarts = condition.restarts.map_or_else(String::new, |it| {
        let age = span(now_ms.saturating_sub(it.last_ms));
        format!("{} restarts, the last {age} ago", it.count)
    });
    match condition.code {
        Code::Pending => return format!("is pending {counts}"),
        Code::NotReady | Code::ClusterLost | Code::Refused | Code::Stopped => {
            return format!("is not ready {counts}");
        }
        Code::Offline => {
            let since = moment(condition.since_ms.unwrap_or(now_ms));
            return format!("is offline since {since} UTC");
        }
        Code::CrashLoop => return format!("keeps crashing ({restarts})"),
        Code::Restarts => return format!("runs after {restarts}"),
        Code::Healthy => "is healthy",
        Code::Completed => "has completed",
        Code::Starting => "starts",
        Code::OnTrial => "has yet to stay up",
        Code::Outdated => "waits for its update",
        Code::Moving => "is being replaced",
        Code::FailedJob => "has failed",
        Code::RolledBack => "runs its earlier version",
        Code::Misplaced => "is misplaced",
        Code::Unreachable => "is cut off",
        Code::PortClosed => "has a closed port",
        Code::Volume => "may lack data that it has had",
        Code::WriteDenied => "cannot be changed",
        Code::Degraded => "is degraded",
        Code::NotMeasured => "cannot autoscale as its goal says",
    }
    .to_owned()
}
