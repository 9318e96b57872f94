//! A watch-driven cache of the relevant fields of pods, Deployments and nodes.

use std::{collections::BTreeMap, fmt::Debug, net::IpAddr, str::FromStr, sync::Arc};

use control_model::{goal::Bytes, name::ServiceName, usage::LastExit};
use futures::{StreamExt, stream::BoxStream};
use ipnet::IpNet;
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet},
        core::v1::{ContainerState, Namespace, Node, Pod, PodCondition},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api, Resource, ResourceExt,
    runtime::{
        WatchStreamExt,
        watcher::{self, Event, watcher},
    },
};
use serde::de::DeserializeOwned;
use weft_agent_driver::{ExternalIps, POD_UNREADY, State};

use super::{
    attach::{NodeFacts, PodFacts},
    containers,
    external_ips::PublicAddresses,
    hosts::Machine,
    room::{NodeRoom, PodUsage},
};
use crate::{
    manifest::{
        Additions, INSTANCES, OLDER_VERSION_OF, TEMPLATE_HASH, VERSION, forwarder::TARGETS,
    },
    metadata::{annotation, service},
    pod_plan::{self, INSTANCE, InstanceKey},
};

/// Lower costs go first when a ReplicaSet ends pods; 0 where it is not set.
pub(crate) const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// The exit code of SIGKILL, as hosts report it for a job that left none.
pub(crate) const KILLED: i32 = 137;
/// A webhook's message has no limit of its own, and each waiting instance reports it.
pub(crate) const MAX_REFUSAL_BYTES: usize = 1_024;

/// Objects in one page of a list. A parsed pod takes some 30 KiB, and a page is in memory whole.
const PAGE: u32 = 100;

/// The changes of the objects with these labels, for ever.
pub(crate) fn follow<K, C: 'static>(
    api: Api<K>,
    labels: &str,
    wrap: fn(Event<K>) -> C,
) -> BoxStream<'static, Result<C, watcher::Error>>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    follow_by(api, watcher::Config::default().labels(labels), wrap)
}

/// Watches the selected objects.
pub(crate) fn follow_by<K, C: 'static>(
    api: Api<K>,
    selection: watcher::Config,
    wrap: fn(Event<K>) -> C,
) -> BoxStream<'static, Result<C, watcher::Error>>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let events = watcher(api, selection.page_size(PAGE)).default_backoff();
    events.map(move |event| event.map(wrap)).boxed()
}

/// The cached objects of one kind, by key.
#[derive(Debug)]
pub(crate) struct Mirror<V> {
    pub(crate) known: BTreeMap<String, V>,
    /// Items of a list that is still in progress.
    listed: BTreeMap<String, V>,
    /// Whether a whole list has come.
    pub(crate) is_complete: bool,
}

impl<V> Default for Mirror<V> {
    fn default() -> Self {
        Self {
            known: BTreeMap::new(),
            listed: BTreeMap::new(),
            is_complete: false,
        }
    }
}

impl<V> Mirror<V> {
    /// Applies a watch event; `read` extracts an object's key and cached value.
    pub(crate) fn take<K>(&mut self, event: Event<K>, read: impl Fn(&K) -> (String, V)) {
        match event {
            Event::Init => self.listed.clear(),
            Event::InitApply(object) => self.listed.extend([read(&object)]),
            Event::InitDone => {
                self.known = std::mem::take(&mut self.listed);
                self.is_complete = true;
            }
            Event::Apply(object) => self.known.extend([read(&object)]),
            Event::Delete(object) => _ = self.known.remove(&read(&object).0),
        }
    }
}

/// Any pod of the cluster.
#[derive(Clone, Debug)]
pub(crate) struct CachedPod {
    /// The number of exits that lead to a restart, and the last of them.
    pub(crate) exits: Option<(u64, LastExit)>,
    pub(crate) facts: Arc<PodFacts>,
    pub(crate) node: String,
    /// `None` once it has terminated.
    pub(crate) usage: Option<PodUsage>,
    pub(crate) additions: Option<Additions>,
    pub(crate) is_unschedulable: bool,
    /// Set if it belongs to a Weft service.
    pub(crate) own: Option<(ServiceName, pod_plan::Pod)>,
    /// Its container's restart count.
    pub(crate) restarts: u64,
    /// Its addresses in the cluster's network; only for Weft's own.
    pub(crate) addresses: Vec<IpAddr>,
    /// The kubelet is still creating its container, which includes the pull.
    pub(crate) is_being_created: bool,
}

