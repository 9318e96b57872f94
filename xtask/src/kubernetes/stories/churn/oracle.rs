//! Compares Weft with its twins. Both must pass the same test, and Weft owes nothing where no twin passes it.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{
    callers::Calls,
    manifests::{self, GOAL, PLAIN, STUCK, WEB},
    model::{Field, Kind, Model, Site, Workload},
    snapshot::{Route, Snapshot, Via},
};
use crate::{
    demo::load::LoadStats,
    kubernetes::stories::{pods, standby::name},
};

pub(super) struct Comparison {
    /// Stays the same from round to round.
    pub(super) claim: String,
    pub(super) holds: bool,
    pub(super) figures: String,
}

pub(super) fn twins_are_rolled_out(model: &Model, snapshot: &Snapshot) -> Result<()> {
    for (&workload, rollout) in &model.rollouts {
        let group = if workload == Workload::Goal {
            PLAIN
        } else {
            WEB
        };
        let site = model.site(workload);
        let deployment = snapshot.named(site, "Deployment", group)?;
        let (status, pods) = (&deployment["status"], snapshot.pods(site, group));
        let updated = if rollout.is_stuck {
            1
        } else {
            rollout.replicas
        };
        ensure!(
            status["observedGeneration"] == deployment["metadata"]["generation"]
                && status["updatedReplicas"].as_u64().unwrap_or(0) == updated as u64
                && count(&pods, pods::is_ready) == rollout.replicas
                && pods.len() == rollout.replicas + usize::from(rollout.is_stuck),
            "the Deployment {group} in {site:?} is not rolled out: {status}"
        );
    }
    Ok(())
}

pub(super) fn twins_answer(model: &Model, snapshot: &Snapshot) -> Result<()> {
    for route in &snapshot.routes {
        if route.via == Via::ClusterIp && model.serves(route.kind, route.from) {
            ensure!(
                works(model, snapshot, route),
                "the twin {route:?} answers {:?}",
                snapshot.calls.get(route)
            );
        }
    }
    Ok(())
}

/// Compares the state that the twins have settled in.
pub(super) fn compare(model: &Model, snapshot: &Snapshot) -> Vec<Comparison> {
    let mut comparisons = goal_pods(model, snapshot);
    for route in snapshot.routes.iter().filter(|it| is_owed(model, it)) {
        let twin = twins(model, &snapshot.routes, route).find(|it| model.serves(it.kind, it.from));
        if let Some((weft, twin)) = snapshot
            .calls
            .get(route)
            .zip(twin.and_then(|it| snapshot.calls.get(it)))
        {
            comparisons.push(Comparison {
                holds: works(model, snapshot, route),
                ..by_failures("the right pods answer", route, weft, twin)
            });
        }
    }
    comparisons
}

/// The routes for loads and new pods. They go by address, so that an overloaded DNS server counts for neither twin.
pub(super) fn working_routes(model: &Model, snapshot: &Snapshot) -> Vec<Route> {
    let routes = snapshot
        .routes
        .iter()
        .filter(|it| it.port == 80 && it.via != Via::Name);
    routes
        .filter(|it| works(model, snapshot, it))
        .cloned()
        .collect()
}

pub(super) fn first_calls(model: &Model, routes: &[Route], calls: &Calls) -> Vec<Comparison> {
    failures("a new pod's first call is answered", model, routes, calls)
}

pub(super) fn loads(model: &Model, routes: &[Route], calls: &Calls) -> Vec<Comparison> {
    failures("no call is lost", model, routes, calls)
}

/// The failed calls to the VIPs of the goal and of the annotated Service, from the clusters that called both.
pub(super) fn failed_calls(routes: &[Route], calls: &Calls) -> [u64; 2] {
    let mut sums = [0; 2];
    for from in Site::ALL {
        let failed = |kind| {
            let mut all = routes.iter();
            let route = all.find(|it| (it.kind, it.from, it.via) == (kind, from, Via::Vip))?;
            Some(calls.get(route)?.failed)
        };
        if let (Some(goal), Some(annotated)) = (failed(Kind::Goal), failed(Kind::Annotated)) {
            sums = [sums[0] + goal, sums[1] + annotated];
        }
    }
    sums
}

pub(super) fn kept_pods(model: &Model, before: &Snapshot, after: &Snapshot) -> Comparison {
    let [weft, twin] = [GOAL, PLAIN].map(|group| {
        let [mut lost, left] = [before, after].map(|it| it.pods(model.goal_site, group));
        let stays = |pod| left.iter().any(|it| name(it) == pod && pods::is_ready(it));
        lost.retain(|it| pods::is_ready(it) && !stays(name(it)));
        lost.len()
    });
    Comparison {
        claim: "the goal loses no more pods than the Deployment".to_owned(),
        holds: weft <= twin,
        figures: format!("{weft} against {twin}"),
    }
}

