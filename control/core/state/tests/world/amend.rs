use std::sync::Arc;

use control_model::{
    assignment::{Assignment, Want},
    declared::{Export, ExportedPod},
    goal::PolicyName,
    report::{EndpointFact, InstanceReport, Phase, Report, TerminatingPod},
    table::amend::{LocalPods, LocalState, Tables, amend, amend_recovered},
};
use control_planner::world::World;
use control_state::{
    assignment,
    command::Command,
    declared::Declaration,
    fixture::{name, service},
    table::project,
};
use netmanager_table::{Backend, BackendState, Service};

const GOAL: &str = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: site }
spec:
  services:
    - name: web
      command: [web]
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      constraints: { tier: [edge] }
    - { name: client, command: [client], constraints: { tier: [edge] } }
  links: [{ from: client, to: web }]
";
const WEB: &str = "default/site/web";
const CLIENT: &str = "default/site/client";

/// The inputs of the edge's agent.
#[derive(Clone)]
struct Edge {
    tables: Tables,
    assignments: Vec<Assignment>,
    state: LocalState,
    pods: LocalPods,
}

impl Edge {
    fn of(world: &World) -> Self {
        let edge = name("edge");
        let report = world.agents[&edge].cluster.report();
        let table = |node: &String| {
            let table = project(&world.kb, &edge, node).unwrap();
            (node.clone(), Arc::new(table))
        };
        Self {
            tables: report.nodes.keys().map(table).collect(),
            assignments: assignment::project(&world.kb, &edge),
            state: LocalState::of(&report),
            pods: LocalPods::default(),
        }
    }

    fn amended(&self) -> Tables {
        amend(&self.tables, &self.assignments, &self.state, &self.pods)
    }

    fn instance(&mut self, service: &str) -> &mut InstanceReport {
        let mut instances = self.state.instances.iter_mut();
        instances.find(|it| it.id.service == service).unwrap()
    }

    /// The backends of a service in the amended table of the client's node.
    fn backends(&mut self, service: &str) -> Vec<Backend> {
        let table = &self.amended()[&self.instance(CLIENT).node];
        let service = table.services.iter().find(|it| it.name == service);
        service.unwrap().backends.clone()
    }

    fn ready_epochs(&mut self) -> Vec<u64> {
        let backends = self.backends(WEB).into_iter();
        let ready = backends.filter(|it| it.state == BackendState::Ready);
        ready.map(|it| it.epoch).collect()
    }
}

fn running(goal: &str) -> World {
    let mut world = World::at_level(12);
    world.deploy(goal);
    world
}

/// Gives a service's instance a new endpoint, on its node or on the other one.
fn restart(world: &mut World, service: &str, node: fn(&str) -> &str) {
    let cluster = &mut world.agent("edge").cluster;
    let mut running = cluster.running.clone().into_iter();
    let (id, (from, load)) = running.find(|(id, _)| id.service == service).unwrap();
    cluster.kill(&id);
    cluster.start(&id, node(&from).to_owned(), load);
}

fn same(node: &str) -> &str {
    node
}

fn other(node: &str) -> &str {
    if node == "n1" { "n2" } else { "n1" }
}

#[test]
fn tables_that_are_current_stay_as_they_are_through_an_update() {
    let mut world = running(GOAL);
    world.apply(&GOAL.replace("8080", "9090")).unwrap();
    for step in 0..20 {
        world.run(1);
        let edge = Edge::of(&world);
        for (node, table) in edge.amended() {
            assert!(
                Arc::ptr_eq(&table, &edge.tables[&node]),
                "{step}: {table:?}"
            );
        }
    }
}

#[test]
fn a_cut_off_cluster_gets_the_backends_and_links_that_the_leads_would_give_it() {
    let nodes: [fn(&str) -> &str; 2] = [same, other];
    for (web, client) in nodes.into_iter().flat_map(|web| nodes.map(|it| (web, it))) {
        let mut world = running(GOAL);
        let tables = Edge::of(&world).tables;
        restart(&mut world, WEB, web);
        restart(&mut world, CLIENT, client);
        let mut cut_off = Edge {
            tables,
            ..Edge::of(&world)
        };
        let node = cut_off.instance(CLIENT).node.clone();
        world.run(1);
        let (amended, heard) = (cut_off.amended(), Edge::of(&world).tables);
        assert_ne!(cut_off.tables[&node].services, heard[&node].services);
        assert_eq!(amended[&node].services, heard[&node].services);
        assert_eq!(amended[&node].revision, cut_off.tables[&node].revision);
    }
}

