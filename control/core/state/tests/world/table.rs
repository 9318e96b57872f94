use std::collections::BTreeSet;

use control_model::{
    name::{Atom, Name},
    table::{BindingState, ports::unnamed_ports},
};
use control_planner::world::World;
use control_state::{
    assignment,
    command::Command,
    fixture::{SHOP, name, service, slot},
    table::{concerned, project},
};
use netmanager_table::{Backend, BackendState, Callers, Service, Table};

use crate::settled;

fn names(table: &Table) -> Vec<String> {
    table.services.iter().map(|s| s.name.clone()).collect()
}

fn node_of(world: &World, name: &str) -> (Name, Atom) {
    let slot = service(name).slot(0);
    let (_, binding) = world.live(&slot);
    (binding.cluster.clone(), binding.node.clone())
}

#[test]
fn a_table_and_the_assignments_are_what_nodes_and_agents_were_given() {
    let world = settled(World::new(), SHOP);
    let (cluster, node) = node_of(&world, "default/shop/client");
    insta::assert_yaml_snapshot!("table", project(&world.kb, &cluster, &node).unwrap());
    let assignments = assignment::project(&world.kb, &name("cloud"));
    insta::assert_yaml_snapshot!("assignments", assignments);
}

/// Agents store these, and a release with other values would replace every instance.
#[test]
fn the_hashes_of_templates_never_change() {
    let mut world = settled(World::new(), SHOP);
    world.one(Command::RaiseLevel { level: 14 }).unwrap();
    let assignments = assignment::project(&world.kb, &name("cloud"));
    let hashes = Vec::from_iter(assignments.iter().filter_map(|it| it.template_hash));
    assert_eq!(hashes, [2_830_595_590, 3_719_418_781, 2_450_829_334]);
}

#[test]
fn a_node_knows_only_what_its_instances_link_to() {
    let world = settled(World::new(), SHOP);
    let (cluster, node) = node_of(&world, "default/shop/client");
    let table = project(&world.kb, &cluster, &node).unwrap();
    assert_eq!(names(&table), ["default/shop/front"]);
    let other = if &*node == "n1" { "n2" } else { "n1" };
    assert_eq!(
        names(&project(&world.kb, &cluster, other).unwrap()),
        [""; 0]
    );
    assert_eq!(
        concerned(&world.kb, &service("default/shop/front")),
        [(cluster, node)].into()
    );
    assert_eq!(project(&world.kb, &name("edge"), "n9"), None);
    assert_eq!(table.peers.len(), 5, "a small mesh is a full mesh");
}

#[test]
fn a_link_across_namespaces_needs_a_grant() {
    let mut world = World::new();
    world.apply(SHOP).unwrap();
    let caller = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: probe, namespace: ops }
spec:
  services: [{ name: probe, command: [probe], constraints: { tier: [fog] } }]
  links: [{ from: probe, to: default/shop/stock }]
";
    world.deploy(caller);
    let (cluster, node) = node_of(&world, "ops/probe/probe");
    assert_eq!(
        names(&project(&world.kb, &cluster, &node).unwrap()),
        [""; 0]
    );
    let granted = format!("{SHOP}  grants: [{{ service: stock, toNamespace: ops }}]\n");
    world.apply(&granted).unwrap();
    let table = project(&world.kb, &cluster, &node).unwrap();
    assert_eq!(names(&table), ["default/shop/stock"]);
}

#[test]
fn a_service_names_its_callers_on_a_node_and_none_of_their_neighbours() {
    let mut world = World::new();
    let guests = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: blog, namespace: guests }
spec:
  services: [{ name: comments, command: [comments], replicas: 4, constraints: { tier: [edge] } }]
";
    world.apply(SHOP).unwrap();
    world.deploy(guests);
    let (cluster, node) = node_of(&world, "default/shop/client");
    let mut hosted = world
        .kb
        .index()
        .on(&cluster, &node)
        .cloned()
        .collect::<Vec<_>>();
    hosted.retain(|service| service.namespace == name("guests"));
    assert_eq!(
        hosted,
        [service("guests/blog/comments")],
        "it is a neighbour"
    );
    let callers = |world: &World| {
        let table = project(&world.kb, &cluster, &node).unwrap();
        let front = table
            .services
            .into_iter()
            .find(|it| it.name == "default/shop/front");
        front.unwrap().callers.unwrap()
    };
    let linked = Callers {
        services: vec!["default/shop/client".into()],
        ..Callers::default()
    };
    assert_eq!(callers(&world), linked);
    let granted = "  grants: [{ service: front, toNamespace: guests }, { service: front, toHostsOf: edge }]\n";
    world.apply(&format!("{SHOP}{granted}")).unwrap();
    let expected = Callers {
        namespaces: vec!["guests".into()],
        hosts: true,
        ..linked
    };
    assert_eq!(callers(&world), expected);
}

