//! The state of an application and of its services.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    sync::Arc,
};

use control_model::{
    goal::Application,
    image::ResolvedImage,
    name::{Name, Slot},
    placement::{Decision, Site},
};
use serde::{Deserialize, Serialize};

use super::{
    history::MoveRecord,
    scalings::Scaling,
    uploads::PushedImage,
    versions::{FailedUpdates, Version, Versions},
};
use crate::{log_time::log_times, meta::is_zero, template::Template};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppState {
    /// The specification in force, with the present replicas of autoscaled services.
    pub spec: Application,
    /// Raised by every change of [`AppState::written`].
    pub generation: u64,
    /// Log time at which the generation began.
    pub changed_ms: u64,
    /// The updates that were undone since the owner last changed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<Box<FailedUpdates>>,
    /// `spec` with the replicas of the goal file, while autoscaling has changed any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unscaled: Option<Arc<Application>>,
}

impl AppState {
    /// The specification in force, without the autoscaler's changes. Applying it again keeps them.
    #[must_use]
    pub fn written(&self) -> &Application {
        self.unscaled.as_deref().unwrap_or(&self.spec)
    }

    /// The specification as its owner gave it, before failed updates were undone.
    #[must_use]
    pub fn requested(&self) -> &Application {
        let failed = self.failed.as_ref();
        failed.map_or(self.written(), |it| &it.requested)
    }
}

/// The state of a service beyond its specification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// True once every cluster that could run it has refused, so that no host has the folders which it may create.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub creates_folders: bool,
    /// The log time at which it got `keepImageVolumes` while it had instances.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeping_since_ms: Option<u64>,
    /// Its number in IPv6 VIPs.
    pub number6: u32,
    /// Its number in IPv4 VIPs, for all policies but `instance`.
    pub number4: Option<u32>,
    /// Its numbers in the IPv4 VIPs of policy `instance`, by slot.
    pub instance4: BTreeMap<u32, u32>,
    /// The template for new instances.
    pub template: Arc<Template>,
    /// The last placement decision per instance; none for one that an operator moved.
    #[serde(default)]
    pub decisions: BTreeMap<u32, Decision>,
    /// Clusters that are not tried in this generation.
    pub refused_by: BTreeMap<Name, RefusedBy>,
    /// Instances that stay where a user moved them, until their own goals change or their cluster gives them up.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub by_hand: BTreeSet<u32>,
    /// The number of restarts that the owner has requested.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restarts: u64,
    #[serde(default, skip_serializing_if = "Versions::is_default")]
    pub versions: Versions,
    /// The instances of a job that have run to their end with the current template.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub completed: BTreeMap<u32, Completion>,
    /// The instances that gave way to a higher priority and have not been bound since.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub preempted: BTreeMap<u32, Preemption>,
    /// True if the current version still waits for its `dependsOn`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_dependencies: bool,
    /// The instances that were stopped on purpose while ready, and whose successors have not been ready yet.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub gaps: BTreeSet<u32>,
    /// The clusters that they were stopped in, which keep their published ports open meanwhile.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gap_clusters: BTreeMap<u32, Name>,
    /// The last [`SCALINGS_KEPT`](crate::applications::SCALINGS_KEPT) changes of its replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scalings: Option<Arc<VecDeque<Scaling>>>,
}

/// A cluster's refusal of a service, with its back-off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedBy {
    /// The cluster's message, or the observed failure.
    pub reason: String,
    /// Log time from which it is tried again; `None`: not in this generation.
    pub until_ms: Option<u64>,
    /// Refusals in this generation; each lengthens the back-off.
    #[serde(default)]
    pub times: u32,
    /// True if its scheduler found no node for a pod. The cluster still takes the instances that fit nowhere else.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_full: bool,
}

impl RefusedBy {
    /// True if the back-off still applies.
    #[must_use]
    pub fn counts(&self, now_ms: u64) -> bool {
        self.until_ms.is_none_or(|until| now_ms < until)
    }

    /// True if the back-off applies to a search that sees the cluster as `site`.
    #[must_use]
    pub fn bars(&self, site: &Site, now_ms: u64) -> bool {
        self.counts(now_ms) && !(self.is_full && site.takes_pending_pods)
    }
}

impl Service {
    /// The digest of the version with this template, once a node has resolved its tag.
    #[must_use]
    pub fn pinned_image(&self, template: &Arc<Template>) -> Option<&Arc<ResolvedImage>> {
        template.image.as_ref()?;
        if self.template == *template {
            return self.versions.image.as_ref();
        }
        let mut earlier = self.versions.earlier.iter();
        earlier.find(|it| it.template == *template)?.image.as_ref()
    }

    /// True if the current version has no digest yet, and this one may be that of an earlier version's other image.
    pub(crate) fn may_predate(&self, digest: &str) -> bool {
        let earlier = self.versions.earlier.iter();
        let mut others = earlier.filter(|it| it.template.image != self.template.image);
        self.versions.image.is_none()
            && others.any(|it| match &it.image {
                Some(pinned) => pinned.digest == digest,
                None => it.template.image.is_some(),
            })
    }
}

/// The end of one instance of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Completion {
    /// `None` if it was given up before its cluster told how it ended.
    pub exit_code: Option<i32>,
    pub cluster: Name,
    /// Log time.
    pub at_ms: u64,
}

impl fmt::Display for Completion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.exit_code {
            Some(code) => write!(f, "exited with code {code}"),
            None => f.write_str("was given up before its exit code was known"),
        }
    }
}

/// The reason why a slot lost its instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preemption {
    /// The slot that needed the room. It may be of another namespace, so messages do not name it.
    pub by: Slot,
    /// The priority of that slot's application.
    pub priority: i32,
    pub cluster: Name,
    /// Log time.
    pub at_ms: u64,
}

impl fmt::Display for Preemption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "preempted in {} by an application of priority {}; starts again when capacity is free",
            self.cluster, self.priority
        )
    }
}

impl Service {
    pub(super) fn restarted(&mut self, restarts: u64) {
        self.restarts = restarts;
        if self.template.restarts != restarts {
            Arc::make_mut(&mut self.template).restarts = restarts;
        }
    }
}

impl Service {
    pub(crate) fn templates(&self) -> impl Iterator<Item = &Template> {
        let earlier = self.versions.earlier.iter().map(|it| &*it.template);
        earlier.chain([&*self.template])
    }
}

log_times! {
    AppState: changed_ms;
    Service: keeping_since_ms, refused_by, versions, completed, preempted, scalings;
    RefusedBy: until_ms;
    MoveRecord: at_ms;
    Completion: at_ms;
    Preemption: at_ms;
    Scaling: at_ms;
    PushedImage: since_ms;
    Version: since_ms;
    Versions: since_ms, earlier;
}
