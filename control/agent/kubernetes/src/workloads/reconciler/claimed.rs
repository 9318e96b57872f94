//! The worker's part for jobs and instances with claims: their Jobs and StatefulSets, and the list and deletion of claims.

use std::{collections::BTreeMap, time::Duration};

use control_model::{
    mover::is_reserved,
    name::{InstanceId, ServiceName},
};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    batch::v1::Job,
    core::v1::{Event as ObjectEvent, PersistentVolumeClaim},
};
use kube::{
    Api, Client,
    runtime::watcher::{self, Event},
};
use tokio::time::Instant;
use weft_agent_driver::{State, update};

use super::{
    super::{
        actions::Failure,
        image_user::refused_user,
        jobs::{self, JobRecord},
        slot_actions::SlotActions,
        slots::{self, CachedSet, SlotObjects, SlotStep, Written},
    },
    Worker,
    recent::RecentWrite,
};
use crate::{
    api::{backoff::Backoff, request::AT_ONCE},
    cluster::observed::{KILLED, Mirror, follow, follow_by},
    manifest::{MANAGED_BY, MANAGER, MISSING_PROGRAM, Slot, check_name, set_name},
    pod_plan::{Order, Plan, Pod, PodInstanceStatus},
    workloads::volume_claims::{self, CachedClaim, ClaimEvent},
};

/// The time after which a check that gets no further fails, such as one whose pod is not scheduled.
const CHECK_TIMEOUT: Duration = Duration::from_secs(40);

/// A watch event for one object.
pub(crate) enum ClaimedChange {
    Set(Box<Event<StatefulSet>>),
    Job(Box<Event<Job>>),
    Claim(Box<Event<PersistentVolumeClaim>>),
    ClaimEvent(Box<Event<ObjectEvent>>),
    Refusal(Box<Event<ObjectEvent>>),
}

pub(super) fn changes(
    client: &Client,
) -> BoxStream<'static, Result<ClaimedChange, watcher::Error>> {
    let own = format!("{MANAGED_BY}={MANAGER}");
    // A claim's status does not say why it is pending.
    let events = watcher::Config::default().fields("involvedObject.kind=PersistentVolumeClaim");
    // Nor does a StatefulSet's or a Job's say why it has no pod.
    let refusals =
        watcher::Config::default().fields("reason=FailedCreate,involvedObject.kind!=ReplicaSet");
    let all = [
        follow(Api::all(client.clone()), &own, |it| {
            ClaimedChange::Job(Box::new(it))
        }),
        follow_by(Api::all(client.clone()), refusals, |it| {
            ClaimedChange::Refusal(Box::new(it))
        }),
        follow(Api::all(client.clone()), &own, |it| {
            ClaimedChange::Set(Box::new(it))
        }),
        follow(Api::all(client.clone()), &own, |it| {
            ClaimedChange::Claim(Box::new(it))
        }),
        follow_by(Api::all(client.clone()), events, |it| {
            ClaimedChange::ClaimEvent(Box::new(it))
        }),
    ];
    stream::select_all(all).boxed()
}

#[derive(Debug, Default)]
pub(super) struct ClaimedCache {
    sets: Mirror<Option<CachedSet>>,
    jobs: Mirror<Option<CachedSet>>,
    claims: Mirror<Option<CachedClaim>>,
    events: Mirror<ClaimEvent>,
    /// The API server's refusals of StatefulSets' pods.
    refusals: Mirror<ClaimEvent>,
}

