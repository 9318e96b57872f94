//! The route that runs the checks of `weft diagnose` on this lead's view.

use std::time::Duration;

use axum::{Json, extract::State};
use control_api::http::{Diagnosis, Finding, List, Node, ServiceProblem};
use control_planner::health::Judge;
use control_state::base::KnowledgeBase;
use tokio::{sync::Mutex, time::Instant};
use weft_explain::{
    diagnose::{
        checks,
        report::{self, Check, Report, Verdict},
        snapshot::{
            LocalCredentials, MeshView, Origin, Probe, Reply, Snapshot, waiting_applications,
        },
    },
    fold::{Folding, fit, like_this},
};
use weft_lead_access::problem::Refusal;
use weft_lead_clusters::{fleet::fleet, rollout::rollout};
use weft_lead_leader::{Lead, Live, health::Rota};

use super::{Answer, Freshness, Users, conditions, count, leads, measured, scope::Scope, show};

/// A result is kept this many times as long as it took to compute, within the two limits below.
const TTL_FACTOR: u32 = 20;
const MIN_TTL: Duration = Duration::from_secs(3);
const MAX_TTL: Duration = Duration::from_secs(10);
const MAX_FINDINGS: usize = 100;

/// The last result. Callers queue on the lock while the checks run, and so share one run.
#[derive(Debug, Default)]
pub(super) struct DiagnosisCache(Mutex<Option<CachedDiagnosis>>);

#[derive(Debug)]
struct CachedDiagnosis {
    diagnosis: Diagnosis,
    made: Instant,
    ttl: Duration,
}

/// The findings of `weft diagnose`, without those on the caller's machine and credentials. It needs no quorum, and is cached for 3 to 10 s.
#[utoipa::path(get, path = "/v1/diagnosis", responses((status = 200, body = Diagnosis)))]
pub(super) async fn diagnosis(State(users): State<Users>, scope: Scope) -> Answer<Diagnosis> {
    scope.check_unconfined()?;
    let mut cached = users.diagnosis.0.lock().await;
    let current = match cached.take().filter(|it| it.made.elapsed() < it.ttl) {
        Some(current) => current,
        None => diagnose(users.clone()).await?,
    };
    let current = cached.insert(current);
    Ok(Json(Diagnosis {
        age_ms: u64::try_from(current.made.elapsed().as_millis()).unwrap_or(u64::MAX),
        ..current.diagnosis.clone()
    }))
}

async fn diagnose(users: Users) -> Result<CachedDiagnosis, Refusal> {
    let (reply, jobs) = (own_reply(&users.lead).await, users.jobs.clone());
    let mut warnings = Vec::new();
    let live = measured::from_leader(freshness(&reply), users.lead.notable(), &mut warnings).await;
    let job = move |_| {
        let (observed, now_ms) = (users.lead.observations(), users.lead.log_now_ms());
        let health =
            Rota::after(&live).judge(&users.lead.replica, &observed.evidence(Some(&live)), now_ms);
        let found = (
            nodes(&users.lead),
            conditions::find_problems(health, now_ms),
        );
        let snapshot = Snapshot {
            now_ms: reply.received_ms,
            local: LocalCredentials::default(),
            mesh: Some(
                users
                    .lead
                    .replica
                    .read_long(|base| view(&users, base, &reply, found, (&live, warnings))),
            ),
            probes: vec![Probe {
                address: users.lead.name.clone(),
                origin: Origin::Own,
                outcome: Ok(reply),
            }],
        };
        listed(checks::run(&snapshot, None), &snapshot.folding())
    };
    let made = Instant::now();
    Ok(CachedDiagnosis {
        diagnosis: jobs.run(job).await?,
        made,
        ttl: (made.elapsed() * TTL_FACTOR).clamp(MIN_TTL, MAX_TTL),
    })
}

