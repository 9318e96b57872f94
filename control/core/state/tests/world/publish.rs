use std::{net::IpAddr, sync::Arc};

use control_model::{
    goal::Tier,
    name::Name,
    placement::Load,
    publish::{PortStatus, Publication},
    table::amend::{LocalPods, LocalState, amend},
};
use control_planner::world::World;
use control_state::{
    access::Publishers,
    bindings::migration::{Reason, State},
    command::{Command, StartMigration},
    declared::Declaration,
    fixture::{facts, name, service, slot},
    outcome::{Applied, Outcome, Refusal},
    publish::{PortState, port_states, project},
    table,
};
use ebpf_common::addr::Policy;

use crate::settled;

const WEB: &str = "default/one/web";

fn upgraded(mut world: World) -> World {
    let level = control_model::feature::LEVEL;
    world.one(Command::RaiseLevel { level }).unwrap();
    world
}

/// An application whose one service runs in the cloud; `ports` follow a first, private one.
fn goal(app: &str, ports: &str) -> String {
    let (namespace, app) = app.split_once('/').unwrap_or(("default", app));
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {app}, namespace: {namespace} }}\n\
         spec:\n  weights: {{ cost: 1 }}\n  services:\n    - name: web\n      command: [web]\n      requests: {{ cpu: 500m }}\n      \
         ports: [{{ name: admin, port: 9090 }}, {ports}]\n"
    )
}

fn publishing(app: &str, publish: &str) -> String {
    goal(
        app,
        &format!("{{ name: http, port: 80, publish: {publish} }}"),
    )
}

/// A world in which application `one` runs with this `publish` field.
fn published(publish: &str) -> World {
    settled(upgraded(World::new()), &publishing("one", publish))
}

fn opened(world: &World) -> Vec<String> {
    let of = |cluster: &Name| {
        let ports = project(&world.kb, cluster).into_iter();
        let ports = ports.map(|it| format!("{cluster}:{}->{}", it.port, it.vip_port));
        ports.collect::<Vec<_>>()
    };
    world.kb.clusters().keys().flat_map(of).collect()
}

/// A cluster's nodes report on their orders.
fn answer(world: &mut World, cluster: &str, error: &str) {
    let status = |it: Publication| PortStatus {
        service: it.service,
        protocol: it.protocol,
        port: it.port,
        addresses: Vec::new(),
        error: error.to_owned(),
    };
    let ordered = project(&world.kb, &name(cluster)).into_iter();
    let ports: Vec<_> = ordered.map(status).collect();
    for (last, node) in (1..).zip(world.agent(cluster).cluster.nodes.values_mut()) {
        node.report.underlay = vec![[192, 0, 2, last].into()];
        node.report.host.arch = "amd64".to_owned();
        node.report.host.ports.clone_from(&ports);
    }
    world.run(1);
}

fn problems(world: &World) -> String {
    let states = port_states(&world.kb, &service(WEB));
    let problems: Vec<_> = states.iter().flat_map(PortState::problems).collect();
    problems.join("\n")
}

fn refusal(outcome: Outcome) -> String {
    outcome.unwrap_err().to_string()
}

fn allow(world: &mut World, namespace: &str) -> Outcome {
    let namespace = name(namespace);
    world.one(Command::AllowPublishing { namespace })
}

fn start_move(world: &mut World, to: &str) {
    let slot = slot("default/one/web#0");
    let start = StartMigration {
        source: world.live(&slot).0,
        slot,
        to: name(to),
        session: world.agent(to).session,
        generation: 1,
        reason: Reason::User,
        decision: None,
        stops_first: false,
    };
    world.one(Command::StartMigration(Box::new(start))).unwrap();
}

