//! Matches a service's pods with its instances, and derives the writes that give each instance one pod under a controller.

use std::collections::{BTreeMap, BTreeSet};

use control_model::name::ServiceName;
use weft_agent_driver::State;

use super::{Deployment, InstanceKey, Order, Pod, Rollout, Step};
use crate::manifest::{Manifest, object_name, older_name};

pub(super) struct PodMatching<'a> {
    service: &'a ServiceName,
    orders: &'a BTreeMap<InstanceKey, Order>,
    pods: &'a [Pod],
    /// By version.
    manifests: BTreeMap<&'a str, &'a Manifest>,
    newest: Option<&'a Manifest>,
    pub(super) assigned: BTreeMap<InstanceKey, &'a Pod>,
}

impl<'a> PodMatching<'a> {
    pub(super) fn new(
        service: &'a ServiceName,
        orders: &'a BTreeMap<InstanceKey, Order>,
        pods: &'a [Pod],
    ) -> Self {
        let by_epoch = orders
            .iter()
            .filter_map(|((number, epoch), order)| match order {
                Order::Run(manifest) => Some(((epoch, number), manifest)),
                Order::Keep(_) | Order::Stop => None,
            });
        let by_epoch = BTreeMap::from_iter(by_epoch);
        let mut matching = Self {
            service,
            orders,
            pods,
            manifests: by_epoch.values().map(|it| (&*it.version, *it)).collect(),
            newest: by_epoch.into_values().next_back(),
            assigned: BTreeMap::new(),
        };
        matching.assign();
        matching
    }

    fn staying(&self) -> impl Iterator<Item = &'a Pod> + use<'a> {
        self.pods.iter().filter(|it| !it.leaves)
    }