fn listed(mut report: Report, folding: &Folding) -> Diagnosis {
    // Within a verdict, present harm comes before risks, and a cause before its effects.
    let is_risk = |verdict, check| {
        verdict == Verdict::Warning
            && ![Check::Paths, Check::Services, Check::Calls].contains(&check)
    };
    report
        .findings
        .sort_by_key(|it| (it.verdict, is_risk(it.verdict, it.check)));
    let show = |it: &report::Finding, alike| Finding {
        check: it.check.name().to_owned(),
        verdict: show::word(it.verdict),
        message: like_this(alike, &it.text()),
        object: it.object.clone(),
        remedy: show::known(&it.remedy),
    };
    let mut groups = report.groups(folding).unwrap_or_default();
    let all = match groups.is_empty() {
        true => Vec::from_iter(&report.findings),
        false => groups.concat(),
    };
    fit(&mut groups, MAX_FINDINGS);
    Diagnosis {
        findings: Vec::from_iter(all.into_iter().take(MAX_FINDINGS).map(|it| show(it, 1))),
        folded: Vec::from_iter(groups.iter().map(|it| show(it[0], it.len()))),
        total: count(report.findings.len()),
        age_ms: 0,
    }
}

async fn own_reply(lead: &Lead) -> Reply {
    let status = super::status::of(lead).await;
    let sent_ms = lead.time_of_day.now_ms();
    let seats = lead.seats().await;
    Reply {
        status,
        leads: seats.iter().map(|it| leads::show(it, &seats)).collect(),
        sent_ms,
        received_ms: lead.time_of_day.now_ms(),
    }
}

/// All nodes. Their paths grow with the square of the mesh, so the replica is locked for one cluster at a time.
fn nodes(lead: &Lead) -> Vec<Node> {
    let mut all = Vec::new();
    for cluster in lead
        .replica
        .read(|base| Vec::from_iter(base.clusters().keys().cloned()))
    {
        lead.replica.read(|base| {
            let nodes = base
                .clusters()
                .get(&cluster)
                .into_iter()
                .flat_map(|it| &it.nodes);
            all.extend(nodes.map(|(name, it)| show::node(base, &cluster, name, it)));
        });
    }
    all
}

const fn freshness(reply: &Reply) -> Freshness {
    Freshness {
        stale: reply.status.stale,
        age_ms: reply.status.age_ms,
    }
}

/// The checks' input. They look only at services that publish a port, lack instances, share a node or are degraded, so the others are not converted.
fn view(
    users: &Users,
    base: &KnowledgeBase,
    reply: &Reply,
    (nodes, problems): (Vec<Node>, Vec<ServiceProblem>),
    (live, warnings): (&Live, Vec<String>),
) -> MeshView {
    let (fresh, now_ms) = (freshness(reply), users.lead.clock.now_ms());
    let (observed, log_now_ms) = (users.lead.observations(), users.lead.log_now_ms());
    let degraded = live
        .calls
        .services
        .iter()
        .filter(|it| it.1.degraded.is_some());
    let loads = degraded.filter_map(|(name, _)| {
        Some(measured::service_load(
            name,
            base.applications().goal(name)?,
            live,
        ))
    });
    let services = super::lists::notable_services(users, base);
    let (nodes, services) = (Ok(fresh.list(base, nodes)), Ok(fresh.list(base, services)));
    let waiting = waiting_applications(&nodes, &services).into_iter();
    let waiting = Vec::from_iter(waiting.filter_map(|it| it.parse().ok()));
    let evidence = observed.evidence(Some(live));
    let judge = Judge::of_part(base, &evidence, log_now_ms, (waiting.clone(), 0));
    MeshView {
        fleets: Vec::from_iter((base.fleets().values()).map(|it| fleet(base, it, log_now_ms))),
        rollouts: (waiting.iter())
            .filter_map(|it| rollout(base, &judge, it))
            .collect(),
        problems: Ok(fresh.list(base, problems)),
        status: reply.status.clone(),
        leads: Ok(fresh.list(base, reply.leads.clone())),
        clusters: Ok(fresh.list(
            base,
            show::clusters(base, &users.lead.measurements(), now_ms),
        )),
        nodes,
        services,
        loads: Ok(List {
            warnings,
            ..fresh.list(base, loads.collect())
        }),
        drops: Ok(fresh.list(base, measured::node_drops(base, live))),
        losses: Ok(fresh.list(base, measured::path_losses(base, live))),
    }
}
