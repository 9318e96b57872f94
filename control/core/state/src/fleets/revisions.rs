//! A fleet's revisions, and what starts one: a goal, a secret's new value, a pushed tag or a restart.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    goal::Application,
    image::ResolvedImage,
    name::{AppName, Name},
};
use serde::{Deserialize, Serialize};

use super::{FleetState, Fleets, Rollout, Verdict};
use crate::{
    access::invalid,
    applications::HISTORY,
    meta::Meta,
    outcome::{Applied, Refusal},
};

/// By secret: the number of its value. Those that are 0 are left out.
pub type SecretRevisions = BTreeMap<Name, u32>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    pub goal: Arc<Application>,
    /// Log time at which it was applied.
    pub since_ms: u64,
    pub fate: Fate,
    /// The digest of each service, as the first site resolved it.
    pub images: BTreeMap<Name, Arc<ResolvedImage>>,
    /// By wave, from 0.
    pub verdicts: BTreeMap<u32, Verdict>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: SecretRevisions,
    /// By service: the revision that last restarted it. A site restarts the service whenever this changes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub restarts: BTreeMap<Name, u64>,
    /// `None` if a goal started it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    RollingOut,
    Finished,
    Replaced,
    /// With the reason.
    Undone(String),
}

impl Revision {
    fn new(goal: Arc<Application>, secrets: SecretRevisions, since_ms: u64) -> Self {
        Self {
            goal,
            since_ms,
            fate: Fate::RollingOut,
            images: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            secrets,
            restarts: BTreeMap::new(),
            cause: None,
        }
    }

    /// The number of the value that its services get of a secret; `None` if none has it as a variable or a file.
    #[must_use]
    pub fn secret_revision(&self, name: &Name) -> Option<u32> {
        let mut used = self
            .goal
            .services
            .values()
            .flat_map(|it| &it.runtime.secrets);
        used.any(|it| it.name == *name)
            .then(|| self.secrets.get(name).copied().unwrap_or(0))
    }

    /// True if a service's goal, secrets or restarts differ from those in `other`.
    #[must_use]
    pub fn changes(&self, other: &Self, service: &Name) -> bool {
        let goal = self.goal.services.get(service);
        let mut secrets = goal.into_iter().flat_map(|it| &it.runtime.secrets);
        goal != other.goal.services.get(service)
            || self.restarts.get(service) != other.restarts.get(service)
            || secrets.any(|it| self.secrets.get(&it.name) != other.secrets.get(&it.name))
    }
}

impl FleetState {
    /// The revision that all sites are to end on.
    #[must_use]
    pub fn target_revision(&self) -> Option<&Revision> {
        self.revisions.get(&self.target())
    }

    /// The goal without the edits of a revision that was undone or rolled back.
    #[must_use]
    pub fn goal_in_force(&self) -> Arc<Application> {
        let target = self.target_revision().map(|it| &it.goal);
        let Some(target) = target.filter(|_| self.requested != self.target()) else {
            return self.goal.clone();
        };
        let mut goal = Application::clone(target);
        if let Some(own) = &mut goal.fleet {
            let present = self.settings().clone();
            (own.selector, own.waves) = (present.selector, present.waves);
            own.max_failed = present.max_failed;
        }
        Arc::new(goal)
    }

    /// True if a revision was replaced or undone before it finished.
    #[must_use]
    pub fn is_untried(&self, revision: u64) -> bool {
        let fate = self.revisions.get(&revision).map(|it| &it.fate);
        matches!(fate, Some(Fate::Replaced | Fate::Undone(_)))
    }

    fn next_number(&self) -> u64 {
        self.newest().max(self.lost.unwrap_or(0)).saturating_add(1)
    }

    /// Rolls `new` out, under a number above `highest`.
    fn begin(&mut self, new: Revision, highest: u64) {
        self.end_rollout(Fate::Replaced);
        let number = self.next_number().max(highest.saturating_add(1));
        self.rollout = Some(Rollout {
            revision: number,
            wave: 0,
            since_ms: new.since_ms,
            is_paused: false,
            hold: None,
        });
        self.revisions.insert(number, new);
        let is_kept =
            |it: &u64| *it == self.stable || self.pins.values().any(|pinned| pinned == it);
        let others = Vec::from_iter(self.revisions.keys().copied().filter(|it| !is_kept(it)));
        for oldest in &others[..others.len().saturating_sub(HISTORY)] {
            self.revisions.remove(oldest);
        }
    }

