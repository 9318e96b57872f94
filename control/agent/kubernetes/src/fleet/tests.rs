use std::iter;

use control_model::assignment::Run;
use proptest::prelude::*;

use super::{
    super::manifest::{Attach, Profile, tests::run},
    *,
};

fn service() -> ServiceName {
    "shop/web/front".parse().unwrap()
}

fn manifest(version: u64) -> Manifest {
    let run = Run {
        image: Some(format!("front:{version}")),
        ..run()
    };
    Manifest::of(&service(), &run, &Attach::Chained, Profile::Standard).unwrap()
}

/// A model of one Deployment's ReplicaSets and pods, advanced one controller step at a time.
#[derive(Clone, Debug, Default)]
struct Cluster {
    deployment: Option<Deployment>,
    pods: Vec<Pod>,
    made: usize,
    is_paused: bool,
}

impl Cluster {
    fn carry_out(&mut self, step: &Step) {
        let named = |pods: &mut Vec<Pod>, name: &str| pods.iter().position(|it| it.name == name);
        match step {
            Step::Assign { pod, instance } => {
                let at = named(&mut self.pods, pod).unwrap();
                self.pods[at].instance = Some(*instance);
            }
            Step::Mark { pod } => {
                let at = named(&mut self.pods, pod).unwrap();
                self.pods[at].goes_first = true;
            }
            Step::Pause { .. } => self.is_paused = true,
            Step::Apply { manifest, replicas } => {
                self.scale(&manifest.version, *replicas);
                self.is_paused = false;
                self.deployment = Some(Deployment {
                    version: manifest.version.clone(),
                    replicas: *replicas,
                    is_ours: true,
                    is_untouched: true,
                    refusal: None,
                });
            }
            Step::Release { replica_set } => {
                let deployment = self.deployment.as_ref();
                // The controller makes the current ReplicaSet again, which adopts the pods.
                if !self.is_paused && deployment.is_some_and(|it| it.version == *replica_set) {
                    return;
                }
                for pod in &mut self.pods {
                    pod.replica_set.take_if(|it| it == replica_set);
                }
            }
            Step::End { pod } => {
                let at = named(&mut self.pods, pod).unwrap();
                assert_eq!(
                    self.pods[at].replica_set, None,
                    "its ReplicaSet would make another"
                );
                self.pods[at].leaves = true;
            }
            Step::Delete => {
                self.deployment = None;
                for pod in self.pods.iter_mut().filter(|pod| pod.replica_set.is_some()) {
                    pod.leaves = true;
                }
            }
        }
    }

    /// The Deployment controller's scaling event, at its earliest: the only active ReplicaSet gets a changed count even
    /// if its template is not `version`.
    fn scale(&mut self, version: &str, replicas: usize) {
        let deployment = self.deployment.as_ref();
        let is_changed = deployment.is_some_and(|it| it.replicas != replicas);
        let is_active = |pod: &&mut Pod| pod.replica_set.is_some() && !pod.leaves;
        let active: Vec<_> = self.pods.iter_mut().filter(is_active).collect();
        let is_old = |pod: &Pod| pod.version != version && pod.version == active[0].version;
        if is_changed && active.iter().all(|pod| is_old(pod)) {
            for pod in active.into_iter().skip(replicas) {
                pod.leaves = true;
            }
        }
    }

    /// The controllers' next step: pods of the newest version up to the replicas, older ones away once those serve.
    fn control(&mut self) {
        self.pods.retain(|pod| !pod.leaves);
        let Some(deployment) = &self.deployment else {
            return;
        };
        // Its labels are those of the same template: the ReplicaSet takes it.
        for pod in &mut self.pods {
            if pod.version == deployment.version && !pod.leaves {
                pod.replica_set = Some(deployment.version.clone());
            }
        }
        let is_new = |pod: &Pod| pod.version == deployment.version && pod.replica_set.is_some();
        let new = self.pods.iter().filter(|pod| is_new(pod)).count();
        for _ in new..deployment.replicas {
            self.made += 1;
            self.pods.push(Pod {
                uid: format!("u{}", self.made),
                name: format!("front-{}", self.made),
                node: "n1".to_owned(),
                version: deployment.version.clone(),
                instance: None,
                replica_set: Some(deployment.version.clone()),
                state: State::Starting,
                reason: String::new(),
                leaves: false,
                goes_first: false,
            });
        }
        let surplus = new.saturating_sub(deployment.replicas);
        let mut ranked: Vec<usize> = (0..self.pods.len())
            .filter(|at| is_new(&self.pods[*at]))
            .collect();
        ranked.sort_by_key(|at| {
            let pod = &self.pods[*at];
            (
                pod.state == State::Serving,
                !pod.goes_first,
                pod.name.clone(),
            )
        });
        for at in &ranked[..surplus] {
            self.pods[*at].leaves = true;
        }
        let serving = self
            .pods
            .iter()
            .filter(|pod| is_new(pod) && pod.state == State::Serving)
            .count();
        if serving >= deployment.replicas {
            let version = deployment.version.clone();
            let older = |pod: &&mut Pod| pod.replica_set.is_some() && pod.version != version;
            self.pods
                .iter_mut()
                .filter(older)
                .for_each(|pod| pod.leaves = true);
        }
    }

