//! The part that holds the fleets: their revisions, their rollouts and the clusters' values. It reads no other part.
//!
//! ```text
//!  apply --> revision, rolling out --(last wave passes)--> finished: the stable one, which new sites get
//!                   |--(condemned, aborted)--> undone: its sites go back to the stable one
//!                   '--(another apply)--> replaced: its sites keep it until their next wave
//! ```
//!
//! A revision is logged once. The leader then names the sites that get it, and each lead expands their members itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    goal::{
        Application,
        fleet::{Fleet, Values, values_problem},
    },
    image::ResolvedImage,
    name::{AppName, Name},
};
use serde::{Deserialize, Serialize};

pub use self::revisions::{Fate, Revision, SecretRevisions};
use crate::{
    access::invalid,
    log_time::log_times,
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
    part::part,
};

mod revisions;

part! {
    /// The fleets, and the values that their members get.
    pub struct Fleets {
        fleets: BTreeMap<AppName, Arc<FleetState>>,
        /// By cluster; without empty entries.
        site_values: BTreeMap<Name, Arc<Values>>,
    }
    deref fleets: BTreeMap<AppName, Arc<FleetState>>;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetState {
    /// As it was last applied. Its selector and waves are in force, whatever became of its revision.
    pub goal: Arc<Application>,
    /// The revision of `goal`.
    pub requested: u64,
    /// The last revision that finished. It is always among `revisions`.
    pub stable: u64,
    /// The last [`HISTORY`](crate::applications::HISTORY), the stable one and the pinned ones.
    pub revisions: BTreeMap<u64, Revision>,
    pub rollout: Option<Rollout>,
    pub sites: BTreeMap<Name, Site>,
    /// Counts the changes, so that an outdated decision is refused.
    pub generation: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub departed: Option<Departed>,
    /// By site: the revision that it keeps, whatever becomes of the fleet.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pins: BTreeMap<Name, u64>,
    /// The highest revision of a lost history that a member had. No later one may take its number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<u64>,
}

/// The members that have stopped lately because their clusters no longer matched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departed {
    pub count: usize,
    /// Log time of the last.
    pub last_ms: u64,
}

/// The grounds on which a wave passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub basis: Basis,
    pub text: String,
    /// Log time.
    pub at_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Basis {
    /// Every changed service with ports had enough calls, and their outcomes could be read.
    Calls,
    /// The fleet's own check has succeeded, and the calls prove nothing.
    Check,
    Readiness,
    /// A user promoted it before any verdict.
    User,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    pub revision: u64,
    /// From 0.
    pub wave: u32,
    /// Log time at which the wave began.
    pub since_ms: u64,
    /// True after `weft rollout pause`.
    pub is_paused: bool,
    /// The reason why the wave can be neither passed nor condemned.
    pub hold: Option<String>,
}

/// The last attempt to give a cluster its member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub revision: u64,
    /// The wave that brought the revision; `None` outside a rollout.
    pub wave: Option<u32>,
    /// Log time.
    pub since_ms: u64,
    /// True if its member was ready before, apart from the `excused` services, so that a failure now speaks against the revision.
    pub was_ready: bool,
    /// The reason why the member could not be made. An earlier one goes on.
    pub refusal: Option<String>,
    /// True if the attempt is to be repeated, as after a change of the cluster's values.
    pub is_outdated: bool,
    /// The services that were not ready before, and that the revision leaves as they are. They say nothing about it. If the check is
    /// among them, its failure condemns nothing, but passes nothing either.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub excused: BTreeSet<Name>,
    /// Log time at which the fleet's check last began there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checked_ms: Option<u64>,
    /// True if that run repeats one that has failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_second_check: bool,
}

/// One change of a fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FleetStep {
    /// Gives each of these clusters the member of a revision.
    Update(Vec<(Name, u64)>),
    /// Deletes the members of these clusters. Their volumes stay.
    Remove(Vec<Name>),
    Pass(Basis, String),
    Hold(Option<String>),
    NextWave,
    Condemn(String),
    Pause,
    /// Resumes a paused rollout, and otherwise ends the present wave.
    Promote,
    Abort,
    /// Confirms the removal of the members whose clusters no longer match.
    Prune,
    /// To this finished revision, or else to the last other one.
    RollBack(Option<u64>),
    /// Starts a revision that replaces the instances of one service, or else of all but the jobs.
    Restart {
        service: Option<Name>,
        skips_waves: bool,
    },
    /// Ends the count of [`FleetState::departed`].
    ForgetDepartures,
    /// Runs the fleet's check in these sites, also if it has run before.
    Check(Vec<Name>),
    /// Keeps a site on a revision; by default on its present one.
    Pin(Name, Option<u64>),
    Release(Name),
}

impl FleetStep {
    /// The beginning of its line in the audit log.
    pub(crate) fn verb(&self) -> &'static str {
        match self {
            Self::Pause => "pause the rollout of",
            Self::Promote => "promote the rollout of",
            Self::Abort => "abort the rollout of",
            Self::Prune => "remove the members that have left",
            Self::RollBack(_) => "roll back",
            Self::Restart { .. } => "restart",
            Self::Pin(..) => "pin a site of",
            Self::Release(_) => "release a site of",
            _ => "advance",
        }
    }
}

