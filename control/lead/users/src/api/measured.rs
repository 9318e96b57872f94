//! Routes for the leader's measurements: links, loads and the ledger. Without the leader they show the rest, and say so.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::{Query, State, rejection::QueryRejection},
};
use control_api::http::{
    Account, Autoscaler, Consumption, DeclaredLink, Forecast, Link, List, Period, ReadQuery,
    Report, ReportQuery, ServiceLoad, Traffic,
};
use control_core::{
    autoscale::Status,
    base::AppState,
    feature::Feature,
    goal::{self, Autoscale, Bandwidth, Latency, PolicyName},
    ledger::{self, Amounts},
    measured::Measurements,
    name::ServiceName,
    usage::{INTERVAL, Rate},
};
use tokio::time::timeout;
use weft_lead_access::problem::Refusal;
use weft_lead_leader::{Lead, Live};

use super::{Answer, Freshness, Read, Shared, Users, bad_query, list, scope::Scope, show::cause};

/// The wait for the leader's figures.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// A lead that has not heard of its group for this long has missed several rounds of measurements.
const OUT_OF_TOUCH_MS: u64 = 15_000;
const DEFAULT_PERIOD_MS: u64 = 24 * ledger::HOUR_MS;

const OLDER_LEADS: &str = "measurements are missing until every lead is upgraded, and placement uses the declared figures: see weft lead list";
const NO_LEADER: &str = "current measurements are missing: the leader does not answer";

/// The reason why this lead's copy of the planner's measurements is empty or old, if it is.
pub(super) fn missing(lead: &Lead, fresh: Freshness) -> Option<String> {
    if !lead
        .replica
        .read(|base| base.supports(Feature::Measurements))
    {
        return Some(OLDER_LEADS.to_owned());
    }
    let is_old = fresh.age_ms.is_none_or(|age_ms| age_ms > OUT_OF_TOUCH_MS);
    is_old.then(|| NO_LEADER.to_owned())
}

/// Lists rows made of the visible goals and the leader's live figures. The replica is locked only to copy pointers.
async fn list_live<T: Send + 'static>(
    Users { lead, jobs, .. }: Users,
    (scope, query): (Scope, Read),
    rows: impl FnOnce(&[Arc<AppState>], &Live) -> Vec<T> + Send + 'static,
) -> Answer<List<T>> {
    let goals = list(&lead, query, |base| {
        let all = base.applications.iter();
        let visible = all.filter(|(name, _)| scope.sees(&name.namespace));
        visible.map(|(_, state)| state.clone()).collect()
    });
    let Json(mut goals) = goals.await?;
    let fresh = Freshness {
        stale: goals.stale,
        age_ms: goals.age_ms,
    };
    let live = match missing(&lead, fresh) {
        Some(lack) => Err(lack),
        None => match timeout(LEADER_TIMEOUT, lead.live(None)).await {
            Ok(Ok(live)) => Ok(live),
            Ok(Err(_)) | Err(_) => Err(NO_LEADER.to_owned()),
        },
    };
    let live = live.unwrap_or_else(|lack| {
        goals.warnings.push(lack);
        Arc::default()
    });
    let job = move |_| List {
        items: rows(&goals.items, &live),
        index: goals.index,
        revision: goals.revision,
        stale: goals.stale,
        age_ms: goals.age_ms,
        warnings: goals.warnings,
    };
    jobs.run(job).await.map(Json)
}

/// The calls between services, declared and measured, by caller. A deployer sees the callers in its namespaces.
#[utoipa::path(get, path = "/v1/links", params(ReadQuery),
    responses((status = 200, body = List<Link>)))]
pub(super) async fn links(
    State(users): State<Users>,
    scope: Scope,
    query: Read,
) -> Answer<List<Link>> {
    let planned = users.lead.measurements();
    let rows = move |goals: &[Arc<AppState>], live: &Live| {
        let links = goals.iter().map(|it| links_of(&it.spec, live, &planned));
        links.flatten().collect::<Vec<_>>()
    };
    list_live(users, (scope, query), rows).await
}

fn links_of(goal: &goal::Application, live: &Live, planned: &Measurements) -> Vec<Link> {
    let mut pairs: BTreeMap<(ServiceName, &ServiceName), Option<&goal::Link>> = BTreeMap::new();
    for from in goal.services.keys().map(|name| goal.name.service(name)) {
        let called = live.loads.links.get(&from).into_iter().flatten();
        pairs.extend(called.map(|(to, _)| ((from.clone(), to), None)));
    }
    for link in &goal.links {
        pairs.insert((goal.name.service(&link.from), &link.to), Some(link));
    }
    let planned = planned.applications.get(&goal.name);
    let mut links = Vec::new();
    for ((from, to), declared) in pairs {
        let planned = planned.and_then(|it| it.links.get(&from.service)?.get(to));
        let history = live.loads.callers.get(&from);
        links.push(Link {
            implied: declared.is_some_and(|it| it.implied.is_some()),
            used: history.is_some_and(|it| it.called.contains(to)),
            observed_s: history.map_or(0, |it| u64::from(it.intervals) * INTERVAL.as_secs()),
            from: from.to_string(),
            to: to.to_string(),
            declared: declared.map(|it| DeclaredLink {
                calls_s: it.rate,
                bandwidth_bps: it.bandwidth.map(Bandwidth::as_bps),
                max_latency_us: it.max_latency.map(Latency::as_us),
                policy: it.policy.map(|it| it.to_string()),
            }),
            measured: live
                .loads
                .link(&from, to)
                .map(|it| traffic(it.rate, it.policy)),
            planned: planned.map(|it| traffic(it.rate, Some(it.policy))),
        });
    }
    links
}

