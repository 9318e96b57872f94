//! Takes each rollout from wave to wave, by its sites' readiness and calls.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::fleet::{Pause, member_name},
    name::{AppName, Name},
    text::listed,
};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    fleets::{Basis, FleetState, FleetStep, Rollout},
};
use serde::{Deserialize, Serialize};

use super::{
    SiteState, SiteView,
    judge::{Assessment, CallJudge},
    members, sites,
};
use crate::measured::Calls;

/// A wave waits this long for a site that is not ready, as long as an instance may take to start.
const STRAGGLER_MS: u64 = 600_000;
/// A hold's figures are logged anew only once in this many samples.
const HOLD_SAMPLES: u32 = 60;

/// A new leader goes on from a copy, as if it had missed the samples since.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Waves(BTreeMap<AppName, Watch>);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Watch {
    judge: CallJudge,
    sites: BTreeMap<Name, WatchedSite>,
    /// The revision and the wave that are watched.
    wave: Option<(u64, u32)>,
    /// The samples of the wave, and those since its sites were ready.
    samples: u32,
    ready_samples: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct WatchedSite {
    revision: Option<u64>,
    /// True once that has been ready there. Earlier samples have calls of the previous one.
    has_been_ready: bool,
    /// True if it is neither the stable one nor rolling out.
    is_abandoned: bool,
}

impl Waves {
    /// The fleets that roll out, each with its revision and wave. A fleet's baselines are fixed when these change.
    pub fn watched(&self) -> impl Iterator<Item = (&AppName, (u64, u32))> {
        self.0
            .iter()
            .filter_map(|(name, it)| Some((name, it.wave?)))
    }

    /// Takes one sample of calls, and returns at most one command for each fleet.
    pub fn step(&mut self, kb: &KnowledgeBase, calls: &Calls, now_ms: u64) -> Vec<Command> {
        self.0.retain(|it, _| kb.fleets().contains_key(it));
        let steps = kb.fleets().iter().filter_map(|(name, fleet)| {
            let (watch, sites) = (
                self.0.entry(name.clone()).or_default(),
                sites(kb, fleet, now_ms),
            );
            watch.observe(fleet, &sites, calls);
            let is_updating = members::due(kb, fleet, now_ms).next().is_some();
            let rollout = fleet.rollout.as_ref().filter(|_| !is_updating)?;
            let step = match watch.decide(fleet, rollout, &sites, now_ms) {
                Ok(None) if rollout.hold.is_some() => FleetStep::Hold(None),
                Ok(step) => step?,
                Err(reason) => {
                    let is_due = |it: &String| *it != reason && watch.samples % HOLD_SAMPLES == 0;
                    (rollout.hold.as_ref().is_none_or(is_due))
                        .then_some(FleetStep::Hold(Some(reason)))?
                }
            };
            Some(members::command(fleet, step))
        });
        steps.collect()
    }
}

/// The services with ports whose goals differ from those of the stable revision, or that may use another value.
pub(super) fn changed_services(fleet: &FleetState) -> BTreeSet<&Name> {
    let goal = |number| fleet.revisions.get(&number).map(|it| &*it.goal);
    let (Some(old), Some(new)) = (goal(fleet.stable), goal(fleet.target())) else {
        return BTreeSet::new();
    };
    let [before, after] = [old, new].map(|it| it.fleet.as_ref().map(|it| &it.values));
    let served = new.services.iter().filter(|it| !it.1.ports.is_empty());
    let changed = served.filter(|it| before != after || old.services.get(it.0) != Some(it.1));
    changed.map(|it| it.0).collect()
}