/// Moves the web instance to the other node, and reports its earlier pod as terminating.
fn evict(world: &mut World) -> (Report, TerminatingPod) {
    let before = Edge::of(world).instance(WEB).clone();
    restart(world, WEB, other);
    let pod = TerminatingPod {
        node: before.node,
        endpoint: before.endpoint.unwrap(),
        is_serving: true,
    };
    let mut report = world.agent("edge").cluster.report();
    let mut instances = report.instances.iter_mut();
    let web = instances.find(|it| it.id.service == WEB).unwrap();
    web.terminating = vec![pod.clone()];
    (report, pod)
}

fn log(world: &mut World, report: &Report) {
    let cluster = name("edge");
    let command = Command::Report {
        session: world.kb.clusters()[&cluster].session,
        cluster,
        report: Box::new(report.clone()),
    };
    world.one(command).unwrap();
}

#[test]
fn a_terminating_pod_drains_until_it_is_gone_with_or_without_the_leads() {
    let mut world = running(GOAL);
    let stale = Edge::of(&world).tables;
    let (report, pod) = evict(&mut world);
    log(&mut world, &report);
    let mut heard = Edge {
        state: LocalState::of(&report),
        ..Edge::of(&world)
    };
    for (node, table) in heard.amended() {
        assert!(Arc::ptr_eq(&table, &heard.tables[&node]), "{table:?}");
    }
    let backends = heard.backends(WEB);
    let states: Vec<_> = backends.iter().map(|it| it.state).collect();
    assert_eq!(states, [BackendState::Ready, BackendState::Draining]);
    assert_eq!(backends[1].addr6, pod.endpoint.addr6);
    let mut cut_off = Edge {
        tables: stale,
        ..heard.clone()
    };
    assert_eq!(cut_off.backends(WEB), backends);

    heard.instance(WEB).terminating.clear();
    assert_eq!(heard.backends(WEB), backends[..1]);
    let report = world.agent("edge").cluster.report();
    log(&mut world, &report);
    let tables = Edge::of(&world).tables;
    let services = tables.values().flat_map(|it| &it.services);
    assert!(services.flat_map(|it| &it.backends).eq(&backends[..1]));
}

#[test]
fn a_terminating_pod_takes_new_flows_while_it_serves_and_no_other_does() {
    for (is_serving, state) in [(true, BackendState::Ready), (false, BackendState::Draining)] {
        let mut world = running(GOAL);
        let stale = Edge::of(&world).tables;
        let (mut report, pod) = evict(&mut world);
        let mut instances = report.instances.iter_mut();
        let web = instances.find(|it| it.id.service == WEB).unwrap();
        (web.phase, web.endpoint) = (Phase::Starting, None);
        web.terminating[0].is_serving = is_serving;
        log(&mut world, &report);
        let mut heard = Edge {
            state: LocalState::of(&report),
            ..Edge::of(&world)
        };
        // Other clusters get the leads' tables as they are.
        for (node, table) in heard.amended() {
            assert!(Arc::ptr_eq(&table, &heard.tables[&node]), "{table:?}");
        }
        let backends = heard.backends(WEB);
        let listed = Vec::from_iter(backends.iter().map(|it| (it.addr6, it.state)));
        assert_eq!(listed, [(pod.endpoint.addr6, state)]);
        let mut cut_off = Edge {
            tables: stale,
            ..heard.clone()
        };
        assert_eq!(cut_off.backends(WEB), backends);

        // The agent sees the successor ready before the leads do.
        let terminating = heard.instance(WEB).terminating.clone();
        heard.state = Edge::of(&world).state;
        heard.instance(WEB).terminating = terminating;
        let states = Vec::from_iter(heard.backends(WEB).iter().map(|it| it.state));
        assert_eq!(states, [BackendState::Ready, BackendState::Draining]);
    }
}

#[test]
fn draining_pods_stay_listed_on_a_detached_node_and_not_on_a_lost_one() {
    let mut world = running(GOAL);
    world.one(Command::RaiseLevel { level: 14 }).unwrap();
    let (mut report, _) = evict(&mut world);
    for instance in &mut report.instances {
        instance.phase = Phase::NotReady;
    }
    for (is_detached, listed) in [(true, 2), (false, 0)] {
        for node in report.nodes.values_mut() {
            (node.ready, node.host.is_detached) = (false, is_detached);
        }
        log(&mut world, &report);
        let tables = Edge::of(&world).tables;
        let mut services = tables.values().flat_map(|it| &it.services);
        let web = services.find(|it| it.name == WEB).unwrap();
        assert_eq!(web.backends.len(), listed);
    }
}