impl ClaimedCache {
    pub(super) fn take(&mut self, change: ClaimedChange) {
        match change {
            ClaimedChange::Set(event) => self.sets.take(*event, slots::cached),
            ClaimedChange::Job(event) => self.jobs.take(*event, jobs::cached),
            ClaimedChange::Claim(event) => self.claims.take(*event, volume_claims::cached),
            ClaimedChange::ClaimEvent(event) => self.events.take(*event, volume_claims::event),
            ClaimedChange::Refusal(event) => self.refusals.take(*event, volume_claims::event),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.sets.is_complete && self.jobs.is_complete && self.claims.is_complete
    }

    pub(super) fn workloads(&self) -> impl Iterator<Item = &CachedSet> {
        self.sets
            .known
            .values()
            .chain(self.jobs.known.values())
            .flatten()
    }

    fn workload(&self, service: &ServiceName, name: &str) -> Option<&CachedSet> {
        let key = format!("{}/{name}", service.namespace);
        let mut found = [&self.sets, &self.jobs]
            .into_iter()
            .filter_map(|it| it.known.get(&key)?.as_ref());
        found.find(|it| it.service == *service)
    }

    /// The time after which a slot tries another cluster, while all its claims are pending and never had data.
    fn pending_timeout(&self, service: &ServiceName, order: &Order) -> Option<Duration> {
        let Order::Run(manifest) = order else {
            return None;
        };
        let slot = manifest.slot()?;
        let timeouts = slot.claims.iter().map(|claim| {
            let known = self
                .claims
                .known
                .get(&format!("{}/{}", service.namespace, claim.name))?;
            known
                .as_ref()
                .filter(|_| !claim.has_data)?
                .timeout_s(&self.events)
        });
        let default_s = timeouts.min()??;
        Some(Duration::from_secs(
            slot.startup_s.unwrap_or(default_s).into(),
        ))
    }

    /// The API server's last reason for refusing an instance's pod: a quota, Pod Security or a webhook.
    fn refusal(&self, service: &ServiceName, slot: &Slot) -> Option<&str> {
        let set = self
            .workload(service, &slot.workload_name(service))
            .filter(|it| it.instance == (slot.instance, slot.epoch))?;
        volume_claims::latest_message(&self.refusals, &set.state.uid)
    }

    /// Quotes the refusal of an instance's pod, and puts a pending claim before the reason of one that has no node yet.
    fn explain(&self, service: &ServiceName, order: &Order, standing: &mut PodInstanceStatus) {
        let Order::Run(manifest) = order else { return };
        let Some(slot) = manifest.slot() else { return };
        let refusal = self.refusal(service, slot);
        if let Some(refusal) = refusal.filter(|_| standing.pod.is_none()) {
            refusal.clone_into(&mut standing.reason);
            // A user waits for the move, and can try it again.
            if is_reserved(service) && !slot.is_check {
                standing.state = State::Refused;
                standing.reason += ": let the namespace admit the mover's pod, as by a larger ResourceQuota, and move again";
            }
        }
        let pending = slot.claims.iter().find_map(|claim| {
            let key = format!("{}/{}", service.namespace, claim.name);
            self.claims.known.get(&key)?.as_ref()?.pending(&self.events)
        });
        if let Some(pending) = pending.filter(|_| standing.node.is_empty()) {
            standing.reason = match standing.reason.as_str() {
                "" => pending,
                reason => format!("{pending}; {reason}"),
            };
        }
    }
}

#[derive(Debug)]
pub(super) struct Claimed {
    actions: SlotActions,
    /// The instances that have, or had, an order with claims or a StatefulSet.
    records: BTreeMap<InstanceId, Record>,
    /// The next try to change or delete claims, after one that failed.
    claims_retry: Option<Backoff>,
}

#[derive(Debug, Default)]
struct Record {
    written: Written,
    job: JobRecord,
    is_check: bool,
    /// True for a check that has pulled its images, or needs not.
    has_passed: bool,
    /// The start and the end of the wait for its claims.
    pending: Option<(Instant, Instant)>,
    /// The step that failed last. The same one waits for its back-off.
    failed: Option<(SlotStep, Failure, Backoff)>,
    done: Option<RecentWrite<SlotStep>>,
}

/// One instance in one round.
struct Task {
    service: ServiceName,
    id: InstanceId,
    step: Option<SlotStep>,
    standing: PodInstanceStatus,
    /// True if its StatefulSet or Job makes pods already.
    is_started: bool,
}

impl Claimed {
    pub(super) fn new(actions: SlotActions) -> Self {
        Self {
            actions,
            records: BTreeMap::new(),
            claims_retry: None,
        }
    }

