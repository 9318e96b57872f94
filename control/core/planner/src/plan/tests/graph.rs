//! `links: all`, further names, `backends`, `dependsOn`, and limits on ingress and draw.

use control_model::{assignment::Want, goal};
use control_state::{
    assignment, publish,
    table::{self, BackendState},
};

use super::*;

/// An application that costs least in the cloud. Each service is its name and its fields.
fn app(spec: &str, services: &[(&str, &str)]) -> String {
    let services = services
        .iter()
        .map(|(name, fields)| format!("{{ name: {name}, {fields} }}"));
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app }}\n\
         spec: {{ weights: {{ cost: 1 }}, services: [{}], {spec} }}",
        Vec::from_iter(services).join(", ")
    )
}

fn put(world: &mut World, spec: &str, services: &[(&str, &str)]) {
    world.apply(&app(spec, services)).unwrap();
    world.run(40);
}

fn first(name: &str) -> Slot {
    slot(&format!("default/app/{name}#0"))
}

fn epoch(world: &World, name: &str) -> u64 {
    world.live(&first(name)).0
}

fn places(world: &World, name: &str) -> Vec<String> {
    let mut places = world.backends(&format!("default/app/{name}"));
    places.sort();
    places
}

/// The order for a service's first instance, unless it is withheld.
fn order(world: &World, name: &str) -> Option<control_model::assignment::Run> {
    let (epoch, binding) = world.live(&first(name));
    let mut orders = assignment::project(&world.kb, &binding.cluster).into_iter();
    orders.find_map(|it| match it.want {
        Want::Run(run) if it.id.epoch == epoch => Some(*run),
        _ => None,
    })
}

fn resolve(world: &World, caller: &str, host: &str) -> Option<std::net::IpAddr> {
    let mut lines = order(world, caller).unwrap().hosts.into_iter();
    Some(
        lines
            .find(|it| it.names.iter().any(|it| it == host))?
            .address,
    )
}

/// A service in the table of the caller's node.
fn entry(world: &World, caller: &str, callee: &str) -> netmanager_table::Service {
    let (_, binding) = world.live(&first(caller));
    let table = table::project(&world.kb, &binding.cluster, &binding.node).unwrap();
    let mut services = table.services.into_iter();
    services
        .find(|it| it.name == format!("default/app/{callee}"))
        .unwrap()
}

const X: &str = "command: [x], requests: { cpu: 1 }";
const AT_EDGE: &str = "command: [x], constraints: { tier: [edge] }";

#[test]
fn with_all_links_a_new_service_is_callable_and_replaces_no_instance() {
    let mut world = World::newest();
    put(&mut world, "links: all", &[("a", AT_EDGE)]);
    let before = epoch(&world, "a");
    put(
        &mut world,
        "links: all",
        &[("a", AT_EDGE), ("b", "command: [x], anyPort: true")],
    );
    assert_eq!(epoch(&world, "a"), before);
    assert!(resolve(&world, "a", "b").is_some());
    let b = entry(&world, "a", "b");
    assert!(b.any_port && b.callers.unwrap().services.contains(&A.to_owned()));
}

#[test]
fn a_failed_update_gives_the_old_instance_its_links_back() {
    for (before, after) in [
        ("all", "[{ from: a, to: b }]"),
        ("[{ from: a, to: b }]", "all"),
        ("all", "[]"),
    ] {
        let mut world = World::newest();
        put(
            &mut world,
            &format!("links: {before}"),
            &[("a", AT_EDGE), ("b", X)],
        );
        put(
            &mut world,
            &format!("links: {after}"),
            &[("a", &AT_EDGE.replace("[x]", "[late]")), ("b", X)],
        );
        assert_eq!(
            world.kb.applications().services()[&service(A)]
                .versions
                .current(),
            1,
            "{before} to {after}"
        );
        assert_eq!(entry(&world, "a", "b").backends.len(), 1);
    }
}

#[test]
fn aliases_and_the_forms_of_a_domain_resolve() {
    let mut world = World::newest();
    let db = "command: [x], replicas: 2, policies: [balanced, instance], aliases: [my_db]";
    put(
        &mut world,
        "links: all, domain: shop.svc.cluster.local",
        &[("a", X), ("db", db)],
    );
    for (host, same) in [
        ("my_db", "db"),
        ("db.shop", "db"),
        ("my_db.shop.svc.cluster.local", "db"),
        ("db-0.db", "0.instance.db"),
        ("db-1.my_db.shop.svc", "1.instance.db"),
    ] {
        assert_eq!(
            resolve(&world, "a", host),
            Some(resolve(&world, "a", same).unwrap()),
            "{host}"
        );
    }
}