    /// A fleet without members has nothing that waves could protect, so its first sites get the newest revision.
    fn finish_without_sites(&mut self) {
        if self.sites.is_empty() {
            self.end_rollout(Fate::Finished);
        }
    }

    /// Rolls the target's goal out again, with a change. A change that leads back to the stable revision ends the rollout.
    fn renew(&mut self, cause: String, now_ms: u64, change: impl FnOnce(&mut Revision)) {
        let Some(mut new) = self.target_revision().cloned() else {
            return;
        };
        (new.since_ms, new.fate, new.verdicts) = (now_ms, Fate::RollingOut, BTreeMap::new());
        change(&mut new);
        let is_requested = self.goal.is_revision_of(&new.goal);
        let is_stable = self.revisions.get(&self.stable).is_some_and(|it| {
            (&it.secrets, &it.restarts) == (&new.secrets, &new.restarts)
                && it.goal.is_revision_of(&new.goal)
        });
        if is_stable {
            self.end_rollout(Fate::Undone(format!("{cause}, which is the earlier one")));
        } else {
            // Nobody has lifted the pause.
            let is_paused = self.rollout.as_ref().is_some_and(|it| it.is_paused);
            new.cause = Some(cause);
            self.begin(new, 0);
            self.rollout
                .iter_mut()
                .for_each(|it| it.is_paused = is_paused);
            self.finish_without_sites();
        }
        if is_requested {
            self.requested = self.target();
        }
    }

    /// Starts a revision in which these services resolve their tags anew, and get new instances.
    fn renew_services(&mut self, cause: String, services: &BTreeSet<Name>, now_ms: u64) {
        let number = self.next_number();
        self.renew(cause, now_ms, |new| {
            new.images.retain(|it, _| !services.contains(it));
            (new.restarts).extend(services.iter().map(|it| (it.clone(), number)));
        });
    }

    pub(super) fn restart(&mut self, service: Option<&Name>, now_ms: u64) -> Result<(), Refusal> {
        let all = self
            .target_revision()
            .into_iter()
            .flat_map(|it| &it.goal.services);
        let meant = all.filter(|(name, it)| {
            service.map_or(it.runtime.restart.is_always(), |service| *name == service)
        });
        let services = BTreeSet::from_iter(meant.map(|it| it.0.clone()));
        let name = &self.goal.name;
        let cause = match (service, services.is_empty()) {
            (Some(it), true) => return Err(Refusal::UnknownService(name.service(it))),
            (None, true) => {
                let problem = format!("{name} has only jobs: name one, as in {name}/JOB");
                return Err(invalid("fleet", problem));
            }
            (Some(it), false) => format!("a restart of {it}"),
            (None, false) => "a restart".to_owned(),
        };
        self.renew_services(cause, &services, now_ms);
        Ok(())
    }

    /// Gives all sites the target at once, unless that would bring them an untried goal or secret too.
    pub(super) fn finish_at_once(&mut self) -> Result<(), Refusal> {
        let [stable, target] = [self.stable, self.target()].map(|it| self.revisions.get(&it));
        let is_untried = stable.zip(target).is_some_and(|(stable, target)| {
            stable.secrets != target.secrets || !stable.goal.is_revision_of(&target.goal)
        });
        if is_untried {
            let name = &self.goal.name;
            let problem = format!(
                "{name} is rolling an update out, which would skip its waves too: wait for it, or run weft rollout abort {name} first"
            );
            return Err(invalid("now", problem));
        }
        self.end_rollout(Fate::Finished);
        Ok(())
    }
}

