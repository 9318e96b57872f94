//! Takes each rollout from wave to wave, by its sites' readiness and calls.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::{
        Portion,
        fleet::{Pause, WaveSites, member_name},
    },
    name::{AppName, Name},
    text::listed,
    usage::ResponseSummary,
};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    fleets::{Basis, FleetState, FleetStep, Rollout},
};
use serde::{Deserialize, Serialize};

use super::{
    SiteState, SiteView,
    checks::{self, Control},
    judge::{Assessment, CallJudge, LAG_SAMPLES, Subject, Trial, Verdict},
    judged_sites, members,
};
use crate::measured::Calls;

/// A wave waits this long for a site that is not ready, as long as an instance may take to start.
const STRAGGLER_MS: u64 = 600_000;
/// A hold's figures are logged anew only once in this many samples.
const HOLD_SAMPLES: u32 = 60;
/// A wave whose verdict would rest on one site grows to at most this many.
pub(super) const WIDENED_SITES: usize = 3;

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
    /// The next samples that may have calls of an untried revision from which it has gone back.
    #[serde(default)]
    tainted_samples: u32,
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
                judged_sites(kb, fleet, now_ms),
            );
            watch.observe(fleet, &sites, calls);
            let is_updating = members::due(kb, fleet, now_ms).next().is_some();
            let rollout = fleet.rollout.as_ref().filter(|_| !is_updating)?;
            let (decision, is_thin) = watch.decide(fleet, rollout, &sites, now_ms);
            let witness = is_thin.then(|| watch.further_site(kb, fleet, rollout, &sites));
            if let Some(site) = witness.flatten() {
                let step = FleetStep::Update(vec![(site.clone(), rollout.revision)]);
                return Some(members::command(fleet, step));
            }
            let step = match decision {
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

/// The services that differ from those of the stable revision, or that may use another value; each with true if it has ports.
pub(super) fn changed_services(fleet: &FleetState) -> BTreeMap<&Name, bool> {
    let (Some(old), Some(new)) = (fleet.revisions.get(&fleet.stable), fleet.target_revision())
    else {
        return BTreeMap::new();
    };
    let [before, after] = [old, new].map(|it| it.goal.fleet.as_ref().map(|it| &it.values));
    let changed = new
        .goal
        .services
        .iter()
        .filter(|it| before != after || new.changes(old, it.0));
    changed
        .map(|(name, it)| (name, !it.ports.is_empty()))
        .collect()
}

/// The calls that a member's services take and make.
fn calls_of(member: &AppName, calls: &Calls) -> BTreeMap<Subject, ResponseSummary> {
    let first = member.service(&Name::least());
    let taken = calls
        .services
        .range(&first..)
        .take_while(|it| it.0.is_of(member));
    let taken = taken.filter_map(|(service, it)| Some((service, None, it.responses?)));
    let callers = calls
        .links
        .range(&first..)
        .take_while(|it| it.0.is_of(member));
    let made = callers.flat_map(|(from, links)| {
        links.iter().map(move |(to, it)| match to.is_of(member) {
            true => (from, Some(to.service.to_string()), *it),
            false => (from, Some(to.to_string()), *it),
        })
    });
    let all = taken.chain(made).map(|(service, callee, it)| {
        (
            Subject {
                service: service.service.clone(),
                callee,
            },
            it,
        )
    });
    all.collect()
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
            self.judge.begin_wave(wave.map_or(0, |it| it.1));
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
            let has_gone_back = same.is_none()
                && site.revision != wave.map(|it| it.0)
                && last.is_some_and(|it| it.revision > Some(fleet.stable));
            if last
                .is_some_and(|it| !it.is_abandoned && (has_gone_back || is_abandoned(it.revision)))
            {
                self.judge.revert_site(site.cluster);
            }
            if same.is_none() {
                self.judge.restart_site(site.cluster);
                self.ready_samples *= u32::from(site.revision != Some(fleet.target()));
            }
            let mut watched = WatchedSite {
                revision: site.revision,
                has_been_ready: same.is_some_and(|it| it.has_been_ready)
                    || matches!(site.state, SiteState::Ready | SiteState::Blocked(_)),
                is_abandoned: is_abandoned(site.revision),
                tainted_samples: match has_gone_back {
                    true => LAG_SAMPLES,
                    false => same.map_or(0, |it| it.tainted_samples),
                },
            };
            let counts = watched.has_been_ready && watched.tainted_samples == 0;
            watched.tainted_samples =
                (watched.tainted_samples).saturating_sub(watched.has_been_ready.into());
            self.sites.insert(site.cluster.clone(), watched);
            if counts && !watched.is_abandoned && site.state != SiteState::Offline {
                let own = calls_of(&member_name(&fleet.goal.name, site.cluster), calls);
                let refused = calls.forbidden.get(site.cluster).copied().unwrap_or(0);
                self.judge.record(site.cluster, &own, refused);
            }
        }
    }

    /// A site that can be tried beside those of the wave. There is none if the user has named or counted the wave's sites.
    fn further_site<'a>(
        &self,
        kb: &KnowledgeBase,
        fleet: &FleetState,
        rollout: &Rollout,
        sites: &[SiteView<'a>],
    ) -> Option<&'a Name> {
        let waves = fleet.settings().waves();
        let (wave, later) = waves.get(rollout.wave as usize..)?.split_first()?;
        let is_own = |it: &&SiteView<'_>| it.revision == Some(rollout.revision);
        let own = sites
            .iter()
            .filter(is_own)
            .filter(|it| it.wave == Some(rollout.wave));
        let old = sites.iter().filter(|it| {
            !is_own(it) && it.state == SiteState::Ready && !fleet.pins.contains_key(it.cluster)
        });
        let (exposed, spared): (Vec<_>, Vec<_>) =
            old.partition(|it| it.revision.is_some_and(|it| fleet.is_untried(it)));
        let may_grow = matches!(wave.sites, WaveSites::UpTo(Portion::Percent(_)))
            && !rollout.is_paused
            && own.count() < WIDENED_SITES;
        // One is left to compare with.
        let candidates = if exposed.is_empty() && spared.len() > 1 {
            spared
        } else {
            exposed
        };
        let is_free = |it: &&Name| {
            kb.clusters()
                .get(*it)
                .is_some_and(|it| !members::selects(later, it))
        };
        let candidates = candidates.into_iter().map(|it| it.cluster).filter(is_free);
        self.judge.best_witness(candidates.filter(|_| may_grow))
    }

    /// The next step, and true if it rests on one site.
    fn decide(
        &mut self,
        fleet: &FleetState,
        rollout: &Rollout,
        sites: &[SiteView<'_>],
        now_ms: u64,
    ) -> (Decision, bool) {
        let number = rollout.wave + 1;
        let (leaving, staying): (Vec<_>, Vec<_>) =
            sites.iter().partition(|it| it.state == SiteState::Leaving);
        let (updated, old): (Vec<_>, Vec<_>) = staying
            .into_iter()
            .partition(|it| it.revision == Some(rollout.revision));
        if let Some(decision) = failure(fleet, number, &updated, &old) {
            return (decision, false);
        }
        let (wave, earlier): (Vec<_>, Vec<_>) = updated
            .iter()
            .copied()
            .partition(|it| it.wave == Some(rollout.wave));
        let readiness = await_readiness(fleet, &wave, &updated, now_ms);
        self.ready_samples = match readiness {
            Ok(is_ready) => self.ready_samples + u32::from(is_ready),
            // Sites that have fallen silent had stopped reporting before that showed.
            Err(_) => 0,
        };
        // The sites of a wave that was promoted, or whose calls showed nothing, may share the revision's fault.
        let is_unproven = |wave| {
            let verdict = fleet
                .target_revision()
                .and_then(|it| it.verdicts.get(&wave));
            verdict.is_some_and(|it| matches!(it.basis, Basis::User | Basis::Readiness))
        };
        let proven = earlier
            .iter()
            .filter(|it| !it.wave.is_some_and(is_unproven));
        let proven = Vec::from_iter(proven.copied());
        // The sites on the old revision are the first witness.
        let others = Some(serving(&old)).filter(|it| !it.is_empty());
        let services = fleet
            .target_revision()
            .into_iter()
            .flat_map(|it| it.goal.services.keys());
        let trial = Trial {
            wave: serving(&wave),
            others: others.unwrap_or_else(|| serving(&proven)),
            services: services.map(Name::as_str).collect(),
            changed: changed_services(fleet),
            samples: self.ready_samples,
        };
        let Assessment { verdict, is_thin } = match wave.is_empty() {
            true => Assessment {
                verdict: empty_wave(fleet, &updated, &old),
                is_thin: false,
            },
            false => self.judge.assess(&trial),
        };
        let ready = Vec::from_iter(
            wave.iter()
                .copied()
                .filter(|it| it.state == SiteState::Ready),
        );
        match (verdict, readiness) {
            (Verdict::Worse(figures), _) => {
                let reason = format!("the calls of wave {number} got worse: {figures}");
                (Ok(Some(FleetStep::Condemn(reason))), is_thin)
            }
            // A correction of the selector would put them all into one wave.
            _ if !leaving.is_empty() => {
                let (sites, name) = (names(&leaving), &fleet.goal.name);
                let reason = format!(
                    "these sites no longer match: {sites}; correct the selector or their labels, or run weft rollout prune {name}"
                );
                (Err(reason), false)
            }
            (Verdict::Unsure(reason), _) => (Err(reason), is_thin),
            (_, Err(reason)) => (Err(reason), wave.len() - ready.len() == 1),
            (Verdict::Pass(basis, text), Ok(true)) => {
                let (basis, text) = checks::amend((basis, text), &ready);
                let sites = (!ready.is_empty()).then(|| format!("; in {}", names(&ready)));
                let step = advance(
                    fleet,
                    rollout,
                    (basis, text + &sites.unwrap_or_default()),
                    !wave.is_empty(),
                    now_ms,
                );
                let is_first = matches!(step, Some(FleetStep::Pass(..)))
                    && earlier.is_empty()
                    && !wave.is_empty();
                (Ok(step), is_first && (is_thin || ready.len() < 2))
            }
            (Verdict::Watching, _) => (Ok(None), is_thin),
            _ => (Ok(None), false),
        }
    }
}