#[test]
fn publish_has_short_forms_and_its_mistakes_are_named() {
    let parse = |text: &str| {
        let mut parsed = control_model::goal::parse(text).map_err(|errors| errors.to_string())?;
        let (_, service) = parsed.remove(0).services.pop_first().unwrap();
        let ports = service
            .published
            .iter()
            .map(|it| (it.port, it.clusters.len()));
        Ok::<_, String>(ports.collect::<Vec<_>>())
    };
    for (publish, want) in [
        ("true", vec![(80, 0)]),
        ("{}", vec![(80, 0)]),
        ("443", vec![(443, 0)]),
        ("{ port: 443, clusters: [edge, fog] }", vec![(443, 2)]),
        ("false", vec![]),
    ] {
        assert_eq!(parse(&publishing("one", publish)), Ok(want), "{publish}");
    }
    let many = (1..=257).map(|it| format!("{{ name: p{it}, port: {it}, publish: true }}"));
    for (text, part) in [
        (
            publishing("one", "0"),
            "line 10: spec.services[0].ports[1].publish.port: 0 is out of range",
        ),
        (
            publishing("one", "{ clusters: [Edge] }"),
            "publish.clusters[0]",
        ),
        (publishing("one", "{ cluster: edge }"), "cluster"),
        (publishing("one", "'8080:80'"), "clusters: [edge]"),
        (
            publishing("one", "true") + "      policies: [instance]\n",
            "add closest",
        ),
        (
            goal("one", &many.collect::<Vec<_>>().join(", ")),
            "limit is 256",
        ),
    ] {
        let error = parse(&text).unwrap_err();
        assert!(error.contains(part), "no {part:?} in {error}");
    }
}

#[test]
fn publishing_restarts_nothing_and_lets_the_hosts_call_that_port_alone() {
    let mut world = upgraded(World::new());
    world.agent("cloud").by4.insert(WEB.to_owned());
    world.deploy(&publishing("one", "false"));
    let before = world.kb.bindings().slots().clone();
    world.deploy(&publishing("one", "{ port: 443, clusters: [edge] }"));
    assert_eq!(*world.kb.bindings().slots(), before);
    assert_eq!(opened(&world), ["edge:443->80"]);

    let edge = name("edge");
    let table = table::project(&world.kb, &edge, "n2").unwrap();
    let web = &table.services[0];
    let closest = web
        .vips
        .iter()
        .find(|it| it.policy.0 == Policy::Closest)
        .unwrap();
    let vips = [IpAddr::from(closest.addr6), closest.addr4.unwrap().into()];
    assert_eq!(project(&world.kb, &edge)[0].vips, vips);
    assert_eq!(project(&world.kb, &edge)[0].with_one_vip().vips, vips[1..]);
    world.agent("cloud").by4.clear();
    world.run(1);
    assert_eq!(project(&world.kb, &edge)[0].vips, vips[..1]);
    let callers = web.callers.as_ref().unwrap();
    let allowed: Vec<_> = callers
        .host_ports
        .iter()
        .map(|it| (it.policy, it.port))
        .collect();
    assert_eq!((callers.hosts, allowed), (true, vec![(closest.policy, 80)]));
    assert_eq!(
        table::project(&world.kb, &name("fog"), "n1")
            .unwrap()
            .services,
        []
    );

    world.apply(&publishing("one", "false")).unwrap();
    assert_eq!(table::project(&world.kb, &edge, "n2").unwrap().services, []);
}

#[test]
fn a_large_mesh_connects_the_publishing_nodes_with_the_instance() {
    let mut world = upgraded(World::empty());
    world.join_with("cloud", facts(Tier::Cloud, 20_000), 2);
    world.join_with("edge", facts(Tier::Edge, 80_000), 63);
    world.run(1);
    world
        .apply(&publishing("one", "{ clusters: [edge] }"))
        .unwrap();
    world.run(3);
    let (_, binding) = world.live(&slot("default/one/web#0"));
    let peers = |cluster: &str, node: &str| {
        let table = table::project(&world.kb, &name(cluster), node).unwrap();
        table
            .peers
            .into_iter()
            .map(|it| it.name)
            .collect::<Vec<_>>()
    };
    assert!(peers("edge", "n40").contains(&format!("cloud/{}", binding.node)));
    assert!(peers("cloud", &binding.node).contains(&"edge/n40".to_owned()));
}

