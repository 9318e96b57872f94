//! The loop that reconciles Deployments and pods with the orders and publishes their statuses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use control_model::{
    name::{InstanceId, ServiceName},
    report::WRITE_DENIED,
    table::amend::PodLabels,
};
use futures::{Stream, StreamExt, stream};
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet},
        core::v1::{Event as PodEvent, Namespace, Node, Pod},
    },
    jiff::Timestamp,
};
use kube::{
    Api, Client,
    runtime::watcher::{self, Event},
};
use netmanager_api::stream::{InstanceRef, Pods};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout_at},
};
use weft_agent_driver::{Capacity, ExternalIps, State, Status, update};

use self::{
    claimed::{Claimed, ClaimedCache, ClaimedChange},
    recent::RecentWrite,
};
use super::{
    actions::{Actions, Failure},
    image_user,
    shared::{Shared, is_over},
    slot_actions::SlotActions,
    variants,
};
use crate::{
    api::{backoff::Backoff, request::AT_ONCE},
    cluster::{
        annotations::{self, NamespaceFacts},
        attach::PodInventory,
        hosts::Machines,
        instance_pods::{InstancePods, instance_pods},
        namespace_rules::NamespaceRules,
        observed::{self, CachedDeployment, CachedNode, CachedPod, Mirror, follow, follow_by},
        pod_events::{self, PodEvents},
        room,
    },
    manifest::{MANAGED_BY, MANAGER, OLDER_VERSION_OF, object_name},
    pod_plan::{self, InstanceKey, Order, Plan, PodInstanceStatus, Step, plan},
};

mod causes;
mod claimed;
mod recent;
#[cfg(test)]
mod tests;

/// The time between two rounds, in which the watches catch up with the first one's writes.
const PACE: Duration = Duration::from_millis(50);

/// A watch event for one object.
pub(crate) enum Change {
    Namespace(Event<Namespace>),
    Pod(Event<Pod>),
    Deployment(Event<Deployment>),
    Older(Event<ReplicaSet>),
    Node(Event<Node>),
    PodEvent(Event<PodEvent>),
    Claimed(ClaimedChange),
}

/// All changes of the cluster, for ever; a watch that breaks begins anew with a list.
pub(crate) fn changes(
    client: &Client,
) -> impl Stream<Item = Result<Change, watcher::Error>> + Send + use<> {
    let own = format!("{MANAGED_BY}={MANAGER}");
    stream::select_all([
        follow(Api::all(client.clone()), OLDER_VERSION_OF, Change::Older),
        follow_by(
            Api::all(client.clone()),
            pod_events::selection(),
            Change::PodEvent,
        ),
        follow(Api::all(client.clone()), "", Change::Pod),
        follow(Api::all(client.clone()), &own, Change::Deployment),
        follow(Api::all(client.clone()), "", Change::Node),
        follow(Api::all(client.clone()), "", Change::Namespace),
        claimed::changes(client)
            .map(|it| it.map(Change::Claimed))
            .boxed(),
    ])
}

/// The cluster's objects, as far as they are known.
#[derive(Debug, Default)]
pub(crate) struct ObjectCache {
    namespaces: Mirror<NamespaceFacts>,
    restricted: Mirror<bool>,
    pods: Mirror<CachedPod>,
    deployments: Mirror<CachedDeployment>,
    older: Mirror<Option<usize>>,
    pub(crate) nodes: Mirror<CachedNode>,
    /// Nothing waits for this list.
    pod_events: PodEvents,
    claimed: ClaimedCache,
}

impl ObjectCache {
    pub(crate) fn is_complete(&self) -> bool {
        self.pods.is_complete
            && self.deployments.is_complete
            && self.claimed.is_complete()
            && self.nodes.is_complete
            && self.namespaces.is_complete
    }
}