/// A Deployment of Weft's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedDeployment {
    pub(crate) version: String,
    pub(crate) additions: Option<Additions>,
    pub(crate) replicas: usize,
    pub(crate) service: Option<ServiceName>,
    pub(crate) generation: i64,
    /// With their versions.
    pub(crate) instances: Vec<(InstanceKey, String)>,
    /// The message of its `ReplicaFailure` condition: a quota, a LimitRange, Pod Security or a webhook refuses its pods.
    pub(crate) refusal: Option<String>,
}

/// A node and its allocatable resources.
#[derive(Clone, Debug)]
pub(crate) struct CachedNode {
    pub(crate) pod_cidrs: Vec<IpNet>,
    pub(crate) public: PublicAddresses,
    pub(crate) machine: Machine,
    pub(crate) room: NodeRoom,
    pub(crate) facts: NodeFacts,
}

/// A pod by its UID.
pub(crate) fn pod(pod: &Pod) -> (String, CachedPod) {
    let spec = pod.spec.as_ref();
    let status = pod.status.as_ref();
    let phase = status
        .and_then(|it| it.phase.as_deref())
        .unwrap_or("Pending");
    let is_over = matches!(phase, "Succeeded" | "Failed");
    let node = spec.and_then(|it| it.node_name.clone()).unwrap_or_default();
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let restarts = containers::own(pod).map_or(0, |it| it.restart_count);
    let own = service(&pod.metadata).map(|service| {
        let (state, reason) = standing(pod);
        let reason = containers::attributed(pod, reason);
        let owned = pod_plan::Pod {
            name: pod.metadata.name.clone().unwrap_or_default(),
            node: node.clone(),
            version: annotation(&pod.metadata, VERSION)
                .unwrap_or_default()
                .to_owned(),
            instance: annotation(&pod.metadata, INSTANCE).and_then(life),
            template_hash: pod.labels().get(TEMPLATE_HASH).cloned().unwrap_or_default(),
            replica_set: owner(&pod.metadata),
            state,
            reason,
            leaves: pod.metadata.deletion_timestamp.is_some(),
            goes_first: annotation(&pod.metadata, DELETION_COST)
                .is_some_and(|it| it.starts_with('-')),
            targets: annotation(&pod.metadata, TARGETS).map(str::to_owned),
            uid: uid.clone(),
        };
        (service, owned)
    });
    let is_isolated = own.is_some() && spec.and_then(|it| it.host_network) != Some(true);
    let addresses = status.filter(|_| is_isolated).into_iter();
    let addresses = addresses.flat_map(|it| it.pod_ips.iter().flatten());
    let seen = CachedPod {
        exits: exits(pod),
        addresses: addresses.filter_map(|it| it.ip.parse().ok()).collect(),
        is_being_created: containers::is_being_created(pod),
        facts: Arc::new(PodFacts::of(pod)),
        node,
        usage: (!is_over).then(|| PodUsage::of(pod)),
        additions: Additions::of(&pod.metadata),
        is_unschedulable: unscheduled(pod)
            .is_some_and(|it| it.reason.as_deref() == Some("Unschedulable")),
        own: own.filter(|(_, it)| {
            !is_over
                || matches!(it.state, State::Completed(_))
                || pod.metadata.deletion_timestamp.is_some()
        }),
        restarts: u64::try_from(restarts).unwrap_or(0),
    };
    (uid, seen)
}