log_times! {
    Fleets: fleets;
    FleetState: revisions, rollout, sites, departed;
    Departed: last_ms;
    Revision: since_ms, verdicts;
    Verdict: at_ms;
    Rollout: since_ms;
    Site: since_ms, checked_ms;
}

impl FleetState {
    /// The selector and the waves.
    #[must_use]
    pub fn settings(&self) -> &Fleet {
        static NONE: std::sync::LazyLock<Fleet> = std::sync::LazyLock::new(Fleet::default);
        self.goal.fleet.as_deref().unwrap_or(&NONE)
    }

    /// The revision that all sites are to end on.
    #[must_use]
    pub fn target(&self) -> u64 {
        self.rollout.as_ref().map_or(self.stable, |it| it.revision)
    }

    #[must_use]
    pub fn newest(&self) -> u64 {
        self.revisions.keys().next_back().copied().unwrap_or(0)
    }

    fn set_fate(&mut self, revision: u64, fate: Fate) {
        if let Some(revision) = self.revisions.get_mut(&revision) {
            revision.fate = fate;
        }
    }

    fn end_rollout(&mut self, fate: Fate) {
        if let Some(rollout) = self.rollout.take() {
            if fate == Fate::Finished {
                self.stable = rollout.revision;
            }
            self.set_fate(rollout.revision, fate);
        }
    }

    fn next_wave(&mut self, now_ms: u64) {
        let waves = self.settings().waves().len();
        let Some(rollout) = &mut self.rollout else {
            return;
        };
        (rollout.wave, rollout.since_ms, rollout.hold) = (rollout.wave + 1, now_ms, None);
        if rollout.wave as usize >= waves {
            self.end_rollout(Fate::Finished);
        }
    }

    /// Keeps an earlier verdict on the wave.
    fn note_verdict(&mut self, basis: Basis, text: &str, at_ms: u64) {
        if let Some(rollout) = &mut self.rollout
            && let Some(revision) = self.revisions.get_mut(&rollout.revision)
        {
            let text = text.to_owned();
            let verdict = Verdict { basis, text, at_ms };
            revision.verdicts.entry(rollout.wave).or_insert(verdict);
            rollout.hold = None;
        }
    }

    /// The revision that a pin means.
    fn pinnable(&self, site: &Name, revision: Option<u64>) -> Result<u64, Refusal> {
        let refuse = |field, what: String| {
            let name = &self.goal.name;
            invalid(
                field,
                format!("{name} has no {what}: see weft rollout status {name} --all"),
            )
        };
        let present = self
            .sites
            .get(site)
            .ok_or_else(|| refuse("site", format!("site {site}")))?;
        let revision = revision.unwrap_or(present.revision);
        match self.revisions.contains_key(&revision) {
            true => Ok(revision),
            false => Err(refuse("revision", format!("revision {revision}"))),
        }
    }

    fn roll_back(&mut self, name: &AppName, to: Option<u64>) -> Outcome {
        let is_finished = |it: &(&u64, &Revision)| it.1.fate == Fate::Finished;
        let mut finished = self.revisions.iter().rev().filter(is_finished);
        let found = finished.find(|it| to.map_or(*it.0 < self.target(), |to| *it.0 == to));
        let Some((&to, _)) = found else {
            let which = to.map_or("earlier revision".to_owned(), |it| format!("revision {it}"));
            let problem =
                format!("{name} has no {which} that finished: see weft rollout status {name}");
            return Err(invalid("revision", problem));
        };
        if to == self.target() {
            return Ok(Applied::Unchanged);
        }
        self.end_rollout(Fate::Undone(format!("rolled back to revision {to}")));
        self.stable = to;
        Ok(Applied::Changed)
    }
}

impl Fleets {
    pub(crate) fn remove_fleet(&mut self, name: &AppName) {
        self.fleets.remove(name);
    }

    /// The fleet, in a new generation.
    fn change(&mut self, name: &AppName) -> Option<&mut FleetState> {
        let fleet = Arc::make_mut(self.fleets.get_mut(name)?);
        fleet.generation = fleet.generation.saturating_add(1);
        Some(fleet)
    }

    pub(crate) fn put_site(&mut self, name: &AppName, cluster: &Name, site: Option<Site>) {
        match (self.change(name), site) {
            (Some(fleet), Some(site)) => fleet.sites.insert(cluster.clone(), site),
            (Some(fleet), None) => {
                fleet.pins.remove(cluster);
                fleet.sites.remove(cluster)
            }
            (None, _) => None,
        };
    }

    /// Counts members that have stopped, or with `None` ends the count.
    pub(crate) fn count_departures(&mut self, meta: &Meta, name: &AppName, count: Option<usize>) {
        if let Some(fleet) = self.change(name) {
            fleet.departed = count.map(|count| Departed {
                count: count + fleet.departed.map_or(0, |it| it.count),
                last_ms: meta.log_time_ms(),
            });
        }
    }

