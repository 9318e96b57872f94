//! Versions of a service, and the pace at which its instances are replaced.
//!
//! ```text
//!  new template --> on trial --(every instance available)--> worked
//!                      '--(an instance fails)--> failed: the specification goes back to the fallback
//! ```
//!
//! A version is on trial only if an earlier one worked. Undoing it changes the specification itself, so placement,
//! tables and replacements all follow the version that worked, and applying the same file again is a new attempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    goal::{Application, Link, publish::PublishedPort},
    image::ResolvedImage,
    name::{Name, ServiceName},
};
use serde::{Deserialize, Serialize};

pub use self::pace::{Hold, Pace, Way};
use crate::base::{Binding, KnowledgeBase, Template};

mod pace;

/// The time that the first instance of an update must stay ready, unless the goal has `minReadySeconds`.
pub const CANARY_MS: u64 = 10_000;
/// The time for which a new version may keep exiting where no old instance serves in its place, unless the goal has
/// `startupSeconds`. It allows for a few restarts while a dependency comes up.
pub const CRASH_LOOP_MS: u64 = 20_000;
/// Earlier versions kept per service, as by a Kubernetes Deployment.
pub const HISTORY: usize = 10;

/// A service's current version and its history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// 0 for a version from before [`Feature::Rollouts`], which counts as 1.
    pub(crate) number: u64,
    /// Log time at which it became current; 0 if unknown.
    pub since_ms: u64,
    pub has_worked: bool,
    /// In the order in which they were replaced.
    pub earlier: Vec<Version>,
    /// The current version's digest, once a node has resolved its tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Arc<ResolvedImage>>,
}

impl Versions {
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The current version's number.
    #[must_use]
    pub fn current(&self) -> u64 {
        self.number.max(1)
    }

    #[must_use]
    pub fn get(&self, number: u64) -> Option<&Version> {
        self.earlier.iter().find(|it| it.number == number)
    }
}

/// An earlier version of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub number: u64,
    pub template: Arc<Template>,
    /// The links from the service.
    pub links: Vec<Link>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<PublishedPort>,
    /// Log time at which it became current; 0 if unknown.
    pub since_ms: u64,
    pub verdict: Verdict,
    /// Its digest, if a node has resolved its tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Arc<ResolvedImage>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Worked,
    /// It was replaced before it had worked or failed.
    Unproven,
    Failed(String),
}

/// The trial of a service's current version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// The version that comes back if it fails.
    pub fallback: u64,
    /// The epochs of its instances that have been ready.
    pub was_ready: BTreeSet<u64>,
}

/// The undone updates of an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedUpdates {
    /// The specification that its owner gave.
    pub requested: Application,
    /// The failure by service.
    pub reasons: BTreeMap<Name, String>,
}

impl KnowledgeBase {
    /// The bindings that run a service's current version in reachable clusters.
    pub(crate) fn current_bindings<'a>(
        &'a self,
        name: &ServiceName,
    ) -> impl Iterator<Item = &'a Binding> + use<'a> {
        let template = self.services.get(name).map(|it| &it.template);
        let slots = self.slots.range(name.slots());
        let bindings = slots.flat_map(|(_, bindings)| bindings.values());
        bindings.map(|it| &**it).filter(move |it| {
            use control_model::table::BindingState::{Active, Probing};
            matches!(it.state, Active | Probing)
                && !self.is_lost(&it.cluster)
                && Some(&it.template) == template
        })
    }

    /// Whether the service's current version is on trial and no instance of it has lasted yet.
    pub(crate) fn awaits_canary(&self, name: &ServiceName, now_ms: u64) -> bool {
        let needed_ms = self.min_ready_ms(name).unwrap_or(CANARY_MS);
        let has_lasted = |it: &Binding| self.is_ready(it) && it.phase_age_ms(now_ms) >= needed_ms;
        self.updates.contains_key(name)
            && needed_ms > 0
            && !self.current_bindings(name).any(has_lasted)
    }

    fn min_ready_ms(&self, name: &ServiceName) -> Option<u64> {
        let seconds = self.goal(name)?.update.min_ready_s?;
        Some(u64::from(seconds) * 1_000)
    }

    /// The time that an instance of the current version must have been ready to count as available now.
    #[must_use]
    pub fn soak_ms(&self, name: &ServiceName, now_ms: u64) -> u64 {
        let by_default = || match self.awaits_canary(name, now_ms) {
            true => CANARY_MS,
            false => 0,
        };
        self.min_ready_ms(name).unwrap_or_else(by_default)
    }

    /// Whether the binding runs the service's current version.
    #[must_use]
    pub fn is_current(&self, name: &ServiceName, binding: &Binding) -> bool {
        let service = self.services.get(name);
        service.is_some_and(|it| it.template == binding.template)
    }

    /// Whether a binding's failure says something about the service: that of a replaced version does not.
    pub(crate) fn speaks_for_service(&self, name: &ServiceName, binding: &Binding) -> bool {
        !self.supports(Feature::Rollouts) || self.is_current(name, binding)
    }
}

impl Binding {
    /// The time since its phase changed.
    #[must_use]
    pub fn phase_age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.phase_since_ms)
    }
}