/// A Deployment by `NAMESPACE/NAME`.
pub(crate) fn deployment(deployment: &Deployment) -> (String, CachedDeployment) {
    let metadata = &deployment.metadata;
    let name = |name: &Option<String>| name.clone().unwrap_or_default();
    let replicas = deployment
        .spec
        .as_ref()
        .and_then(|it| it.replicas)
        .unwrap_or(1);
    let instances = annotation(metadata, INSTANCES)
        .unwrap_or_default()
        .split(',');
    let instances = instances.filter_map(|it| {
        let (instance, version) = it.split_once('=')?;
        Some((life(instance)?, version.to_owned()))
    });
    let seen = CachedDeployment {
        instances: instances.collect(),
        additions: Additions::of(metadata),
        version: annotation(metadata, VERSION).unwrap_or_default().to_owned(),
        replicas: usize::try_from(replicas).unwrap_or(0),
        service: service(metadata),
        generation: metadata.generation.unwrap_or(0),
        refusal: refusal(deployment),
    };
    (
        format!("{}/{}", name(&metadata.namespace), name(&metadata.name)),
        seen,
    )
}

/// The replicas of an older version by `NAMESPACE/DEPLOYMENT/VERSION`; `None` while its ReplicaSet is being deleted.
pub(crate) fn older_version(set: &ReplicaSet) -> (String, Option<usize>) {
    let deployment = set
        .labels()
        .get(OLDER_VERSION_OF)
        .map_or("", String::as_str);
    let version = annotation(&set.metadata, VERSION).unwrap_or_default();
    let spec = set
        .spec
        .as_ref()
        .filter(|_| set.metadata.deletion_timestamp.is_none());
    (
        format!(
            "{}/{deployment}/{version}",
            set.namespace().unwrap_or_default()
        ),
        spec.and_then(|it| it.replicas?.try_into().ok()),
    )
}

fn refusal(deployment: &Deployment) -> Option<String> {
    let status = deployment.status.as_ref()?;
    let is_current = status.observed_generation == deployment.metadata.generation;
    let mut conditions = status.conditions.iter().flatten();
    let failure = conditions.find(|it| it.type_ == "ReplicaFailure" && it.status == "True")?;
    let message = failure.message.as_ref().filter(|_| is_current)?;
    Some(message[..message.floor_char_boundary(MAX_REFUSAL_BYTES)].to_owned())
}

/// A namespace by its name, as true if it enforces the Pod Security Standard `restricted`.
pub(crate) fn is_restricted(namespace: &Namespace) -> (String, bool) {
    let labels = namespace.metadata.labels.as_ref();
    let level = labels.and_then(|it| it.get("pod-security.kubernetes.io/enforce"));
    let name = namespace.metadata.name.clone().unwrap_or_default();
    (name, level.is_some_and(|it| it == "restricted"))
}

/// A node by its name.
pub(crate) fn node(node: &Node) -> (String, CachedNode) {
    let cidrs = node
        .spec
        .iter()
        .flat_map(|it| it.pod_cidrs.iter().flatten());
    let seen = CachedNode {
        pod_cidrs: cidrs.filter_map(|it| it.parse().ok()).collect(),
        public: PublicAddresses::of(node),
        machine: Machine::of(node),
        room: NodeRoom::of(node),
        facts: NodeFacts::of(node),
    };
    (node.metadata.name.clone().unwrap_or_default(), seen)
}

/// The public addresses of each node that has any.
pub(crate) fn external_ips(nodes: &Mirror<CachedNode>) -> ExternalIps {
    let all = nodes.known.iter();
    all.filter(|(_, node)| !node.public.addresses.is_empty())
        .map(|(name, node)| (name.clone(), node.public.addresses.clone()))
        .collect()
}

fn owner(metadata: &ObjectMeta) -> Option<String> {
    let owners = metadata.owner_references.iter().flatten();
    let mut sets = owners.filter(|it| it.kind == "ReplicaSet");
    sets.next().map(|it| it.name.clone())
}

/// `NUMBER@EPOCH`.
pub(crate) fn life(text: &str) -> Option<InstanceKey> {
    let (number, epoch) = text.split_once('@')?;
    Some((number.parse().ok()?, epoch.parse().ok()?))
}

fn unscheduled(pod: &Pod) -> Option<&PodCondition> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    conditions.find(|it| it.type_ == "PodScheduled" && it.status == "False")
}