#[test]
fn one_name_leads_to_all_its_backends_throughout_a_move() {
    let mut world = World::newest();
    let group = "backends: [v1, v2], ports: [{ name: p, port: 80, targetPort: 8080 }]";
    put(
        &mut world,
        "links: [{ from: a, to: web }]",
        &[("a", AT_EDGE), ("web", group), ("v1", X), ("v2", X)],
    );
    assert_eq!(
        entry(&world, "a", "v1").callers,
        Some(netmanager_table::Callers::default())
    );
    let request = request_move(&world.kb, &first("v2"), &name("fog"), world.now_ms);
    world.one(request.unwrap()).unwrap();
    for _ in 0..20 {
        world.step();
        let ready = entry(&world, "a", "web").backends.into_iter();
        let ready = ready
            .filter(|it| it.state == BackendState::Ready)
            .map(|it| it.epoch);
        assert_eq!(
            Vec::from_iter(ready),
            ["v1", "v2"].map(|it| epoch(&world, it))
        );
    }
    assert!(world.quiet_migrations());
    assert_eq!(places(&world, "v2"), ["fog"]);
    let refusal = world.refusal(Command::Scale {
        service: first("web").service,
        replicas: 1,
    });
    assert!(refusal.to_string().contains("scale those"), "{refusal}");
}

#[test]
fn a_limit_and_a_published_port_of_a_name_apply_to_its_backends() {
    let mut world = on_workers();
    let group = "backends: [v1], ports: [{ name: p, port: 80, publish: 8080 }]";
    put(
        &mut world,
        "links: [{ from: a, to: web, maxLatency: 1ms }]",
        &[("a", AT_EDGE), ("web", group), ("v1", X)],
    );
    assert_eq!(places(&world, "v1"), ["edge"]);
    assert_eq!(
        ["edge", "cloud"].map(|it| publish::project(&world.kb, &name(it)).len()),
        [1, 0]
    );
}

#[test]
fn an_instance_is_bound_at_once_and_starts_only_when_its_condition_is_met() {
    for (condition, needed, starts) in [
        ("started", "command: [missing]", false),
        ("started", "command: [crash]", true),
        ("ready", "command: [crash]", false),
        ("ready", X, true),
        ("completed", "command: [x], restart: never", false),
        ("completed", "command: [exit, '1'], restart: never", false),
        ("completed", "command: [exit, '0'], restart: never", true),
    ] {
        let mut world = World::newest();
        let a = format!(
            "{X}, startupSeconds: 5, dependsOn: [{{ service: b, condition: {condition} }}]"
        );
        world.apply(&app("", &[("a", &a), ("b", needed)])).unwrap();
        world.step();
        let bound = epoch(&world, "a");
        assert_eq!(order(&world, "a"), None);
        world.run(30);
        assert_eq!(
            (order(&world, "a").is_some(), epoch(&world, "a")),
            (starts, bound),
            "{condition}: {needed}"
        );
    }
}

#[test]
fn an_update_waits_for_the_new_run_of_its_job() {
    let mut world = World::newest();
    for (version, code, runs) in [
        ("1", 1, None),
        ("2", 0, Some("2")),
        ("3", 1, Some("2")),
        ("3", 0, Some("3")),
    ] {
        let a = format!(
            "command: ['{version}'], writers: one, dependsOn: [{{ service: b, condition: completed }}]"
        );
        put(
            &mut world,
            "",
            &[
                ("a", &a),
                ("b", &format!("command: [exit, '{code}'], restart: never")),
            ],
        );
        assert_eq!(order(&world, "a").as_ref().map(|it| &*it.command[0]), runs);
    }
}

#[test]
fn failover_does_not_wait_for_a_dependency_that_has_failed_since() {
    let mut world = World::newest();
    let a = format!("{X}, dependsOn: [b]");
    put(
        &mut world,
        "",
        &[
            ("a", &a),
            ("b", "command: [x], constraints: { tier: [cloud] }"),
        ],
    );
    world.lose("cloud");
    world.run(40);
    assert_eq!(places(&world, "a"), ["fog"]);
}

