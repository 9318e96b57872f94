//! Routes for the leader's measurements: links and loads. Without the leader they show the rest, and say so.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::http::{
    Autoscaler, CallSeries, CallStep, Cause, DeclaredLink, Ejection, Forecast, InstanceLoad,
    InstanceUsage, Link, List, NodeDrops, NotableQuery, PathLoss, ReadQuery, Responses,
    ServiceLoad, Spill, Traffic,
};
use control_model::{
    goal::{self, Autoscale, Bandwidth, Latency, PolicyName},
    name::ServiceName,
    placement::Measurements,
    usage::{INTERVAL, Rate, ResponseSummary},
};
use control_planner::{
    autoscale::Status,
    measured::{InstanceCalls, STEP_MS, WINDOW_MS},
};
use control_state::{applications::AppState, base::KnowledgeBase, query::offline};
use tokio::time::timeout;
use weft_lead_leader::{Live, ask::AskError};

use super::{Answer, Freshness, Read, Shared, Users, list, parse_name, scope::Scope, show::cause};

/// The wait for the leader's figures.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// A lead that has not heard of its group for this long has missed several rounds of measurements.
const OUT_OF_TOUCH_MS: u64 = 15_000;

const NO_LEADER: &str = "current measurements are missing: the leader does not answer";

/// The reason why this lead's copy of the planner's measurements is empty or old, if it is.
pub(super) fn missing(fresh: Freshness) -> Option<String> {
    let is_old = fresh.age_ms.is_none_or(|age_ms| age_ms > OUT_OF_TOUCH_MS);
    is_old.then(|| NO_LEADER.to_owned())
}

/// The leader's answer to `request`; else empty figures, and a warning.
pub(super) async fn from_leader<T: Default>(
    fresh: Freshness,
    request: impl Future<Output = Result<T, AskError>>,
    warnings: &mut Vec<String>,
) -> T {
    let lack = match missing(fresh) {
        Some(lack) => lack,
        None => match timeout(LEADER_TIMEOUT, request).await {
            Ok(Ok(figures)) => return figures,
            Ok(Err(_)) | Err(_) => NO_LEADER.to_owned(),
        },
    };
    warnings.push(lack);
    T::default()
}

/// Lists rows made of the visible goals and the leader's live figures. The replica is locked only to copy pointers.
async fn list_live<T: Send + 'static>(
    Users { lead, jobs, .. }: Users,
    (scope, query, filter): (Scope, Read, NotableQuery),
    rows: impl FnOnce(&[Arc<AppState>], &Live) -> Vec<T> + Send + 'static,
) -> Answer<List<T>> {
    let goals = list(&lead, query, |base| {
        let all = base.applications().iter();
        let visible = all.filter(|(name, _)| scope.sees(&name.namespace));
        visible.map(|(_, state)| state.clone()).collect()
    });
    let Json(mut goals) = goals.await?;
    let fresh = Freshness {
        stale: goals.stale,
        age_ms: goals.age_ms,
    };
    let live = match filter.notable {
        true => from_leader(fresh, lead.notable(), &mut goals.warnings).await,
        false => from_leader(fresh, lead.live(None), &mut goals.warnings).await,
    };
    let job = move |_| List {
        items: rows(&goals.items, &live),
        total: None,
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
        let links = goals
            .iter()
            .map(|it| links_of(&it.spec, live, &planned, |_, _| true));
        links.flatten().collect::<Vec<_>>()
    };
    list_live(users, (scope, query, NotableQuery::default()), rows).await
}

