//! The route that shows one application with its instances, links and load.

use std::{collections::BTreeSet, sync::Arc};

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::http::{
    ApplicationStatus, ApplicationStatusQuery, GoalWeights, PageQuery, Problem, ReadQuery,
    RefusedCalls, SearchQuery,
};
use control_model::{
    goal::Weights,
    name::{AppName, Name, ServiceName},
    placement::Measurements,
};
use control_planner::health::Judge;
use control_state::{applications::AppState, base::KnowledgeBase, query::fleets::keeper};
use weft_lead_access::problem::Refusal;
use weft_lead_leader::Live;

use super::{
    Answer, Freshness, Params, Read, Users, conditions, count,
    measured::{from_leader, links_of, service_load},
    overview::summary,
    page::{Page, optional_name},
    params,
    rollouts::{no_application, no_service},
    scope::Scope,
    show,
};

const DEFAULT_SERVICES: u32 = 40;
const MAX_SERVICES: u32 = 200;
/// The limit on instances, and likewise on migrations.
const MAX_INSTANCES: usize = 500;

/// A page of an application's services, with their instances, migrations, links and load. A deployer sees its namespaces.
///
/// `limit` is 40 by default and at most 200. `q` matches a service's short name.
#[utoipa::path(get, path = "/v1/applications/{namespace}/{name}/status",
    params(("namespace" = String, Path), ("name" = String, Path), ReadQuery, SearchQuery, PageQuery, ApplicationStatusQuery),
    responses((status = 200, body = ApplicationStatus), (status = 404, body = Problem)))]
pub(super) async fn application_status(
    State(Users {
        lead, readiness, ..
    }): State<Users>,
    scope: Scope,
    Path((namespace, name)): Path<(String, String)>,
    queries: (Page, Params<ApplicationStatusQuery>, Read),
) -> Answer<ApplicationStatus> {
    let (page, query, read) = queries;
    let app = scope.application("application", &format!("{namespace}/{name}"))?;
    let page = page.limited(DEFAULT_SERVICES, MAX_SERVICES)?;
    let only = optional_name("service", params(query)?.service.as_deref())?;
    let fresh = Freshness::of(&lead, params(read)?).await?;
    let mut warnings = Vec::new();
    let live = from_leader(fresh, lead.live(Some(app.clone())), &mut warnings).await;
    let now_ms = lead.clock.now_ms();
    let (observed, log_now_ms) = (lead.observations(), lead.log_now_ms());
    let (mut status, selection) = lead.replica.read(|base| {
        let selection = Selection::of(base, &app, &page, only.as_ref())?;
        let counts = readiness
            .current(base)
            .get(&app)
            .copied()
            .unwrap_or_default();
        let services = selection.services.iter();
        let services = services
            .filter_map(|it| Some(show::service(base, it, base.applications().service(it)?)));
        let evidence = observed.evidence(Some(&live));
        let mut health = Judge::around(base, evidence, log_now_ms, vec![app.clone()]).services();
        health.retain(|it| selection.services.contains(&it.name));
        let mut status = ApplicationStatus {
            name: app.to_string(),
            fleet: keeper(base, &app).map(|it| it.to_string()),
            offline_since_ms: show::offline_since_ms(base, &selection.state),
            standby_for: standby_for(base, &app),
            generation: selection.state.generation,
            wanted: counts.wanted,
            ready: counts.ready,
            completed: counts.completed,
            total: selection.total,
            weights: weights(selection.state.spec.weights),
            services: services.collect(),
            conditions: health
                .iter()
                .map(|it| conditions::of_service(it, log_now_ms))
                .collect(),
            instances: Vec::new(),
            migrations: Vec::new(),
            links: Vec::new(),
            loads: Vec::new(),
            refusals: Vec::new(),
            clusters: Vec::new(),
            now_ms: now_ms.max(base.meta().log_time_ms()),
            warnings,
            stale: fresh.stale,
            age_ms: fresh.age_ms,
        };
        selection.add_placement(base, &mut status);
        Ok::<_, Refusal>((status, selection))
    })?;
    selection.add_traffic(&scope, &live, &observed.measurements, &mut status);
    Ok(Json(status))
}

/// The services that fall back on an application, which are of its namespace. A fleet stands for its members.
fn standby_for(base: &KnowledgeBase, app: &AppName) -> Vec<String> {
    let mut found = BTreeSet::new();
    for (name, state) in base.applications().iter() {
        if name.namespace != app.namespace || name == app {
            continue;
        }
        for (service, goal) in &state.spec.services {
            if goal.fallback.as_ref().is_some_and(|it| it.is_of(app)) {
                let owner = state.spec.fleet_name().unwrap_or_else(|| name.clone());
                found.insert(owner.service(service));
            }
        }
    }
    found.iter().map(ToString::to_string).collect()
}