#[test]
fn a_failed_probe_closes_connections_on_request_with_or_without_the_leads() {
    let mut world = running(GOAL);
    world.one(Command::RaiseLevel { level: 15 }).unwrap();
    let asks = |world: &World| {
        let mut orders = Edge::of(world).assignments.into_iter();
        orders.any(|it| matches!(it.want, Want::Run(run) if run.closes_connections))
    };
    assert!(!asks(&world));
    let field = "command: [web]\n      closeConnectionsOnUnready: true";
    world.apply(&GOAL.replace("command: [web]", field)).unwrap();
    assert!(asks(&world));
    let mut report = world.agent("edge").cluster.report();
    for (closes, listed) in [(false, 1), (true, 0), (false, 1)] {
        let mut cut_off = Edge::of(&world);
        for instance in report
            .instances
            .iter_mut()
            .filter(|it| it.id.service == WEB)
        {
            (instance.phase, instance.closes_connections) = (Phase::NotReady, closes);
        }
        cut_off.state = LocalState::of(&report);
        assert_eq!(cut_off.backends(WEB).len(), listed);
        log(&mut world, &report);
        let tables = Edge::of(&world).tables;
        let mut services = tables.values().flat_map(|it| &it.services);
        assert_eq!(
            services.find(|it| it.name == WEB).unwrap().backends.len(),
            listed
        );
    }
}

#[test]
fn the_node_of_a_terminating_pod_keeps_its_links_from_level_12() {
    let both = "[{ from: client, to: web }, { from: web, to: client }]";
    for (level, is_kept) in [(11, false), (12, true)] {
        let mut world = World::at_level(level);
        let goal = GOAL.replace("[{ from: client, to: web }]", both);
        let port = "command: [client], ports: [{ name: http, port: 80, targetPort: 8080 }],";
        world.deploy(&goal.replace("command: [client],", port));
        let (report, pod) = evict(&mut world);
        log(&mut world, &report);
        let table = project(&world.kb, &name("edge"), &pod.node).unwrap();
        assert_eq!(table.services.iter().any(|it| it.name == CLIENT), is_kept);
    }
}

#[test]
fn a_backend_follows_its_instance_whatever_the_leads_heard_last() {
    for heard in [Phase::Ready, Phase::NotReady, Phase::Starting] {
        let mut world = running(GOAL);
        let agent = world.agent("edge");
        match heard {
            Phase::NotReady => _ = agent.mute.insert(WEB.to_owned()),
            Phase::Starting => _ = agent.loads.insert(WEB.to_owned()),
            _ => {}
        }
        world.run(1);
        let mut edge = Edge::of(&world);
        for (phase, states) in [
            (Phase::Ready, &[BackendState::Ready][..]),
            (Phase::NotReady, &[BackendState::Draining]),
            (Phase::Starting, &[]),
            (Phase::Stopped, &[]),
            (Phase::Completed, &[]),
        ] {
            edge.instance(WEB).phase = phase;
            let listed: Vec<_> = edge.backends(WEB).iter().map(|it| it.state).collect();
            assert_eq!(listed, states, "{heard:?}, then {phase:?}");
        }
    }
}

#[test]
fn only_the_copy_that_the_table_chose_takes_traffic_whichever_assignments_came_last() {
    let mut world = running(GOAL);
    world.apply(&GOAL.replace("[web]", "[web, v2]")).unwrap();
    let mut steps = Vec::new();
    for _ in 0..20 {
        world.run(1);
        steps.push((Edge::of(&world), world.live(&service(WEB).slot(0)).0));
    }
    // Both copies run and are ready.
    steps.retain(|(edge, _)| edge.state.instances.len() == 3);
    assert_ne!(steps.first().unwrap().1, steps.last().unwrap().1);
    for (at, (edge, live)) in steps.iter().enumerate() {
        for (earlier, _) in &steps[..=at] {
            let mut edge = Edge {
                assignments: earlier.assignments.clone(),
                state: steps[0].0.state.clone(),
                ..edge.clone()
            };
            assert_eq!(edge.ready_epochs(), [*live], "step {at}");
        }
    }
}

#[test]
fn a_copy_that_the_leads_replaced_is_not_listed_again() {
    let mut edge = Edge::of(&running(GOAL));
    let node = edge.instance(CLIENT).node.clone();
    let table = Arc::make_mut(edge.tables.get_mut(&node).unwrap());
    table.services[0].backends[0].epoch = 99;
    assert_eq!(edge.ready_epochs(), [99]);
}