/// Reconciles the cluster with the orders.
#[derive(Debug)]
pub(crate) struct Worker {
    shared: Arc<Shared>,
    actions: Arc<Actions>,
    claimed: Claimed,
    namespace_rules: NamespaceRules,
    pub(crate) nodes: watch::Sender<Capacity>,
    pub(crate) external_ips: watch::Sender<ExternalIps>,
    pub(crate) pods: watch::Sender<BTreeMap<String, Pods>>,
    pub(crate) residents: watch::Sender<PodInventory>,
    pub(crate) labels: watch::Sender<PodLabels>,
    pub(crate) machines: watch::Sender<Machines>,
    pub(crate) instance_pods: watch::Sender<InstancePods>,
    /// The UIDs of Weft's pods that are being deleted, each as true if it is still ready.
    pub(crate) terminating: watch::Sender<BTreeMap<String, bool>>,
    pub(crate) seen: ObjectCache,
    /// Pods that were ready once, by UID.
    served: BTreeSet<String>,
    /// Instances that have served, or that an earlier agent started. A failed pull says nothing of their image.
    established: BTreeSet<InstanceId>,
    /// Per instance: its last pod and restart count, and the number of such pairs seen so far.
    lives: BTreeMap<InstanceId, ((String, u64), u64)>,
    /// The steps that failed last. The same ones wait for their back-off, whatever else changes.
    failed: BTreeMap<ServiceName, (Vec<Step>, Failure, Backoff)>,
    /// The steps that succeeded in the last round, or that it has left out.
    written: BTreeMap<ServiceName, RecentWrite<Vec<Step>>>,
}

impl Worker {
    pub(crate) fn new(
        shared: Arc<Shared>,
        client: Client,
        namespace_rules: NamespaceRules,
    ) -> Self {
        Self {
            claimed: Claimed::new(SlotActions {
                client: client.clone(),
                open: shared.open.subscribe(),
            }),
            actions: Arc::new(Actions::new(client, shared.open.subscribe())),
            shared,
            namespace_rules,
            nodes: watch::Sender::default(),
            external_ips: watch::Sender::default(),
            pods: watch::Sender::default(),
            residents: watch::Sender::default(),
            labels: watch::Sender::default(),
            machines: watch::Sender::default(),
            instance_pods: watch::Sender::default(),
            terminating: watch::Sender::default(),
            seen: ObjectCache::default(),
            served: BTreeSet::new(),
            established: BTreeSet::new(),
            lives: BTreeMap::new(),
            failed: BTreeMap::new(),
            written: BTreeMap::new(),
        }
    }

    pub(crate) async fn run(
        mut self,
        mut changes: stream::BoxStream<'static, Result<Change, watcher::Error>>,
    ) {
        let shared = self.shared.clone();
        loop {
            let retry = self.failed.values().map(|(_, _, it)| it.due);
            let retry = retry.chain(self.written.values().map(|it| it.expiry));
            let (retry, earliest) = (
                retry.chain(self.claimed.retries()).min(),
                Instant::now() + PACE,
            );
            tokio::select! {
                change = changes.next() => {
                    let Some(change) = change else { return };
                    self.note(change);
                }
                () = shared.ordered.notified() => {}
                () = sleep_until(retry.unwrap_or_else(Instant::now)), if retry.is_some() => {}
            }
            // After that time, it still takes the changes that are queued.
            while let Ok(Some(change)) = timeout_at(earliest, changes.next()).await {
                self.note(change);
            }
            self.work().await;
        }
    }

    fn note(&mut self, change: Result<Change, watcher::Error>) {
        if let Err(error) = self.take(change) {
            tracing::warn!(
                %error,
                help = "harmless if rare; else check the Kubernetes API, and restore missing rights with helm upgrade",
                "an API server watch failed: keeping the cached objects"
            );
        }
    }

    pub(crate) fn take(
        &mut self,
        change: Result<Change, watcher::Error>,
    ) -> Result<(), watcher::Error> {
        match change? {
            Change::Namespace(event) => {
                self.seen
                    .restricted
                    .take(event.clone(), observed::is_restricted);
                self.seen.namespaces.take(event, annotations::namespace);
            }
            Change::Pod(event) => self.seen.pods.take(event, observed::pod),
            Change::Deployment(event) => self.seen.deployments.take(event, observed::deployment),
            Change::Older(event) => self.seen.older.take(event, observed::older_version),
            Change::Node(event) => self.seen.nodes.take(event, observed::node),
            Change::PodEvent(event) => self.seen.pod_events.take(event, pod_events::cached),
            Change::Claimed(change) => self.seen.claimed.take(change),
        }
        Ok(())
    }

