//! Gives each site that is online the revision that it is due.

use std::collections::BTreeSet;

use control_model::{
    goal::{
        Portion,
        fleet::{Wave, WaveSites, stable_hash},
    },
    name::Name,
};
use control_state::{
    base::KnowledgeBase,
    clusters::Cluster,
    command::Command,
    fleets::{Departed, Fate, FleetState, FleetStep},
    query::fleets::{self, Readiness},
};

/// The sites in one command. Every lead expands their members while it holds its state.
const BATCH: usize = 32;
/// Finding a command reads every site, so a larger fleet gets larger ones: at most this many update it.
const COMMANDS: usize = 100;
/// A blocked site is tried again after this time, since a quota or a port may have become free.
const RETRY_MS: u64 = 300_000;

/// Members that stop within this time of each other count as one loss.
const DEPARTURES_MS: u64 = 24 * 3_600_000;

/// At most one command for each fleet.
pub(crate) fn follow(kb: &KnowledgeBase, now_ms: u64) -> Vec<Command> {
    let step = |fleet: &FleetState| {
        let batch = BATCH.max(kb.clusters().len() / COMMANDS);
        let departures = fleets::departures(kb, fleet);
        let is_past = |it: Departed| now_ms >= it.last_ms.saturating_add(DEPARTURES_MS);
        // Time alone confirms nothing.
        if departures.unconfirmed.is_empty() && fleet.departed.is_some_and(is_past) {
            return Some(FleetStep::ForgetDepartures);
        }
        let leaving = Vec::from_iter(departures.due.into_iter().take(batch).cloned());
        if !leaving.is_empty() {
            return Some(FleetStep::Remove(leaving));
        }
        let updates = Vec::from_iter(due(kb, fleet, now_ms).take(batch));
        if !updates.is_empty() {
            return Some(FleetStep::Update(updates));
        }
        let checks = Vec::from_iter(super::checks::due(kb, fleet, now_ms).take(batch).cloned());
        (!checks.is_empty()).then_some(FleetStep::Check(checks))
    };
    let steps = kb
        .fleets()
        .values()
        .filter_map(|it| Some(command(it, step(it)?)));
    steps.collect()
}

pub(super) fn command(fleet: &FleetState, step: FleetStep) -> Command {
    Command::Fleet {
        fleet: fleet.goal.name.clone(),
        generation: Some(fleet.generation),
        step,
    }
}

/// The sites whose members must change now, each with its revision.
pub(super) fn due<'a>(
    kb: &'a KnowledgeBase,
    fleet: &'a FleetState,
    now_ms: u64,
) -> impl Iterator<Item = (Name, u64)> {
    let entrants = entrants(kb, fleet, now_ms);
    let online = fleets::matching(kb, &fleet.goal).filter(|it| !kb.clusters().is_lost(it.0));
    online.filter_map(move |(cluster, _)| {
        let present = fleets::member(kb, &fleet.goal.name, cluster);
        let present = present.map(|it| fleets::revision_of(it));
        let site = fleet.sites.get(cluster);
        let is_in_wave =
            entrants.contains(cluster) || site.is_some_and(|it| it.revision == fleet.target());
        let wanted = match present {
            // The leads have lost that revision.
            Some(it) if it > fleet.newest() => return None,
            _ if let Some(pinned) = fleet.pins.get(cluster) => *pinned,
            _ if is_in_wave => fleet.target(),
            // Going back first could start old code on migrated data.
            Some(it) if it > fleet.stable && fleet.rollout.is_some() => {
                match fleet.revisions.get(&it)?.fate {
                    Fate::Replaced => it,
                    // It is from a lost history, and may be another revision of the same number. The site awaits its wave.
                    Fate::RollingOut => return None,
                    _ => fleet.stable,
                }
            }
            _ => fleet.stable,
        };
        let is_done = site.is_some_and(|it| {
            let stands = match it.refusal {
                Some(_) => now_ms < it.since_ms.saturating_add(RETRY_MS),
                None => present == Some(wanted),
            };
            it.revision == wanted && !it.is_outdated && stands
        });
        (!is_done).then(|| (cluster.clone(), wanted))
    })
}