#[test]
fn without_the_leads_a_port_follows_its_instance_to_another_node() {
    let mut world = published("true");
    let cloud = name("cloud");
    let table = |node: &str| Arc::new(table::project(&world.kb, &cloud, node).unwrap());
    let tables = ["n1", "n2"].map(|it| (it.to_owned(), table(it))).into();
    let assignments = control_state::assignment::project(&world.kb, &cloud);
    let cluster = &mut world.agent("cloud").cluster;
    cluster.kill(&assignments[0].id);
    cluster.start(&assignments[0].id, "n2".to_owned(), Load::default());
    let state = LocalState::of(&cluster.report());
    let amended = amend(&tables, &assignments, &state, &LocalPods::default());
    let web = &amended["n1"].services[0];
    assert_eq!(web.backends[0].node, amended["n2"].node.number);
    assert_eq!(web.callers, tables["n1"].services[0].callers);
}

#[test]
fn a_port_opens_at_a_moves_target_before_traffic_moves_and_closes_at_the_source_last() {
    let mut world = published("true");
    answer(&mut world, "cloud", "");
    answer(&mut world, "fog", "");
    start_move(&mut world, "fog");
    world.run(5);
    assert_eq!(opened(&world), ["cloud:80->80", "fog:80->80"]);
    assert_eq!(world.backends(WEB), ["cloud"]);
    answer(&mut world, "fog", "");
    assert_eq!(world.backends(WEB), ["fog"]);
    assert_eq!(opened(&world), ["cloud:80->80", "fog:80->80"]);
    world.settle();
    assert_eq!(opened(&world), ["fog:80->80"]);
}

#[test]
fn a_move_that_would_close_a_port_is_rolled_back_with_the_reason() {
    let mut world = published("true");
    answer(&mut world, "cloud", "");
    start_move(&mut world, "fog");
    answer(&mut world, "fog", "it is taken by nginx");
    world.settle();
    let migration = &world.kb.bindings().migrations()[&slot("default/one/web#0")];
    assert_eq!(migration.state, State::RolledBack);
    assert!(
        migration.failure.ends_with("it is taken by nginx"),
        "{migration:?}"
    );
    assert_eq!(opened(&world), ["cloud:80->80"]);
}

#[test]
fn a_renumbered_port_leads_to_the_old_number_until_a_new_instance_is_ready() {
    let mut world = published("443");
    world
        .apply(&publishing("one", "443").replace("port: 80", "port: 81"))
        .unwrap();
    assert_eq!(opened(&world), ["cloud:443->80"]);
    world.run(30);
    assert_eq!(opened(&world), ["cloud:443->81"]);
}

#[test]
fn a_state_has_the_addresses_or_the_reason() {
    let mut world = published("{ clusters: [edge, moon] }");
    let want =
        "port 80/TCP is not open in edge: node n1 and 1 more: the cluster's agent is too old";
    assert!(problems(&world).starts_with(want), "{}", problems(&world));
    assert!(problems(&world).contains("in moon: there is no such cluster"));
    let seen = world.kb.meta().index();
    answer(&mut world, "edge", "");
    let mut changed = world.kb.changed_since(seen).unwrap();
    assert!(changed.any(|it| it.to_string() == WEB), "watches are told");
    let state = &port_states(&world.kb, &service(WEB))[0];
    assert!(state.addresses.iter().eq(["192.0.2.1:80", "192.0.2.2:80"]));
    assert!(state.errors.is_empty() && !state.is_pending);
    drop(changed);
    world.lose("edge");
    assert!(problems(&world).contains("in edge: the cluster is lost"));
}