    /// Runs one round: plans, acts and publishes statuses.
    pub(crate) async fn work(&mut self) {
        self.adopt();
        self.publish_nodes_and_pods();
        let mut pods = self.own_pods();
        let restricted = self.shared.restricted.borrow().clone();
        // Under one lock, so that no order is carried out before it is adapted.
        let orders = {
            let shared = self.shared.clone();
            let mut orders = shared.orders();
            variants::follow_pod_security(&mut orders, &pods, &restricted);
            image_user::settle(&mut orders, &pods);
            self.keep_additions(&mut orders);
            self.adopt_sets(&mut orders);
            orders.clone()
        };
        let orders = self.work_on_claimed(orders, &mut pods).await;
        let mut services: BTreeMap<ServiceName, BTreeMap<InstanceKey, Order>> = BTreeMap::new();
        for (id, order) in &orders {
            if let Ok(service) = id.service.parse() {
                let lives: &mut BTreeMap<_, _> = services.entry(service).or_default();
                lives.insert((id.instance, id.epoch), order.clone());
            }
        }
        let mut failed = std::mem::take(&mut self.failed);
        let (mut written, mut acting) = (std::mem::take(&mut self.written), Vec::new());
        for (service, lives) in services {
            let plan = self.plan(&service, &lives, &pods.remove(&service).unwrap_or_default());
            match failed.get(&service) {
                Some(last @ (steps, failure, backoff))
                    if *steps == plan.steps && Instant::now() < backoff.due =>
                {
                    self.publish(&service, &orders, plan, Some(failure));
                    self.failed.insert(service, last.clone());
                }
                _ => {
                    let last = written.remove(&service).filter(RecentWrite::is_fresh);
                    let steps = recent::unwritten(&plan.steps, last.as_ref());
                    let (actions, last) = (self.actions.clone(), last.filter(|_| steps.is_empty()));
                    acting.push(async move {
                        let failure = actions.carry_out(&service, &steps).await.err();
                        (service, plan, last, failure)
                    });
                }
            }
        }
        let mut done = stream::iter(acting).buffer_unordered(AT_ONCE);
        while let Some((service, plan, last, failure)) = done.next().await {
            if let Some(failure) = &failure {
                tracing::warn!(
                    %service,
                    %failure,
                    help = "remove what the Kubernetes API objects to, such as a quota, Pod Security or a webhook; restore missing rights with helm upgrade",
                    "failed to reconcile a service's Kubernetes objects"
                );
                let now = Instant::now();
                let backoff = failed.remove(&service).map_or(Backoff::new(now), |it| it.2);
                let last = (plan.steps.clone(), failure.clone(), backoff.next(now));
                self.failed.insert(service.clone(), last);
            } else if !plan.steps.is_empty() {
                let write = last.unwrap_or_else(|| RecentWrite::new(plan.steps.clone()));
                self.written.insert(service.clone(), write);
            }
            self.publish(&service, &orders, plan, failure.as_ref());
        }
    }

    /// Gives each manifest the additions that its version runs with, or else the present ones.
    fn keep_additions(&self, orders: &mut BTreeMap<InstanceId, Order>) {
        let pods = self.seen.pods.known.values().filter_map(|it| {
            let (service, own) = it.own.as_ref().filter(|(_, own)| !own.leaves)?;
            Some(((service, &own.version), &it.additions))
        });
        let deployments = self.seen.deployments.known.values();
        let deployments =
            deployments.filter_map(|it| Some(((it.service.as_ref()?, &it.version), &it.additions)));
        let sets = self
            .seen
            .claimed
            .workloads()
            .map(|it| ((&it.service, &it.state.version), &it.additions));
        let mut running = BTreeMap::new();
        running.extend(pods.chain(deployments).chain(sets));
        let present = Some(self.shared.additions.clone());
        for (id, order) in orders {
            if let (Order::Run(manifest), Ok(service)) = (order, id.service.parse()) {
                let kept = running.get(&(&service, &manifest.version)).copied();
                manifest.set_additions(kept.unwrap_or(&present).clone());
            }
        }
    }

    /// Adopts a previous agent's instances, also those whose pods were replaced since. Call it once, at the start.
    pub(crate) fn adopt_instances(&self) {
        let mut orders = self.shared.orders();
        for deployment in self.seen.deployments.known.values() {
            let Some(service) = &deployment.service else {
                continue;
            };
            for ((number, epoch), version) in &deployment.instances {
                orders.insert(
                    service.slot(*number).at(*epoch),
                    Order::Keep(version.clone()),
                );
            }
        }
    }

    /// Adopts a previous agent's pods.
    fn adopt(&mut self) {
        let mut orders = self.shared.orders();
        for pod in self.seen.pods.known.values() {
            let Some((service, own)) = &pod.own else {
                continue;
            };
            if own.state == State::Serving {
                self.served.insert(own.uid.clone());
            }
            let Some((instance, epoch)) = own.instance.filter(|_| !own.leaves) else {
                continue;
            };
            let id = service.slot(instance).at(epoch);
            orders
                .entry(id)
                .or_insert_with(|| Order::Keep(own.version.clone()));
        }
        self.established.retain(|id| orders.contains_key(id));
        let kept = orders.iter().filter(|it| matches!(it.1, Order::Keep(_)));
        self.established.extend(kept.map(|it| it.0.clone()));
        drop(orders);
        let known = &self.seen.pods.known;
        self.served.retain(|uid| known.contains_key(uid));
    }