#[test]
fn nodes_that_begin_to_exchange_traffic_become_peers_with_their_present_keys() {
    let mut edge = Edge::of(&running(GOAL));
    // As in a large mesh: only the landmark n0 is the peer of both.
    let mut landmark = (*edge.tables["n1"]).clone();
    landmark.peers.extend(edge.tables["n2"].peers.clone());
    (landmark.node.number, landmark.services) = (99, Vec::new());
    for table in edge.tables.values_mut() {
        Arc::make_mut(table).peers.clear();
    }
    edge.tables.insert("n0".to_owned(), Arc::new(landmark));
    let node = edge.state.nodes.get_mut("n2").unwrap();
    node.public_key = "renewed".to_owned();
    let node = node.clone();
    edge.state.nodes.insert("n0".to_owned(), node);
    edge.instance(WEB).node = "n1".to_owned();
    edge.instance(CLIENT).node = "n2".to_owned();
    let tables = edge.amended();
    let keys = |node: &str| Vec::from_iter(tables[node].peers.iter().map(|it| &*it.public_key));
    assert_eq!([keys("n1"), keys("n2")], [["renewed"], ["edge/n1"]]);
}

#[test]
fn the_links_of_a_node_that_left_count_only_while_the_leads_know_it() {
    let mut edge = Edge::of(&running(GOAL));
    let left = edge.instance(CLIENT).node.clone();
    let stays = other(&left);
    edge.state.nodes.remove(&left);
    edge.instance(CLIENT).node = stays.to_owned();
    assert_eq!(edge.amended()[stays].services.len(), 1);
    let number = edge.tables[&left].node.number;
    let table = Arc::make_mut(edge.tables.get_mut(stays).unwrap());
    table.peers.retain(|it| it.number != number);
    assert_eq!(edge.amended()[stays].services, []);
}

#[test]
fn replaced_pods_serve_and_call_an_export_that_the_leads_took() {
    let cart = service("default/kubernetes/cart");
    let export = |node: &str, endpoint: u16| Export {
        policies: [PolicyName(ebpf_common::addr::Policy::Balanced)].into(),
        pods: vec![ExportedPod {
            node: node.into(),
            endpoint: EndpointFact {
                addr6: [0xfd00, 0, 0, 0, 0, 0, 0, endpoint].into(),
                addr4: None,
            },
            is_ready: true,
            is_last_resort: false,
            ports: None,
            hostname: None,
        }],
        ..Export::default()
    };
    // The exporting cluster, its number of pods, and the endpoint that the edge's callers reach.
    for (exporter, count, reached) in [("edge", 1, 8), ("edge", 0, 8), ("fog", 1, 7)] {
        let mut heard = export("n1", 7);
        heard.pods.truncate(count);
        let mut world = running(&GOAL.replace("site }", "site, namespace: other }"));
        for (cluster, declaration) in [
            (exporter, Declaration::Export(cart.clone(), Some(heard))),
            (
                "edge",
                Declaration::Clients(name("default"), ["n1".into()].into()),
            ),
        ] {
            let declare = Command::Declare {
                cluster: name(cluster),
                session: world.agent(cluster).session,
                declaration: Box::new(declaration),
            };
            world.one(declare).unwrap();
        }
        let mut edge = Edge::of(&world);
        edge.pods.exports = [(cart.clone(), export("n2", 8))].into();
        edge.pods.clients = [(name("default"), ["n2".into()].into())].into();
        let table = &edge.amended()["n2"];
        let listed = table.services.iter().find(|it| it.name == cart.to_string());
        let Service {
            backends, callers, ..
        } = listed.unwrap();
        assert_eq!(callers.as_ref().unwrap().namespaces, ["default"]);
        let endpoints: Vec<_> = backends.iter().map(|it| it.addr6.segments()[7]).collect();
        assert_eq!(endpoints, [reached], "exported by {exporter}");
        let recovered = &amend_recovered(&edge.tables, &edge.state, &edge.pods)["n2"];
        assert_eq!(
            recovered == table,
            exporter == "edge",
            "a node vouches for no other cluster"
        );

        // The first pod has only left the Service.
        edge.pods.running = [export("n1", 7).pods[0].endpoint.addr6].into();
        let table = &edge.amended()["n2"];
        let backends = table.services.iter().flat_map(|it| &it.backends);
        let first = backends.filter(|it| edge.pods.running.contains(&it.addr6));
        let drains = first.map(|it| it.state == BackendState::Draining);
        assert!(drains.eq(vec![exporter == "edge"; count]), "{table:?}");
    }
}

