//! Stops a Compose project's services before those that they depend on, as `docker compose down` does.
//!
//! Deleting an application withdraws all its addresses at once, so the dependants are scaled to 0 first.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::{Duration, Instant},
};

use control_api::{
    http::{Binding, Changed},
    rollout::ScaleRequest,
};
use control_model::{
    goal::{Application, Condition},
    name::{AppName, Name},
};

use super::import::deployed;
use crate::client::{ApiRequest, Leads, Refused};

/// The time beyond the grace period: an instance drains for up to 10 s, and its agent must report.
const SLACK: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The services that depend on a server, in rounds: none is needed by one of the same or a later round.
fn rounds(goal: &Application) -> Vec<Vec<&Name>> {
    let needs = |name: &Name| {
        let all = goal.services[name].depends_on.iter();
        all.filter(|it| *it.1 != Condition::Completed)
            .map(|it| it.0)
    };
    let mut left: BTreeSet<_> = goal
        .services
        .keys()
        .filter(|it| needs(it).next().is_some())
        .collect();
    let mut rounds = Vec::new();
    loop {
        let needed: BTreeSet<_> = left.iter().flat_map(|it| needs(it)).collect();
        match Vec::from_iter(left.extract_if(.., |it| !needed.contains(it))) {
            round if round.is_empty() => return rounds,
            round => rounds.push(round),
        }
    }
}

fn step_key(key: &str, service: &Name) -> String {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((key, service.as_str()));
    format!("stop-{hash:016x}")
}

/// Does nothing for another application, or for one that may not be scaled: its deletion then says why.
/// `key` is the deletion's idempotency key: a repetition must not stop an application that has been applied since.
pub(super) fn stop_dependants(
    leads: &Leads,
    name: &AppName,
    key: Option<&str>,
) -> anyhow::Result<()> {
    let Some(goal) = deployed::stored_goal(leads, name)?.filter(|it| it.project.is_some()) else {
        return Ok(());
    };
    for round in rounds(&goal) {
        for service in &round {
            let path = format!("/v1/services/{}/scale", name.service(service));
            let scaled = leads.ask::<Changed>(
                &ApiRequest::post(&path)
                    .json(&ScaleRequest { replicas: 0 })?
                    .keyed(key.map(|it| step_key(it, service))),
            );
            match scaled {
                Err(error) if error.is::<Refused>() => return Ok(()),
                scaled => scaled?,
            };
            eprintln!(
                "stopping {} before the services that it depends on; if you break off, weft apply starts it again",
                name.service(service)
            );
        }
        let graces = round
            .iter()
            .map(|it| goal.services[*it].runtime.stop_grace_ms());
        let deadline = Instant::now() + SLACK + Duration::from_millis(graces.max().unwrap_or(0));
        let prefixes = Vec::from_iter(round.iter().map(|it| format!("{}#", name.service(it))));
        let runs = |it: &Binding| {
            matches!(&*it.phase, "starting" | "ready" | "not_ready")
                && prefixes.iter().any(|prefix| it.slot.starts_with(prefix))
        };
        while Instant::now() < deadline && deployed::list(leads, "/v1/bindings")?.iter().any(runs) {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_stops_after_all_that_depend_on_it() {
        let text = "{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: { name: a }, spec: { services: [
            { name: db, image: a }, { name: api, image: a, dependsOn: [db] }, { name: web, image: a, dependsOn: [api, db] },
            { name: seed, image: a, restart: never }, { name: cron, image: a, dependsOn: [{ service: seed, condition: completed }] }] } }";
        let goal = control_model::goal::parse(text).unwrap().remove(0);
        let names = rounds(&goal)
            .into_iter()
            .map(|it| Vec::from_iter(it.iter().map(|it| it.as_str())));
        assert_eq!(Vec::from_iter(names), [["web"], ["api"]]);
    }
}