    fn own_pods(&self) -> BTreeMap<ServiceName, Vec<pod_plan::Pod>> {
        let mut own: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (service, mut pod) in self
            .seen
            .pods
            .known
            .values()
            .filter_map(|it| it.own.clone())
        {
            if pod.state == State::Starting && self.served.contains(&pod.uid) {
                pod.state = State::Silent;
            }
            let is_established =
                |it: InstanceKey| self.established.contains(&service.slot(it.0).at(it.1));
            if pod.state == State::Refused && pod.instance.is_some_and(is_established) {
                pod.state = State::Starting;
            }
            own.entry(service).or_default().push(pod);
        }
        own
    }

    fn plan(
        &self,
        service: &ServiceName,
        orders: &BTreeMap<InstanceKey, Order>,
        own: &[pod_plan::Pod],
    ) -> Plan {
        let key = format!("{}/{}", service.namespace, object_name(service));
        let prefix = format!("{key}/");
        let older = self.seen.older.known.range(prefix.clone()..);
        let older = older.map_while(|(it, replicas)| Some((it.strip_prefix(&prefix)?, *replicas)));
        let older = older.filter_map(|(version, replicas)| Some((version.to_owned(), replicas?)));
        let deployment = self.seen.deployments.known.get(&key);
        let deployment = deployment.map(|seen| pod_plan::Deployment {
            version: seen.version.clone(),
            replicas: seen.replicas,
            // Service b-c of application a has the same name as service c of a-b.
            is_ours: seen.service.as_ref() == Some(service),
            applied: self.actions.applied(&key, seen.generation),
            older: self.seen.older.is_complete.then(|| older.collect()),
            refusal: seen.refusal.clone(),
        });
        let foreign = self
            .actions
            .is_foreign(&key)
            .then(pod_plan::Deployment::default);
        let mut plan = plan(service, orders, own, deployment.or(foreign).as_ref());
        plan.steps.extend(image_user::removals(orders, own));
        let listing = self
            .seen
            .deployments
            .known
            .get(&key)
            .filter(|_| !plan.steps.is_empty());
        if let Some(listing) = listing.filter(|it| it.replicas > 0) {
            let is_held = |it: &PodInstanceStatus| it.pod.is_some() && it.state != State::Stopping;
            // The Deployment would go with its last instance.
            plan.spared = match plan.standings.values().any(is_held) {
                true => listing.instances.iter().map(|it| it.0).collect(),
                false => orders.keys().copied().collect(),
            };
        }
        // The next agent would revive an instance that the Deployment still lists.
        for (instance, _) in listing.iter().flat_map(|it| &it.instances) {
            if let Some(standing) = plan
                .standings
                .get_mut(instance)
                .filter(|it| it.state == State::Gone)
            {
                standing.state = State::Stopping;
            }
        }
        plan
    }

    /// Publishes the statuses of a service's instances, unless their orders changed meanwhile.
    fn publish(
        &mut self,
        service: &ServiceName,
        planned: &BTreeMap<InstanceId, Order>,
        plan: Plan,
        failure: Option<&Failure>,
    ) {
        for (key, mut standing) in plan.standings {
            let id = service.slot(key.0).at(key.1);
            match failure {
                Some(failure) if standing.pod.is_none() => {
                    let is_final = matches!(failure, Failure::WrongCopy(_))
                        || matches!(failure, Failure::Denied(_)) && !plan.spared.contains(&key);
                    if is_final && standing.state == State::Starting {
                        standing.state = State::Refused;
                    }
                    standing.reason = failure.to_string();
                }
                Some(Failure::Denied(why) | Failure::Blocked(why))
                    if standing.state == State::Serving =>
                {
                    let why = &why[..why.floor_char_boundary(observed::MAX_REFUSAL_BYTES)];
                    standing.reason = format!("{WRITE_DENIED}: {why}");
                }
                _ => {}
            }
            if standing.state == State::Serving {
                self.established.insert(id.clone());
            }
            let mut orders = self.shared.orders();
            if orders.get(&id) != planned.get(&id) {
                continue;
            }
            if standing.state == State::Refused {
                // Remove its objects, but keep the reported status.
                orders.insert(id.clone(), Order::Stop);
                self.shared.ordered.notify_one();
            }
            drop(orders);
            let next = self.status(&id, standing);
            let have = self.shared.statuses.borrow().get(&id).cloned();
            let is_refused = have.is_some_and(|it| it.state == State::Refused);
            if !is_refused {
                self.shared.publish(&id, next);
            }
        }
    }