/// The links from an application's services for which `keep` accepts caller and callee.
pub(super) fn links_of(
    goal: &goal::Application,
    live: &Live,
    planned: &Measurements,
    keep: impl Fn(&ServiceName, &ServiceName) -> bool,
) -> Vec<Link> {
    let mut pairs: BTreeMap<(ServiceName, &ServiceName), Option<&goal::Link>> = BTreeMap::new();
    for from in goal.services.keys().map(|name| goal.name.service(name)) {
        let called = live.loads.links.get(&from).into_iter().flatten();
        pairs.extend(called.map(|(to, _)| ((from.clone(), to), None)));
    }
    for link in &goal.links {
        pairs.insert((goal.name.service(&link.from), &link.to), Some(link));
    }
    pairs.retain(|(from, to), _| keep(from, to));
    let planned = planned.applications.get(&goal.name);
    let mut links = Vec::new();
    for ((from, to), declared) in pairs {
        let planned = planned.and_then(|it| it.links.get(&from.service)?.get(to));
        let history = live.loads.callers.get(&from);
        let calls = live.calls.links.get(&from).and_then(|it| it.get(to));
        links.push(Link {
            responses: calls.copied().map(responses),
            implied: declared.is_some_and(|it| it.implied.is_some()),
            used: history.is_some_and(|it| it.called.contains(to)),
            observed_s: history.map_or(0, |it| u64::from(it.intervals) * INTERVAL.as_secs()),
            from: from.to_string(),
            to: to.to_string(),
            declared: declared.map(|it| DeclaredLink {
                calls_s: it.rate,
                bandwidth_bps: it.bandwidth.map(Bandwidth::as_bps),
                max_latency_us: it.max_latency.map(Latency::as_us),
                max_loss_permille: it.max_loss.map(goal::Loss::as_permille),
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

fn responses(summary: ResponseSummary) -> Responses {
    Responses {
        milli_calls_s: summary.milli_calls_s,
        milli_failures_s: summary.milli_failures_s,
        is_failing: control_planner::measured::failing_percent(summary).is_some(),
        is_slow: control_planner::measured::is_slow(summary),
        is_untimed: summary.is_untimed(),
        is_opaque: summary.is_opaque(),
        median_us: summary.median_us,
        p99_us: summary.p99_us,
    }
}

fn instance_load(service: &ServiceName, calls: &InstanceCalls) -> InstanceLoad {
    let ejections = calls.ejections.iter().map(|(reason, &nodes)| Ejection {
        reason: cause(reason),
        nodes,
    });
    let spills = calls.spills.iter().map(|(reason, &nodes)| Spill {
        reason: cause(reason),
        nodes,
    });
    InstanceLoad {
        slot: service.slot(calls.number).to_string(),
        epoch: calls.epoch,
        cluster: calls.cluster.as_ref().map(ToString::to_string),
        responses: calls.responses.map(responses),
        waiting: calls.waiting,
        ejections: ejections.collect(),
        spills: spills.collect(),
    }
}

/// The calls to a service over the last hour, from this lead's copy. A deployer sees its namespaces.
#[utoipa::path(get, path = "/v1/services/{namespace}/{application}/{service}/calls",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path)),
    responses((status = 200, body = CallSeries), (status = 404, body = control_api::http::Problem)))]
pub(super) async fn call_series(
    State(lead): Shared,
    scope: Scope,
    Path((namespace, application, service)): Path<(String, String, String)>,
) -> Answer<CallSeries> {
    let app = scope.application("application", &format!("{namespace}/{application}"))?;
    let service = app.service(&parse_name("service", &service)?);
    lead.replica.read(|base| {
        base.applications()
            .goal(&service)
            .map(drop)
            .ok_or_else(|| super::rollouts::no_service(base, &service))
    })?;
    let (series, to_ms) = (lead.call_series(), lead.clock.now_ms());
    let steps = series.of(&service).map(|(at_ms, it)| CallStep {
        at_ms,
        responses: responses(it),
    });
    Ok(Json(CallSeries {
        from_ms: to_ms.saturating_sub(WINDOW_MS),
        to_ms,
        step_ms: STEP_MS,
        steps: steps.collect(),
    }))
}

/// The paths between nodes that lose packets.
#[utoipa::path(get, path = "/v1/losses", params(ReadQuery),
    responses((status = 200, body = List<PathLoss>)))]
pub(super) async fn losses(State(users): State<Users>, query: Read) -> Answer<List<PathLoss>> {
    list_network(&users, query, path_losses).await
}

/// The packets that nodes drop, by reason.
#[utoipa::path(get, path = "/v1/drops", params(ReadQuery),
    responses((status = 200, body = List<NodeDrops>)))]
pub(super) async fn drops(State(users): State<Users>, query: Read) -> Answer<List<NodeDrops>> {
    list_network(&users, query, node_drops).await
}

async fn list_network<T: Send>(
    users: &Users,
    query: Read,
    items: fn(&KnowledgeBase, &Live) -> Vec<T>,
) -> Answer<List<T>> {
    let lead = &users.lead;
    let Json(mut found) = list(lead, query, |_| Vec::new()).await?;
    let fresh = Freshness {
        stale: found.stale,
        age_ms: found.age_ms,
    };
    let live = from_leader(fresh, lead.notable(), &mut found.warnings).await;
    found.items = lead.replica.read(|base| items(base, &live));
    Ok(Json(found))
}

/// A cluster speaks only of its own nodes' paths.
pub(super) fn path_losses(base: &KnowledgeBase, live: &Live) -> Vec<PathLoss> {
    let named = live.network.loss.iter().filter_map(|(cluster, loss)| {
        let [from, to] = [loss.from, loss.to].map(|it| base.node_by_number(it));
        let (from, to) = (from?.to_string(), to?.to_string());
        let is_own = from.split('/').next() == Some(cluster.as_str());
        let percent = loss.percent.min(100);
        is_own.then_some(PathLoss { from, to, percent })
    });
    named.collect()
}

