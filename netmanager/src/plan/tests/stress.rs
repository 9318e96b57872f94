//! Planned gaps, and runs with spares.

use ebpf_common::layout::{SPARE_RANK_SHIFT, VIP_HOLD};

use super::*;
use crate::feedback::Verdict;

#[test]
fn a_hold_ends_thirty_seconds_after_the_last_backend_left_whatever_tables_follow() {
    let mut planner = planner(CAPACITY);
    let mut holds = |backends: &[table::Backend], second: u64| {
        let mut table = table(backends.to_vec());
        table.services[0].holds = true;
        table.services[0].any_port = second % 2 == 1;
        let state = plan(&table, &mut planner, NOW + Duration::from_secs(second)).unwrap();
        vip_of(&state).flags & VIP_HOLD != 0
    };
    let ready = [backend(0, BackendState::Ready)];
    assert!(!holds(&ready, 0));
    let gap = [100, 111, 129, 131, 132].map(|second| holds(&[], second));
    assert_eq!(gap, [true, true, true, false, false]);
    assert!(!holds(&ready, 140) && holds(&[], 141), "the next gap");
}

#[test]
fn a_successor_adopts_a_run_with_its_spares() {
    let far = table::Backend {
        node: 9,
        ..backend(1, BackendState::Ready)
    };
    let mut table = table(vec![backend(0, BackendState::Ready), far]);
    let service = &mut table.services[0];
    service.vips[0].policy = PolicyName(Policy::Closest);
    service.backends[0].node = table.node.number;
    let limited = Verdict {
        limit: 1,
        ..Verdict::default()
    };
    let advice = [(service.backends[0].addr6.to_bits(), limited.into())];
    let sight = NetworkView {
        advice: [(service.number, advice.into())].into(),
        ..NetworkView::default()
    };
    let mut first = planner(CAPACITY);
    plan_seen(&table, &sight, &mut first, NOW).unwrap();
    first.wrote(&first.writes());
    let vip = vip_of(first.have());
    assert_eq!((vip.slot_count, vip.spares()), (1, 1));
    assert_eq!(
        first.have().runs[&vip.slot_base],
        [1, 1 << SPARE_RANK_SHIFT | 2]
    );
    let mut successor = Planner::adopt(CAPACITY, first.have().clone(), NOW);
    plan_seen(&table, &sight, &mut successor, NOW).unwrap();
    assert_eq!(successor.writes(), []);
}
