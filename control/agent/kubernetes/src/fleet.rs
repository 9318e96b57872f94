//! Plans one service's Deployment and pods, and derives its instances' statuses: a pure function.
//!
//! ```text
//!  orders (agent) + pods, Deployment (API server) --plan--> [Step..], which pod is which instance, statuses
//! ```
//!
//! Pods of one version are interchangeable, so any of them can be any instance of that version. The annotation
//! [`INSTANCE`] records the assignment permanently. During an update both versions run: the Deployment has the newest,
//! and the older pods are orphaned (their ReplicaSet is deleted without them) until the leads stop them.

use std::collections::{BTreeMap, BTreeSet};

use control_model::name::{InstanceId, ServiceName};
use weft_agent_driver::State;

pub(super) use super::manifest::INSTANCE;
use super::manifest::{Manifest, object_name};

/// An instance of a service: its number and epoch.
pub(crate) type InstanceKey = (u32, u64);

/// The desired state of an instance.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Order {
    /// Run with this manifest.
    Run(Manifest),
    /// Ordered neither to run nor to stop: it continues with this version.
    Keep(String),
    Stop,
}

impl Order {
    /// The version that it is to run.
    pub(crate) fn version(&self) -> Option<&str> {
        match self {
            Self::Run(manifest) => Some(&manifest.version),
            Self::Keep(version) => Some(version),
            Self::Stop => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pod {
    pub(crate) uid: String,
    pub(crate) name: String,
    /// Empty before it is scheduled.
    pub(crate) node: String,
    /// The version of its pod template.
    pub(crate) version: String,
    pub(crate) instance: Option<InstanceKey>,
    /// `None` once the pod is orphaned.
    pub(crate) replica_set: Option<String>,
    /// One of `Starting`, `Serving`, `Silent`, `Restarting` or `Refused`.
    pub(crate) state: State,
    /// The reason it does not serve.
    pub(crate) reason: String,
    /// It is being deleted.
    pub(crate) leaves: bool,
    /// `controller.kubernetes.io/pod-deletion-cost` is below that of others.
    pub(crate) goes_first: bool,
}

/// The service's Deployment as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deployment {
    pub(crate) version: String,
    pub(crate) replicas: usize,
    /// Whether Weft made it.
    pub(crate) is_ours: bool,
    /// Unchanged since Weft last applied it; false if unknown, as after a restart.
    pub(crate) is_untouched: bool,
    /// The API server's reason for refusing its pods.
    pub(crate) refusal: Option<String>,
}

/// The steps of a plan, in execution order.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// Notes which instance a pod is.
    Assign { pod: String, instance: InstanceKey },
    /// The ReplicaSet is to end this pod before others.
    Mark { pod: String },
    /// Pauses the Deployment, unless it has version `next` by now. A paused one makes no ReplicaSet.
    Pause { next: String },
    /// Puts the Deployment into this state, and resumes it.
    Apply { manifest: Manifest, replicas: usize },
    /// Deletes a ReplicaSet and leaves its pods.
    Release { replica_set: String },
    /// Deletes an orphaned pod.
    End { pod: String },
    /// Deletes the Deployment with its pods.
    Delete,
}

/// An instance's state, pod and node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodInstanceStatus {
    pub(crate) state: State,
    pub(crate) node: String,
    pub(crate) reason: String,
    /// The pod's UID.
    pub(crate) pod: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Plan {
    pub(crate) steps: Vec<Step>,
    pub(crate) standings: BTreeMap<InstanceKey, PodInstanceStatus>,
}

/// Decides for one service.
pub(crate) fn plan(
    service: &ServiceName,
    orders: &BTreeMap<InstanceKey, Order>,
    pods: &[Pod],
    deployment: Option<&Deployment>,
) -> Plan {
    if deployment.is_some_and(|it| !it.is_ours) {
        return foreign(service, orders);
    }
    let goes_on = |life: &InstanceKey| orders.get(life).is_some_and(|order| *order != Order::Stop);
    let newest = orders
        .iter()
        .filter_map(|((number, epoch), order)| match order {
            Order::Run(manifest) => Some(((*epoch, *number), manifest)),
            Order::Keep(_) | Order::Stop => None,
        })
        .max_by_key(|(newness, _)| *newness)
        .map(|(_, manifest)| manifest);
    let replicas = newest.map_or(0, |newest| count(orders, &newest.version));
    let owned = assign(orders, pods, newest, replicas);
    let mut plan = Plan::default();
    for (life, pod) in &owned {
        if pod.instance != Some(*life) {
            plan.steps.push(Step::Assign {
                pod: pod.name.clone(),
                instance: *life,
            });
        }
        if !goes_on(life) && !pod.goes_first && pod.replica_set.is_some() && newest.is_some() {
            let pod = pod.name.clone();
            plan.steps.push(Step::Mark { pod });
        }
    }
    match newest {
        Some(newest) => {
            let is_so = deployment.is_some_and(|it| {
                it.is_untouched && it.version == newest.version && it.replicas == replicas
            });
            let mut released: Vec<_> = releases(orders, &owned, newest)
                .map(|name| Step::Release {
                    replica_set: name.to_owned(),
                })
                .collect();
            // The Deployment controller gives a new count to the only active ReplicaSet, even to an old one, and ignores
            // `maxUnavailable` for that. So the old one is released first, and the pause keeps it from being made again.
            let scales_old = deployment
                .is_some_and(|it| it.version != newest.version && it.replicas != replicas);
            if scales_old && !released.is_empty() {
                let next = newest.version.clone();
                plan.steps.push(Step::Pause { next });
                plan.steps.append(&mut released);
            }
            if !is_so {
                plan.steps.push(Step::Apply {
                    manifest: newest.clone(),
                    replicas,
                });
            }
            plan.steps.append(&mut released);
        }
        None if deployment.is_some() && orders.values().all(|it| *it == Order::Stop) => {
            plan.steps.push(Step::Delete);
        }
        None => {}
    }
    let free = pods
        .iter()
        .filter(|pod| pod.replica_set.is_none() && !pod.leaves);
    let ended = free.filter(|pod| {
        !owned
            .iter()
            .any(|(life, it)| it.uid == pod.uid && goes_on(life))
    });
    plan.steps.extend(ended.map(|pod| Step::End {
        pod: pod.name.clone(),
    }));
    for (life, order) in orders {
        let pod = owned.iter().find(|(owner, _)| owner == life);
        let pod = pod.map(|(_, pod)| *pod);
        let refusal = deployment.and_then(|it| it.refusal.as_ref());
        let standing = match order {
            Order::Run(_) | Order::Keep(_) => match refusal.filter(|_| pod.is_none()) {
                Some(refusal) => PodInstanceStatus {
                    reason: refusal.clone(),
                    ..running(None)
                },
                None => running(pod),
            },
            Order::Stop => stopping(pods, *life, pod),
        };
        plan.standings.insert(*life, standing);
    }
    plan
}

/// Chooses between the manifest that names the image's tag and the one that names its digest. An instance keeps the one
/// that it has, and a new one follows its running siblings, so a digest that becomes known later replaces no pod.
pub(crate) fn choose(
    orders: &BTreeMap<InstanceId, Order>,
    id: &InstanceId,
    plain: Manifest,
    pinned: Option<Manifest>,
) -> Manifest {
    let Some(pinned) = pinned else {
        return plain;
    };
    let has = |order: &Order, manifest: &Manifest| order.version() == Some(&manifest.version);
    let mut siblings = orders
        .iter()
        .filter(|(other, _)| other.service == id.service);
    let is_pinned = orders.get(id).is_some_and(|it| has(it, &pinned));
    match is_pinned || !siblings.any(|(_, it)| has(it, &plain)) {
        true => pinned,
        false => plain,
    }
}

/// Somebody else's Deployment has the name: nothing is overwritten.
fn foreign(service: &ServiceName, orders: &BTreeMap<InstanceKey, Order>) -> Plan {
    let reason = format!(
        "Deployment {}/{} exists and is not managed by Weft: give the service another name, or keep it out of this cluster",
        service.namespace,
        object_name(service)
    );
    let standing = |order: &Order| PodInstanceStatus {
        state: match order {
            Order::Run(_) => State::Refused,
            Order::Keep(_) | Order::Stop => State::Gone,
        },
        node: String::new(),
        reason: reason.clone(),
        pod: None,
    };
    Plan {
        steps: Vec::new(),
        standings: orders
            .iter()
            .map(|(life, order)| (*life, standing(order)))
            .collect(),
    }
}

/// The number of instances that run a version.
fn count(orders: &BTreeMap<InstanceKey, Order>, version: &str) -> usize {
    let versions = orders.values().filter_map(Order::version);
    versions.filter(|it| *it == version).count()
}

/// The pod of each instance that has one.
fn assign<'a>(
    orders: &BTreeMap<InstanceKey, Order>,
    pods: &'a [Pod],
    newest: Option<&Manifest>,
    replicas: usize,
) -> Vec<(InstanceKey, &'a Pod)> {
    let mut owned: BTreeMap<InstanceKey, &Pod> = BTreeMap::new();
    let mut free: Vec<&Pod> = Vec::new();
    for pod in pods.iter().filter(|pod| !pod.leaves) {
        match pod.instance.filter(|life| orders.contains_key(life)) {
            Some(life) if !owned.contains_key(&life) => _ = owned.insert(life, pod),
            _ => free.push(pod),
        }
    }
    // Prefer a serving pod, so that a migration can proceed.
    free.sort_by_key(|pod| (pod.state != State::Serving, &pod.name));
    // A ReplicaSet without surplus pods deletes none, not even a marked one, so another instance takes that pod.
    let kept = pods.iter().filter(|pod| {
        let is_newest = newest.is_some_and(|newest| newest.version == pod.version);
        !pod.leaves && pod.replica_set.is_some() && is_newest
    });
    let is_short = kept.count() <= replicas;
    for (life, order) in orders {
        let Order::Run(manifest) = order else {
            continue;
        };
        if owned.contains_key(life) {
            continue;
        }
        let fits = |pod: &&Pod| pod.version == manifest.version;
        if let Some(place) = free.iter().position(fits) {
            owned.insert(*life, free.remove(place));
            continue;
        }
        let stopped = owned.iter().find(|(other, pod)| {
            is_short && matches!(orders.get(other), Some(Order::Stop)) && fits(pod)
        });
        if let Some((&stopped, &pod)) = stopped {
            owned.remove(&stopped);
            owned.insert(*life, pod);
        }
    }
    owned.into_iter().collect()
}