    fn serve(&mut self) {
        for pod in &mut self.pods {
            pod.state = State::Serving;
        }
    }

    /// Plans and acts until convergence; returns the final statuses.
    fn settle(
        &mut self,
        orders: &BTreeMap<InstanceKey, Order>,
    ) -> BTreeMap<InstanceKey, PodInstanceStatus> {
        for _ in 0..20 {
            let plan = plan(&service(), orders, &self.pods, self.deployment.as_ref());
            let is_done = plan.steps.is_empty();
            plan.steps.iter().for_each(|step| self.carry_out(step));
            let before = self.pods.clone();
            self.control();
            if is_done && self.pods == before {
                return plan.standings;
            }
        }
        panic!("it does not come to rest: {self:?}");
    }
}

fn states(standings: &BTreeMap<InstanceKey, PodInstanceStatus>) -> Vec<(InstanceKey, State)> {
    standings
        .iter()
        .map(|(life, it)| (*life, it.state))
        .collect()
}

#[test]
fn an_older_version_serves_until_the_leads_end_it() {
    let mut cluster = Cluster::default();
    let mut orders = BTreeMap::from([((0, 1), Order::Run(manifest(1)))]);
    cluster.settle(&orders);
    cluster.serve();
    assert_eq!(states(&cluster.settle(&orders)), [((0, 1), State::Serving)]);
    orders.insert((0, 2), Order::Run(manifest(2)));
    cluster.settle(&orders);
    cluster.serve();
    let both = [((0, 1), State::Serving), ((0, 2), State::Serving)];
    assert_eq!(states(&cluster.settle(&orders)), both);
    orders.insert((0, 1), Order::Stop);
    let after = [((0, 1), State::Gone), ((0, 2), State::Serving)];
    assert_eq!(states(&cluster.settle(&orders)), after);
    orders.insert((0, 2), Order::Stop);
    cluster.settle(&orders);
    assert_eq!((cluster.pods.len(), cluster.deployment), (0, None));
}

#[test]
fn ten_replicas_serve_throughout_an_update_of_two_at_a_time() {
    let serving = |standings: BTreeMap<InstanceKey, PodInstanceStatus>| {
        let all = standings.values();
        all.filter(|it| it.state == State::Serving).count()
    };
    let mut cluster = Cluster::default();
    let first = (0..10).map(|number| ((number, 1), Order::Run(manifest(1))));
    let mut orders: BTreeMap<_, _> = first.collect();
    cluster.settle(&orders);
    cluster.serve();
    for number in (0..10).step_by(2) {
        let pair = [number, number + 1];
        orders.extend(pair.map(|it| ((it, 2), Order::Run(manifest(2)))));
        assert_eq!(serving(cluster.settle(&orders)), 10);
        assert!(!cluster.is_paused);
        cluster.serve();
        orders.extend(pair.map(|it| ((it, 1), Order::Stop)));
        assert_eq!(serving(cluster.settle(&orders)), 10);
    }
    assert_eq!((cluster.pods.len(), cluster.made), (10, 20));
}

#[test]
fn what_nobody_asks_for_goes_on_beside_what_is_asked_for() {
    let mut cluster = Cluster::default();
    let first = BTreeMap::from([((0, 1), Order::Run(manifest(1)))]);
    cluster.settle(&first);
    cluster.serve();
    // The agent forgot everything.
    let kept = Order::Keep(manifest(1).version);
    let mut orders = BTreeMap::from([((0, 1), kept)]);
    assert_eq!(states(&cluster.settle(&orders)), [((0, 1), State::Serving)]);
    orders.insert((1, 2), Order::Run(manifest(1)));
    cluster.settle(&orders);
    cluster.serve();
    let both = [((0, 1), State::Serving), ((1, 2), State::Serving)];
    assert_eq!(states(&cluster.settle(&orders)), both);
}

