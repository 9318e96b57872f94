//! Tests that a plan writes only the changes.

use super::*;

#[test]
fn only_what_changed_is_written() {
    let mut planner = planner(CAPACITY);
    let two = table(vec![
        backend(0, BackendState::Ready),
        backend(1, BackendState::Ready),
    ]);
    plan(&two, &mut planner, NOW).unwrap();
    let mut same = two.clone();
    same.revision.index += 1;
    plan_seen(&same, &NetworkView::default(), &mut planner, NOW).unwrap();
    assert_eq!(planner.writes(), []);
    let one = table(vec![backend(0, BackendState::Ready)]);
    plan_seen(&one, &NetworkView::default(), &mut planner, NOW).unwrap();
    let writes = planner.writes();
    assert_eq!(
        writes.len(),
        6,
        "a run, four entries that point at it, and a death: {writes:?}"
    );
    let mut read = planner.have().clone();
    read.runs.clear();
    planner.read_back(read);
    assert!(
        planner.writes().len() > writes.len(),
        "all of it is looked at"
    );
}

#[test]
fn a_service_is_planned_anew_where_what_its_policy_follows_changed() {
    let on = |node, instance| table::Backend {
        node,
        ..backend(instance, BackendState::Ready)
    };
    let with = |policy, carbon| {
        let mut table = table(vec![on(2, 0), on(3, 1)]);
        table.services[0].vips[0].policy = PolicyName(policy);
        table.peers = [(2, 100), (3, carbon)]
            .map(|(number, carbon)| table::Peer {
                number,
                name: format!("c/n{number}"),
                carbon_g_kwh: Some(carbon),
                ..table::Peer::default()
            })
            .into();
        table
    };
    let loaded = NetworkView {
        load: [(on(2, 0).addr6.to_bits(), 90)].into(),
        ..NetworkView::default()
    };
    let weighed = NetworkView {
        load: [(on(2, 0), 90), (on(3, 1), 20)]
            .map(|(backend, load)| (backend.addr6.to_bits(), load))
            .into(),
        round: 1,
        ..NetworkView::default()
    };
    let estimated = NetworkView {
        estimated_us: [(2, 1_000), (3, 30_000)].into(),
        ..NetworkView::default()
    };
    let nothing = NetworkView::default();
    for (policy, follows) in [
        (Policy::Balanced, [false, false, false, false]),
        (Policy::Closest, [false, false, true, false]),
        (Policy::LeastLoaded, [false, true, false, false]),
        (Policy::Greenest, [false, false, false, true]),
    ] {
        let changes = [
            (&loaded, 100),
            (&weighed, 100),
            (&estimated, 100),
            (&nothing, 50),
        ];
        for ((sight, carbon), follows) in changes.into_iter().zip(follows) {
            let mut planner = planner(Capacity {
                slots: 1024,
                ..CAPACITY
            });
            plan(&with(policy, 100), &mut planner, NOW).unwrap();
            plan_seen(&with(policy, carbon), sight, &mut planner, NOW).unwrap();
            let writes = planner.writes();
            assert_eq!(
                !writes.is_empty(),
                follows,
                "{policy:?}: {sight:?} {carbon}"
            );
        }
    }
}