impl Fleets {
    /// Takes a checked goal, with its secrets' present values. `highest` is the highest revision that any member has, which may be
    /// from a lost history.
    pub(crate) fn put_goal(
        &mut self,
        meta: &Meta,
        goal: &Application,
        secrets: SecretRevisions,
        highest: u64,
    ) -> Applied {
        let goal = Arc::new(goal.clone());
        let mut new = Revision::new(goal.clone(), secrets, meta.log_time_ms());
        let Some(fleet) = self.fleets.get_mut(&goal.name).map(Arc::make_mut) else {
            // No site has anything that waves could protect.
            let number = highest.saturating_add(1);
            new.fate = Fate::Finished;
            let fleet = FleetState {
                goal: goal.clone(),
                requested: number,
                stable: number,
                revisions: [(number, new)].into(),
                rollout: None,
                sites: BTreeMap::new(),
                generation: 1,
                departed: None,
                pins: BTreeMap::new(),
                lost: None,
            };
            self.fleets.insert(goal.name.clone(), Arc::new(fleet));
            return Applied::Generation(1);
        };
        let is_same = |it: &Revision| it.secrets == new.secrets && it.goal.is_revision_of(&goal);
        let (stable, target) = (fleet.revisions.get(&fleet.stable), fleet.target_revision());
        // The same goal also settles a revision that was undone without one of its own.
        let is_settled = fleet.requested == fleet.target() || !meta.supports(Feature::Renewals);
        match (target.is_some_and(is_same), stable.is_some_and(is_same)) {
            (true, _) if fleet.goal == goal && is_settled => return Applied::Unchanged,
            (true, _) => {}
            (false, true) => fleet.end_rollout(Fate::Undone(
                "the earlier goal was applied again".to_owned(),
            )),
            (false, false) => {
                if let Some((stable, target)) = stable.zip(target) {
                    new.restarts.clone_from(&target.restarts);
                    new.images.clone_from(&stable.images);
                    new.images.retain(|it, _| {
                        stable.goal.services.get(it) == goal.services.get(it)
                            && stable.restarts.get(it) == target.restarts.get(it)
                    });
                }
                fleet.begin(new, highest);
                if meta.supports(Feature::Renewals) {
                    fleet.finish_without_sites();
                }
            }
        }
        (fleet.requested, fleet.goal) = (fleet.target(), goal);
        fleet.generation = fleet.generation.saturating_add(1);
        Applied::Changed
    }

    /// Makes the next revision's number higher than `highest`, which a member has.
    pub(crate) fn skip_numbers(&mut self, name: &AppName, highest: u64) {
        if let Some(fleet) = self
            .fleets
            .get_mut(name)
            .filter(|it| it.next_number() <= highest)
        {
            Arc::make_mut(fleet).lost = Some(highest);
        }
    }

    pub(crate) fn in_namespace<'a>(
        &'a self,
        namespace: &'a Name,
    ) -> impl Iterator<Item = (&'a AppName, &'a FleetState)> {
        let own = self
            .fleets
            .iter()
            .filter(move |it| it.0.namespace == *namespace);
        own.map(|(name, it)| (name, &**it))
    }

    /// The numbers of a secret's values that any revision in the namespace has.
    pub(crate) fn secret_revisions(&self, namespace: &Name, secret: &Name) -> BTreeSet<u32> {
        let revisions = self
            .in_namespace(namespace)
            .flat_map(|it| it.1.revisions.values());
        revisions
            .filter_map(|it| it.secret_revision(secret))
            .collect()
    }

    /// Starts a revision that has this value of a secret.
    pub(crate) fn renew_secret(
        &mut self,
        meta: &Meta,
        name: &AppName,
        (secret, number): (&Name, u32),
    ) {
        if let Some(fleet) = self.change(name) {
            let cause = format!("a new value of secret {secret}");
            fleet.renew(cause, meta.log_time_ms(), |new| {
                new.secrets.insert(secret.clone(), number);
                new.secrets.retain(|_, it| *it > 0);
            });
        }
    }

    /// Starts a revision in which these services run what was last pushed as `image`.
    pub(crate) fn renew_image(
        &mut self,
        meta: &Meta,
        name: &AppName,
        image: &str,
        services: &BTreeSet<Name>,
    ) {
        if let Some(fleet) = self.change(name) {
            fleet.renew_services(format!("a push of {image}"), services, meta.log_time_ms());
        }
    }
}