/// Judges a route if it has twins that still serve, and none of them lost a call.
fn failures(claim: &str, model: &Model, routes: &[Route], calls: &Calls) -> Vec<Comparison> {
    let compare = |route| {
        let serving = twins(model, routes, route).filter(|it| model.serves(it.kind, it.from));
        let twin = serving
            .filter_map(|it| calls.get(it))
            .max_by_key(|it| it.failed)?;
        let weft = calls.get(route)?;
        (twin.failed == 0).then(|| by_failures(claim, route, weft, twin))
    };
    routes
        .iter()
        .filter(|it| is_owed(model, it))
        .filter_map(compare)
        .collect()
}

fn by_failures(claim: &str, route: &Route, weft: &LoadStats, twin: &LoadStats) -> Comparison {
    let Route {
        kind, from, via, ..
    } = route;
    Comparison {
        claim: format!(
            "{claim} ({kind:?} from {from:?} by {via:?} {})",
            route.authority()
        ),
        holds: weft.failed <= twin.failed,
        figures: format!("Weft: {weft}; its twin: {twin}"),
    }
}

/// A goal's edit and a new port are judged after the cut.
fn is_owed(model: &Model, route: &Route) -> bool {
    let waits = model.waits_for_leads(route.kind) && (route.kind == Kind::Goal || route.port != 80);
    route.via != Via::ClusterIp && !waits
}

/// The ClusterIPs of the clusters that a route's caller can reach.
fn twins<'a>(model: &Model, routes: &'a [Route], route: &Route) -> impl Iterator<Item = &'a Route> {
    routes.iter().filter(|it| {
        (it.via, it.kind, it.port) == (Via::ClusterIp, route.kind, route.port)
            && (it.from == route.from || !model.is_cut)
    })
}

/// True if every call was answered by a ready pod that is selected now, on the right port, with the right version and secret.
fn works(model: &Model, snapshot: &Snapshot, route: &Route) -> bool {
    let (group, content) = if route.kind == Kind::Goal {
        let group = if route.via == Via::ClusterIp {
            PLAIN
        } else {
            GOAL
        };
        let (version, secret) = (
            model.rollouts[&Workload::Goal].version,
            manifests::secret_value(model),
        );
        (
            group.to_owned(),
            format!("8080 v{version} {secret} {secret}"),
        )
    } else {
        let port = match (route.port, model.fields[&Field::TargetPort]) {
            _ if model.waits_for_leads(route.kind) => "",
            (80, "8080") => "8080",
            _ => "8081",
        };
        (
            format!("churn-{}", model.fields[&Field::Selector]),
            port.to_owned(),
        )
    };
    let selected = Site::ALL.map(|site| snapshot.pods(site, &group)).concat();
    let is_right = |answer: &String| {
        answer.split_once(' ').is_some_and(|(pod, rest)| {
            rest.starts_with(&content)
                && selected
                    .iter()
                    .any(|it| name(it) == pod && pods::is_ready(it))
        })
    };
    snapshot
        .calls
        .get(route)
        .is_some_and(|it| it.failed == 0 && it.served.keys().all(is_right))
}

fn goal_pods(model: &Model, snapshot: &Snapshot) -> Vec<Comparison> {
    let both = [GOAL, PLAIN].map(|it| snapshot.pods(model.goal_site, it));
    let compare = |claim: &str, figure: fn(&[&Value]) -> usize| {
        let [weft, twin] = both.each_ref().map(|pods| figure(pods));
        Comparison {
            claim: format!("the goal has as many {claim} as the Deployment"),
            holds: weft == twin,
            figures: format!("{weft} against {twin}"),
        }
    };
    // `kubectl drain` refuses such pods.
    let mut comparisons = vec![compare("pods without a controller", |it| {
        count(it, |pod| !pods::has_controller(pod))
    })];
    if !model.waits_for_leads(Kind::Goal) {
        comparisons.push(compare("ready pods", |it| count(it, pods::is_ready)));
        comparisons.push(compare("stuck updates", |it| count(it, is_stuck).min(1)));
    }
    comparisons
}

fn is_stuck(pod: &Value) -> bool {
    let mut env = pod["spec"]["containers"][0]["env"]
        .as_array()
        .into_iter()
        .flatten();
    env.any(|it| it["value"] == STUCK)
}

fn count(pods: &[&Value], test: fn(&Value) -> bool) -> usize {
    pods.iter().filter(|it| test(it)).count()
}