/// A cluster speaks only of its own nodes.
pub(super) fn node_drops(base: &KnowledgeBase, live: &Live) -> Vec<NodeDrops> {
    let named = live.network.drops.iter().filter_map(|(cluster, drops)| {
        let node = base.node_by_number(drops.node)?.to_string();
        (node.split('/').next() == Some(cluster.as_str())).then(|| NodeDrops {
            node,
            reason: drops.reason.clone(),
            milli_packets_s: drops.milli_packets_s,
            example: drops.example.clone(),
        })
    });
    named.collect()
}

fn traffic(rate: Rate, policy: Option<PolicyName>) -> Traffic {
    Traffic {
        milli_calls_s: rate.milli_calls_s,
        bytes_s: rate.bytes_s,
        policy: policy.map(|it| it.to_string()),
    }
}

/// The load, calls and autoscaler of each service. A deployer sees its namespaces.
#[utoipa::path(get, path = "/v1/loads", params(ReadQuery, NotableQuery),
    responses((status = 200, body = List<ServiceLoad>)))]
pub(super) async fn loads(
    State(users): State<Users>,
    scope: Scope,
    filter: super::Params<NotableQuery>,
    query: Read,
) -> Answer<List<ServiceLoad>> {
    let lead = users.lead.clone();
    let filter = super::params(filter)?;
    let items = match filter.notable {
        true => degraded_loads,
        false => service_loads,
    };
    let mut loads = list_live(users, (scope, query, filter), items).await?;
    lead.replica.read(|base| {
        for load in &mut loads.items {
            let name = load.service.parse().ok();
            load.is_offline = name
                .and_then(|it| offline::service_since_ms(base, &it))
                .is_some();
        }
    });
    Ok(loads)
}

/// `goals` are sorted by name.
fn degraded_loads(goals: &[Arc<AppState>], live: &Live) -> Vec<ServiceLoad> {
    let degraded = (live.calls.services.iter()).filter(|it| it.1.degraded.is_some());
    let loads = degraded.filter_map(|(name, _)| {
        let at = goals
            .binary_search_by(|it| it.spec.name.cmp(&name.app()))
            .ok()?;
        Some(service_load(
            name,
            goals[at].spec.services.get(&name.service)?,
            live,
        ))
    });
    loads.collect()
}

fn service_loads(goals: &[Arc<AppState>], live: &Live) -> Vec<ServiceLoad> {
    let mut loads = Vec::new();
    for state in goals {
        for (name, goal) in &state.spec.services {
            loads.push(service_load(&state.spec.name.service(name), goal, live));
        }
    }
    loads
}

pub(super) fn service_load(name: &ServiceName, goal: &goal::Service, live: &Live) -> ServiceLoad {
    let (load, status) = (live.loads.services.get(name), live.autoscalers.get(name));
    let calls = live.calls.services.get(name);
    let instances = calls.into_iter().flat_map(|it| &it.instances);
    let usage = live.instances.get(name).into_iter().flatten().map(|it| {
        let stats = it.stats.as_ref();
        InstanceUsage {
            slot: name.slot(it.number).to_string(),
            epoch: it.epoch,
            cpu_milli: it.cpu_milli,
            memory_bytes: stats.and_then(|it| it.memory_bytes),
            restarts: stats.map(|it| it.restarts),
            last_exit: stats.and_then(|it| Some(it.last_exit.as_ref()?.reason.clone())),
        }
    });
    ServiceLoad {
        service: name.to_string(),
        is_offline: false,
        usage: usage.collect(),
        cpu_requested_milli: goal.requests.cpu.as_milli(),
        memory_requested_bytes: goal.requests.memory.get(),
        responses: calls.and_then(|it| it.responses).map(responses),
        degraded: calls.and_then(|it| it.degraded.as_ref()).map(|it| Cause {
            code: it.code().to_owned(),
            text: it.to_string(),
        }),
        instances: instances.map(|it| instance_load(name, it)).collect(),
        cpu_milli: load.and_then(|it| it.cpu_milli),
        cpu_percent: load.and_then(|it| it.cpu_percent),
        milli_calls_s: load.and_then(|it| it.milli_calls_s),
        saturation: load.and_then(|it| it.saturation).map(cause),
        autoscaler: goal
            .autoscale
            .map(|it| autoscaler(it, goal.replicas, status)),
    }
}

fn autoscaler(goal: Autoscale, current: u32, status: Option<&Status>) -> Autoscaler {
    let prediction = status.and_then(|it| it.prediction.as_ref());
    Autoscaler {
        min: goal.min,
        max: goal.max,
        target_cpu_percent: goal.cpu_percent,
        target_calls_per_instance: goal.calls_per_instance,
        target_response_time_us: goal.response_time.map(Latency::as_us),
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