/// Older ReplicaSets to release. Their pods must stop on order, whereas a rollout would stop them once the new ones are
/// ready.
fn releases<'a>(
    orders: &BTreeMap<InstanceKey, Order>,
    owned: &[(InstanceKey, &'a Pod)],
    newest: &Manifest,
) -> impl Iterator<Item = &'a str> {
    let older = owned.iter().filter(|(life, pod)| {
        // An instance whose own template changed is replaced by the rollout.
        let wanted = orders.get(life).and_then(Order::version);
        wanted != Some(&newest.version) && pod.version != newest.version
    });
    let names: BTreeSet<&str> = older
        .filter_map(|(_, pod)| pod.replica_set.as_deref())
        .collect();
    names.into_iter()
}

fn running(pod: Option<&Pod>) -> PodInstanceStatus {
    match pod {
        Some(pod) => PodInstanceStatus {
            state: pod.state,
            node: pod.node.clone(),
            reason: pod.reason.clone(),
            pod: Some(pod.uid.clone()),
        },
        None => PodInstanceStatus {
            state: State::Starting,
            node: String::new(),
            reason: "it waits for its pod".to_owned(),
            pod: None,
        },
    }
}

fn stopping(pods: &[Pod], life: InstanceKey, owned: Option<&Pod>) -> PodInstanceStatus {
    let leaving = pods
        .iter()
        .find(|pod| pod.leaves && pod.instance == Some(life));
    match owned.or(leaving) {
        Some(pod) => PodInstanceStatus {
            state: State::Stopping,
            ..running(Some(pod))
        },
        None => PodInstanceStatus {
            state: State::Gone,
            ..running(None)
        },
    }
}

#[cfg(test)]
mod tests;
