//! Plans one service's Deployment and pods, and derives its instances' statuses: a pure function.
//!
//! ```text
//!  orders (agent) + pods, Deployment (API server) --plan--> [Step..], which pod is which instance, statuses
//! ```
//!
//! Pods of one version are interchangeable, so any of them can be any instance of that version. The annotation
//! [`INSTANCE`] records the assignment permanently. During an update both versions run: the Deployment has the newest,
//! and each older one has a ReplicaSet of its own until the leads stop it. A rollout would stop it too early. Pods pass
//! from one ReplicaSet to the next as orphans, for a moment.

use std::collections::{BTreeMap, BTreeSet};

use control_model::name::{InstanceId, ServiceName};
use weft_agent_driver::State;

use self::steps::PodMatching;
pub(super) use super::manifest::INSTANCE;
use super::manifest::{Manifest, object_name};

mod steps;

/// An instance of a service: its number and epoch.
pub(crate) type InstanceKey = (u32, u64);

/// The desired state of an instance.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "nearly every order is to run")]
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
    /// Its label `pod-template-hash`, by which a ReplicaSet adopts it.
    pub(crate) template_hash: String,
    /// `None` while the pod is orphaned.
    pub(crate) replica_set: Option<String>,
    /// One of `Starting`, `Serving`, `Silent`, `Restarting` or `Refused`.
    pub(crate) state: State,
    /// The reason it does not serve.
    pub(crate) reason: String,
    /// It is being deleted.
    pub(crate) leaves: bool,
    /// `controller.kubernetes.io/pod-deletion-cost` is below that of others.
    pub(crate) goes_first: bool,
    /// A forwarder's annotation with its targets.
    pub(crate) targets: Option<String>,
}

/// The service's Deployment as it is.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Deployment {
    pub(crate) version: String,
    pub(crate) replicas: usize,
    /// Whether Weft made it.
    pub(crate) is_ours: bool,
    /// `None` if it has changed since, or if that is unknown, as after a restart.
    pub(crate) applied: Option<Rollout>,
    /// The replicas of the older versions' ReplicaSets; `None` while they are not listed.
    pub(crate) older: Option<BTreeMap<String, usize>>,
    /// The API server's reason for refusing its pods.
    pub(crate) refusal: Option<String>,
}

/// The desired state of a Deployment and its Secrets.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Rollout {
    pub(crate) manifest: Manifest,
    pub(crate) replicas: usize,
    /// The other versions that run, whose files and logins the Secrets hold too.
    pub(crate) older: Vec<Manifest>,
    /// True while pods run whose manifests are not known. No key of the Secret goes then.
    pub(crate) keeps_keys: bool,
    /// The version of each instance, for an agent that starts without a lead.
    pub(crate) instances: BTreeMap<InstanceKey, String>,
}

/// The steps of a plan, in execution order.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// Notes which instance a pod is.
    Assign { pod: String, instance: InstanceKey },
    /// Gives a forwarder its targets.
    Retarget { pod: String, targets: String },
    /// The ReplicaSet is to end this pod before others.
    Mark { pod: String },
    /// Pauses the Deployment, unless it has version `next` by now. A paused one makes no ReplicaSet.
    Pause { next: String },
    /// Writes the Secrets of a later `Apply`.
    Prepare(Box<Rollout>),
    /// Does a `Prepare`, and fails if the API server would refuse the later `Apply` or its ReplicaSet.
    Rehearse(Box<Rollout>),
    /// Puts the Deployment into this state, and resumes it.
    Apply(Box<Rollout>),
    /// Creates the ReplicaSet of an older version, which adopts the orphans with this hash.
    Retain {
        manifest: Box<Manifest>,
        template_hash: String,
        replicas: usize,
    },
    /// Scales the ReplicaSet of an older version, or at 0 deletes it with its pods.
    Scale {
        replica_set: String,
        replicas: usize,
    },
    /// Deletes a ReplicaSet and leaves its pods.
    Release { replica_set: String },
    /// Deletes a pod.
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
    /// The instances that no denied write refuses: their workload makes pods without it, and might not be made again.
    pub(crate) spared: BTreeSet<InstanceKey>,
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
    let matching = PodMatching::new(service, orders, pods);
    let mut plan = Plan {
        steps: matching.steps(deployment),
        ..Plan::default()
    };
    for (life, order) in orders {
        let pod = matching.assigned.get(life).copied();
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
        standings: orders
            .iter()
            .map(|(life, order)| (*life, standing(order)))
            .collect(),
        ..Plan::default()
    }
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
pub(crate) mod tests;
