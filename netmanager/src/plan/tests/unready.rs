//! Tests of the `instance` VIPs of replicas that are not ready.

use super::*;

const INSTANCE_VIP: Ipv4Addr = Ipv4Addr::new(10, 31, 0, 1);

/// A service with an `instance` VIP for slot 0, which `caller` may call.
fn called_by(caller: &str, backends: Vec<table::Backend>) -> Table {
    let mut table = table(backends);
    let service = &mut table.services[0];
    service.vips.push(table::Vip {
        policy: PolicyName(Policy::Instance),
        instance: Some(0),
        addr6: "fd12:3456:789a:1700:0:5::".parse().unwrap(),
        addr4: Some(INSTANCE_VIP),
    });
    service.callers = Some(table::Callers {
        services: vec![format!("default/shop/{caller}")],
        ..table::Callers::default()
    });
    table
}

fn unready() -> table::Backend {
    table::Backend {
        unready: true,
        ..backend(0, BackendState::Draining)
    }
}

/// The backends to which the kernel opens flows for `address`.
fn reached(state: &KernelState, address: Ipv4Addr) -> Vec<u32> {
    let mut vips = state.vips.iter();
    let address = Addr::from_v4(address.to_bits());
    let (_, vip) = vips.rfind(|(key, _)| key.addr == address).unwrap();
    let slots = state
        .runs
        .get(&vip.slot_base)
        .filter(|_| vip.slot_count > 0);
    let slots = slots.into_iter().flatten().copied();
    slots
        .filter(|index| state.backends[index].flags & BACKEND_LIVE != 0)
        .collect()
}

#[test]
fn only_its_instance_vip_leads_to_an_unready_replica_and_only_on_a_replicas_node() {
    // The slot's earlier copy drains, and has the higher epoch after a rollback.
    let leaving = table::Backend {
        instance: 0,
        epoch: 2,
        ..backend(2, BackendState::Draining)
    };
    let backends = vec![unready(), backend(1, BackendState::Ready), leaving];
    for (caller, by_instance) in [("web", &[1][..]), ("client", &[])] {
        let table = called_by(caller, backends.clone());
        let state = plan(&table, &mut planner(CAPACITY), NOW).unwrap();
        assert_eq!(reached(&state, INSTANCE_VIP), by_instance, "{caller}");
        assert_eq!(reached(&state, Ipv4Addr::new(10, 24, 0, 5)), [2]);
    }
}

#[test]
fn a_replica_that_turns_unready_keeps_its_connections_and_is_marked_for_udp_flows() {
    for caller in ["web", "client"] {
        let mut planner = planner(CAPACITY);
        let ready = |instance| backend(instance, BackendState::Ready);
        let steps = [
            vec![ready(0)],
            vec![unready()],
            vec![unready(), ready(1)],
            vec![ready(0)],
        ];
        let seen = steps.map(|backends| {
            let mut table = called_by(caller, backends);
            table.services[0].ports[0].protocol = Protocol::Udp;
            let backend = plan(&table, &mut planner, NOW).unwrap().backends[&1];
            assert_eq!(backend.generation, 1, "{caller}");
            backend.flags & layout::BACKEND_UNREADY != 0
        });
        assert_eq!(seen, [false, true, true, false], "{caller}");
    }
}
