//! Applications that stand for Compose projects: their exits, health checks, volumes and networks.

use control_model::{
    assignment::{Run, Want},
    volume::VolumeId,
};
use control_state::{assignment, table};
use netmanager_table::BackendState;

use super::{claims::upgraded, *};

const ONCE: &str = "mayComplete: true, maxRestarts: 0";
const CHECKED: &str =
    "readiness: { tcpSocket: { port: 80 } }, failOpen: true, constraints: { cluster: cloud }";

/// Applies `NAMESPACE/NAME` with these further fields of its `spec`, and lets it start.
fn apply(world: &mut World, (application, spec): (&str, &str), services: &[(&str, &str)]) {
    let service =
        |(name, fields): &(&str, &str)| format!("{{ name: {name}, image: web:1, {fields} }}");
    let services = Vec::from_iter(services.iter().map(service)).join(", ");
    let (namespace, name) = application.split_once('/').unwrap();
    let head = format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name}, namespace: {namespace} }}"
    );
    let links = if spec.contains("links") {
        ""
    } else {
        "links: all,"
    };
    let goal = format!(
        "{head}\nspec: {{ weights: {{ cost: 1 }}, {links} services: [{services}], {spec} }}"
    );
    world.apply(&goal).unwrap();
    world.run(40);
}

const PROJECT: (&str, &str) = ("default/app", "project: app");

/// The order of a service's first instance, with its directory `data`.
fn order(world: &World, name: &str) -> (Run, VolumeId) {
    let clusters = world.kb.clusters().keys();
    let mut orders = clusters.flat_map(|it| assignment::project(&world.kb, it));
    let found = orders.find_map(|it| match it.want {
        Want::Run(run) if it.id.service == name => {
            Some(((*run).clone(), run.volume_id(&it.id, &super::name("data"))))
        }
        _ => None,
    });
    found.unwrap()
}

fn addresses(world: &World, caller: &str, host: &str) -> usize {
    let (run, _) = order(world, caller);
    let lines = run.hosts.iter().chain(&run.instance_hosts);
    lines
        .filter(|it| it.address.is_ipv6() && it.names.iter().any(|it| it == host))
        .count()
}

/// A service's entry in the table of `caller`'s node.
fn entry(world: &World, caller: &str, callee: &str) -> Option<netmanager_table::Service> {
    let (_, binding) = world.live(&service(caller).slot(0));
    let table = table::project(&world.kb, &binding.cluster, &binding.node).unwrap();
    let may_call = |it: &netmanager_table::Service| {
        it.callers
            .iter()
            .any(|it| it.services.iter().any(|it| it == caller))
    };
    table
        .services
        .into_iter()
        .find(|it| it.name == callee && may_call(it))
}

#[test]
fn each_apply_of_a_project_starts_its_exited_services_once_and_in_order() {
    let first = "command: [exit, '0'], restart: never";
    let second = format!(
        "command: [exit, '1'], {ONCE}, dependsOn: [{{ service: a, condition: completed }}]"
    );
    let services = [("a", first), ("b", &*second), ("c", "")];
    for (spec, runs) in [(PROJECT, 2), (("default/app", ""), 0)] {
        let mut world = upgraded();
        apply(&mut world, spec, &services);
        let (epoch, since_ms) = (world.kb.meta().next_epoch(), world.now_ms);
        apply(&mut world, spec, &services);
        assert_eq!(world.kb.meta().next_epoch() - epoch, runs);
        let ends = [A, "default/app/b"].map(|it| {
            world
                .kb
                .applications()
                .completion(&service(it).slot(0))
                .unwrap()
                .at_ms
        });
        assert!(
            ends[0] < ends[1] && (ends[0] > since_ms) == (runs > 0),
            "{ends:?}"
        );
    }
}

#[test]
fn an_update_whose_version_fails_for_good_is_undone() {
    for (end, fields) in [
        ("exit, '1'", ""),
        ("exit, '1'", "volumes: [{ name: d, mountPath: /d }]"),
        ("exit, '0'", "ports: [{ name: web, port: 80 }]"),
    ] {
        let mut world = upgraded();
        for command in ["serve", end] {
            apply(
                &mut world,
                PROJECT,
                &[("a", &format!("command: [{command}], {ONCE}, {fields}"))],
            );
        }
        assert_eq!(order(&world, A).0.command, ["serve"], "{fields}");
        assert_eq!(world.backends(A).len(), 1, "{fields}");
    }
}

