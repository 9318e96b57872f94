//! Tests of callers' permissions and backends' target ports.

use ebpf_common::layout::{VIP_ANY_PORT, VIP_NO_HOSTS};

use super::*;

#[test]
fn hosts_are_barred_from_all_but_the_published_port() {
    let mut table = table(vec![backend(0, BackendState::Ready)]);
    let service = &mut table.services[0];
    let published = table::HostPort {
        policy: service.vips[0].policy,
        protocol: service.ports[0].protocol,
        port: service.ports[0].port,
    };
    service.ports.push(table::Port {
        port: 9090,
        ..service.ports[0].clone()
    });
    service.callers = Some(table::Callers {
        hosts: true,
        host_ports: vec![published],
        ..table::Callers::default()
    });
    let mut planner = planner(CAPACITY);
    plan_for(&table, &[], &NetworkView::default(), &mut planner, NOW).unwrap();
    let writes = planner.writes();
    planner.wrote(&writes);
    let vips = planner.have().vips.iter();
    let open = vips.filter(|(_, vip)| vip.flags & VIP_NO_HOSTS == 0);
    let open: Vec<_> = open.map(|(key, _)| u16::from_be(key.port_be)).collect();
    assert_eq!(open, [published.port; 2], "one for each family");
}

#[test]
fn callers_are_the_endpoints_that_a_link_or_a_grant_names() {
    let mut table = table(vec![backend(0, BackendState::Ready)]);
    let mut planner = planner(CAPACITY);
    let kubernetes = |number, namespace: &str, service: Option<&str>| PodEndpoint {
        namespace: namespace.to_owned(),
        service: service.map(str::to_owned),
        ..pod(number)
    };
    let pods = [
        pod(1),
        pod(2),
        kubernetes(3, "ops", None),
        // Its annotation claims a service of another namespace.
        kubernetes(4, "guests", Some("default/shop/s1")),
    ];
    let mut called_by = |callers: Option<table::Callers>, pods: &[PodEndpoint]| -> Vec<u32> {
        table.services[0].callers = callers;
        plan_for(&table, pods, &NetworkView::default(), &mut planner, NOW).unwrap();
        let writes = planner.writes();
        planner.wrote(&writes);
        let may = permitted(planner.have()).into_iter();
        may.map(|(endpoint, _)| endpoint).collect()
    };
    let named = |services: &[&str], namespaces: &[&str], hosts| {
        let owned = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        Some(table::Callers {
            isolation: None,
            services: owned(services),
            namespaces: owned(namespaces),
            hosts,
            host_ports: Vec::new(),
        })
    };
    assert_eq!(called_by(None, &pods), [1, 101, 102, 103, 104]);
    assert_eq!(called_by(named(&[], &[], false), &pods), [0; 0]);
    let linked = named(&["default/shop/s1"], &[], false);
    assert_eq!(called_by(linked.clone(), &pods), [101]);
    assert_eq!(called_by(linked.clone(), &pods[1..]), [0; 0], "it is gone");
    assert_eq!(called_by(linked, &pods), [101], "the table is the same");
    assert_eq!(
        called_by(named(&[], &["default"], false), &pods),
        [101, 102]
    );
    assert_eq!(
        called_by(named(&[], &["ops", "guests"], true), &pods),
        [1, 103, 104]
    );

    let error = {
        let capacity = Capacity {
            callers: 1,
            ..CAPACITY
        };
        table.services[0].callers = named(&[], &["default"], false);
        let mut planner = Planner::adopt(capacity, KernelState::default(), NOW);
        plan_for(&table, &pods, &NetworkView::default(), &mut planner, NOW).unwrap_err()
    };
    assert!(error.to_string().contains("--vips"), "{error}");
}

#[test]
fn a_port_is_answered_by_the_backends_that_serve_it() {
    let port = |port, target_port| table::Port {
        protocol: Protocol::Tcp,
        port,
        target_port,
        follow: false,
    };
    let mut table = table(vec![
        backend(0, BackendState::Ready),
        backend(1, BackendState::Ready),
    ]);
    table.services[0].ports = vec![port(80, 8080), port(81, 8081), port(82, 8082)];
    table.services[0].backends[0].ports = Some(vec![port(80, 9090), port(81, 8081)]);
    let state = plan(&table, &mut planner(CAPACITY), NOW).unwrap();
    for (declared, expected) in [
        (80, vec![(1, 9090), (2, 8080)]),
        (81, vec![(1, 8081), (2, 8081)]),
        (82, vec![(2, 8082)]),
    ] {
        let is_it = |(key, _): &(&VipKey, &Vip)| key.port_be == u16::to_be(declared);
        let entries: Vec<_> = state.vips.iter().filter(is_it).collect();
        assert_eq!(entries.len(), 2, "both families");
        for (key, vip) in entries {
            let run = state.runs[&vip.slot_base].iter();
            let found = run.map(|index| (*index, target_of(&state, key, vip, *index)));
            assert_eq!(found.collect::<Vec<_>>(), expected, "port {declared}");
        }
    }
}