/// A pod's state, and the reason if it does not serve.
fn standing(pod: &Pod) -> (State, String) {
    if let Some(end) = job_end(pod) {
        return end;
    }
    let status = pod.status.clone().unwrap_or_default();
    let conditions = status.conditions.unwrap_or_default();
    let condition = |kind: &str| conditions.iter().find(|it| it.type_ == kind);
    if condition("Ready").is_some_and(|it| it.status == "True") {
        return (State::Serving, String::new());
    }
    let Some(container) = containers::blocking(pod) else {
        let why = unscheduled(pod).and_then(|it| it.message.clone());
        return (State::Starting, why.unwrap_or_default());
    };
    let state = container.state.clone().unwrap_or_default();
    if let Some(waiting) = &state.waiting {
        let reason = waiting.reason.clone().unwrap_or_default();
        let message = waiting.message.clone().unwrap_or_default();
        let why = format!("{reason}: {message}");
        return match reason.as_str() {
            "ImagePullBackOff" | "InvalidImageName" | "ErrImageNeverPull" => (State::Refused, why),
            "CrashLoopBackOff" => {
                let last = container.last_state.clone().unwrap_or_default();
                (State::Restarting, ended(&last).unwrap_or(why))
            }
            "" | "ContainerCreating" | "PodInitializing" => (State::Starting, message),
            _ => (State::Starting, why),
        };
    }
    match ended(&state) {
        Some(why) => (State::Restarting, why),
        None if container.ready => (State::Starting, POD_UNREADY.to_owned()),
        None => (State::Starting, "it is not ready yet".to_owned()),
    }
}

/// The exit of a job's container that is not started again, whatever its sidecars do. One that was deleted has none.
fn job_end(pod: &Pod) -> Option<(State, String)> {
    let state = containers::own(pod)?.state.as_ref()?;
    let code = state.terminated.as_ref()?.exit_code;
    let policy = pod.spec.as_ref()?.restart_policy.as_deref()?;
    let is_last = policy == "Never" || policy == "OnFailure" && code == 0;
    let mut conditions = pod
        .status
        .iter()
        .flat_map(|it| it.conditions.iter().flatten());
    if code == 0 && conditions.any(|it| it.type_ == "DisruptionTarget" && it.status == "True") {
        let is_final = is_last && pod.metadata.deletion_timestamp.is_none();
        return is_final.then(|| {
            (
                State::Completed(KILLED),
                "its node interrupted it".to_owned(),
            )
        });
    }
    (is_last && pod.metadata.deletion_timestamp.is_none())
        .then_some((State::Completed(code), ended(state)?))
}

/// The kubelet counts a restart only once the container runs again, which may be five minutes after the exit.
fn exits(pod: &Pod) -> Option<(u64, LastExit)> {
    let container = containers::own(pod)?;
    let is_final = job_end(pod).is_some() || pod.metadata.deletion_timestamp.is_some();
    let down = container
        .state
        .as_ref()
        .filter(|it| it.running.is_none() && !is_final);
    let state = down
        .filter(|it| it.terminated.is_some())
        .or(container.last_state.as_ref())?;
    let at = state.terminated.as_ref()?.finished_at.as_ref();
    let exit = LastExit {
        at_ms: at
            .and_then(|it| it.0.as_millisecond().try_into().ok())
            .unwrap_or(0),
        reason: ended(state)?,
    };
    Some((
        u64::try_from(container.restart_count).ok()? + u64::from(down.is_some()),
        exit,
    ))
}

/// Describes a container's termination, if any.
fn ended(state: &ContainerState) -> Option<String> {
    let terminated = state.terminated.as_ref()?;
    Some(match terminated.reason.as_deref() {
        Some("OOMKilled") => "out of memory (limits.memory)".to_owned(),
        _ => format!("it ended with exit code {}", terminated.exit_code),
    })
}

/// Parses a memory quantity, including rare notations.
pub(crate) fn bytes(text: &str) -> Bytes {
    let plain = || u64::from_str(text).ok().map(Bytes::new);
    let milli = || {
        text.strip_suffix('m')?
            .parse::<u64>()
            .ok()
            .map(|it| Bytes::new(it.div_ceil(1_000)))
    };
    text.parse()
        .ok()
        .or_else(plain)
        .or_else(milli)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests;