    /// The times at which failed steps are due again, and waits end.
    pub(super) fn retries(&self) -> impl Iterator<Item = Instant> {
        let failed = self.records.values().filter_map(|it| it.failed.as_ref());
        let backoffs = failed.map(|it| it.2).chain(self.claims_retry);
        let waits = self.records.values().filter_map(|it| Some(it.pending?.1));
        let writes = self
            .records
            .values()
            .filter_map(|it| Some(it.done.as_ref()?.expiry));
        backoffs.map(|it| it.due).chain(waits).chain(writes)
    }

    pub(super) fn is_check(&self, id: &InstanceId) -> bool {
        self.records.get(id).is_some_and(|it| it.is_check)
    }
}

impl Worker {
    /// Runs a round for the instances with claims. Returns the other orders, and leaves only their pods in `pods`.
    pub(super) async fn work_on_claimed(
        &mut self,
        mut orders: BTreeMap<InstanceId, Order>,
        pods: &mut BTreeMap<ServiceName, Vec<Pod>>,
    ) -> BTreeMap<InstanceId, Order> {
        let ids: Vec<_> = self.claimed.records.keys().cloned().collect();
        let mut acting = Vec::new();
        for id in &ids {
            let Some(task) = self.plan_slot(id, &orders[id], pods) else {
                continue;
            };
            let Record { failed, done, .. } = self.claimed.records.entry(id.clone()).or_default();
            done.take_if(|it| !it.is_fresh() || task.step.as_ref() != Some(&it.steps));
            let waits = done.is_some()
                || failed.as_ref().is_some_and(|(step, _, backoff)| {
                    task.step.as_ref() == Some(step) && Instant::now() < backoff.due
                });
            let actions = self.claimed.actions.clone();
            acting.push(async move {
                let key = (task.id.instance, task.id.epoch);
                let outcome = match task.step.as_ref().filter(|_| !waits) {
                    Some(step) => Some(actions.act(&task.service, key, step).await),
                    None => None,
                };
                (task, outcome)
            });
        }
        let mut done = stream::iter(acting).buffer_unordered(AT_ONCE);
        while let Some((task, outcome)) = done.next().await {
            self.conclude(task, outcome, &orders);
        }
        self.keep_claims(&orders).await;
        let records = &self.claimed.records;
        for (service, pods) in pods {
            pods.retain(|pod| {
                let id = pod.instance.map(|it| service.slot(it.0).at(it.1));
                id.is_none_or(|id| !records.contains_key(&id))
            });
        }
        orders.retain(|id, _| !records.contains_key(id));
        orders
    }

    /// Adopts a previous agent's StatefulSets. Each record then has an order.
    pub(super) fn adopt_sets(&mut self, orders: &mut BTreeMap<InstanceId, Order>) {
        let records = &mut self.claimed.records;
        records.retain(|id, _| orders.contains_key(id));
        for set in self.seen.claimed.workloads() {
            let id = set.service.slot(set.instance.0).at(set.instance.1);
            let keep = || Order::Keep(set.state.version.clone());
            orders.entry(id.clone()).or_insert_with(keep);
            records.entry(id).or_default();
        }
        for (id, order) in orders.iter() {
            if matches!(order, Order::Run(manifest) if manifest.slot().is_some()) {
                records.entry(id.clone()).or_default();
            }
        }
    }