#[test]
fn a_terminating_pod_takes_calls_while_the_only_ready_one_is_out_of_reach() {
    let cart = service("default/kubernetes/cart");
    let export = |is_ready: bool| Export {
        policies: [PolicyName(ebpf_common::addr::Policy::Balanced)].into(),
        pods: vec![ExportedPod {
            node: "n1".into(),
            endpoint: EndpointFact {
                addr6: [0xfd00, 0, 0, 0, 0, 0, 0, 7 + u16::from(is_ready)].into(),
                addr4: None,
            },
            is_ready,
            is_last_resort: !is_ready,
            ports: None,
            hostname: None,
        }],
        ..Export::default()
    };
    let mut world = running(&GOAL.replace("site }", "site, namespace: other }"));
    for (cluster, declaration) in [
        (
            "edge",
            Declaration::Export(cart.clone(), Some(export(false))),
        ),
        ("fog", Declaration::Export(cart.clone(), Some(export(true)))),
        (
            "edge",
            Declaration::Clients(name("default"), ["n1".into()].into()),
        ),
    ] {
        let (session, declaration) = (world.agent(cluster).session, Box::new(declaration));
        world
            .one(Command::Declare {
                cluster: name(cluster),
                session,
                declaration,
            })
            .unwrap();
    }
    let mut edge = Edge::of(&world);
    edge.pods.exports = [(cart.clone(), export(false))].into();
    let fog = world.kb.clusters()[&name("fog")].nodes["n1"].number;
    for (unreachable, state) in [
        (vec![], BackendState::Draining),
        (vec![fog], BackendState::Ready),
    ] {
        edge.state.nodes.get_mut("n1").unwrap().unreachable = unreachable;
        let table = &edge.amended()["n1"];
        let listed = table.services.iter().find(|it| it.name == cart.to_string());
        let own = listed.unwrap().backends.iter().find(|it| it.node != fog);
        assert_eq!(own.unwrap().state, state);
    }
}

#[test]
fn a_name_over_several_services_follows_their_instances_without_the_leads() {
    let mut world = World::new();
    let goal = GOAL.replace(
        "  links: [{ from: client, to: web }]",
        "    - { name: any, backends: [web] }\n  links: [{ from: client, to: any }]",
    );
    world.deploy(&goal);
    let mut edge = Edge::of(&world);
    assert_eq!(edge.amended(), edge.tables);
    let state = |edge: &mut Edge| edge.backends("default/site/any")[0].state;
    assert_eq!(state(&mut edge), BackendState::Ready);
    edge.instance(WEB).phase = Phase::NotReady;
    assert_eq!(state(&mut edge), BackendState::Draining);
}

#[test]
fn a_hold_stays_when_the_agent_drops_the_stopped_instance() {
    let mut world = running(&GOAL.replace("command: [web]", "command: [web]\n      writers: one"));
    let (level, service) = (control_model::feature::LEVEL, service(WEB));
    world.one(Command::RaiseLevel { level }).unwrap();
    world.one(Command::Restart { service }).unwrap();
    world.step();
    let mut edge = Edge::of(&world);
    edge.instance(WEB).phase = Phase::Stopped;
    assert_eq!(edge.backends(WEB), []);
    assert!(edge.amended()[&edge.instance(CLIENT).node].services[0].holds);
}

#[test]
fn a_new_agent_without_leads_follows_its_instances_by_the_tables_of_its_nodes() {
    let mut world = running(GOAL);
    let mut before = Edge::of(&world);
    before.instance(WEB).phase = Phase::Starting;
    restart(&mut world, WEB, other);
    restart(&mut world, CLIENT, other);
    world.run(1);
    let mut heard = Edge::of(&world);
    let node = heard.instance(CLIENT).node.clone();
    let recovered = amend_recovered(&before.amended(), &heard.state, &heard.pods);
    assert_eq!(recovered[&node].services, heard.tables[&node].services);
}

#[test]
fn the_first_table_that_is_handed_back_keeps_the_backends_of_the_other_nodes() {
    let mut edge = Edge::of(&running(GOAL));
    let node = edge.instance(CLIENT).node.clone();
    edge.instance(WEB).node = other(&node).to_owned();
    edge.tables.retain(|it, _| *it == node);
    assert_eq!(
        amend_recovered(&edge.tables, &edge.state, &edge.pods),
        edge.tables
    );
}