fn weights(thousandths: Weights) -> GoalWeights {
    let whole = |weight: u32| f64::from(weight) / 1_000.0;
    GoalWeights {
        energy: whole(thousandths.energy),
        cost: whole(thousandths.cost),
        latency: whole(thousandths.latency),
        performance: whole(thousandths.performance),
    }
}

/// The services that a request asks for.
struct Selection {
    state: Arc<AppState>,
    services: BTreeSet<ServiceName>,
    total: u32,
    /// The service whose incoming links are listed too.
    callee: Option<ServiceName>,
    /// The applications in which links are looked for.
    callers: Vec<Arc<AppState>>,
}

impl Selection {
    fn of(
        base: &KnowledgeBase,
        app: &AppName,
        page: &Page,
        only: Option<&Name>,
    ) -> Result<Self, Refusal> {
        let state = base
            .applications()
            .get(app)
            .ok_or_else(|| no_application(app))?;
        let callee = only.map(|it| app.service(it));
        let callers = match &callee {
            Some(it) if base.applications().goal(it).is_none() => return Err(no_service(base, it)),
            Some(_) => base.applications().values().cloned().collect(),
            None => vec![state.clone()],
        };
        let names = state.spec.services.keys();
        let matches: Vec<_> = names
            .filter(|it| only.is_none_or(|only| only == *it) && page.matches(it))
            .collect();
        Ok(Self {
            state: state.clone(),
            services: page.of(&matches).iter().map(|it| app.service(it)).collect(),
            total: count(matches.len()),
            callee,
            callers,
        })
    }

    fn add_placement(&self, base: &KnowledgeBase, status: &mut ApplicationStatus) {
        let (mut bindings, mut migrations, mut clusters) =
            (Vec::new(), Vec::new(), BTreeSet::new());
        for service in &self.services {
            for (slot, epochs) in base.bindings().range(service.slots()) {
                bindings.extend(epochs.iter().map(|(epoch, it)| (slot, *epoch, it)));
            }
            migrations.extend(base.bindings().migrations().range(service.slots()));
            clusters.extend(base.declared().pods(service).map(|(cluster, _)| cluster));
        }
        if bindings.len() > MAX_INSTANCES {
            let all = bindings.len();
            status.warnings.push(format!(
                "only {MAX_INSTANCES} of {all} instances are listed: weft get bindings lists all"
            ));
            // Every service keeps its first instances.
            bindings.sort_by_key(|(slot, ..)| slot.instance);
            bindings.truncate(MAX_INSTANCES);
            bindings.sort_by_key(|(slot, ..)| *slot);
        }
        for (slot, epoch, it) in bindings {
            clusters.insert(&it.cluster);
            status.instances.push(show::binding(base, slot, epoch, it));
        }
        migrations.sort_by_key(|(_, it)| !it.state.is_running());
        for (slot, it) in migrations.into_iter().take(MAX_INSTANCES) {
            clusters.extend([&it.from, &it.to]);
            status.migrations.push(show::migration(slot, it));
        }
        status.clusters = clusters
            .into_iter()
            .filter_map(|it| summary(base, it))
            .collect();
    }

    fn add_traffic(
        &self,
        scope: &Scope,
        live: &Live,
        planned: &Measurements,
        status: &mut ApplicationStatus,
    ) {
        let is_callee = |to: &ServiceName| self.callee.as_ref() == Some(to);
        for caller in &self.callers {
            let goal = &caller.spec;
            let is_linked =
                goal.name == self.state.spec.name || goal.links.iter().any(|it| is_callee(&it.to));
            if is_linked && scope.sees(&goal.name.namespace) {
                let links = links_of(goal, live, planned, |from, to| {
                    self.services.contains(from) || is_callee(to)
                });
                status
                    .links
                    .extend(links.into_iter().filter(|it| it.used || !it.implied));
            }
        }
        for service in &self.services {
            let goal = self.state.spec.services.get(&service.service);
            status
                .loads
                .extend(goal.map(|it| service_load(service, it, live)));
            let refused = live.network.refused.get(service).into_iter().flatten();
            status
                .refusals
                .extend(refused.map(|(cause, rate)| RefusedCalls {
                    service: service.to_string(),
                    reason: show::cause(cause),
                    milli_packets_s: *rate,
                }));
        }
    }
}