    fn plan_slot(
        &mut self,
        id: &InstanceId,
        order: &Order,
        pods: &BTreeMap<ServiceName, Vec<Pod>>,
    ) -> Option<Task> {
        let service: ServiceName = id.service.parse().ok()?;
        let (seen, key) = (&self.seen.claimed, (id.instance, id.epoch));
        let slot = match order {
            Order::Run(manifest) => manifest.slot(),
            _ => None,
        };
        let record = self.claimed.records.get_mut(id)?;
        record.is_check |= slot.is_some_and(|it| it.is_check)
            || seen.workload(&service, &check_name(id.epoch)).is_some();
        let name = match record.is_check {
            true => check_name(id.epoch),
            false => set_name(&service, id.instance),
        };
        let prefix = format!("{name}-");
        let pods = pods
            .get(&service)
            .into_iter()
            .flatten()
            .filter(|it| it.name.starts_with(&prefix));
        let objects = SlotObjects {
            set: seen.workload(&service, &name),
            pod: pods.max_by_key(|it| (it.instance == Some(key), !it.leaves)),
        };
        record.job.has_begun_once |= slot.is_some_and(|it| it.has_begun);
        let (mut step, mut standing) = slots::plan((key, order), objects, &record.written);
        seen.explain(&service, order, &mut standing);
        // A pod on a dead node does not end, and so has no successor.
        let left = objects
            .pod
            .filter(|it| it.leaves && standing.state == State::Starting);
        if let Some(outage) = left.and_then(|it| self.seen.outage(&it.node)) {
            standing.reason = format!("its last pod cannot end, because {outage}");
        }
        let set = objects.set.filter(|it| it.instance == key);
        let job = set.and_then(|it| it.job);
        if *order == Order::Stop {
            record.job = JobRecord::default();
        } else if let Some(result) = record.job.observe(job, &standing) {
            (step, standing) = (None, result);
        }
        let now = Instant::now();
        let since = record.pending.map_or(now, |it| it.0);
        let is_waiting = record.is_check && slot.is_some() && standing.state == State::Starting;
        let is_creating = standing
            .pod
            .as_ref()
            .and_then(|it| self.seen.pods.known.get(it))
            .is_some_and(|it| it.is_being_created);
        let unstarted = (is_waiting && !is_creating).then_some(CHECK_TIMEOUT);
        record.pending = seen
            .pending_timeout(&service, order)
            .or(unstarted)
            .map(|it| (since, since + it));
        if record.pending.take_if(|it| it.1 <= now).is_some() {
            (step, standing.state) = (None, State::Refused);
            if let Some((_, failure, _)) = &record.failed {
                standing.reason = failure.to_string();
            }
        }
        if record.is_check {
            // The kubelet knows an image's user only after the pull, and the successor gets the template for that user.
            let has_other_user = objects.pod.and_then(refused_user).is_some()
                && matches!(order, Order::Run(it) if !it.is_restricted);
            let has_pulled = matches!(standing.state, State::Completed(code) if code != KILLED)
                && standing.pod.is_some();
            // CRI-O looks for the program already when it creates the container.
            let lacks_program = objects
                .pod
                .is_some_and(|it| it.reason.contains(MISSING_PROGRAM));
            record.has_passed |=
                has_pulled || lacks_program || has_other_user || record.written == Written::Checked;
            if matches!(standing.state, State::Completed(_)) {
                standing.state = State::Refused;
            }
            if standing.state == State::Refused && standing.pod.is_none() {
                standing.reason = format!("its check could not run: {}", standing.reason);
            }
        }
        if record.has_passed && *order != Order::Stop {
            (step, standing.state, record.pending) = (None, State::Completed(0), None);
            standing.reason.clear();
        } else if record.has_passed {
            step = step.map(|_| SlotStep::DeleteWithWarnings);
        }
        Some(Task {
            service,
            id: id.clone(),
            step,
            standing,
            is_started: set.is_some_and(|it| it.is_started),
        })
    }

    /// Records the outcome of a task's step, if it was tried, and publishes the status.
    fn conclude(
        &mut self,
        mut task: Task,
        outcome: Option<Result<Written, Failure>>,
        orders: &BTreeMap<InstanceId, Order>,
    ) {
        let (service, key) = (task.service, (task.id.instance, task.id.epoch));
        let record = self.claimed.records.entry(task.id).or_default();
        match (task.step, outcome) {
            (None, _) => record.failed = None,
            (Some(_), None) => {}
            (Some(step), Some(Ok(written))) => {
                // No watch shows it.
                if written == Written::Checked {
                    self.shared.ordered.notify_one();
                }
                (record.written, record.failed) = (written, None);
                record.done = Some(RecentWrite::new(step));
            }
            (Some(step), Some(Err(failure))) => {
                tracing::warn!(
                    %service,
                    instance = key.0,
                    %failure,
                    help = "remove what the Kubernetes API objects to, such as a quota, Pod Security or a webhook; restore missing rights with helm upgrade",
                    "failed to reconcile the Kubernetes objects of a replica with volumes"
                );
                let now = Instant::now();
                let backoff = record.failed.take().map_or(Backoff::new(now), |it| it.2);
                record.written = Written::Unknown;
                record.failed = Some((step, failure, backoff.next(now)));
            }
        }
        let failure = record.failed.as_ref().map(|it| it.1.clone());
        // A refusal to delete objects that no watch shows leaves nothing to wait for.
        if task.standing.state == State::Gone
            && matches!(failure, Some(Failure::Passes(_) | Failure::Blocked(_)))
        {
            task.standing.state = State::Stopping;
        }
        let plan = Plan {
            standings: [(key, task.standing)].into(),
            spared: task.is_started.then_some(key).into_iter().collect(),
            ..Plan::default()
        };
        self.publish(&service, orders, plan, failure.as_ref());
    }