#[test]
fn an_instance_that_never_passes_its_probe_takes_calls_stays_and_can_be_updated() {
    for fields in ["", "volumes: [{ name: d, mountPath: /d }]"] {
        let mut world = upgraded();
        world.agent("cloud").loads.insert(A.to_owned());
        for version in ["1", "2", "3"] {
            world.step_ms = 1_000;
            apply(
                &mut world,
                PROJECT,
                &[(
                    "a",
                    &format!("env: {{ V: {version} }}, {CHECKED}, {fields}"),
                )],
            );
            let backends = entry(&world, A, A).unwrap().backends;
            assert_eq!(
                Vec::from_iter(backends.iter().map(|it| it.state)),
                [BackendState::Ready]
            );
            assert_eq!(order(&world, A).0.env["V"], version, "{fields}");
            let epoch = world.kb.meta().next_epoch();
            world.step_ms = 30_000;
            world.run(if version == "2" { 0 } else { 45 });
            assert_eq!(world.kb.meta().next_epoch(), epoch, "{version} {fields}");
        }
    }
}

#[test]
fn an_unready_instance_takes_no_calls_beside_a_ready_one_or_in_a_planned_gap() {
    for fields in ["", "volumes: [{ name: d, mountPath: /d }]"] {
        let mut world = on_workers();
        apply(
            &mut world,
            PROJECT,
            &[("a", &format!("{CHECKED}, {fields}"))],
        );
        let epoch = world.live(&service(A).slot(0)).0;
        world.agent("cloud").loaded.insert((A.to_owned(), epoch));
        world.agent("cloud").loads.insert(A.to_owned());
        apply(
            &mut world,
            PROJECT,
            &[("a", &format!("env: {{ V: 2 }}, {CHECKED}, {fields}"))],
        );
        let entry = entry(&world, A, A).unwrap();
        let ready = entry
            .backends
            .iter()
            .filter(|it| it.state == BackendState::Ready);
        assert_eq!(
            (ready.count(), entry.holds),
            (usize::from(fields.is_empty()), !fields.is_empty())
        );
    }
}

#[test]
fn in_a_project_another_claim_is_other_data_unless_it_renames_an_imported_one() {
    let mut world = upgraded();
    let mut directory = |spec, name: &str, claim: &str| {
        let volume = format!("volumes: [{{ name: data, mountPath: /data, claimName: {claim} }}]");
        apply(&mut world, spec, &[(name, &volume)]);
        order(&world, &format!("default/app/{name}")).1
    };
    let imported = directory(("default/app", ""), "old", "data");
    assert_eq!(directory(("default/app", ""), "a", "data"), imported);
    assert_eq!(directory(PROJECT, "a", "live"), imported);
    assert_ne!(directory(PROJECT, "a", "trial"), imported);
    assert_eq!(directory(PROJECT, "a", "live"), imported);
}

#[test]
fn a_projects_name_lasts_as_long_as_its_volumes() {
    for (fields, lasts) in [("", false), ("volumes: [{ name: d, mountPath: /d }]", true)] {
        let mut world = upgraded();
        apply(&mut world, PROJECT, &[("a", fields)]);
        world
            .one(Command::Delete {
                application: service(A).app(),
            })
            .unwrap();
        world.run(40);
        assert_eq!(
            world
                .kb
                .applications()
                .projects()
                .contains_key(&service(A).app()),
            lasts
        );
    }
}

#[test]
fn a_network_links_and_names_the_services_of_its_namespace_for_as_long_as_they_are_on_it() {
    const WEB: &str = "default/blog/web";
    let (mut world, front) = (upgraded(), "networks: [{ name: front, aliases: [any] }]");
    apply(
        &mut world,
        PROJECT,
        &[("a", "networks: [{ name: front }]"), ("db", "")],
    );
    let epoch = world.live(&service(A).slot(0)).0;
    let blog = ("default/blog", "project: blog");
    apply(
        &mut world,
        blog,
        &[
            ("web", front),
            ("db", front),
            ("back", "networks: [{ name: own }]"),
        ],
    );
    apply(&mut world, ("other/blog", ""), &[("spy", front)]);
    for (host, count) in [
        ("web", 1),
        ("web.front", 1),
        ("blog-web-1", 1),
        ("any", 2),
        ("db", 1),
        ("back", 0),
        ("spy", 0),
    ] {
        assert_eq!(addresses(&world, A, host), count, "{host}");
    }
    assert_eq!(addresses(&world, WEB, "any"), 2);
    assert!(entry(&world, A, WEB).is_some() && entry(&world, WEB, A).is_some());
    for (caller, callee) in [
        (A, "default/blog/back"),
        ("default/app/db", WEB),
        ("other/blog/spy", A),
    ] {
        assert!(entry(&world, caller, callee).is_none(), "{caller} {callee}");
    }
    apply(&mut world, blog, &[("web", "")]);
    assert_eq!(
        (addresses(&world, A, "web"), entry(&world, A, WEB)),
        (0, None)
    );
    assert_eq!(world.live(&service(A).slot(0)).0, epoch);
}

#[test]
fn a_neighbour_whose_name_the_callers_project_has_too_is_found_by_its_containers_name() {
    let (mut world, front) = (upgraded(), "networks: [{ name: front }]");
    apply(&mut world, PROJECT, &[("a", front), ("db", front)]);
    apply(
        &mut world,
        ("default/blog", "project: blog"),
        &[("db", front)],
    );
    for host in ["db", "app-db-1", "blog-db-1"] {
        assert_eq!(addresses(&world, A, host), 1, "{host}");
    }
}

