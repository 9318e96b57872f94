use std::{
    net::{Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use ebpf_common::{
    addr::Policy,
    layout::{
        BACKEND_DRAINING, BACKEND_LIVE, BACKEND_TARGETS, Backend, CallerKey, Config,
        ENDPOINT_PLAIN_REDIRECT, Endpoint, TargetKey, VIP_CALLERS, VIP_FOLLOW, VIP_ITSELF_PORT,
        Vip,
    },
};
use netmanager_api::table::{self, BackendState, PolicyName, Protocol, Revision, Table};
use proptest::prelude::*;

use super::*;
use crate::policy::NetworkView;

mod capacity;
mod convergence;
mod endpoints;
mod incremental;
mod stress;
mod unready;
mod views;

const CAPACITY: Capacity = Capacity {
    backends: 8,
    slots: 16,
    counters: 16,
    vips: 64,
    callers: 64,
    targets: 8,
};
const NOW: Duration = Duration::from_secs(1_000);

fn node_endpoint() -> NodeEndpoint {
    NodeEndpoint {
        ifindex: 3,
        mac: [2, 0, 0, 0, 0, 1],
        host_mac: [2, 0, 0, 0, 0, 2],
        addr6: "fd12:3456:789a::1:0:1".parse().unwrap(),
        addr4: Some(Ipv4Addr::new(10, 16, 0, 1)),
    }
}

fn backend(instance: u32, state: BackendState) -> table::Backend {
    table::Backend {
        instance,
        epoch: 1,
        node: 1,
        addr6: Ipv6Addr::from_bits((0xfd12_3456_789a << 80) | (1 << 32) | u128::from(instance + 2)),
        addr4: Some(Ipv4Addr::new(10, 16, 0, 2 + instance as u8)),
        state,
        unready: false,
        ports: None,
    }
}

fn table(backends: Vec<table::Backend>) -> Table {
    Table {
        revision: Revision {
            incarnation: 1,
            index: 1,
        },
        mesh: table::Mesh {
            prefix6: "fd12:3456:789a::/48".parse().unwrap(),
            prefix4: Some("10.16.0.0/12".parse().unwrap()),
            seed: 7,
        },
        node: table::Node {
            number: 1,
            blocks4: vec!["10.16.0.0/27".parse().unwrap()],
            carbon_g_kwh: None,
        },
        peers: Vec::new(),
        services: vec![table::Service {
            name: "default/shop/web".into(),
            number: 5,
            ports: vec![table::Port {
                protocol: Protocol::Tcp,
                port: 80,
                target_port: 8080,
                follow: false,
            }],
            vips: vec![table::Vip {
                policy: PolicyName(Policy::Balanced),
                instance: None,
                addr6: "fd12:3456:789a:1000:0:5::".parse().unwrap(),
                addr4: Some(Ipv4Addr::new(10, 24, 0, 5)),
            }],
            backends,
            ..table::Service::default()
        }],
        egress: None,
        served: None,
    }
}

/// A planner for empty maps.
fn planner(capacity: Capacity) -> Planner {
    Planner::adopt(capacity, KernelState::default(), NOW)
}

/// Plans a table and does all its writes.
fn plan(table: &Table, planner: &mut Planner, now: Duration) -> Result<KernelState, Shortage> {
    let planned = plan_seen(table, &NetworkView::default(), planner, now);
    let writes = planner.writes();
    planner.wrote(&writes);
    planned.map(|()| planner.have().clone())
}

/// Plans a table without writing.
fn plan_seen(
    table: &Table,
    sight: &NetworkView,
    planner: &mut Planner,
    now: Duration,
) -> Result<(), Shortage> {
    plan_for(table, &[], sight, planner, now)
}

/// Plans a table with attached pods, without writing.
fn plan_for(
    table: &Table,
    pods: &[PodEndpoint],
    sight: &NetworkView,
    planner: &mut Planner,
    now: Duration,
) -> Result<(), Shortage> {
    let node = node_endpoint();
    let table = Arc::new(table.clone());
    let inputs = Inputs {
        table: &table,
        node: &node,
        pods,
        sight,
        tunnel: None,
        quota: 100,
    };
    planner.plan(&inputs, now)
}

fn vip_of(state: &KernelState) -> Vip {
    let key = VipKey {
        addr: Addr::from_v4(u32::from_be_bytes([10, 24, 0, 5])),
        port_be: 80u16.to_be(),
        proto: 6,
        view: 0,
    };
    state.vips[&key]
}

#[test]
fn a_table_becomes_vips_runs_and_backends() {
    let mut planner = planner(CAPACITY);
    let backends = vec![
        backend(0, BackendState::Ready),
        backend(1, BackendState::Ready),
    ];
    let state = plan(&table(backends), &mut planner, NOW).unwrap();
    assert_eq!(
        state.vips.len(),
        4,
        "two families, the port and the VIP itself"
    );
    let vip = vip_of(&state);
    assert_eq!(
        (vip.slot_count, vip.target_port_be, vip.service, vip.counter),
        (2, 8080u16.to_be(), 5, 1)
    );
    assert_eq!(
        state.runs,
        BTreeMap::from([(vip.slot_base, vec![1, 2])]),
        "both families share"
    );
    assert_eq!(state.backends[&1].flags, BACKEND_LIVE);
    assert_eq!(state.backends[&1].generation, 1);
    assert_eq!(state.local.len(), 2);
    assert_eq!(state.endpoints[&3].flags, ENDPOINT_PLAIN_REDIRECT);
}

#[test]
fn a_draining_backend_keeps_its_index_and_loses_its_slots_and_a_probing_one_has_neither() {
    let mut planner = planner(CAPACITY);
    let ready = vec![
        backend(0, BackendState::Ready),
        backend(1, BackendState::Ready),
    ];
    plan(&table(ready), &mut planner, NOW).unwrap();
    let mixed = vec![
        backend(0, BackendState::Draining),
        backend(1, BackendState::Ready),
        backend(2, BackendState::Probing),
    ];
    let state = plan(&table(mixed), &mut planner, NOW).unwrap();
    assert_eq!(state.backends[&1].flags, BACKEND_DRAINING);
    assert_eq!(state.runs[&vip_of(&state).slot_base], [2]);
    assert!(!state.backends.contains_key(&3));
}

#[test]
fn an_address_that_is_named_ready_and_draining_is_one_backend_and_ready() {
    let draining = table::Backend {
        instance: 1,
        state: BackendState::Draining,
        ..backend(0, BackendState::Ready)
    };
    let mut both = vec![backend(0, BackendState::Ready), draining.clone()];
    for _ in 0..2 {
        let state = plan(&table(both.clone()), &mut planner(CAPACITY), NOW).unwrap();
        assert_eq!(state.runs[&vip_of(&state).slot_base], [1]);
        assert_eq!(state.backends[&1].flags, BACKEND_LIVE, "{both:?}");
        both.reverse();
    }

    // In two services, whichever is planned last.
    let mut planner = planner(CAPACITY);
    let mut shared = table(vec![backend(0, BackendState::Ready)]);
    let mut other = shared.services[0].clone();
    (other.number, other.name) = (6, "default/shop/old".into());
    other.vips = Vec::new();
    other.backends = vec![draining];
    shared.services.push(other);
    let mut flags = |shared: &Table| {
        let state = plan(shared, &mut planner, NOW).unwrap();
        state.backends[&1].flags
    };
    assert_eq!(flags(&shared), BACKEND_LIVE);
    shared.services[0].backends[0].state = BackendState::Draining;
    assert_eq!(flags(&shared), BACKEND_DRAINING);
    shared.services[0].backends[0].state = BackendState::Ready;
    assert_eq!(flags(&shared), BACKEND_LIVE);
    shared.services[0].backends.clear();
    assert_eq!(flags(&shared), BACKEND_DRAINING);
    shared.services[1].backends.clear();
    assert_eq!(flags(&shared), 0);
}

#[test]
fn a_dead_backend_has_no_flags_and_its_index_names_another_only_later_and_with_a_new_generation() {
    let capacity = Capacity {
        backends: 3,
        ..CAPACITY
    };
    let mut planner = planner(capacity);
    let two = vec![
        backend(0, BackendState::Ready),
        backend(1, BackendState::Ready),
    ];
    plan(&table(two), &mut planner, NOW).unwrap();
    let other = vec![backend(1, BackendState::Ready)];
    let state = plan(&table(other.clone()), &mut planner, NOW).unwrap();
    assert_eq!(state.backends[&1].flags, 0);
    assert_eq!(
        state.backends[&1].generation, 1,
        "its flows must still see who they belonged to"
    );

    let replaced = vec![
        backend(1, BackendState::Ready),
        backend(2, BackendState::Ready),
    ];
    let early = plan(&table(replaced.clone()), &mut planner, NOW + DEAD_REST / 2);
    let error = early.unwrap_err().to_string();
    assert!(
        error.contains("default/shop/web") && error.contains("--backends"),
        "{error}"
    );
    assert_eq!(
        planner.have().backends[&2].flags,
        BACKEND_LIVE,
        "who has a place keeps it"
    );
    let late = plan(&table(replaced), &mut planner, NOW + DEAD_REST).unwrap();
    assert_eq!(late.backends[&1].generation, 2);
    assert_eq!(late.backends[&1].flags, BACKEND_LIVE);
}

#[test]
fn a_run_rests_before_its_slots_are_given_again() {
    let mut planner = planner(CAPACITY);
    let one = table(vec![backend(0, BackendState::Ready)]);
    let two = table(vec![
        backend(0, BackendState::Ready),
        backend(1, BackendState::Ready),
    ]);
    let first = vip_of(&plan(&one, &mut planner, NOW).unwrap()).slot_base;
    let state = plan(&two, &mut planner, NOW).unwrap();
    assert_eq!(state.runs[&first], [1], "the old run is still there");
    assert_ne!(vip_of(&state).slot_base, first);
    assert!(planner.is_resting());
    let rested = plan(&two, &mut planner, NOW + RUN_REST).unwrap();
    assert!(!rested.runs.contains_key(&first));
    assert!(!planner.is_resting());
}

#[test]
fn a_restarted_daemon_gives_the_same_indexes_and_runs() {
    let mut planner = planner(CAPACITY);
    let table = table(vec![
        backend(1, BackendState::Ready),
        backend(0, BackendState::Ready),
    ]);
    let before = plan(&table, &mut planner, NOW).unwrap();
    let mut adopted = Planner::adopt(CAPACITY, before, NOW);
    plan_seen(&table, &NetworkView::default(), &mut adopted, NOW).unwrap();
    assert_eq!(adopted.writes(), []);
}

#[test]
fn vips_are_pointed_after_their_run_and_backends_are_written_and_die_after_the_vips_left() {
    let mut planner = planner(CAPACITY);
    let empty = KernelState::default();
    let one = plan(
        &table(vec![backend(0, BackendState::Ready)]),
        &mut planner,
        NOW,
    )
    .unwrap();
    let position = |ops: &[Op], wanted: &dyn Fn(&Op) -> bool| ops.iter().position(wanted).unwrap();
    let ops = diff(&empty, &one);
    let vip = position(&ops, &|op| matches!(op, Op::Vip(_, Some(_))));
    assert!(position(&ops, &|op| matches!(op, Op::Run(..))) < vip);
    assert!(position(&ops, &|op| matches!(op, Op::Backend(..))) < vip);

    let other = plan(
        &table(vec![backend(1, BackendState::Ready)]),
        &mut planner,
        NOW,
    )
    .unwrap();
    let ops = diff(&one, &other);
    let last_vip = ops
        .iter()
        .rposition(|op| matches!(op, Op::Vip(..)))
        .unwrap();
    let death = position(
        &ops,
        &|op| matches!(op, Op::Backend(1, Some(b)) if b.flags == 0),
    );
    assert!(last_vip < death, "{ops:?}");
}

#[test]
fn a_vip_without_backends_stays_and_says_so() {
    let mut planner = planner(CAPACITY);
    let state = plan(&table(Vec::new()), &mut planner, NOW).unwrap();
    assert_eq!(vip_of(&state).slot_count, 0);
    assert!(state.runs.is_empty());
}

/// The changes on a node between two plans.
#[derive(Clone, Debug)]
struct Step {
    /// Services by number, each with the instances that are there and whether they drain.
    services: BTreeMap<u32, BTreeMap<u32, bool>>,
    policies: Vec<Policy>,
    /// The port behind the services' port, but for backends of another ([`own_target`]).
    target: u16,
    /// The services whose instances may call each service; `None` is all of the node.
    callers: Option<BTreeSet<u32>>,
    /// The attached pods, by number; each is an instance of the service of that number.
    pods: BTreeSet<u32>,
    unreachable: BTreeSet<u32>,
    millis: u64,
    /// The daemon restarts and adopts the maps.
    is_restart: bool,
}

/// The port on which the backend of an address listens, for as long as it lives.
fn own_target(address: u128) -> u16 {
    if address.is_multiple_of(2) {
        8080
    } else {
        9090
    }
}

/// The port at which a new flow to a VIP's port finds a backend.
fn target_of(state: &KernelState, key: &VipKey, vip: &Vip, index: u32) -> u16 {
    let target = TargetKey {
        backend: index,
        service: vip.service,
        port_be: key.port_be,
        proto: key.proto,
        pad: 0,
    };
    let has_own = state.backends[&index].flags & BACKEND_TARGETS != 0;
    let own = state.targets.get(&target).filter(|_| has_own);
    u16::from_be(own.map_or(vip.target_port_be, |port| *port as u16))
}

/// The permitted pairs of endpoint number and service number.
fn permitted(state: &KernelState) -> BTreeSet<(u32, u32)> {
    let mut permitted = BTreeSet::new();
    for vip in state.vips.values() {
        for endpoint in state.endpoints.values().map(|endpoint| endpoint.number) {
            let caller = CallerKey {
                endpoint,
                service: vip.service,
            };
            if vip.flags & VIP_CALLERS == 0 || state.callers.contains_key(&caller) {
                permitted.insert((endpoint, vip.service));
            }
        }
    }
    permitted
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let services = prop::collection::btree_map(
        1u32..4,
        prop::collection::btree_map(0u32..5, prop::bool::weighted(0.2), 0..4),
        0..4,
    );
    let policies = prop::sample::subsequence(
        vec![Policy::Balanced, Policy::Closest, Policy::LeastLoaded],
        1..=3,
    );
    let unreachable = prop::collection::btree_set(1u32..4, 0..2);
    let numbers = || prop::collection::btree_set(1u32..4, 0..3);
    let callers = (
        prop::sample::select(vec![8080, 9090]),
        prop::option::weighted(0.8, numbers()),
        numbers(),
    );
    let step = (
        services,
        policies,
        callers,
        unreachable,
        0u64..3_000,
        prop::bool::weighted(0.2),
    )
        .prop_map(
            |(services, policies, (target, callers, pods), unreachable, millis, is_restart)| Step {
                services,
                policies,
                target,
                callers,
                pods,
                unreachable,
                millis,
                is_restart,
            },
        );
    prop::collection::vec(step, 1..5)
}

impl Step {
    fn table(&self) -> Table {
        let mut table = table(Vec::new());
        let model = table.services.remove(0);
        for (&number, instances) in &self.services {
            let mut service = model.clone();
            service.number = number;
            service.name = service_name(&number);
            service.vips = self
                .policies
                .iter()
                .map(|policy| table::Vip {
                    policy: PolicyName(*policy),
                    instance: None,
                    addr6: Ipv6Addr::from_bits(
                        (0xfd12_3456_789a << 80)
                            | (1 << 76)
                            | (u128::from(policy.code()) << 72)
                            | (u128::from(number) << 32),
                    ),
                    addr4: Some(Ipv4Addr::new(10, 24 + policy.code(), 0, number as u8)),
                })
                .collect();
            service.backends = instances
                .iter()
                .map(|(instance, drains)| {
                    let state = if *drains {
                        BackendState::Draining
                    } else {
                        BackendState::Ready
                    };
                    let mut backend = backend(number * 5 + instance, state);
                    backend.node = instance % 3 + 1;
                    let own = own_target(backend.addr6.to_bits());
                    if own != self.target {
                        let mut port = model.ports[0].clone();
                        port.target_port = own;
                        backend.ports = Some(vec![port]);
                    }
                    backend
                })
                .collect();
            service.ports[0].target_port = self.target;
            service.callers = self.callers.as_ref().map(|callers| table::Callers {
                services: callers.iter().map(service_name).collect(),
                ..table::Callers::default()
            });
            table.services.push(service);
        }
        table
    }
}

fn service_name(number: &u32) -> String {
    format!("default/shop/s{number}")
}

fn pod(number: u32) -> PodEndpoint {
    PodEndpoint {
        uid: String::new(),
        number: 100 + number,
        ifindex: 100 + number,
        mac: [2, 0, 0, 0, 1, number as u8],
        host_mac: [2, 0, 0, 0, 2, number as u8],
        addr6: Ipv6Addr::from_bits((0xfd12_3456_789a << 80) | u128::from(100 + number)),
        addr4: None,
        service: Some(service_name(&number)),
        namespace: String::new(),
    }
}

/// The VIPs of which a new flow would find a backend.
fn served(state: &KernelState) -> BTreeSet<VipKey> {
    let is_live = |index: &u32| {
        state
            .backends
            .get(index)
            .is_some_and(|backend| backend.flags & BACKEND_LIVE != 0)
    };
    state
        .vips
        .iter()
        .filter(|(_, vip)| {
            let run = state.runs.get(&vip.slot_base);
            vip.slot_count > 0 && run.is_some_and(|run| run.iter().any(is_live))
        })
        .map(|(key, _)| *key)
        .collect()
}

fn cases() -> ProptestConfig {
    ProptestConfig::with_cases(std::env::var_os("WEFT_TEST_LONG").map_or(1_000, |_| 10_000))
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    fn every_prefix_of_the_writes_is_whole_and_serves_every_vip_that_was_and_will_be(
        steps in steps(),
    ) {
        let capacity = Capacity { backends: 64, slots: 256, vips: 64, counters: 64, callers: 64, targets: 64 };
        let mut planner = planner(capacity);
        let mut kernel = KernelState::default();
        let mut now = NOW;
        for step in steps {
            now += Duration::from_millis(step.millis);
            if step.is_restart {
                planner = Planner::adopt(capacity, kernel.clone(), now);
            }
            let sight = NetworkView { unreachable: step.unreachable.clone(), ..NetworkView::default() };
            let table = step.table();
            let pods: Vec<PodEndpoint> = step.pods.iter().copied().map(pod).collect();
            prop_assert_eq!(plan_for(&table, &pods, &sight, &mut planner, now), Ok(()));
            let writes = planner.writes();
            let before = served(&kernel);
            let may_before = permitted(&kernel);
            let mut after = kernel.clone();
            writes.iter().for_each(|op| after.apply(op));
            let may_after = permitted(&after);
            for (endpoint, service) in &may_after {
                let named = |callers: &BTreeSet<u32>| callers.contains(&(endpoint - 100));
                let is_named = step.callers.as_ref().is_none_or(|it| *endpoint > 100 && named(it));
                prop_assert!(is_named, "{endpoint} may call {service}");
            }
            let lasting: Vec<VipKey> = before.intersection(&served(&after)).copied().collect();
            for op in &writes {
                kernel.apply(op);
                let served = served(&kernel);
                prop_assert!(lasting.iter().all(|key| served.contains(key)), "after {op:?}");
                let may = permitted(&kernel);
                let is_there = |(endpoint, service): &&(u32, u32)| {
                    kernel.endpoints.values().any(|it| it.number == *endpoint)
                        && kernel.vips.values().any(|vip| vip.service == *service)
                };
                let lasting = may_before.intersection(&may_after).filter(is_there);
                prop_assert!(lasting.into_iter().all(|pair| may.contains(pair)), "after {op:?}");
                for (key, vip) in kernel.vips.iter().filter(|(_, vip)| vip.slot_count > 0) {
                    let run = &kernel.runs[&vip.slot_base];
                    prop_assert_eq!(run.len() as u32, vip.run_length());
                    for index in &Vec::from_iter(run.iter().copied().map(ebpf_common::pick::backend_of)) {
                        let backend = kernel.backends[index];
                        prop_assert!(backend.flags & BACKEND_LIVE != 0);
                        if key.port_be != VIP_ITSELF_PORT {
                            let own = own_target(backend.addr6.to_bits());
                            prop_assert_eq!(target_of(&kernel, key, vip, *index), own, "after {:?}", op);
                        }
                    }
                }
            }
            planner.wrote(&writes);
            // Incremental planning must equal planning from scratch.
            let mut fresh = Planner::adopt(capacity, kernel.clone(), now);
            prop_assert_eq!(plan_for(&table, &pods, &sight, &mut fresh, now), Ok(()));
            prop_assert_eq!(fresh.writes(), vec![]);
            let wanted = step.services.values().flatten().count();
            let flagged = kernel.backends.values().filter(|backend| backend.flags != 0).count();
            prop_assert_eq!(flagged, wanted, "who is not named is dead");
        }
    }
}