#[test]
fn an_instance_is_called_on_its_own_ports_until_one_of_the_new_goal_is_ready() {
    let mut world = settled(World::new(), SHOP);
    let (cluster, node) = node_of(&world, "default/shop/client");
    let front = |world: &World| {
        let mut services = project(&world.kb, &cluster, &node).unwrap().services;
        services.remove(0)
    };
    let ports = |service: &Service| -> Vec<(u16, u16)> {
        let ports = service.ports.iter();
        ports.map(|port| (port.port, port.target_port)).collect()
    };
    assert_eq!(ports(&front(&world)), [(80, 8080)]);
    // Another target, another port, and a port beside it.
    for (changed, before, after) in [
        (
            "[{ name: http, port: 80, targetPort: 9090 }]",
            vec![(80, 8080)],
            vec![(80, 9090)],
        ),
        (
            "[{ name: http, port: 81, targetPort: 9090 }]",
            vec![(81, 9090), (80, 9090)],
            vec![(81, 9090)],
        ),
        (
            "[{ name: http, port: 81, targetPort: 9091 }, { name: admin, port: 82 }]",
            vec![(81, 9090), (82, 82)],
            vec![(81, 9091), (82, 82)],
        ),
    ] {
        let goal = SHOP.replace("[{ name: http, port: 80, targetPort: 8080 }]", changed);
        world.apply(&goal).unwrap();
        assert_eq!(ports(&front(&world)), before, "{changed}");
        world.settle();
        let settled = front(&world);
        assert_eq!(ports(&settled), after, "{changed}");
        assert!(settled.backends.iter().all(|it| it.ports.is_none()));
    }
}

#[test]
fn each_of_several_instances_is_called_on_its_own_ports_while_they_are_replaced() {
    let several = SHOP.replace("command: [front]", "command: [front]\n      replicas: 3");
    let mut world = settled(World::new(), &several);
    let (cluster, node) = node_of(&world, "default/shop/client");
    world
        .apply(&several.replace("targetPort: 8080", "targetPort: 9090"))
        .unwrap();
    let mut seen = BTreeSet::new();
    for _ in 0..60 {
        world.run(1);
        let front = project(&world.kb, &cluster, &node)
            .unwrap()
            .services
            .remove(0);
        for backend in front
            .backends
            .iter()
            .filter(|it| it.state == BackendState::Ready)
        {
            let slot = service(&front.name).slot(backend.instance);
            let own = &world.kb.bindings()[&slot][&backend.epoch].template.ports;
            let listed = backend.ports.as_ref().unwrap_or(&front.ports);
            assert_eq!(*listed, unnamed_ports(own));
            seen.insert((front.ports[0].target_port, own[0].target_port));
        }
    }
    let is_other = |(listed, own): &(u16, u16)| listed != own;
    assert!(
        seen.iter().any(is_other),
        "both were served beside each other: {seen:?}"
    );
}

#[test]
fn a_grant_to_hosts_reaches_every_node_of_that_cluster_and_no_other() {
    let goal = format!("{SHOP}  grants: [{{ toHostsOf: fog }}]\n");
    let world = settled(World::new(), &goal);
    for node in ["n1", "n2"] {
        let table = project(&world.kb, &name("fog"), node).unwrap();
        assert_eq!(table.services.len(), 4);
    }
    let concerned = concerned(&world.kb, &service("default/shop/stock"));
    assert!(concerned.contains(&(name("fog"), "n2".into())));
}

#[test]
fn a_cluster_whose_prefixes_collide_is_reached_by_ipv6_only() {
    let mut world = World::new();
    let mut facts = world.agent("edge").facts.clone();
    facts.prefixes = vec!["10.20.0.0/16".parse().unwrap()];
    world.agent("edge").facts = facts;
    world.register("edge");
    world.deploy(SHOP);
    let (cluster, node) = node_of(&world, "default/shop/client");
    let table = project(&world.kb, &cluster, &node).unwrap();
    assert_eq!((table.mesh.prefix4, table.node.blocks4.len()), (None, 0));
    assert!(table.services[0].vips.iter().all(|vip| vip.addr4.is_none()));
    let why = world.kb.clusters()[&name("edge")]
        .without_ipv4
        .as_ref()
        .unwrap();
    assert!(
        why.contains("10.20.0.0/16") && why.contains("10.16.0.0/12"),
        "{why}"
    );
}