    fn status(&mut self, id: &InstanceId, standing: PodInstanceStatus) -> Status {
        let life = standing.pod.clone().map_or(0, |uid| {
            let restarts = self.seen.pods.known.get(&uid).map_or(0, |it| it.restarts);
            let now = (uid, restarts);
            let (seen, life) = self.lives.entry(id.clone()).or_insert((now.clone(), 1));
            if *seen != now {
                *seen = now;
                *life += 1;
            }
            *life
        });
        if is_over(standing.state) {
            self.lives.remove(id);
        }
        let mut status = Status {
            node: standing.node,
            life,
            ..Status::new("", standing.state, &standing.reason)
        };
        if let Some((uid, pod)) = standing
            .pod
            .and_then(|it| self.seen.pods.known.get_key_value(&it))
        {
            self.seen.add_cause((uid, pod), &mut status);
        }
        // A check has a timeout of its own.
        status.node_wait.take_if(|_| self.claimed.is_check(id));
        status
    }

    /// The instance of a pod whose annotation could not be written. Its node must know it all the same.
    fn unwritten(&self, service: &ServiceName, own: &pod_plan::Pod) -> Option<InstanceKey> {
        self.failed.get(service)?.0.iter().find_map(|it| match it {
            Step::Assign { pod, instance } if *pod == own.name => Some(*instance),
            _ => None,
        })
    }

    /// Publishes the nodes and the pod-to-instance mapping.
    fn publish_nodes_and_pods(&mut self) {
        let capacity = room::capacity(&self.seen.nodes, &self.seen.pods);
        let (known, now) = (&self.seen.namespaces.known, Timestamp::now());
        let namespaces = self.namespace_rules.apply(known, now.as_second());
        update(&self.shared.open, namespaces.open.clone());
        let none = Pods {
            namespaces: namespaces.cni_entries,
            ..Pods::default()
        };
        let mut instances: BTreeMap<_, _> = capacity
            .keys()
            .map(|node| (node.clone(), none.clone()))
            .collect();
        for (uid, pod) in &self.seen.pods.known {
            let own = pod.own.as_ref().filter(|_| !pod.node.is_empty());
            if let Some((service, own)) = own
                && let Some((instance, epoch)) = self.unwritten(service, own).or(own.instance)
            {
                let instance = InstanceRef {
                    service: service.to_string(),
                    instance,
                    epoch,
                };
                let on_node = instances.entry(pod.node.clone()).or_default();
                on_node.instances.insert(uid.clone(), instance);
            }
        }
        let own = self.seen.pods.known.values().flat_map(|it| &it.own);
        let leaving = own.filter(|(_, pod)| pod.leaves);
        let leaving = leaving.map(|(_, pod)| (pod.uid.clone(), pod.state == State::Serving));
        update(&self.terminating, leaving.collect());
        let restricted = self.seen.restricted.known.iter().filter(|(_, it)| **it);
        let restricted = restricted.map(|(name, _)| name.clone());
        update(&self.shared.restricted, restricted.collect());
        let nodes = self.seen.nodes.known.iter();
        let machines = nodes.map(|(name, it)| (name.clone(), it.machine.clone()));
        update(&self.machines, machines.collect());
        update(&self.instance_pods, instance_pods(&self.seen.pods));
        update(&self.nodes, capacity);
        update(&self.external_ips, observed::external_ips(&self.seen.nodes));
        let pods = self.seen.pods.known.iter();
        let nodes = self.seen.nodes.known.values();
        let residents = PodInventory {
            pods: pods
                .map(|(uid, it)| (uid.clone(), it.facts.clone()))
                .collect(),
            namespaces: namespaces.facts,
            open: namespaces.open,
            attach: self.shared.attach.clone(),
            nodes: nodes.clone().map(|it| it.facts.clone()).collect(),
            node_selector: self.shared.additions.0.clone(),
            node_mistakes: nodes.filter_map(|it| it.public.mistake.clone()).collect(),
        };
        let mut by_node = residents.residents();
        for (node, pods) in &mut instances {
            pods.residents = by_node.remove(node.as_str()).unwrap_or_default();
        }
        update(&self.pods, instances);
        update(&self.labels, residents.labels());
        update(&self.residents, residents);
    }
}