fn traffic(rate: Rate, policy: Option<PolicyName>) -> Traffic {
    Traffic {
        milli_calls_s: rate.milli_calls_s,
        bytes_s: rate.bytes_s,
        policy: policy.map(|it| it.to_string()),
    }
}

/// The load, saturation and autoscaler of each service. A deployer sees its namespaces.
#[utoipa::path(get, path = "/v1/loads", params(ReadQuery),
    responses((status = 200, body = List<ServiceLoad>)))]
pub(super) async fn loads(
    State(users): State<Users>,
    scope: Scope,
    query: Read,
) -> Answer<List<ServiceLoad>> {
    list_live(users, (scope, query), service_loads).await
}

fn service_loads(goals: &[Arc<AppState>], live: &Live) -> Vec<ServiceLoad> {
    let mut loads = Vec::new();
    for state in goals {
        for (name, goal) in &state.spec.services {
            let name = state.spec.name.service(name);
            let (load, status) = (live.loads.services.get(&name), live.autoscalers.get(&name));
            loads.push(ServiceLoad {
                service: name.to_string(),
                cpu_milli: load.and_then(|it| it.cpu_milli),
                cpu_percent: load.and_then(|it| it.cpu_percent),
                milli_calls_s: load.and_then(|it| it.milli_calls_s),
                saturation: load.and_then(|it| it.saturation).map(cause),
                autoscaler: goal
                    .autoscale
                    .map(|it| autoscaler(it, goal.replicas, status)),
            });
        }
    }
    loads
}

fn autoscaler(goal: Autoscale, current: u32, status: Option<&Status>) -> Autoscaler {
    let prediction = status.and_then(|it| it.prediction.as_ref());
    Autoscaler {
        min: goal.min,
        max: goal.max,
        target_cpu_percent: goal.cpu_percent,
        target_calls_per_instance: goal.calls_per_instance,
        current,
        desired: status.map(|it| it.desired),
        load_percent: status.and_then(|it| it.load_percent),
        reason: status.map(|it| cause(it.reason)),
        forecast: prediction.map(|it| Forecast {
            replicas: it.replicas,
            scored: it.score.forecasts,
            error_permille: it.score.forecast_error_permille,
            reaction_error_permille: it.score.reaction_error_permille,
            is_used: it.score.wins,
        }),
    }
}

/// Cost, energy and carbon per application over a period, compared with never moving. A deployer sees its namespaces.
#[utoipa::path(get, path = "/v1/report", params(ReportQuery),
    responses((status = 200, body = Report)))]
pub(super) async fn report(
    State(lead): Shared,
    scope: Scope,
    query: Result<Query<ReportQuery>, QueryRejection>,
) -> Answer<Report> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let asked = period(query, lead.clock.now_ms())?;
    let report = lead.report(asked.from_ms, asked.to_ms).await;
    let (mut sum, mut applications) = (ledger::Account::default(), Vec::new());
    for (name, account) in &report.applications {
        if scope.sees(&name.namespace) {
            sum += *account;
            applications.push(Account {
                name: name.to_string(),
                actual: consumption(account.actual),
                staying_put: consumption(account.staying_put),
            });
        }
    }
    let period = |from_ms, to_ms| Period { from_ms, to_ms };
    let gaps = report.gaps.iter().map(|it| period(it.from_ms, it.to_ms));
    Ok(Json(Report {
        period: period(report.from_ms, report.to_ms),
        gaps: gaps.collect(),
        applications,
        actual: consumption(sum.actual),
        staying_put: consumption(sum.staying_put),
    }))
}

fn period(query: ReportQuery, now_ms: u64) -> Result<Period, Refusal> {
    let refuse = |field, ms: u64, error: &str| Err(Refusal::field(field, &ms.to_string(), error));
    let to_ms = query.to_ms.map_or(now_ms, |ms| ms.min(now_ms));
    let from_ms = match (query.from_ms, query.last_ms) {
        (Some(_), Some(ms)) => {
            return refuse(
                "last_ms",
                ms,
                "give either the start or the length of the period, not both",
            );
        }
        (None, Some(0)) => return refuse("last_ms", 0, "the period is empty: give it a length"),
        (Some(ms), None) if ms >= to_ms => {
            let error = "the period starts in the future or after its end: use an earlier start";
            return refuse("from_ms", ms, error);
        }
        (Some(ms), None) => ms,
        (None, length_ms) => to_ms.saturating_sub(length_ms.unwrap_or(DEFAULT_PERIOD_MS)),
    };
    Ok(Period { from_ms, to_ms })
}

fn consumption(amounts: Amounts) -> Consumption {
    Consumption {
        cost_ueur: amounts.cost_ueur,
        energy_mwh: amounts.energy_mwh,
        carbon_mg: amounts.carbon_mg,
    }
}