#[test]
fn only_the_datagrams_of_a_port_that_says_so_follow() {
    let mut table = table(vec![backend(0, BackendState::Ready)]);
    let ports = &mut table.services[0].ports;
    let udp = |port, follow| table::Port {
        protocol: Protocol::Udp,
        port,
        target_port: port,
        follow,
    };
    ports[0].follow = true;
    ports.extend([udp(53, true), udp(54, false)]);
    let state = plan(&table, &mut planner(CAPACITY), NOW).unwrap();
    for (key, vip) in &state.vips {
        let follows = (key.port_be, key.proto) == (53_u16.to_be(), 17);
        assert_eq!(vip.flags, if follows { VIP_FOLLOW } else { 0 }, "{key:?}");
    }
}

#[test]
fn writes_never_overfill_a_map_whose_entries_are_replaced() {
    let capacity = Capacity {
        callers: 1,
        targets: 1,
        ..CAPACITY
    };
    let mut planner = planner(capacity);
    let mut kernel = KernelState::default();
    // The second plan only makes room.
    for (number, fits) in [(1, true), (2, false), (2, true)] {
        let mut table = table(vec![backend(number, BackendState::Ready)]);
        let service = &mut table.services[0];
        service.backends[0].ports = Some(service.ports.clone());
        service.ports[0].target_port = 9090;
        service.callers = Some(table::Callers {
            services: vec![service_name(&number)],
            ..table::Callers::default()
        });
        let sight = NetworkView::default();
        let planned = plan_for(&table, &[pod(number)], &sight, &mut planner, NOW);
        let writes = planner.writes();
        for op in &writes {
            kernel.apply(op);
            assert!(
                kernel.callers.len().max(kernel.targets.len()) <= 1,
                "{op:?}"
            );
        }
        planner.wrote(&writes);
        assert_eq!(planned.is_ok(), fits, "{planned:?}");
    }
    assert_eq!((kernel.callers.len(), kernel.targets.len()), (1, 1));
}

#[test]
fn any_port_never_stands_in_for_a_declared_port() {
    let mut table = table(vec![backend(0, BackendState::Ready)]);
    table.services[0].any_port = true;
    // Each family needs two entries, and then one for the backend.
    for (vips, families) in [(6, 2), (3, 1)] {
        let mut planner = planner(Capacity { vips, ..CAPACITY });
        let planned = plan_for(&table, &[], &NetworkView::default(), &mut planner, NOW);
        assert_eq!(planned.is_ok(), families == 2);
        let (mut kernel, mut opened) = (KernelState::default(), 0);
        for op in &planner.writes() {
            if let Op::Vip(key, Some(vip)) = op
                && vip.flags & VIP_ANY_PORT != 0
            {
                assert!(kernel.vips.keys().any(|it| it.addr == key.addr), "{key:?}");
                opened += 1;
            }
            kernel.apply(op);
        }
        assert_eq!(opened, families);
    }
}

#[test]
fn a_backend_of_a_group_has_one_index_and_the_name_of_its_own_service() {
    let mut table = table(vec![backend(0, BackendState::Ready)]);
    let own = table.services[0].name.clone();
    let mut group = table::Service {
        name: "default/shop/group".to_owned(),
        number: 99,
        vips: Vec::new(),
        members: vec![own.clone()],
        ..table.services[0].clone()
    };
    group.backends[0].instance = 1_000;
    table.services.push(group);
    let state = plan(&table, &mut planner(CAPACITY), NOW).unwrap();
    let names = crate::observe::Names::of("n1", &table, &state, &Default::default());
    let named = names
        .backends
        .values()
        .map(|it| (&*it.service, it.instance));
    assert_eq!(named.collect::<Vec<_>>(), [(&*own, 0)]);
}
