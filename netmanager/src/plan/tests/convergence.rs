//! Property test of the difference between two kernel states.

use super::*;

fn addrs() -> impl Strategy<Value = Addr> {
    (0u128..4).prop_map(|low| Addr::from_v6((0xfd << 120) | low))
}

fn endpoints() -> impl Strategy<Value = Endpoint> {
    (0u32..3).prop_map(|number| Endpoint {
        number,
        ..Endpoint::default()
    })
}

prop_compose! {
    fn states()(
        config in prop::option::of((0u64..3).prop_map(|seed| Config { seed, ..Config::default() })),
        endpoints_map in prop::collection::btree_map(0u32..4, endpoints(), 0..4),
        local in prop::collection::btree_map(addrs(), endpoints(), 0..4),
        vips in prop::collection::btree_map(
            addrs().prop_map(|addr| VipKey { addr, ..VipKey::default() }),
            (0u32..3).prop_map(|slot_count| Vip { slot_count, ..Vip::default() }),
            0..4,
        ),
        runs in prop::collection::btree_map(
            (0u32..4).prop_map(|run| run * 8), prop::collection::vec(1u32..5, 1..4), 0..4,
        ),
        backends in prop::collection::btree_map(
            1u32..5,
            (0u32..3, 1u32..3).prop_map(|(flags, generation)| {
                Backend { flags, generation, ..Backend::default() }
            }),
            0..4,
        ),
        callers in prop::collection::btree_map(
            (0u32..3, 0u32..3).prop_map(|(endpoint, service)| CallerKey { endpoint, service }),
            Just(1u32),
            0..4,
        ),
        targets in prop::collection::btree_map(
            (1u32..4).prop_map(|backend| TargetKey { backend, ..TargetKey::default() }),
            1u32..3,
            0..4,
        ),
    ) -> KernelState {
        KernelState { config, endpoints: endpoints_map, local, vips, callers, runs, backends, targets }
    }
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    fn applying_the_difference_gives_the_wanted_state(have in states(), want in states()) {
        let mut state = have.clone();
        for op in diff(&have, &want) {
            state.apply(&op);
        }
        prop_assert_eq!(&state, &want);
        prop_assert_eq!(diff(&state, &want), vec![]);
    }
}
