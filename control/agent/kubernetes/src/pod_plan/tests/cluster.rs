//! A model of Kubernetes' controllers for one Deployment, its ReplicaSets and its Secret.

use std::cmp::Reverse;

use super::*;
use crate::manifest::older_name;

#[derive(Clone, Debug, PartialEq)]
struct ReplicaSet {
    version: String,
    template_hash: String,
    replicas: usize,
    is_deployed: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Cluster {
    pub(super) deployment: Option<Deployment>,
    pub(super) pods: Vec<Pod>,
    pub(super) made: usize,
    pub(super) is_paused: bool,
    sets: BTreeMap<String, ReplicaSet>,
    secret: BTreeMap<String, String>,
}

fn secret(manifest: &Manifest) -> BTreeMap<String, String> {
    serde_json::from_value(manifest.secret(&service(), "").unwrap()["data"].take()).unwrap()
}

impl Cluster {
    fn pod(&mut self, name: &str) -> &mut Pod {
        self.pods.iter_mut().find(|it| it.name == name).unwrap()
    }

    pub(super) fn carry_out(&mut self, step: &Step) {
        match step {
            Step::Assign { pod, instance } => self.pod(pod).instance = Some(*instance),
            Step::Retarget { pod, targets } => self.pod(pod).targets = Some(targets.clone()),
            Step::Mark { pod } => self.pod(pod).goes_first = true,
            Step::End { pod } => self.pod(pod).leaves = true,
            Step::Pause { .. } => self.is_paused = true,
            Step::Prepare(_) | Step::Rehearse(_) => {}
            Step::Apply(rollout) => self.apply(rollout),
            Step::Retain {
                manifest,
                template_hash,
                replicas,
            } => {
                let set = ReplicaSet {
                    version: manifest.version.clone(),
                    template_hash: template_hash.clone(),
                    replicas: *replicas,
                    is_deployed: false,
                };
                self.sets
                    .entry(older_name(&service(), &manifest.version))
                    .or_insert(set);
            }
            Step::Scale {
                replica_set,
                replicas: 0,
            } => _ = self.sets.remove(replica_set),
            Step::Scale {
                replica_set,
                replicas,
            } => self.sets.get_mut(replica_set).unwrap().replicas = *replicas,
            Step::Release { replica_set } => {
                self.sets.remove(replica_set);
                for pod in &mut self.pods {
                    pod.replica_set.take_if(|it| it == replica_set);
                }
            }
            Step::Delete => (self.deployment, self.sets) = Default::default(),
        }
        for pod in &mut self.pods {
            pod.leaves |= pod
                .replica_set
                .as_ref()
                .is_some_and(|it| !self.sets.contains_key(it));
        }
    }

    fn apply(&mut self, rollout: &Rollout) {
        self.secret.retain(|_, _| rollout.keeps_keys);
        self.secret = secret(
            &rollout
                .manifest
                .beside(&rollout.older, self.secret.clone())
                .unwrap(),
        );
        // The scaling event: the only active ReplicaSet gets a changed count, whatever its template.
        let mut active = Vec::from_iter(
            self.sets
                .values_mut()
                .filter(|it| it.is_deployed && it.replicas > 0),
        );
        if let [only] = &mut active[..]
            && self
                .deployment
                .as_ref()
                .is_some_and(|it| it.replicas != rollout.replicas)
        {
            only.replicas = rollout.replicas;
        }
        self.is_paused = false;
        self.deployment = Some(Deployment {
            version: rollout.manifest.version.clone(),
            replicas: rollout.replicas,
            is_ours: true,
            applied: Some(rollout.clone()),
            ..Deployment::default()
        });
    }

    /// One round of all controllers.
    pub(super) fn control(&mut self) {
        self.pods.retain(|pod| !pod.leaves);
        if let Some(deployment) = self.deployment.as_ref().filter(|_| !self.is_paused) {
            let hash = format!("h{}", deployment.version);
            let name = format!("web-front-{hash}");
            let serving = self
                .pods
                .iter()
                .filter(|it| it.replica_set.as_ref() == Some(&name) && it.state == State::Serving);
            if serving.count() >= deployment.replicas {
                self.sets
                    .values_mut()
                    .filter(|it| it.is_deployed)
                    .for_each(|it| it.replicas = 0);
            }
            let set = ReplicaSet {
                version: deployment.version.clone(),
                template_hash: hash,
                replicas: deployment.replicas,
                is_deployed: true,
            };
            self.sets.insert(name, set);
        }
        for (name, set) in &self.sets {
            let selected = self
                .pods
                .iter_mut()
                .filter(|it| it.template_hash == set.template_hash);
            let mut own = Vec::from_iter(selected.filter_map(|it| {
                (it.replica_set.get_or_insert(name.clone()) == name).then_some(it)
            }));
            own.sort_by_key(|it| (Reverse(it.state == State::Serving), it.goes_first));
            own.iter_mut()
                .skip(set.replicas)
                .for_each(|it| it.leaves = true);
            for _ in own.len()..set.replicas {
                self.made += 1;
                self.pods.push(Pod {
                    version: set.version.clone(),
                    template_hash: set.template_hash.clone(),
                    replica_set: Some(name.clone()),
                    ..pod(self.made)
                });
            }
        }
    }

    pub(super) fn serve(&mut self) {
        for pod in &mut self.pods {
            pod.state = State::Serving;
        }
    }

    pub(super) fn plan(&self, orders: &BTreeMap<InstanceKey, Order>) -> Plan {
        let older = self.sets.values().filter(|it| !it.is_deployed);
        let older = Some(older.map(|it| (it.version.clone(), it.replicas)).collect());
        let deployment = self.deployment.clone().map(|it| Deployment { older, ..it });
        plan(&service(), orders, &self.pods, deployment.as_ref())
    }

    /// Plans and acts until convergence; returns the final statuses. No instance may get the pod of a stopped one, which
    /// would escape a restart, and each must find its files.
    pub(super) fn settle(
        &mut self,
        orders: &BTreeMap<InstanceKey, Order>,
    ) -> BTreeMap<InstanceKey, PodInstanceStatus> {
        for _ in 0..20 {
            let (plan, before) = (self.plan(orders), self.clone());
            for step in &plan.steps {
                if let Step::Assign { pod, .. } = step {
                    assert_ne!(
                        self.pod(pod).instance.and_then(|it| orders.get(&it)),
                        Some(&Order::Stop)
                    );
                }
                self.carry_out(step);
            }
            self.control();
            if plan.steps.is_empty() && *self == before {
                for order in orders.values() {
                    assert!(
                        !matches!(order, Order::Run(it) if secret(it).keys().any(|key| !self.secret.contains_key(key)))
                    );
                }
                return plan.standings;
            }
        }
        panic!("it does not come to rest: {self:?}");
    }
}