/// The next step, or the reason for a hold.
type Decision = Result<Option<FleetStep>, String>;

/// The sites whose calls are those of their revision.
fn serving<'a>(sites: &[&SiteView<'a>]) -> BTreeSet<&'a Name> {
    let serving = sites
        .iter()
        .filter(|it| !matches!(it.state, SiteState::Failed(_) | SiteState::Offline));
    serving.map(|it| it.cluster).collect()
}

/// Logs the verdict on a wave that has passed, and then ends its pause.
fn advance(
    fleet: &FleetState,
    rollout: &Rollout,
    (basis, text): (Basis, String),
    has_sites: bool,
    now_ms: u64,
) -> Option<FleetStep> {
    let revision = fleet.target_revision().filter(|_| !rollout.is_paused)?;
    let Some(verdict) = revision.verdicts.get(&rollout.wave) else {
        return Some(FleetStep::Pass(basis, text));
    };
    let waves = fleet.settings().waves();
    let is_over = match waves.get(rollout.wave as usize).map(|it| it.pause) {
        Some(Pause::Manual) => false,
        Some(Pause::Seconds(it)) if has_sites => {
            now_ms >= verdict.at_ms.saturating_add(u64::from(it) * 1_000)
        }
        _ => true,
    };
    is_over.then_some(FleetStep::NextWave)
}