pub(super) fn selects(waves: &[Wave], cluster: &Cluster) -> bool {
    let labels = &cluster.facts.labels;
    (waves.iter()).any(|it| matches!(&it.sites, WaveSites::Selected(it) if it.matches(labels)))
}

/// The number of sites that must be updated after these waves, whatever their selectors say.
pub(super) fn quota(waves: &[Wave], sites: usize) -> usize {
    let sizes = waves.iter().filter_map(|it| match it.sites {
        // One site alone proves little. Another must be left to compare with.
        WaveSites::UpTo(size @ Portion::Percent(_)) if sites > 2 => {
            Some(size.ceil(sites as u32).max(2) as usize)
        }
        WaveSites::UpTo(size) => Some(size.ceil(sites as u32) as usize),
        WaveSites::Selected(_) => None,
    });
    sizes.max().unwrap_or(0)
}

/// The sites that the present wave has yet to update. Offline, blocked and pinned sites leave their places to others.
fn entrants<'a>(kb: &'a KnowledgeBase, fleet: &'a FleetState, now_ms: u64) -> BTreeSet<&'a Name> {
    let Some(rollout) = fleet.rollout.as_ref().filter(|it| !it.is_paused) else {
        return BTreeSet::new();
    };
    let waves = fleet.settings().waves();
    let (begun, later) = waves.split_at(waves.len().min(rollout.wave as usize + 1));
    let (mut entrants, mut others) = (BTreeSet::new(), Vec::new());
    let (mut all, mut updated) = (0, 0);
    for (name, cluster) in fleets::matching(kb, &fleet.goal) {
        all += 1;
        let member = fleets::member(kb, &fleet.goal.name, name);
        match fleet.sites.get(name) {
            // It keeps a revision that the leads have lost.
            _ if member.is_some_and(|it| fleets::revision_of(it) > fleet.newest()) => {}

            Some(it) if it.revision == rollout.revision => {
                updated += usize::from(it.refusal.is_none());
            }
            Some(_) if kb.clusters().is_lost(name) || fleet.pins.contains_key(name) => {}
            Some(_) if selects(begun, cluster) => _ = entrants.insert(name),
            Some(_) if !selects(later, cluster) => others.push(name),
            _ => {}
        }
    }
    // Sites that await a prune keep their places.
    let leaving = fleets::departures(kb, fleet).unconfirmed;
    let has_revision = |it: &&&Name| {
        fleet
            .sites
            .get(**it)
            .is_some_and(|it| it.revision == rollout.revision)
    };
    updated += leaving.iter().filter(has_revision).count();
    if rollout.hold.is_some() && updated > 0 {
        return BTreeSet::new();
    }
    // Another site stands in for absent pilots, or the next wave would get a revision that nobody has tried.
    // The pilots may be among those that await a prune, and may come back.
    let stand_ins = usize::from(leaving.is_empty());
    let open = quota(begun, all)
        .max(stand_ins)
        .saturating_sub(updated + entrants.len());
    if (1..others.len()).contains(&open) {
        // A site that runs an untried revision comes first, so that the others are spared. Then only one that is ready can show
        // whether the revision breaks it.
        others.sort_by_cached_key(|cluster| {
            let member = fleets::member(kb, &fleet.goal.name, cluster);
            let state = member.map(|it| fleets::readiness(kb, it, now_ms));
            let order = stable_hash(&format!("{}/{cluster}", fleet.goal.name));
            let is_exposed = member.is_some_and(|it| fleet.is_untried(fleets::revision_of(it)));
            (!is_exposed, state != Some(Readiness::Ready), order)
        });
    }
    entrants.extend(others.into_iter().take(open));
    entrants
}
