use netmanager_api::table::ingress::{IngressPolicy, IngressRule};

use super::*;
use crate::plan::Permits;

const NAMESPACES: [&str; 2] = ["default", "ops"];
/// A declared port and two others, each with the pods' own.
const PORTS: [(u16, u16); 3] = [(80, 8080), (81, 81), (82, 82)];

/// Indexes into [`NAMESPACES`] and [`PORTS`]; `None` for a backend that is not isolated.
type Rules = Option<Vec<(usize, Option<usize>)>>;

fn policy(rules: &Rules) -> Option<IngressPolicy> {
    let rule = |&(namespace, port): &(usize, Option<usize>)| IngressRule {
        namespaces: Some([NAMESPACES[namespace].to_owned()].into()),
        pod_ports: BTreeSet::from_iter(port.map(|it| (Protocol::Tcp, PORTS[it].1, PORTS[it].1))),
        ..IngressRule::default()
    };
    Some(rules.as_ref()?.iter().map(rule).collect())
}

/// The backends that the programs may pick.
fn reached(state: &KernelState, caller: CallerKey, port_be: u16) -> Option<&Vec<u32>> {
    let view = caller.view(6, port_be, |it| state.callers.get(it).copied())?;
    let addr = Addr::from_v4(u32::from_be_bytes([10, 24, 0, 5]));
    let entry = |port_be, proto| {
        state.vips.get(&VipKey {
            addr,
            port_be,
            proto,
            view,
        })
    };
    let vip = entry(port_be, 6)
        .or(entry(VIP_ITSELF_PORT, 1).filter(|it| it.serves_undeclared(port_be)))?;
    state
        .runs
        .get(&vip.slot_base)
        .filter(|_| vip.slot_count > 0)
}

fn rules() -> impl Strategy<Value = Rules> {
    prop::option::of(prop::collection::vec(
        (0..2usize, prop::option::of(0..2usize)),
        0..3,
    ))
}

proptest! {
    #[test]
    fn a_call_goes_to_exactly_the_backends_that_admit_it(rounds in prop::collection::vec([rules(), rules(), rules()], 1..4)) {
        let mut table = table((0..3).map(|it| backend(it, BackendState::Ready)).collect());
        table.services[0].any_port = true;
        table.services[0].callers = Some(table::Callers {
            namespaces: NAMESPACES.map(str::to_owned).into(),
            services: vec![service_name(&2)],
            ..table::Callers::default()
        });
        // The last has a link within the application.
        let pods = [pod(0), PodEndpoint { namespace: "ops".to_owned(), ..pod(1) }, pod(2)];
        let mut planner = planner(Capacity { slots: 1_024, vips: 256, ..CAPACITY });
        for rules in rounds {
            let (policies, web) = (rules.each_ref().map(policy), &mut table.services[0]);
            web.callers = web.isolated_callers(|it| Vec::from_iter(&policies[it.instance as usize]));
            for present in [&pods[..1], &pods] {
                plan_for(&table, present, &NetworkView::default(), &mut planner, NOW).unwrap();
                planner.wrote(&planner.writes());
            }
            for (from, port, to) in (0..27).map(|it| (it / 9, it / 3 % 3, it % 3)) {
                let is_admitted = from == 2 || rules[to].as_ref().is_none_or(|it| it.contains(&(from, None)) || it.contains(&(from, Some(port))));
                let (caller, port_be) = (CallerKey { endpoint: pods[from].number, service: 5 }, PORTS[port].0.to_be());
                let index = planner.index_of(Addr::from_v6(table.services[0].backends[to].addr6.to_bits())).unwrap();
                prop_assert_eq!(reached(planner.have(), caller, port_be).is_some_and(|it| it.contains(&index)), is_admitted);
                prop_assert_eq!(planner.may_call(caller, index, 6, port_be), is_admitted);
            }
        }
    }
}
