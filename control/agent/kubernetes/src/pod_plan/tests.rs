use std::{collections::BTreeSet, iter};

use control_model::goal::runtime::ConfigFile;
use proptest::prelude::*;

use self::cluster::Cluster;
use super::{
    super::manifest::{Attach, Profile, tests::run},
    *,
};

mod cluster;

fn service() -> ServiceName {
    "shop/web/front".parse().unwrap()
}

/// Each version has a file of its own.
pub(crate) fn manifest(version: u64) -> Manifest {
    let mut run = run();
    run.runtime.files = vec![ConfigFile {
        path: "/etc/version".to_owned(),
        content: version.to_string(),
        mode: 0o444,
    }];
    Manifest::of(&service(), &run, &Attach::Chained, Profile::Standard).unwrap()
}

pub(crate) fn pod(number: usize) -> Pod {
    Pod {
        uid: format!("u{number}"),
        name: format!("front-{number:03}"),
        node: "n1".to_owned(),
        version: String::new(),
        instance: None,
        template_hash: String::new(),
        replica_set: None,
        state: State::Starting,
        reason: String::new(),
        leaves: false,
        goes_first: false,
        targets: None,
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
fn a_pod_without_an_order_goes_on_beside_the_ordered_ones() {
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
    let theirs = Deployment::default();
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
fn a_deployment_that_was_changed_by_hand_is_put_back() {
    let mut cluster = Cluster::default();
    let orders = BTreeMap::from([((0, 1), Order::Run(manifest(1)))]);
    cluster.settle(&orders);
    let deployment = cluster.deployment.as_mut().unwrap();
    (deployment.replicas, deployment.applied) = (5, None);
    cluster.settle(&orders);
    assert_eq!(cluster.deployment.unwrap().replicas, 1);
    assert_eq!(cluster.pods.len(), 1);
}

#[test]
fn kubernetes_alone_replaces_an_old_pod_during_a_stuck_update_and_a_rollback_keeps_it() {
    let mut cluster = Cluster::default();
    let mut orders = BTreeMap::from([((0, 1), Order::Run(manifest(1)))]);
    cluster.settle(&orders);
    cluster.serve();
    orders.insert((0, 2), Order::Run(manifest(2)));
    cluster.settle(&orders);
    cluster.pods.remove(0);
    cluster.control();
    assert_eq!(cluster.pods[1].version, manifest(1).version);
    orders.insert((0, 2), Order::Stop);
    assert_eq!(cluster.settle(&orders)[&(0, 1)].pod.as_deref(), Some("u3"));
    assert_eq!((cluster.pods.len(), cluster.made), (1, 3));
}

#[test]
fn a_new_agent_that_hears_of_the_older_version_first_leaves_the_deployment_alone() {
    let mut cluster = Cluster::default();
    let mut orders = BTreeMap::from([1, 2].map(|it| ((0, it), Order::Run(manifest(it)))));
    cluster.settle(&orders);
    orders.insert((0, 2), Order::Keep(manifest(2).version));
    assert_eq!(cluster.plan(&orders).steps, []);
}

#[test]
fn a_restart_writes_the_secret_and_then_replaces_the_pod() {
    let mut cluster = Cluster::default();
    cluster.settle(&[((0, 1), Order::Run(manifest(1)))].into());
    let steps = cluster
        .plan(&[((0, 1), Order::Stop), ((0, 2), Order::Run(manifest(1)))].into())
        .steps;
    assert!(
        matches!(
            steps[..],
            [Step::Prepare(_), Step::End { .. }, Step::Apply(_)]
        ),
        "{steps:?}"
    );
}

#[test]
fn neither_an_update_nor_its_rollback_releases_pods_before_a_dry_run() {
    let mut cluster = Cluster::default();
    let mut orders = BTreeMap::from([((0, 1), Order::Run(manifest(1)))]);
    cluster.settle(&orders);
    cluster.serve();
    for order in [Order::Run(manifest(2)), Order::Stop] {
        orders.insert((0, 2), order);
        let steps = cluster.plan(&orders).steps;
        assert!(matches!(steps[0], Step::Rehearse(_)), "{steps:?}");
        cluster.settle(&orders);
    }
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Bind {
        number: u32,
        version: u64,
    },
    /// The instances of one version get another template, as when a callee gets a VIP.
    Retemplate {
        nth: usize,
    },
    End {
        nth: usize,
    },
    Serve,
    ServeOne {
        nth: usize,
    },
    Lose {
        nth: usize,
    },
    /// The agent acts on so many steps of a plan, and restarts.
    Crash {
        steps: usize,
    },
    Control,
    Settle,
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        4 => (0..3u32, 0..3u64).prop_map(|(number, version)| Change::Bind { number, version }),
        1 => (0..4usize).prop_map(|nth| Change::Retemplate { nth }),
        2 => (0..4usize).prop_map(|nth| Change::End { nth }),
        1 => Just(Change::Serve),
        2 => (0..4usize).prop_map(|nth| Change::ServeOne { nth }),
        2 => (0..4usize).prop_map(|nth| Change::Lose { nth }),
        2 => (0..6usize).prop_map(|steps| Change::Crash { steps }),
        2 => Just(Change::Control),
        4 => Just(Change::Settle),
    ]
}

/// The instances that go on and have a ready pod.
fn serving(cluster: &Cluster, orders: &BTreeMap<InstanceKey, Order>) -> BTreeSet<InstanceKey> {
    let standings = cluster.plan(orders).standings.into_iter();
    standings
        .filter(|(_, it)| it.state == State::Serving)
        .map(|(key, _)| key)
        .collect()
}

proptest! {
    #[test]
    fn in_any_order_of_events_each_instance_keeps_a_pod_under_a_controller(changes in prop::collection::vec(change(), 1..30)) {
        let mut cluster = Cluster::default();
        let mut orders: BTreeMap<InstanceKey, Order> = BTreeMap::new();
        for (epoch, change) in iter::zip(10.., changes) {
            let before = serving(&cluster, &orders).len();
            match change {
                Change::Bind { number, version } => _ = orders.insert((number, epoch), Order::Run(manifest(version))),
                Change::Retemplate { nth } => {
                    let old = orders.values().nth(nth).filter(|it| **it != Order::Stop).cloned();
                    orders.values_mut().filter(|it| Some(&**it) == old.as_ref()).for_each(|it| *it = Order::Run(manifest(epoch)));
                }
                Change::End { nth } => orders.values_mut().skip(nth).take(1).for_each(|it| *it = Order::Stop),
                Change::Serve => cluster.serve(),
                Change::ServeOne { nth } => cluster.pods.iter_mut().skip(nth).take(1).for_each(|it| it.state = State::Serving),
                Change::Lose { nth } => cluster.pods.iter_mut().skip(nth).take(1).for_each(|it| it.leaves = true),
                Change::Crash { steps } => {
                    cluster.plan(&orders).steps.iter().take(steps).for_each(|it| cluster.carry_out(it));
                    cluster.deployment.iter_mut().for_each(|it| it.applied = None);
                }
                Change::Control => cluster.control(),
                Change::Settle => {
                    for (key, standing) in cluster.settle(&orders) {
                        prop_assert_eq!(standing.pod.is_some(), orders[&key] != Order::Stop, "{:?}", cluster);
                    }
                    prop_assert!(serving(&cluster, &orders).len() >= before, "{cluster:?}");
                    orders.retain(|_, it| *it != Order::Stop);
                }
            }
        }
        for _ in 0..3 {
            cluster.serve();
            cluster.settle(&orders);
        }
        let wanted = orders.iter().filter_map(|(key, it)| Some((Some(*key), it.version()?, true)));
        let mut have = Vec::from_iter(cluster.pods.iter().map(|it| (it.instance, &*it.version, it.replica_set.is_some())));
        have.sort_unstable();
        prop_assert_eq!(have, Vec::from_iter(wanted));
    }
}
