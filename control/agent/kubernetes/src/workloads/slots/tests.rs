use serde_json::json;

use super::*;
use crate::{
    cluster::observed,
    manifest::{Attach, Profile, tests::with_claim},
};

/// The instance of [`with_claim`].
const KEY: InstanceKey = (0, 7);

fn service() -> ServiceName {
    "shop/web/front".parse().unwrap()
}

fn manifest() -> Manifest {
    Manifest::of(
        &service(),
        &with_claim(),
        &Attach::Chained,
        Profile::Standard,
    )
    .unwrap()
}

/// The StatefulSet and the pod of [`KEY`], as the API server returns them.
fn objects() -> (CachedSet, Pod) {
    let manifest = manifest();
    let set = manifest.slot_workload(&service(), manifest.slot().unwrap(), 1);
    let mut pod = set["spec"]["template"].clone();
    pod["metadata"]["namespace"] = json!("shop");
    pod["status"] = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
    let (_, pod) = observed::pod(&serde_json::from_value(pod).unwrap());
    let (_, set) = cached(&serde_json::from_value(set).unwrap());
    (set.unwrap(), pod.own.unwrap().1)
}

fn planned(
    order: (InstanceKey, &Order),
    (set, pod): (Option<&CachedSet>, Option<&Pod>),
    written: &Written,
) -> (Option<SlotStep>, State) {
    let (step, status) = plan(order, SlotObjects { set, pod }, written);
    (step, status.state)
}

#[test]
fn a_set_is_applied_until_it_is_as_it_was_written() {
    let ((mut set, pod), order) = (objects(), Order::Run(manifest()));
    let apply = Some(SlotStep::Apply(manifest()));
    let first = planned((KEY, &order), (None, None), &Written::Nothing);
    assert_eq!(first, (apply.clone(), State::Starting));
    let written = Written::Applied(set.state.clone());
    let settled = planned((KEY, &order), (Some(&set), Some(&pod)), &written);
    assert_eq!(settled, (None, State::Serving));
    set.state.generation += 1;
    let edited = planned((KEY, &order), (Some(&set), Some(&pod)), &written);
    assert_eq!(edited, (apply, State::Serving));
}

#[test]
fn the_next_epoch_waits_until_the_pod_of_the_last_is_gone() {
    let ((set, mut pod), order) = (objects(), Order::Run(manifest()));
    let (next, stop, nothing) = (((0, 8), &order), (KEY, &Order::Stop), &Written::Nothing);
    let both = (Some(&set), Some(&pod));
    let deleted = (Some(SlotStep::Delete), State::Stopping);
    assert_eq!(planned(stop, both, nothing), deleted);
    assert_eq!(planned(next, both, nothing), (None, State::Starting));
    pod.leaves = true;
    let leaving = (None, Some(&pod));
    assert_eq!(planned(stop, leaving, nothing), (None, State::Stopping));
    assert_eq!(planned(next, leaving, nothing), (None, State::Starting));
    assert_eq!(planned(stop, (None, None), nothing), (None, State::Gone));
    assert!(planned(next, (None, None), nothing).0.is_some());
}

#[test]
fn a_stop_deletes_a_set_that_the_cache_lacks_and_never_that_of_another_epoch() {
    let (set, pod) = objects();
    let (step, _) = planned((KEY, &Order::Stop), (None, None), &Written::Unknown);
    assert_eq!(step, Some(SlotStep::Delete));
    let (older, both) = (((0, 6), &Order::Stop), (Some(&set), Some(&pod)));
    assert_eq!(planned(older, both, &Written::Nothing), (None, State::Gone));
}
