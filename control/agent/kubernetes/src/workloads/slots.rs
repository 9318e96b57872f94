//! Plans the StatefulSet of an instance with claims, or the Job of a job, and derives its status: a pure function.
//!
//! The StatefulSet lives as long as the instance. The slot's next instance waits until it and its pod are gone, which on
//! an unreachable node lasts until that node returns or is deleted.

use control_model::name::ServiceName;
use k8s_openapi::{api::apps::v1::StatefulSet, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use weft_agent_driver::State;

use super::jobs::StartedJob;
use crate::{
    cluster::observed::life,
    manifest::{Additions, INSTANCE, Manifest, VERSION},
    metadata::{self, annotation},
    pod_plan::{InstanceKey, Order, Pod, PodInstanceStatus},
};

/// A StatefulSet or Job of Weft's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedSet {
    pub(crate) service: ServiceName,
    pub(crate) instance: InstanceKey,
    pub(crate) state: SetState,
    pub(crate) additions: Option<Additions>,
    pub(crate) job: Option<StartedJob>,
    /// True if it makes a pod. It is created without one.
    pub(crate) is_started: bool,
}

/// Identifies the contents of a StatefulSet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SetState {
    pub(crate) uid: String,
    pub(crate) generation: i64,
    pub(crate) version: String,
}

#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most steps are the large one")]
pub(crate) enum SlotStep {
    /// Provides the claims, the StatefulSet and its Secrets.
    Apply(Manifest),
    /// Deletes the StatefulSet and its pod, and leaves the claims.
    Delete,
    /// Does a `Delete` for a check that has passed, and also deletes the warnings about its pod, whose failure is expected.
    DeleteWithWarnings,
}

/// The objects that have the slot's names, whichever instance they are of.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SlotObjects<'a> {
    pub(crate) set: Option<&'a CachedSet>,
    pub(crate) pod: Option<&'a Pod>,
}

/// This agent's writes for one instance. The cache may lag behind them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Written {
    #[default]
    Nothing,
    /// A step failed, perhaps halfway.
    Unknown,
    Applied(SetState),
    /// A check has passed without a pod.
    Checked,
}

/// A StatefulSet by `NAMESPACE/NAME`; `None` if it is not Weft's.
pub(crate) fn cached(set: &StatefulSet) -> (String, Option<CachedSet>) {
    let is_started = set.spec.as_ref().is_some_and(|it| it.replicas != Some(0));
    let (key, cached) = of_workload(&set.metadata, None);
    (key, cached.map(|it| CachedSet { is_started, ..it }))
}

pub(super) fn of_workload(
    metadata: &ObjectMeta,
    job: Option<StartedJob>,
) -> (String, Option<CachedSet>) {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let read = || {
        Some(CachedSet {
            job,
            additions: Additions::of(metadata),
            is_started: job.is_some(),
            service: metadata::service(metadata)?,
            instance: life(annotation(metadata, INSTANCE)?)?,
            state: SetState {
                uid: text(&metadata.uid),
                generation: metadata.generation.unwrap_or_default(),
                version: annotation(metadata, VERSION)?.to_owned(),
            },
        })
    };
    let key = format!("{}/{}", text(&metadata.namespace), text(&metadata.name));
    (key, read())
}

pub(crate) fn plan(
    (key, order): (InstanceKey, &Order),
    objects: SlotObjects<'_>,
    written: &Written,
) -> (Option<SlotStep>, PodInstanceStatus) {
    let set = objects.set.filter(|it| it.instance == key);
    let pod = objects.pod.filter(|it| it.instance == Some(key));
    let staying = pod.filter(|it| !it.leaves);
    let is_there = set.is_some() || pod.is_some();
    let running = match staying {
        Some(pod) => status(pod.state, Some(pod), &pod.reason),
        None => status(State::Starting, None, "it waits for its pod"),
    };
    match order {
        Order::Run(manifest) => {
            let of_pod = objects.pod.and_then(|it| it.instance);
            let mut holders = objects.set.map(|it| it.instance).into_iter().chain(of_pod);
            if let Some((_, epoch)) = holders.find(|it| *it != key) {
                let reason = format!("it waits until epoch {epoch} has released its volumes");
                return (None, status(State::Starting, None, &reason));
            }
            let is_so = set.is_some_and(|it| {
                // A Job's template cannot change.
                it.job.is_some()
                    || it.state.version == manifest.version
                        && matches!(written, Written::Applied(state) if *state == it.state)
            });
            ((!is_so).then(|| SlotStep::Apply(manifest.clone())), running)
        }
        Order::Keep(_) if is_there => (None, running),
        Order::Keep(_) => (None, status(State::Gone, None, "")),
        Order::Stop => {
            let is_due = set.is_some() || staying.is_some() || *written != Written::Nothing;
            let state = match is_there {
                true => State::Stopping,
                false => State::Gone,
            };
            (is_due.then_some(SlotStep::Delete), status(state, pod, ""))
        }
    }
}

fn status(state: State, pod: Option<&Pod>, reason: &str) -> PodInstanceStatus {
    PodInstanceStatus {
        state,
        node: pod.map(|it| it.node.clone()).unwrap_or_default(),
        reason: reason.to_owned(),
        pod: pod.map(|it| it.uid.clone()),
    }
}

#[cfg(test)]
mod tests;