fn names(sites: &[&SiteView<'_>]) -> String {
    listed(sites.iter().map(|it| it.cluster.as_str()))
}

/// The first of these sites, with the reason for its state.
fn example(sites: &[&SiteView<'_>]) -> String {
    match sites.first().map(|it| (it.cluster, &it.state)) {
        Some((site, SiteState::Waiting(it) | SiteState::Failed(it) | SiteState::Blocked(it))) => {
            format!("in {site}, {it}")
        }
        _ => String::new(),
    }
}

impl Watch {
    fn observe(&mut self, fleet: &FleetState, sites: &[SiteView<'_>], calls: &Calls) {
        let wave = fleet.rollout.as_ref().map(|it| (it.revision, it.wave));
        if std::mem::replace(&mut self.wave, wave) != wave {
            self.judge.begin_wave();
            (self.samples, self.ready_samples) = (0, 0);
        }
        self.samples = self.samples.saturating_add(1);
        self.judge.age();
        let mut known = std::mem::take(&mut self.sites);
        for site in sites {
            let last = known.remove(site.cluster);
            let same = last.filter(|it| it.revision == site.revision);
            let is_abandoned = |revision: Option<u64>| {
                revision.is_some_and(|it| it != fleet.stable && it != fleet.target())
            };
            if last.is_some_and(|it| is_abandoned(it.revision) && !it.is_abandoned) {
                self.judge.revert_site(site.cluster);
            }
            if same.is_none() {
                self.judge.restart_site(site.cluster);
            }
            let watched = WatchedSite {
                revision: site.revision,
                has_been_ready: same.is_some_and(|it| it.has_been_ready)
                    || matches!(site.state, SiteState::Ready | SiteState::Blocked(_)),
                is_abandoned: is_abandoned(site.revision),
            };
            self.sites.insert(site.cluster.clone(), watched);
            let counts = watched.has_been_ready && !watched.is_abandoned;
            let member = member_name(&fleet.goal.name, site.cluster);
            let own = calls.services.range(member.service(&Name::least())..);
            for (service, it) in own.take_while(|it| counts && it.0.is_of(&member)) {
                if let Some(sample) = &it.responses {
                    self.judge.record(site.cluster, &service.service, sample);
                }
            }
        }
    }

    /// The next step, or the reason for a hold.
    fn decide(
        &mut self,
        fleet: &FleetState,
        rollout: &Rollout,
        sites: &[SiteView<'_>],
        now_ms: u64,
    ) -> Result<Option<FleetStep>, String> {
        let number = rollout.wave + 1;
        let sites = sites.iter().filter(|it| it.state != SiteState::Leaving);
        let (updated, old): (Vec<_>, Vec<_>) =
            sites.partition(|it| it.revision == Some(rollout.revision));
        if let Some(reason) = failure(fleet, &updated, &old)? {
            return Ok(Some(FleetStep::Condemn(format!(
                "in wave {number}, {reason}"
            ))));
        }
        let wave = Vec::from_iter(
            updated
                .iter()
                .copied()
                .filter(|it| it.wave == Some(rollout.wave)),
        );
        let serving = wave
            .iter()
            .filter(|it| !matches!(it.state, SiteState::Failed(_)));
        let serving = BTreeSet::from_iter(serving.map(|it| it.cluster));
        let readiness = await_readiness(fleet, &wave, &updated, now_ms);
        self.ready_samples += u32::from(readiness == Ok(true));
        let assessment = match wave.is_empty() {
            true => empty_wave(&updated, &old)?,
            false => (self.judge).assess(&serving, &changed_services(fleet), self.ready_samples),
        };
        let (basis, text) = match assessment {
            Assessment::Worse(figures) => {
                let reason = format!("the calls of wave {number} got worse: {figures}");
                return Ok(Some(FleetStep::Condemn(reason)));
            }
            Assessment::Unsure(reason) => return Err(reason),
            Assessment::Pass(basis, text) if readiness.clone()? => (basis, text),
            _ => return readiness.map(|_| None),
        };
        let revision = fleet.revisions.get(&rollout.revision);
        let Some(verdict) = revision.and_then(|it| it.verdicts.get(&rollout.wave)) else {
            return Ok((!rollout.is_paused).then_some(FleetStep::Pass(basis, text)));
        };
        let waves = fleet.settings().waves();
        let is_over = match waves.get(rollout.wave as usize).map(|it| it.pause) {
            Some(Pause::Manual) => false,
            Some(Pause::Seconds(it)) if !wave.is_empty() => {
                now_ms >= verdict.at_ms.saturating_add(u64::from(it) * 1_000)
            }
            _ => true,
        };
        Ok((is_over && !rollout.is_paused).then_some(FleetStep::NextWave))
    }
}

/// A wave without sites is skipped, unless that would finish a revision that no site has tried.
fn empty_wave(updated: &[&SiteView<'_>], old: &[&SiteView<'_>]) -> Result<Assessment, String> {
    let is_usable =
        |it: &&SiteView<'_>| !matches!(it.state, SiteState::Offline | SiteState::Blocked(_));
    if updated.is_empty() && !old.is_empty() && !old.iter().any(is_usable) {
        let blocked = old.iter().filter(|it| it.state != SiteState::Offline);
        let reason = example(&Vec::from_iter(blocked.copied()));
        let reason = format!("every site is offline or blocked; {reason}");
        return Err(reason.trim_end_matches("; ").to_owned());
    }
    let text = "skipped: no site is left for it";
    Ok(Assessment::Pass(Basis::Readiness, text.to_owned()))
}

fn was_ready(fleet: &FleetState, site: &SiteView<'_>) -> bool {
    fleet.sites.get(site.cluster).is_some_and(|it| it.was_ready)
}

/// The reason to condemn a revision that has broken too many sites. It holds instead if the old one is broken alike.
fn failure(
    fleet: &FleetState,
    updated: &[&SiteView<'_>],
    old: &[&SiteView<'_>],
) -> Result<Option<String>, String> {
    let has_failed =
        |it: &&&SiteView<'_>| matches!(it.state, SiteState::Failed(_)) && was_ready(fleet, it);
    let failed = Vec::from_iter(updated.iter().filter(has_failed).copied());
    if failed.len() <= fleet.settings().tolerated_failures(updated.len() as u32) as usize {
        return Ok(None);
    }
    let text = format!(
        "{} of {} updated sites failed; {}",
        failed.len(),
        updated.len(),
        example(&failed)
    );
    let online = old.iter().filter(|it| it.state != SiteState::Offline);
    let unready = online
        .clone()
        .filter(|it| matches!(it.state, SiteState::Waiting(_)));
    let (unready, online) = (unready.count(), online.count());
    match unready > 0 && 2 * unready * updated.len() >= failed.len() * online {
        true => Err(format!(
            "{text}; but {unready} of {online} other sites are not ready either"
        )),
        false => Ok(Some(text)),
    }
}

/// True once the wave's sites are ready, as far as they can be expected to.
fn await_readiness(
    fleet: &FleetState,
    wave: &[&SiteView<'_>],
    updated: &[&SiteView<'_>],
    now_ms: u64,
) -> Result<bool, String> {
    let those = |has: fn(&SiteState) -> bool| {
        Vec::from_iter(wave.iter().copied().filter(|it| has(&it.state)))
    };
    let silent = those(|it| *it == SiteState::Offline);
    if !silent.is_empty() {
        return Err(format!(
            "these sites have fallen silent since their update: {}",
            names(&silent)
        ));
    }
    let mut waiting = those(|it| matches!(it, SiteState::Waiting(_)));
    let has_ready = !those(|it| *it == SiteState::Ready).is_empty();
    waiting.retain(|it| !has_ready || was_ready(fleet, it));
    let since_ms = waiting
        .iter()
        .filter_map(|it| Some(fleet.sites.get(it.cluster)?.since_ms));
    if since_ms
        .max()
        .is_some_and(|it| now_ms < it.saturating_add(STRAGGLER_MS))
    {
        return Ok(false);
    }
    waiting.extend(
        those(|it| matches!(it, SiteState::Failed(_)))
            .into_iter()
            .filter(|it| !has_ready || was_ready(fleet, it)),
    );
    let tolerated = fleet.settings().tolerated_failures(updated.len() as u32) as usize;
    match waiting.len() > tolerated || !has_ready && !waiting.is_empty() {
        true => Err(format!(
            "these sites are not ready: {}; {}",
            names(&waiting),
            example(&waiting)
        )),
        false => Ok(true),
    }
}