#[test]
fn an_instance_keeps_the_links_of_its_template_while_it_runs() {
    let mut world = World::at_level(10);
    world.deploy(SHOP);
    let (cluster, node) = node_of(&world, "default/shop/client");
    let called = |world: &World| names(&project(&world.kb, &cluster, &node).unwrap());
    let unlinked = SHOP.replace("    - { from: client, to: front, rate: 200 }\n", "");
    world.apply(&unlinked).unwrap();
    assert_eq!(called(&world), ["default/shop/front"]);
    world.settle();
    assert_eq!(called(&world), [""; 0]);
}

/// The shop, whose `front` has just failed its readiness check, and the cluster of that instance.
fn with_unready_front(goal: &str) -> (World, Name) {
    let mut world = World::at_level(10);
    world.deploy(goal);
    assert_eq!(front_states(&world), [BackendState::Ready]);
    let (cluster, _) = node_of(&world, "default/shop/front");
    let mute = &mut world.agent(cluster.as_str()).mute;
    mute.insert("default/shop/front".to_owned());
    world.run(1);
    (world, cluster)
}

/// The backends of `front` in its caller's table.
fn front_states(world: &World) -> Vec<BackendState> {
    let (cluster, node) = node_of(world, "default/shop/client");
    let table = project(&world.kb, &cluster, &node).unwrap();
    let backends = table.services[0].backends.iter();
    backends.map(|backend| backend.state).collect()
}

#[test]
fn an_unready_instance_keeps_its_connections_and_gets_no_new_ones() {
    let (mut world, cluster) = with_unready_front(SHOP);
    assert_eq!(front_states(&world), [BackendState::Draining]);
    world.agent(cluster.as_str()).mute.clear();
    world.run(1);
    assert_eq!(front_states(&world), [BackendState::Ready]);
}

#[test]
fn an_unready_instance_loses_its_connections_with_its_node_or_cluster() {
    let (mut world, cluster) = with_unready_front(SHOP);
    let (_, node) = node_of(&world, "default/shop/front");
    for (is_alive, states) in [(false, &[][..]), (true, &[BackendState::Draining])] {
        world.agent(cluster.as_str()).cluster.node(&node).alive = is_alive;
        world.run(1);
        assert_eq!(front_states(&world), states);
    }
    world.lose(cluster.as_str());
    assert_eq!(front_states(&world), []);
}

#[test]
fn an_unready_instance_leaves_the_table_if_it_has_only_udp_flows_that_do_not_follow() {
    for (ports, states) in [
        ("8080, protocol: UDP }", &[][..]),
        (
            "8080, protocol: UDP, follow: true }",
            &[BackendState::Draining],
        ),
        (
            "8080 }, { name: dns, port: 53, protocol: UDP }",
            &[BackendState::Draining],
        ),
    ] {
        let (world, _) = with_unready_front(&SHOP.replace("8080 }", ports));
        assert_eq!(front_states(&world), states, "{ports}");
    }
}

/// The shop, whose `front` is being stopped and has not ended, and the cluster and node of that instance.
fn with_stopping_front() -> (World, Name, Atom) {
    let mut world = World::at_level(10);
    // Keep it off the landmarks: a change of those marks the tables dirty in any case.
    let set_landmarks = |world: &mut World, alive| {
        for agent in world.agents.values_mut() {
            agent.cluster.nodes.values_mut().next().unwrap().alive = alive;
        }
    };
    set_landmarks(&mut world, false);
    world.deploy(SHOP);
    set_landmarks(&mut world, true);
    world.run(1);
    let (cluster, node) = node_of(&world, "default/shop/front");
    let lingers = &mut world.agent(cluster.as_str()).lingers;
    lingers.insert("default/shop/front".to_owned());
    let none = SHOP.replace("command: [front]", "command: [front]\n      replicas: 0");
    world.apply(&none).unwrap();
    world.run(5);
    let mut bindings = world.kb.bindings()[&slot("default/shop/front#0")].values();
    assert_eq!(bindings.next().unwrap().state, BindingState::Stopping);
    (world, cluster, node)
}