    fn version_of(&self, instance: InstanceKey) -> Option<&'a str> {
        self.orders.get(&instance)?.version()
    }

    /// The pods of the instances that go on, each with the version that it should have.
    fn needed(&self) -> impl Iterator<Item = (&'a Pod, &'a str)> {
        self.assigned
            .iter()
            .filter_map(|(key, pod)| Some((*pod, self.version_of(*key)?)))
    }

    fn is_retained(&self, pod: &Pod) -> bool {
        pod.replica_set == Some(older_name(self.service, &pod.version))
    }

    fn is_deployed(&self, pod: &Pod) -> bool {
        pod.replica_set.is_some() && !self.is_retained(pod)
    }

    fn assign(&mut self) {
        let fits = |pod: &Pod, version| Some(&*pod.version) == version && pod.replica_set.is_some();
        let (mut pods, mut free) = (Vec::from_iter(self.staying()), Vec::new());
        // A serving pod comes first, so that a migration can proceed.
        pods.sort_by_key(|pod| {
            let version = pod.instance.and_then(|it| self.version_of(it));
            (!fits(pod, version), pod.state != State::Serving, &pod.name)
        });
        for pod in pods {
            match pod.instance.filter(|it| self.orders.contains_key(it)) {
                Some(key) if !self.assigned.contains_key(&key) => {
                    _ = self.assigned.insert(key, pod)
                }
                _ if pod.goes_first => {}
                _ => free.push(pod),
            }
        }
        let mut orders = Vec::from_iter(self.orders);
        orders.sort_by_key(|(key, _)| self.assigned.contains_key(key));
        for (key, order) in orders {
            let version = order.version();
            let place = match self.assigned.get(key) {
                None => free.iter().position(|it| Some(&*it.version) == version),
                // Within the Deployment, a rollout replaces a pod whose instance has another template by now.
                Some(own)
                    if fits(own, version)
                        || self.is_deployed(own)
                            && version == self.newest.map(|it| &*it.version) =>
                {
                    None
                }
                Some(own) => free.iter().position(|it| {
                    fits(it, version) && (it.state == State::Serving || own.state != State::Serving)
                }),
            };
            self.assigned
                .extend(place.map(|it| (*key, free.remove(it))));
        }
    }

    /// The pods that a version needs. An instance that changes its template keeps its pod until the next one serves.
    fn replicas(&self, version: &str) -> usize {
        let ordered = self
            .orders
            .values()
            .filter(|it| it.version() == Some(version));
        let changing = self
            .needed()
            .filter(|(pod, wanted)| pod.version == version && *wanted != version);
        ordered.count() + changing.count()
    }

    pub(super) fn steps(&self, deployment: Option<&Deployment>) -> Vec<Step> {
        let new = self
            .assigned
            .iter()
            .filter(|(key, pod)| pod.instance != Some(**key));
        let mut steps = Vec::from_iter(new.map(|(key, pod)| Step::Assign {
            pod: pod.name.clone(),
            instance: *key,
        }));
        steps.extend(self.staying().filter_map(|it| self.retarget(it)));
        let mut changes = self.stops();
        match self.newest.filter(|it| !self.awaits_orders(it, deployment)) {
            Some(newest) => {
                changes.extend(self.roll_out(newest, deployment));
                // A deleted pod's successor reads the Secret at once.
                if let Some(Step::Apply(rollout)) = changes.last().filter(|_| deployment.is_some())
                    && changes.iter().any(|it| matches!(it, Step::End { .. }))
                {
                    steps.push(Step::Prepare(rollout.clone()));
                }
                changes.extend(
                    deployment
                        .into_iter()
                        .flat_map(|it| self.retain(newest, it)),
                );
            }
            None if deployment.is_some() && self.orders.values().all(|it| *it == Order::Stop) => {
                changes.push(Step::Delete)
            }
            None => {}
        }
        steps.extend(changes);
        steps
    }

    /// A pod without an instance gets targets too, because it may have to serve before it takes one over.
    fn retarget(&self, pod: &Pod) -> Option<Step> {
        let newest = self.manifests.get(&*pod.version)?.targets.as_ref()?;
        let own = self.assigned.iter().find(|it| it.1.uid == pod.uid);
        let targets = match own.map(|it| &self.orders[it.0]) {
            Some(Order::Run(manifest)) => manifest.targets.as_ref()?,
            Some(Order::Keep(_) | Order::Stop) => return None,
            None => newest,
        };
        (pod.targets.as_ref() != Some(targets)).then(|| Step::Retarget {
            pod: pod.name.clone(),
            targets: targets.clone(),
        })
    }

    /// True if a new agent has an older version's orders, but not yet those of the Deployment's, and nothing is urgent.
    fn awaits_orders(&self, newest: &Manifest, deployment: Option<&Deployment>) -> bool {
        let last = self
            .orders
            .iter()
            .max_by_key(|((number, epoch), _)| (epoch, number));
        matches!((last, deployment), (Some((_, Order::Keep(version))), Some(it)) if *version == it.version && *version != newest.version)
            && self.orders.iter().all(|(key, order)| match order {
                Order::Run(_) => self.assigned.contains_key(key),
                Order::Keep(_) => true,
                Order::Stop => false,
            })
    }

    /// Ends the pods that no instance needs. A ReplicaSet that scales down heeds a mark only among ready pods, so beside
    /// any other the pod is deleted.
    fn stops(&self) -> Vec<Step> {
        let needed = BTreeSet::from_iter(self.needed().map(|(pod, _)| &pod.uid));
        let stop = |pod: &Pod| {
            let name = pod.name.clone();
            if pod.replica_set.is_none() {
                return Some(Step::End { pod: name });
            }
            if pod.version != self.newest?.version && !self.is_retained(pod) {
                return None;
            }
            pod.instance?;
            let serving = self
                .needed()
                .filter(|(it, _)| it.replica_set == pod.replica_set && it.state == State::Serving);
            match serving.count() < self.replicas(&pod.version) {
                true => Some(Step::End { pod: name }),
                false => (!pod.goes_first).then_some(Step::Mark { pod: name }),
            }
        };
        self.staying()
            .filter(|it| !needed.contains(&it.uid))
            .filter_map(stop)
            .collect()
    }

    /// Gives the Deployment the newest version, and takes the older ones from it.
    fn roll_out(&self, newest: &Manifest, deployment: Option<&Deployment>) -> Vec<Step> {
        let (version, rollout) = (&newest.version, self.rollout(newest));
        // Released pods have no controller until the apply has succeeded.
        let rehearse = || Step::Rehearse(Box::new(rollout.clone()));
        // After a rollback, the Deployment can adopt this version's pods only once they are orphans.
        if deployment
            .and_then(|it| it.older.as_ref()?.get(version))
            .is_some()
            || self
                .staying()
                .any(|it| it.version == *version && self.is_retained(it))
        {
            let replica_set = older_name(self.service, version);
            return vec![rehearse(), Step::Release { replica_set }];
        }
        let older = self.assigned.iter().filter(|(key, pod)| {
            pod.version != *version
                && self.is_deployed(pod)
                && self.version_of(**key) != Some(version)
        });
        let spare = self.staying().filter(|it| {
            it.version != *version
                && self.manifests.contains_key(&*it.version)
                && self.is_deployed(it)
        });
        // The Deployment may have adopted the orphans of its own version by now.
        let is_left = |it: &Pod| {
            it.version != *version && deployment.is_some_and(|own| own.version == it.version)
        };
        let orphans = self
            .needed()
            .filter(|(it, _)| it.replica_set.is_none() && is_left(it));
        let adopting =
            orphans.map(|(it, _)| format!("{}-{}", object_name(self.service), it.template_hash));
        let sets = BTreeSet::from_iter(
            older
                .map(|(_, it)| *it)
                .chain(spare)
                .flat_map(|it| it.replica_set.clone())
                .chain(adopting),
        );
        let mut steps = Vec::from_iter(
            sets.into_iter()
                .map(|replica_set| Step::Release { replica_set }),
        );
        // The Deployment controller gives a new count to the only active ReplicaSet, even to an old one, and ignores
        // `maxUnavailable` for that. So the old one is released first, and the pause keeps it from being made again.
        if !steps.is_empty() && deployment.is_some_and(|it| it.version != *version) {
            let next = version.clone();
            steps.splice(..0, [rehearse(), Step::Pause { next }]);
        }
        if deployment.and_then(|it| it.applied.as_ref()) != Some(&rollout) {
            steps.push(Step::Apply(Box::new(rollout)));
        }
        steps
    }

    fn rollout(&self, newest: &Manifest) -> Rollout {
        let instances = self
            .orders
            .iter()
            .filter_map(|(key, it)| Some((*key, it.version()?.to_owned())));
        let instances: BTreeMap<_, _> = instances.collect();
        let mut versions = self
            .pods
            .iter()
            .map(|it| &it.version)
            .chain(instances.values());
        let older = self
            .manifests
            .values()
            .filter(|it| it.version != newest.version);
        Rollout {
            manifest: newest.clone(),
            replicas: self.replicas(&newest.version),
            older: older.map(|it| (*it).clone()).collect(),
            keeps_keys: versions.any(|it| !self.manifests.contains_key(&**it)),
            instances,
        }
    }

    /// Keeps a ReplicaSet for each older version that is to run.
    fn retain(&self, newest: &Manifest, deployment: &Deployment) -> Vec<Step> {
        let Some(sets) = &deployment.older else {
            return Vec::new();
        };
        let mut versions = BTreeSet::from_iter(
            sets.keys()
                .map(String::as_str)
                .chain(self.manifests.keys().copied()),
        );
        versions.remove(&*newest.version);
        let step = |version: &str| {
            let replicas = self.replicas(version);
            let mut pods = self.staying().filter(|it| it.version == version);
            if let Some(have) = sets.get(version) {
                // Its controller must have seen the marks too.
                let is_marked = pods.all(|it| {
                    it.goes_first || it.instance.is_none_or(|it| self.version_of(it).is_some())
                });
                return (replicas > *have || is_marked && (replicas < *have || replicas == 0))
                    .then(|| Step::Scale {
                        replica_set: older_name(self.service, version),
                        replicas,
                    });
            }
            let pod = self.needed().find(|(it, _)| it.version == version);
            (deployment.version != version && pods.all(|it| it.replica_set.is_none())).then(|| {
                Step::Retain {
                    manifest: Box::new(self.manifests[version].clone()),
                    template_hash: pod.map_or(version, |(it, _)| &it.template_hash).to_owned(),
                    replicas,
                }
            })
        };
        versions.into_iter().filter_map(step).collect()
    }
}