fn epoch_of(world: &World, slot_name: &str) -> u64 {
    world.live(&slot(slot_name)).0
}

#[test]
fn a_new_service_of_a_project_replaces_no_instance_and_only_its_links_reach_it() {
    const B: &str = "default/app/b";
    const C: &str = "default/app/c";
    let mut world = upgraded();
    apply(&mut world, PROJECT, &[("a", ""), ("b", "")]);
    let epochs = |world: &World| [A, B].map(|it| epoch_of(world, &format!("{it}#0")));
    let before = epochs(&world);
    let listed = (
        "default/app",
        "project: app, links: [{ from: a, to: b }, { from: a, to: c }]",
    );
    apply(&mut world, listed, &[("a", ""), ("b", ""), ("c", "")]);
    assert_eq!(epochs(&world), before);
    assert_eq!([A, B].map(|it| addresses(&world, it, "c")), [1, 0]);
    assert!(entry(&world, A, C).is_some());
    assert!(entry(&world, B, C).is_none() && entry(&world, B, A).is_none());
}

fn roll_back(world: &mut World, name: &str) {
    let (service, version) = (service(name), None);
    world.one(Command::RollBack { service, version }).unwrap();
    world.run(40);
}

#[test]
fn a_rollback_in_a_project_keeps_its_present_links() {
    let mut world = upgraded();
    let linking = ("default/app", "project: app, links: [{ from: a, to: c }]");
    apply(&mut world, PROJECT, &[("a", ""), ("b", "")]);
    let services = [("a", "env: { V: 2 }"), ("b", ""), ("c", "")];
    apply(&mut world, linking, &services);
    roll_back(&mut world, A);
    assert!(!order(&world, A).0.env.contains_key("V"));
    assert_eq!(["b", "c"].map(|it| addresses(&world, A, it)), [0, 1]);
}

#[test]
fn a_rollback_to_before_a_claim_was_renamed_keeps_its_data() {
    const B: &str = "default/app/b";
    let mut world = upgraded();
    for (spec, claim) in [(("default/app", ""), "data"), (PROJECT, "live")] {
        let fields = format!(
            "env: {{ V: {claim} }}, volumes: [{{ name: data, mountPath: /data, claimName: {claim} }}]"
        );
        apply(&mut world, spec, &[("a", &fields), ("b", &fields)]);
    }
    roll_back(&mut world, B);
    let (run, directory) = order(&world, B);
    assert_eq!((&*run.env["V"], directory), ("data", order(&world, A).1));
}

#[test]
fn an_apply_starts_an_exited_replica_and_leaves_the_others_alone() {
    let mut world = upgraded();
    let fields = format!("replicas: 2, {ONCE}");
    apply(&mut world, PROJECT, &[("a", &fields)]);
    let epochs = |world: &World| [0, 1].map(|it| epoch_of(world, &format!("{A}#{it}")));
    let before = epochs(&world);
    for agent in world.agents.values_mut() {
        agent.exits.insert(before[1]);
    }
    world.run(10);
    assert!(
        world
            .kb
            .applications()
            .completion(&service(A).slot(1))
            .is_some()
    );
    apply(&mut world, PROJECT, &[("a", &fields)]);
    let after = epochs(&world);
    assert!(after[0] == before[0] && after[1] != before[1], "{after:?}");
    assert_eq!(world.backends(A).len(), 2);
}

#[test]
fn an_instance_that_never_passes_its_probe_can_be_moved() {
    let mut world = upgraded();
    for agent in world.agents.values_mut() {
        agent.loads.insert(A.to_owned());
    }
    let fields = "readiness: { tcpSocket: { port: 80 } }, failOpen: true";
    apply(&mut world, PROJECT, &[("a", fields)]);
    let cluster = |world: &World| world.live(&service(A).slot(0)).1.cluster.clone();
    let to = name(if cluster(&world) == name("fog") {
        "cloud"
    } else {
        "fog"
    });
    let command = request_move(&world.kb, &service(A).slot(0), &to, world.now_ms);
    world.one(command.unwrap()).unwrap();
    world.run(40);
    assert_eq!(cluster(&world), to);
}

#[test]
fn a_network_that_applications_share_has_a_limit() {
    let mut world = upgraded();
    apply(&mut world, PROJECT, &[("a", "networks: [{ name: front }]")]);
    let members =
        (0..500).map(|it| format!("{{ name: s{it}, image: a, networks: [{{ name: front }}] }}"));
    let goal = format!(
        "{{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: {{ name: many }}, spec: {{ services: [{}] }} }}",
        Vec::from_iter(members).join(", ")
    );
    let error = world.apply(&goal).unwrap_err().to_string();
    assert!(error.contains("front would have 501"), "{error}");
}