    pub(crate) fn outdate_site(&mut self, name: &AppName, cluster: &Name) {
        if let Some(site) = self.change(name).and_then(|it| it.sites.get_mut(cluster)) {
            site.is_outdated = true;
        }
    }

    pub(crate) fn pin(&mut self, name: &AppName, at: (u64, &Name), image: Arc<ResolvedImage>) {
        let fleet = self.fleets.get_mut(name).map(Arc::make_mut);
        if let Some(revision) = fleet.and_then(|it| it.revisions.get_mut(&at.0)) {
            revision.images.insert(at.1.clone(), image);
        }
    }

    /// Carries out a step that concerns only the rollout.
    pub(crate) fn steer(&mut self, meta: &Meta, name: &AppName, step: &FleetStep) -> Outcome {
        let unknown = || Refusal::UnknownFleet(name.clone());
        let mut fleet = FleetState::clone(self.fleets.get(name).ok_or_else(unknown)?);
        let now_ms = meta.log_time_ms();
        match (step, &mut fleet.rollout) {
            (FleetStep::RollBack(to), _) => {
                if fleet.roll_back(name, *to)? == Applied::Unchanged {
                    return Ok(Applied::Unchanged);
                }
            }
            (
                FleetStep::Restart {
                    service,
                    skips_waves,
                },
                _,
            ) => {
                fleet.restart(service.as_ref(), now_ms)?;
                if *skips_waves {
                    fleet.finish_at_once()?;
                }
            }
            (FleetStep::Pin(site, revision), _) => {
                let revision = fleet.pinnable(site, *revision)?;
                if fleet.pins.insert(site.clone(), revision) == Some(revision) {
                    return Ok(Applied::Unchanged);
                }
            }
            (FleetStep::Release(site), _) => {
                fleet.pinnable(site, Some(fleet.stable))?;
                if fleet.pins.remove(site).is_none() {
                    return Ok(Applied::Unchanged);
                }
            }
            (_, None) => {
                let problem = format!(
                    "{name} has no rollout under way: weft rollout status {name} shows how the last one ended"
                );
                return Err(invalid("fleet", problem));
            }
            (FleetStep::Pause, Some(it)) if it.is_paused => return Ok(Applied::Unchanged),
            (FleetStep::Pause, Some(it)) => it.is_paused = true,
            (FleetStep::Promote, Some(it)) if it.is_paused => it.is_paused = false,
            (FleetStep::Promote, _) => {
                fleet.note_verdict(Basis::User, "promoted without a verdict", now_ms);
                fleet.next_wave(now_ms);
            }
            (FleetStep::Hold(reason), Some(it)) => it.hold.clone_from(reason),
            (FleetStep::Pass(basis, text), _) => fleet.note_verdict(*basis, text, now_ms),
            (FleetStep::NextWave, _) => fleet.next_wave(now_ms),
            (FleetStep::Condemn(reason), _) => fleet.end_rollout(Fate::Undone(reason.clone())),
            (FleetStep::Abort, _) => fleet.end_rollout(Fate::Undone("aborted".to_owned())),
            (
                FleetStep::Update(_)
                | FleetStep::Remove(_)
                | FleetStep::Prune
                | FleetStep::Check(_)
                | FleetStep::ForgetDepartures,
                _,
            ) => {
                return Ok(Applied::Unchanged);
            }
        }
        fleet.generation = fleet.generation.saturating_add(1);
        self.fleets.insert(name.clone(), Arc::new(fleet));
        Ok(Applied::Changed)
    }

    pub(crate) fn note_check(
        &mut self,
        meta: &Meta,
        name: &AppName,
        (cluster, is_second): (&Name, bool),
        refusal: Option<String>,
    ) {
        if let Some(site) = self.change(name).and_then(|it| it.sites.get_mut(cluster)) {
            (site.checked_ms, site.is_second_check) = (Some(meta.log_time_ms()), is_second);
            if let Some(reason) = refusal {
                (site.refusal, site.since_ms) = (
                    Some(format!("its check cannot run: {reason}")),
                    meta.log_time_ms(),
                );
            }
        }
    }

    /// Sets a cluster's values, and removes those that are `None`. Its members get them at once.
    pub(crate) fn set_values(
        &mut self,
        cluster: &Name,
        changes: &BTreeMap<String, Option<String>>,
    ) -> Outcome {
        let before = self.site_values.get(cluster).cloned().unwrap_or_default();
        let mut values = Values::clone(&before);
        for (key, value) in changes {
            match value {
                Some(value) => values.insert(key.clone(), value.clone()),
                None => values.remove(key),
            };
        }
        if let Some(problem) = values_problem(&values) {
            return Err(invalid("values", problem));
        }
        if values == *before {
            return Ok(Applied::Unchanged);
        }
        match values.is_empty() {
            true => self.site_values.remove(cluster),
            false => self.site_values.insert(cluster.clone(), Arc::new(values)),
        };
        for name in Vec::from_iter(self.fleets.keys().cloned()) {
            self.outdate_site(&name, cluster);
        }
        Ok(Applied::Changed)
    }

    pub(crate) fn forget_values(&mut self, cluster: &Name) {
        self.site_values.remove(cluster);
    }
}