#[test]
fn a_port_has_one_holder_in_each_cluster() {
    let mut world = upgraded(World::new());
    world
        .apply(&publishing("one", "{ clusters: [edge, fog] }"))
        .unwrap();
    let taken = "spec.services.web.ports.http.publish: port 80/TCP is taken by default/one/web";
    for publish in ["true", "{ clusters: [fog, cloud] }"] {
        let refused = refusal(world.apply(&publishing("two", publish)));
        assert!(refused.starts_with(taken), "{refused}");
    }
    for free in [
        publishing("two", "{ clusters: [cloud] }"),
        publishing("two", "true") + "      constraints: { cluster: [cloud] }\n",
        publishing("two", "true, protocol: UDP"),
    ] {
        world.apply(&free).unwrap();
    }
    let twice = "{ name: a, port: 1, publish: 7 }, { name: b, port: 2, publish: 7 }";
    assert!(refusal(world.apply(&goal("two", twice))).contains("taken by default/two/web"));
}

#[test]
fn a_cluster_is_not_told_the_holder_in_another_namespace() {
    let mut world = upgraded(World::new());
    allow(&mut world, "shop").unwrap();
    world.apply(&publishing("one", "true")).unwrap();
    ["default", "shop"]
        .into_iter()
        .for_each(|it| world.grant_hosts(it));
    for (app, holder) in [("two", WEB), ("shop/two", "a service of another namespace")] {
        let spec = control_model::goal::parse(&publishing(app, "true"))
            .unwrap()
            .remove(0);
        let declare = Command::Declare {
            cluster: name("edge"),
            session: world.agent("edge").session,
            declaration: Box::new(Declaration::Apply(spec)),
        };
        let refused = world.refusal(declare).to_string();
        assert!(
            refused.contains(&format!("taken by {holder}:")),
            "{refused}"
        );
    }
}

#[test]
fn a_rollback_brings_a_port_back_only_if_it_is_free() {
    let mut world = published("true");
    world.apply(&goal("one", "")).unwrap();
    world.run(30);
    world.apply(&publishing("two", "true")).unwrap();
    let back = || Command::RollBack {
        service: service(WEB),
        version: None,
    };
    assert!(matches!(world.refusal(back()), Refusal::PortTaken { .. }));
    world.apply(&publishing("two", "false")).unwrap();
    world.one(back()).unwrap();
    assert_eq!(opened(&world), ["cloud:80->80"]);
}

#[test]
fn a_failed_update_is_undone_although_its_port_was_taken_meanwhile() {
    let mut world = upgraded(World::new());
    let both = "{ name: a, port: 1, publish: true }, { name: b, port: 2, publish: true }";
    world.deploy(&goal("one", both));
    world.apply(&goal("one", "")).unwrap();
    world.apply(&publishing("two", "2")).unwrap();
    let failed = Command::EndUpdate {
        service: service(WEB),
        version: 2,
        failure: Some("it crashed".to_owned()),
    };
    world.one(failed).unwrap();
    let goal = world.kb.applications().goal(&service(WEB)).unwrap();
    let published: Vec<_> = goal.published.iter().map(|it| it.port).collect();
    assert_eq!((goal.ports.len(), published), (3, vec![1]));
}

#[test]
fn only_allowed_namespaces_publish_and_a_denial_closes_and_frees_their_ports() {
    let mut world = upgraded(World::new());
    let at_edge = |app| publishing(app, "{ clusters: [edge] }");
    let refused = refusal(world.apply(&at_edge("shop/one")));
    assert!(refused.ends_with("weft publish allow shop"), "{refused}");
    world.apply(&at_edge("one")).unwrap();
    let namespace = name("default");
    world.one(Command::DenyPublishing { namespace }).unwrap();
    assert_eq!(opened(&world), [""; 0]);
    assert!(problems(&world).ends_with("weft publish allow default"));
    let scale = Command::Scale {
        service: service(WEB),
        replicas: 2,
    };
    assert_eq!(world.one(scale), Ok(Applied::Generation(2)));

    assert_eq!(allow(&mut world, "shop"), Ok(Applied::Changed));
    world.apply(&at_edge("shop/one")).unwrap();
    assert!(refusal(allow(&mut world, "default")).contains("taken by shop/one/web"));
    let (_, restored) =
        control_state::backup::read(&control_state::backup::write(&world.kb).unwrap()).unwrap();
    assert_eq!(
        *restored.access().publishers(),
        Publishers([name("shop")].into())
    );
}
