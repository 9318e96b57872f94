//! Versions of a service.
//!
//! ```text
//!  new template --> on trial --(every instance available)--> worked
//!                      '--(an instance fails)--> failed: the specification goes back to the fallback
//! ```
//!
//! A version is on trial only if an earlier one worked. Undoing it changes the specification itself, so placement,
//! tables and replacements all follow the version that worked, and applying the same file again is a new attempt.
//!
//! Until an instance of the new version has lasted, scaling and failover start the fallback, and the update replaces those
//! instances like any other.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    goal::{Application, Link, publish::PublishedPort},
    image::{ImageStatus, ResolvedImage},
    name::{Name, ServiceName, Slot},
};
use serde::{Deserialize, Serialize};

use super::Applications;
use crate::{
    bindings::Binding,
    marks::{ObjectKey, Touch},
    meta::Meta,
    outcome::Refusal,
    template::Template,
};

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
    /// In the order in which they were replaced. Shared, because every change of a service copies its record.
    pub earlier: Arc<Vec<Version>>,
    /// The current version's digest, once a node has resolved its tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Arc<ResolvedImage>>,
    /// The current version's uploads that came back with a rollback or a restore. Volumes may have had later ones.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub old_uploads: BTreeSet<String>,
    /// The slots that have listened on a port although they lack probes, in this version or those that it follows.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub listeners: BTreeSet<u32>,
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
    /// As [`Versions::listeners`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub listeners: BTreeSet<u32>,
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
    /// The lowest number of replicas from which the service was scaled up since the trial began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaled_from: Option<u32>,
}

impl Update {
    /// True if scaling added the slot during the trial.
    #[must_use]
    pub fn has_added(&self, slot: &Slot) -> bool {
        self.scaled_from.is_some_and(|from| slot.instance >= from)
    }
}

/// The undone updates of an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedUpdates {
    /// The specification that its owner gave.
    pub requested: Application,
    /// The failure by service.
    pub reasons: BTreeMap<Name, String>,
}

impl Applications {
    /// The digest that a binding must run.
    #[must_use]
    pub fn pinned_image(&self, name: &ServiceName, binding: &Binding) -> Option<&ResolvedImage> {
        let pinned = self.services.get(name)?.pinned_image(binding.version());
        pinned.map(|it| &**it)
    }

    /// The image of a binding as its agent last reported it, as far as that is kept.
    pub(crate) fn reported_image(&self, slot: &Slot, binding: &Binding) -> ImageStatus {
        let pinned = self.pinned_image(&slot.service, binding);
        ImageStatus {
            resolved: pinned.filter(|it| it.digest == *binding.digest).cloned(),
            is_pulling: binding.is_pulling(),
            has_data: binding.has_data,
        }
    }

    /// Records the digest of the version with this template, unless it has one.
    pub(crate) fn pin(
        &mut self,
        name: &ServiceName,
        template: &Arc<Template>,
        image: &ResolvedImage,
    ) {
        let service = self.services.get_mut(name);
        let Some(service) = service.filter(|it| it.pinned_image(template).is_none()) else {
            return;
        };
        let mut earlier = service.versions.earlier.iter();
        let pinned = match earlier.position(|it| it.template == *template) {
            _ if service.template == *template => &mut Arc::make_mut(service).versions.image,
            Some(at) => &mut Arc::make_mut(&mut Arc::make_mut(service).versions.earlier)[at].image,
            None => return,
        };
        *pinned = Some(Arc::new(image.clone()));
        self.marks.reindex_service(name, Touch::Bindings);
        self.marks.mark(ObjectKey::Application(name.app()));
    }

    /// Gives the service a template that counts one more restart, and returns the one before.
    pub(crate) fn count_restart(
        &mut self,
        meta: &Meta,
        name: &ServiceName,
    ) -> Result<Arc<Template>, Refusal> {
        let has_dependencies = meta.supports(Feature::Projects)
            && self.goal(name).is_some_and(|it| !it.depends_on.is_empty());
        let unknown = || Refusal::UnknownService(name.clone());
        let service = self.services.get_mut(name).ok_or_else(unknown)?;
        let service = Arc::make_mut(service);
        let before = service.template.clone();
        service.refused_by.clear();
        service.restarted(service.restarts.saturating_add(1));
        // Jobs that run again keep their order.
        if has_dependencies && !service.completed.is_empty() {
            service.awaits_dependencies = true;
            self.marks.touch_service(name, Touch::Bindings);
        }
        self.marks.mark(ObjectKey::Application(name.app()));
        Ok(before)
    }

    /// The time for which an instance must stay ready to prove its version.
    #[must_use]
    pub fn trial_ms(&self, name: &ServiceName) -> u64 {
        self.min_ready_ms(name).unwrap_or(CANARY_MS)
    }

    pub(crate) fn min_ready_ms(&self, name: &ServiceName) -> Option<u64> {
        let seconds = self.goal(name)?.update.min_ready_s?;
        Some(u64::from(seconds) * 1_000)
    }

    /// True if the binding runs or checks the service's current version.
    #[must_use]
    pub fn is_current(&self, name: &ServiceName, binding: &Binding) -> bool {
        let service = self.services.get(name);
        service.is_some_and(|it| it.template == *binding.version())
    }

    /// True if a binding lacks probes, and its slot has listened before. It would refuse calls until it does so too.
    pub(crate) fn must_listen(&self, slot: &Slot, binding: &Binding) -> bool {
        let Some(service) = self.services.get(&slot.service) else {
            return false;
        };
        let mut earlier = service.versions.earlier.iter();
        let listeners = match service.template == binding.template {
            true => Some(&service.versions.listeners),
            false => earlier
                .find(|it| it.template == binding.template)
                .map(|it| &it.listeners),
        };
        listeners.is_some_and(|it| it.contains(&slot.instance))
    }

    /// Whether a binding's failure says something about the service: that of a replaced version does not.
    pub(crate) fn speaks_for_service(
        &self,
        meta: &Meta,
        name: &ServiceName,
        binding: &Binding,
    ) -> bool {
        !meta.supports(Feature::Rollouts) || self.is_current(name, binding)
    }
}