#[test]
fn somebody_elses_deployment_is_left_alone() {
    let theirs = Deployment {
        version: String::new(),
        replicas: 3,
        is_ours: false,
        is_untouched: false,
        refusal: None,
    };
    let orders = BTreeMap::from([((0, 1), Order::Run(manifest(1)))]);
    let plan = plan(&service(), &orders, &[], Some(&theirs));
    assert_eq!(plan.steps, []);
    let standing = &plan.standings[&(0, 1)];
    assert_eq!(standing.state, State::Refused);
    assert!(standing.reason.contains("shop/web-front"), "{standing:?}");
}

#[test]
fn only_an_instance_without_a_pod_quotes_the_refusal_of_pods() {
    let mut cluster = Cluster::default();
    let mut orders = BTreeMap::from([((0, 1), Order::Run(manifest(1)))]);
    cluster.settle(&orders);
    orders.insert((1, 2), Order::Run(manifest(1)));
    cluster.deployment.as_mut().unwrap().refusal = Some("exceeded quota".to_owned());
    let plan = plan(
        &service(),
        &orders,
        &cluster.pods,
        cluster.deployment.as_ref(),
    );
    let reasons: Vec<_> = plan.standings.values().map(|it| &*it.reason).collect();
    assert_eq!(reasons, ["", "exceeded quota"]);
}

#[test]
fn what_was_changed_by_hand_is_put_back() {
    let mut cluster = Cluster::default();
    let orders = BTreeMap::from([((0, 1), Order::Run(manifest(1)))]);
    cluster.settle(&orders);
    let deployment = cluster.deployment.as_mut().unwrap();
    (deployment.replicas, deployment.is_untouched) = (5, false);
    cluster.settle(&orders);
    assert_eq!(cluster.deployment.unwrap().replicas, 1);
    assert_eq!(cluster.pods.len(), 1);
}

/// One change of what is wanted of a slot.
#[derive(Clone, Copy, Debug)]
enum Change {
    Bind { number: u32, version: u64 },
    End { nth: usize },
    Serve,
    Lose { nth: usize },
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        (0..3u32, 0..3u64).prop_map(|(number, version)| Change::Bind { number, version }),
        (0..8usize).prop_map(|nth| Change::End { nth }),
        Just(Change::Serve),
        (0..8usize).prop_map(|nth| Change::Lose { nth }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// After any sequence of changes the plan converges, no pod serves two instances, and no pod is left over.
    #[test]
    fn every_instance_of_the_newest_version_gets_a_pod_of_its_own(changes in prop::collection::vec(change(), 1..20)) {
        let mut cluster = Cluster::default();
        let mut orders: BTreeMap<InstanceKey, Order> = BTreeMap::new();
        for (epoch, change) in iter::zip(1.., changes) {
            match change {
                Change::Bind { number, version } => {
                    orders.insert((number, epoch), Order::Run(manifest(version)));
                }
                Change::End { nth } => {
                    if let Some(order) = orders.values_mut().nth(nth) {
                        *order = Order::Stop;
                    }
                }
                Change::Serve => cluster.serve(),
                Change::Lose { nth } => {
                    if nth < cluster.pods.len() {
                        cluster.pods.remove(nth);
                    }
                }
            }
            let standings = cluster.settle(&orders);
            let pods: Vec<_> = standings.values().filter_map(|it| it.pod.as_ref()).collect();
            let distinct: BTreeSet<_> = pods.iter().collect();
            prop_assert_eq!(pods.len(), distinct.len());
            prop_assert_eq!(pods.len(), cluster.pods.len());
            let newest = orders.iter().filter(|(_, it)| **it != Order::Stop).max_by_key(|((number, epoch), _)| (*epoch, *number));
            for (life, order) in &orders {
                let standing = &standings[life];
                match order {
                    Order::Stop => prop_assert_eq!(standing.state, State::Gone),
                    order if newest.is_some_and(|(_, newest)| newest == order) => prop_assert!(standing.pod.is_some()),
                    _ => {}
                }
            }
            orders.retain(|_, order| *order != Order::Stop);
        }
    }
}