/// A wave without sites is skipped, unless that would finish a revision that no site has tried.
fn empty_wave(fleet: &FleetState, updated: &[&SiteView<'_>], old: &[&SiteView<'_>]) -> Verdict {
    let is_ahead = |it: &&SiteView<'_>| it.revision > Some(fleet.newest());
    let is_usable = |it: &&SiteView<'_>| {
        !matches!(it.state, SiteState::Offline | SiteState::Blocked(_))
            && !fleet.pins.contains_key(it.cluster)
            && !is_ahead(it)
    };
    if updated.is_empty() && old.is_empty() && fleet.pins.is_empty() {
        return Verdict::Unsure("no cluster matches spec.fleet.clusterSelector".to_owned());
    }
    if updated.is_empty() && !old.iter().any(is_usable) {
        if old.iter().any(is_ahead) {
            let reason = "its sites run a later revision that the leads have lost: apply the goal file of that one again";
            return Verdict::Unsure(reason.to_owned());
        }
        let blocked = old
            .iter()
            .filter(|it| matches!(it.state, SiteState::Blocked(_)));
        let reason = example(&Vec::from_iter(blocked.copied()));
        let reason = format!("every site is offline, blocked or pinned; {reason}");
        return Verdict::Unsure(reason.trim_end_matches("; ").to_owned());
    }
    Verdict::Pass(
        Basis::Readiness,
        "skipped: no site is left for it".to_owned(),
    )
}