#[test]
fn a_stopping_instance_keeps_its_connections_until_it_has_ended() {
    let (mut world, cluster, _) = with_stopping_front();
    assert_eq!(front_states(&world), [BackendState::Draining]);
    let mute = &mut world.agent(cluster.as_str()).mute;
    mute.insert("default/shop/front".to_owned());
    world.run(1);
    assert_eq!(front_states(&world), [BackendState::Draining]);
    world.agent(cluster.as_str()).lingers.clear();
    world.run(1);
    assert_eq!(front_states(&world), []);
}

#[test]
fn a_stopping_instance_loses_its_connections_with_its_node() {
    let (mut world, cluster, node) = with_stopping_front();
    for (managed, states) in [(false, &[][..]), (true, &[BackendState::Draining])] {
        world.agent(cluster.as_str()).cluster.node(&node).managed = managed;
        world.run(1);
        assert_eq!(front_states(&world), states);
    }
}

const QUORUM: &str = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: db }
spec:
  services:
    - name: member
      command: [member]
      replicas: 2
      policies: [balanced, instance]
      ports: [{ name: gossip, port: 7946, protocol: UDP }]
      constraints: { tier: [cloud] }
    - { name: client, command: [client], constraints: { tier: [edge] } }
  links: [{ from: member, to: member }, { from: client, to: member }]
";
const MEMBER: &str = "default/db/member";

/// A quorum whose members run and are not ready yet.
fn with_starting_members(level: u32) -> World {
    let mut world = World::at_level(level);
    world.agent("cloud").loads.insert(MEMBER.to_owned());
    world.apply(QUORUM).unwrap();
    world.run(4);
    world
}

/// The slot and the state of each member in the table of `caller`, and whether its `instance` VIP takes it unready.
fn members(world: &World, caller: &str) -> Vec<(u32, BackendState, bool)> {
    let (cluster, node) = node_of(world, caller);
    let table = project(&world.kb, &cluster, &node).unwrap();
    let backends = table.services[0].backends.iter();
    let member = |it: &Backend| (it.instance, it.state, it.unready);
    backends.map(member).collect()
}

#[test]
fn replicas_know_each_other_while_they_are_not_ready_and_other_callers_do_not() {
    let mut world = with_starting_members(12);
    let unready = [0, 1].map(|slot| (slot, BackendState::Draining, true));
    assert_eq!(members(&world, MEMBER), unready);
    assert_eq!(members(&world, "default/db/client"), []);
    world.agent("cloud").loads.clear();
    world.run(1);
    let ready = [0, 1].map(|slot| (slot, BackendState::Ready, false));
    assert_eq!(members(&world, MEMBER), ready);
    world.agent("cloud").mute.insert(MEMBER.to_owned());
    world.run(1);
    assert_eq!(members(&world, MEMBER), unready);
    assert_eq!(members(&world, "default/db/client"), []);
    assert_eq!(members(&with_starting_members(11), MEMBER), []);
}

#[test]
fn a_starting_replica_leaves_its_peers_tables_with_its_node() {
    let mut world = with_starting_members(12);
    let nodes = world.kb.bindings().range(service(MEMBER).slots());
    let nodes = nodes.flat_map(|(_, it)| it.values().map(|it| it.node.clone()));
    // The first node is the landmark, whose loss marks all tables dirty.
    let node = nodes.max().unwrap();
    world.agent("cloud").cluster.node(&node).managed = false;
    world.run(1);
    assert_eq!(members(&world, MEMBER).len(), 1);
}

#[test]
fn the_starting_copy_of_an_update_is_not_its_slots_address() {
    let mut world = with_starting_members(12);
    world.agent("cloud").loads.clear();
    world.settle();
    let agent = world.agent("cloud");
    let running = agent.cluster.running.keys();
    agent.loaded = running.map(|id| (id.service.clone(), id.epoch)).collect();
    agent.loads.insert(MEMBER.to_owned());
    let goal = QUORUM.replace("[member]", "[member, v2]");
    world.apply(&goal).unwrap();
    world.run(4);
    assert!(world.running("cloud") > 2);
    let ready = [0, 1].map(|slot| (slot, BackendState::Ready, false));
    assert_eq!(members(&world, MEMBER), ready);
}