#[test]
fn a_limit_on_ingress_keeps_replicas_near_their_users() {
    let world = running(&format!(
        "{X}, ingress: [{{ cluster: edge, rate: 1, maxLatency: 1ms }}]"
    ));
    assert_eq!(places(&world, "a"), ["edge"]);
    let reason = refused(&outlook(&world, A, world.now_ms).now[&name("cloud")]);
    assert!(
        reason.starts_with("latency: ingress from edge needs 1ms, RTT is "),
        "{reason}"
    );
}

#[test]
fn a_budget_of_power_leaves_the_excess_pending() {
    let mut world = World::newest();
    put(&mut world, "budget: { watts: 15 }", &[("a", X), ("b", X)]);
    let slots = [A, "default/app/b"].map(|it| outlook(&world, it, world.now_ms));
    let pending = Vec::from_iter(slots.iter().filter(|it| it.bound.is_none()));
    assert_eq!(pending.len(), 1);
    let reason = refused(&pending[0].now[&name("cloud")]);
    assert!(
        reason.starts_with("budget: needs 10.00 W, 5.00 free of 15"),
        "{reason}"
    );
}

#[test]
fn as_many_slots_move_to_clean_power_as_the_budget_needs() {
    // A slot emits 4 g/h, and 1 g/h in the fog.
    for (budget, want) in [
        (8, ["cloud", "cloud"]),
        (5, ["cloud", "fog"]),
        (2, ["fog", "fog"]),
    ] {
        let mut world = World::newest();
        world.agent("fog").facts.carbon_g_kwh = 100;
        world.register("fog");
        for spec in [String::new(), format!("budget: {{ carbon: {budget} }}")] {
            put(&mut world, &spec, &[("a", X), ("b", X)]);
        }
        let mut all = [places(&world, "a"), places(&world, "b")].concat();
        all.sort();
        assert_eq!(all, want);
        assert_eq!(pass(&mut world, 3_600_000), 0);
    }
}

#[test]
fn mistakes_in_these_fields_name_their_way_out() {
    for (spec, a, message) in [
        ("links: any", X, "all, or links such as"),
        ("links: [all, { from: a, to: c }]", X, "spec.links[1].to"),
        (
            "links: [{ from: a, to: b }]",
            "backends: [b]",
            "link its backends",
        ),
        ("domain: 'a b'", X, "is not a valid host name"),
        ("budget: { watts: 0 }", X, "use 1 to"),
        ("", "image: x, aliases: [B]", "\"B\" is taken"),
        (
            "",
            "image: x, aliases: [\"c\\n1.1.1.1 d\"]",
            "is not a valid host name",
        ),
        ("", "image: x, backends: [b]", "backends has no instances"),
        ("", "backends: [a]", "has backends itself"),
        ("", "backends: [b]", "b would never start"),
        ("", "image: x, dependsOn: [b]", "a, b would never start"),
        (
            "",
            "image: x, dependsOn: [{ service: b, condition: completed }]",
            "b never completes",
        ),
        (
            "",
            "image: x, readiness: { httpGet: { port: 1, httpHeaders: [{ name: A, value: \"\\r\\nB: c\" }] } }",
            "has a line break",
        ),
    ] {
        let file = app(spec, &[("a", a), ("b", "image: x, dependsOn: [a]")]);
        let errors = goal::parse(&file).unwrap_err().to_string();
        assert!(errors.contains(message), "{spec} {a}: {errors}");
    }
}

#[test]
fn a_waiting_update_keeps_its_old_links_and_ends_only_with_the_last_old_instance() {
    let mut world = World::newest();
    let job = "command: [x], restart: never, constraints: { tier: [edge] }";
    put(&mut world, "links: all", &[("a", X), ("b", job)]);
    let a = "command: [new], replicas: 2, startupSeconds: 5, dependsOn: [{ service: b, condition: completed }]";
    put(&mut world, "", &[("a", a), ("b", job)]);
    assert!(world.kb.applications().is_on_trial(&service(A)));
    assert!(
        entry(&world, "a", "b")
            .callers
            .unwrap()
            .services
            .contains(&A.to_owned())
    );
    world.lose("cloud");
    world.run(40);
    assert_eq!(order(&world, "a").unwrap().command, ["x"]);
    assert_eq!(places(&world, "a").len(), 2);
}