    /// Lists the claims for the leads, keeps their stamps and marks current, and deletes those that a user has given up.
    async fn keep_claims(&mut self, orders: &BTreeMap<InstanceId, Order>) {
        let claims = || self.seen.claimed.claims.known.values().flatten();
        let reports = claims().map(CachedClaim::report).collect();
        update(&self.shared.volumes, Some(reports));
        let now = Instant::now();
        if self.claimed.claims_retry.is_some_and(|it| now < it.due) {
            return;
        }
        let unwanted = self.shared.unwanted_volumes.borrow().clone();
        let retirements = self.shared.retirements.borrow().clone();
        let slots = orders.values().filter_map(|it| match it {
            Order::Run(manifest) => manifest.slot(),
            _ => None,
        });
        let copies =
            BTreeMap::from_iter(slots.flat_map(|it| &it.copies).map(|it| (&it.volume, it)));
        let before = self.claimed.claims_retry.take();
        let actions = &self.claimed.actions;
        for claim in claims().filter(|it| !it.copy.is_terminating) {
            let outcome = match claim.due_facts(copies.get(&claim.id).copied(), &retirements) {
                _ if unwanted.contains(&claim.id) => actions.delete_claim(claim).await,
                Some(facts) => actions.annotate_claim(claim, &facts).await,
                None => continue,
            };
            if let Err(failure) = outcome {
                tracing::warn!(
                    service = %claim.service,
                    %failure,
                    help = "remove what the Kubernetes API objects to, such as a quota, Pod Security or a webhook; restore missing rights with helm upgrade",
                    "failed to change or delete a PersistentVolumeClaim"
                );
                let now = Instant::now();
                self.claimed.claims_retry = Some(before.unwrap_or(Backoff::new(now)).next(now));
                // The API server may be away: each further claim would wait for its own timeout.
                if matches!(failure, Failure::Passes(_)) {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::manifest::{Attach, Manifest, Profile, tests::with_claim};

    #[test]
    fn an_instance_without_a_pod_quotes_the_refusal_of_its_own_set() {
        let service: ServiceName = "shop/web/front".parse().unwrap();
        let manifest =
            Manifest::of(&service, &with_claim(), &Attach::Chained, Profile::Standard).unwrap();
        let mut set = manifest.slot_workload(&service, manifest.slot().unwrap(), 1);
        set["metadata"]["uid"] = json!("own");
        let mut cache = ClaimedCache::default();
        let set = Event::Apply(from_value(set).unwrap());
        cache.take(ClaimedChange::Set(Box::new(set)));
        let order = Order::Run(manifest);
        for (about, pod, wanted) in [
            ("other", None, ""),
            ("own", None, "exceeded quota"),
            ("own", Some("pod".to_owned()), ""),
        ] {
            let event = json!({ "metadata": { "uid": about }, "involvedObject": { "uid": about }, "message": "exceeded quota" });
            let event = Event::Apply(from_value(event).unwrap());
            cache.take(ClaimedChange::Refusal(Box::new(event)));
            let mut standing = PodInstanceStatus {
                state: State::Starting,
                node: String::new(),
                reason: String::new(),
                pod,
            };
            cache.explain(&service, &order, &mut standing);
            assert_eq!(standing.reason, wanted, "{about}");
        }
    }
}
