//! The effect of a fleet's goal, for `weft plan` and `weft apply`.

use control_model::{
    goal::{fleet::member_name, publish::PublishedPort},
    name::{AppName, Name},
    text::listed,
    usage::ResponseSummary,
};
use control_state::{
    apply::fleets::expand, base::KnowledgeBase, fleets::FleetState, query::fleets,
};

use super::{members, waves::changed_services};
use crate::measured::Calls;

/// Thousandths of a call per second that give a wave enough calls within its ten minutes.
const ENOUGH_MILLI_CALLS_S: u64 = 1_200;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    pub revision: u64,
    pub sites: usize,
    /// The sites that have no member yet.
    pub joining: usize,
    pub leaving: Vec<Name>,
    pub needs_confirmation: bool,
    /// The number of sites in each wave; empty without a rollout.
    pub waves: Vec<usize>,
    pub warnings: Vec<String>,
}

/// Describes a fleet whose goal `kb` has just taken. With `calls`, it warns of the services that those cannot judge.
#[must_use]
pub fn preview(kb: &KnowledgeBase, name: &AppName, calls: Option<&Calls>) -> Option<Preview> {
    let fleet = kb.fleets().get(name)?;
    let matching = Vec::from_iter(fleets::matching(kb, &fleet.goal));
    let departures = fleets::departures(kb, fleet);
    let leaving = departures.due.iter().chain(&departures.unconfirmed);
    let mut preview = Preview {
        revision: fleet.target(),
        sites: matching.len(),
        joining: (matching.iter().filter(|it| !fleet.sites.contains_key(it.0))).count(),
        leaving: leaving.map(|it| (*it).clone()).collect(),
        needs_confirmation: !departures.unconfirmed.is_empty(),
        ..Preview::default()
    };
    if fleet.rollout.is_some() {
        let (waves, mut updated) = (fleet.settings().waves(), 0);
        for begun in (1..=waves.len()).map(|it| &waves[..it]) {
            let selected = matching.iter().filter(|it| members::selects(begun, it.1));
            let after = members::quota(begun, matching.len()).max(selected.count());
            let after = after.max(updated).max(1).min(matching.len());
            preview
                .waves
                .push(after - std::mem::replace(&mut updated, after));
        }
    }
    let warnings = &mut preview.warnings;
    if matching.is_empty() {
        let text = "no cluster matches spec.fleet.clusterSelector: label some with weft cluster set NAME --label KEY=VALUE";
        warnings.push(text.to_owned());
    }
    let blocked = matching.iter().filter_map(|(cluster, _)| {
        Some((cluster.as_str(), expand(kb, &fleet.goal, cluster, 0).err()?))
    });
    let blocked = Vec::from_iter(blocked);
    if let Some((_, reason)) = blocked.first() {
        let names = listed(blocked.iter().map(|it| it.0));
        warnings.push(format!("these sites are blocked: {names}; {reason}"));
    }
    let due = members::due(kb, fleet, kb.meta().log_time_ms());
    let due = due.filter(|it| it.1 == fleet.target()).map(|it| it.0);
    let begun = fleet
        .sites
        .iter()
        .filter(|it| it.1.revision == fleet.target());
    let first_wave = Vec::from_iter(due.chain(begun.map(|it| it.0.clone())));
    if fleet.rollout.as_ref().is_some_and(|it| it.wave == 0) && !first_wave.is_empty() {
        let waves = fleet.settings().waves();
        let is_pilot = |it: &Name| {
            kb.clusters()
                .get(it)
                .is_some_and(|it| members::selects(&waves[..1], it))
        };
        if members::quota(&waves[..1], matching.len()) == 0 && !first_wave.iter().any(is_pilot) {
            warnings.push(format!(
                "the first wave's clusterSelector matches no site that is online, so {} takes its place",
                first_wave[0]
            ));
        }
        let services = changed_services(fleet)
            .into_iter()
            .filter(|it| it.1 && fleet.settings().check.is_none())
            .map(|it| it.0);
        warnings.extend(services.filter_map(|it| blind_spot(fleet, it, calls?, &first_wave)));
    }
    Some(preview)
}

/// The reason why the first wave will not be judged by a service's calls.
fn blind_spot(fleet: &FleetState, service: &Name, calls: &Calls, sites: &[Name]) -> Option<String> {
    let samples = sites.iter().filter_map(|cluster| {
        let name = member_name(&fleet.goal.name, cluster).service(service);
        calls.services.get(&name)?.responses
    });
    let sum = |counts: fn(&ResponseSummary) -> bool| {
        (samples.clone().filter(counts).map(|it| it.milli_calls_s)).fold(0, u64::saturating_add)
    };
    let (all, opaque) = (sum(|_| true), sum(ResponseSummary::is_opaque));
    let is_local = |it: &PublishedPort| it.reach.local.word().is_some();
    let reason = match fleet.goal.services.get(service)? {
        _ if opaque > all / 2 => "its errors cannot be read, as under TLS or gRPC",
        _ if all >= ENOUGH_MILLI_CALLS_S => return None,
        it if it.published.iter().any(is_local) => {
            "the visitors of a port with publish.local are not counted"
        }
        _ => "it has too few calls now",
    };
    Some(format!(
        "the first wave would judge {service} on readiness alone: {reason}; spec.fleet.rollout.check can name a job that tests it"
    ))
}