fn was_ready(fleet: &FleetState, site: &SiteView<'_>) -> bool {
    let check = fleet
        .settings()
        .check
        .as_ref()
        .filter(|_| checks::has_failed(site));
    (fleet.sites.get(site.cluster))
        .is_some_and(|it| it.was_ready && check.is_none_or(|check| !it.excused.contains(check)))
}

/// Condemns a revision that has broken too many sites. It holds instead if the old one is broken alike.
fn failure(
    fleet: &FleetState,
    wave: u32,
    updated: &[&SiteView<'_>],
    old: &[&SiteView<'_>],
) -> Option<Decision> {
    let has_failed =
        |it: &&&SiteView<'_>| matches!(it.state, SiteState::Failed(_)) && was_ready(fleet, it);
    let failed = Vec::from_iter(updated.iter().filter(has_failed).copied());
    if failed.len() <= fleet.settings().tolerated_failures(updated.len() as u32) as usize {
        return None;
    }
    let text = format!(
        "{} of {} updated sites failed ({}); {}",
        failed.len(),
        updated.len(),
        names(&failed),
        example(&failed)
    );
    let earlier = Vec::from_iter(
        updated
            .iter()
            .copied()
            .filter(|it| it.wave.is_none_or(|it| it + 1 < wave)),
    );
    match checks::control(fleet, &failed, [old, &earlier]) {
        Control::Confirms => {}
        Control::HasNoSite => {
            return Some(Err(format!(
                "{text}; but no other site can show that the revision is the cause"
            )));
        }
        Control::ShouldRun(site) => return Some(Ok(Some(FleetStep::Check(vec![site.clone()])))),
        Control::Runs => return Some(Ok(None)),
        Control::FailsToo(site) => {
            return Some(Err(format!(
                "{text}; but it fails outside the wave too, in {site}: apply the goal again to repeat it"
            )));
        }
    }
    let online = old.iter().filter(|it| it.state != SiteState::Offline);
    let unready = online
        .clone()
        .filter(|it| matches!(it.state, SiteState::Waiting(_)));
    let (unready, online) = (unready.count(), online.count());
    Some(
        match unready > 0 && 2 * unready * updated.len() >= failed.len() * online {
            true => Err(format!(
                "{text}; but {unready} of {online} other sites are not ready either"
            )),
            false => Ok(Some(FleetStep::Condemn(format!("in wave {wave}, {text}")))),
        },
    )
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
    let silent = those(|it| *it == SiteState::Offline);
    let missing = waiting.len() + silent.len();
    match missing > tolerated || !has_ready && missing > 0 {
        true if !silent.is_empty() => Err(format!(
            "these sites have fallen silent since their update: {}",
            names(&silent)
        )),
        true => Err(format!(
            "these sites are not ready: {}; {}",
            names(&waiting),
            example(&waiting)
        )),
        false => Ok(true),
    }
}
