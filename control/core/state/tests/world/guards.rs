//! Stated facts and restricted namespaces: the limits that the leads hold against agents and deployers.

use control_model::{
    assignment::{Run, Want},
    facts::stated::{Fact, StatedFacts},
    feature::{Feature, LEVEL},
    goal::location::Location,
    label::Class,
    name::Name,
    report::{InstanceReport, Phase},
    secret::Value,
};
use control_planner::world::World;
use control_state::{
    assignment, backup,
    clusters::Statement,
    command::Command,
    eligibility::View,
    fixture::{name, slot},
    outcome::{Applied, Outcome, Refusal},
    query::{exposure, reports},
};

use crate::settled;

const DB: &str = "default/shop/db#0";

fn goal(fields: &str) -> String {
    format!(
        "{{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: {{ name: shop }}, spec: {{ weights: {{ cost: 1 }}, services: [{{ name: db, requests: {{ cpu: 500m }}, {fields} }}] }} }}"
    )
}

fn secret_goal(more: &str) -> String {
    goal(&format!(
        "command: [db], secrets: [{{ name: password, env: PASSWORD }}], {more}"
    ))
}

fn current() -> World {
    let mut world = World::newest();
    world.run(2);
    world
}

fn with_secret() -> World {
    let mut world = current();
    let command = Command::SetSecret {
        namespace: name("default"),
        name: name("password"),
        value: Value::new(b"swordfish"),
    };
    world.one(command).unwrap();
    world
}

pub(crate) fn state(world: &mut World, cluster: &str, set: &str, unset: &[Fact]) -> Outcome {
    world.one(Command::StateFacts(Box::new(Statement {
        cluster: name(cluster),
        set: serde_json::from_str::<StatedFacts>(set).unwrap(),
        unset: unset.iter().copied().collect(),
        labels: [].into(),
    })))
}

fn runs(world: &World, cluster: &Name) -> Vec<Run> {
    let orders = assignment::project(&world.kb, cluster).into_iter();
    let runs = orders.filter_map(|it| match it.want {
        Want::Run(run) => Some(*run),
        Want::Stop => None,
    });
    runs.collect()
}

/// The clusters whose orders have a secret's value.
fn holders(world: &World) -> Vec<String> {
    let has_any = |it: &&Name| runs(world, it).iter().any(|it| !it.secrets.is_empty());
    let clusters = world.kb.clusters().keys().filter(has_any);
    clusters.map(Name::to_string).collect()
}

fn claim_region(world: &mut World, cluster: &str, region: &str) {
    region.clone_into(&mut world.agent(cluster).facts.region);
    world.register(cluster);
}

fn saved(world: &World) -> Command {
    Command::RestoreText(backup::write(&world.kb).unwrap())
}

fn restrict(world: &mut World) -> Outcome {
    let namespace = name("default");
    world.one(Command::Restrict { namespace })
}

#[test]
fn an_agent_gets_no_order_of_a_namespace_that_it_does_not_accept() {
    let mut world = with_secret();
    world.agent("cloud").facts.namespaces = Some([name("team")].into());
    world.register("cloud");
    world.apply(&secret_goal("")).unwrap();
    for _ in 0..10 {
        world.step();
        assert_eq!(runs(&world, &name("cloud")), []);
    }
    let decisions = format!(
        "{:?}",
        world.kb.applications().services()[&slot(DB).service].decisions
    );
    assert!(decisions.contains("accepts.namespaces") && !decisions.contains("team"));
    assert_eq!(holders(&world), ["fog"]);
}

#[test]
fn an_agent_that_accepts_less_keeps_what_runs_and_gets_no_secret_for_a_start() {
    let mut world = settled(with_secret(), &secret_goal(""));
    world.agent("cloud").facts.namespaces = Some([name("team")].into());
    world.register("cloud");
    world.settle();
    assert_eq!(holders(&world), ["cloud"]);
    let mut unstarted = world.live(&slot(DB)).1.clone();
    unstarted.node = Default::default();
    assert!(!exposure::may_deliver(
        &world.kb,
        &slot(DB).service,
        &unstarted
    ));
}

#[test]
fn a_stated_fact_wins_over_the_agents_until_it_is_unset() {
    let mut world = with_secret();
    claim_region(&mut world, "cloud", "us");
    state(&mut world, "cloud", r#"{"region":"us"}"#, &[]).unwrap();
    claim_region(&mut world, "cloud", "de");
    let mut world = settled(world, &secret_goal("constraints: { residency: [DE] }"));
    assert_eq!(holders(&world), ["fog"]);
    state(&mut world, "cloud", "{}", &[Fact::Region]).unwrap();
    assert_eq!(world.kb.clusters()[&name("cloud")].facts.region, "de");
    assert!(world.kb.clusters().stated().is_empty());
}

#[test]
fn a_statement_stops_the_secrets_at_once_and_moves_even_a_pinned_instance() {
    let mut world = settled(with_secret(), &secret_goal("pinned: true"));
    state(&mut world, "cloud", r#"{"namespaces":["team"]}"#, &[]).unwrap();
    assert_eq!(holders(&world), [""; 0]);
    assert_eq!(
        world.kb.clusters().ruled_out_slots(
            world.kb.meta(),
            world.kb.bindings(),
            world.kb.applications(),
            &name("cloud")
        ),
        [slot(DB)]
    );
    world.settle();
    assert_eq!(holders(&world), ["fog"]);
    assert_eq!(runs(&world, &name("cloud")), []);
}

#[test]
fn only_a_statement_stops_the_secrets_of_an_instance_that_breaks_its_constraints() {
    let mut world = settled(
        with_secret(),
        &secret_goal("constraints: { residency: [DE] }"),
    );
    state(&mut world, "cloud", r#"{"region":"de"}"#, &[]).unwrap();
    world
        .apply(&secret_goal("constraints: { residency: [FR] }"))
        .unwrap();
    world.run(3);
    assert_eq!(holders(&world), ["cloud"]);
    state(&mut world, "cloud", r#"{"region":"us"}"#, &[]).unwrap();
    world.register("cloud");
    assert_eq!(holders(&world), [""; 0]);
}

#[test]
fn an_agent_that_keeps_changing_its_facts_fills_only_a_part_of_the_audit_log() {
    let mut world = current();
    for number in 0..120 {
        claim_region(&mut world, "edge", &format!("r{number}"));
    }
    let audit = &world.kb.access().security().audit;
    assert_eq!(audit.len(), 100);
    assert!(audit[99].what.contains("to r119 "));
}

#[test]
fn a_restricted_namespace_neither_preempts_nor_learns_of_another() {
    let mut world = current();
    let ports = "image: 'db:1', ports: [{ name: a, port: 80, publish: 8080 }]";
    let namespace = name("bank");
    world.one(Command::AllowPublishing { namespace }).unwrap();
    world
        .apply(&goal(ports).replace("name: shop", "name: vault, namespace: bank"))
        .unwrap();
    world
        .apply(&goal(CONTAINER).replace("weights:", "priority: 9, weights:"))
        .unwrap();
    let (own, other) = (
        "default/shop".parse().unwrap(),
        "bank/vault".parse().unwrap(),
    );
    assert!(
        world
            .kb
            .access()
            .may_preempt(world.kb.applications(), &own, &other)
    );
    restrict(&mut world).unwrap();
    assert!(
        !world
            .kb
            .access()
            .may_preempt(world.kb.applications(), &own, &other)
    );
    let taken = world.apply(&goal(ports));
    assert!(
        matches!(taken, Err(Refusal::PortTaken { holder: None, .. })),
        "{taken:?}"
    );
}

#[test]
fn a_restore_keeps_statements_and_adopts_no_instance_against_them() {
    let mut world = with_secret();
    world.apply(&secret_goal("")).unwrap();
    let backup = saved(&world);
    state(
        &mut world,
        "edge",
        r#"{"namespaces":[],"region":"us"}"#,
        &[],
    )
    .unwrap();
    world.one(backup).unwrap();
    assert_eq!(world.kb.clusters()[&name("edge")].facts.region, "us");
    let (cluster, session) = (name("edge"), world.agent("edge").session);
    let (_, mut report) = reports::reported(&world.kb, &cluster, session).unwrap();
    report.instances.push(InstanceReport::new(
        slot(DB).at(77),
        report.nodes.keys().next().unwrap(),
        Phase::Ready,
        "",
    ));
    world.report_as("edge", report);
    assert_eq!(runs(&world, &name("edge")), []);
}

#[test]
fn an_agents_change_of_its_facts_is_audited_once() {
    let mut world = current();
    claim_region(&mut world, "edge", "us");
    claim_region(&mut world, "edge", "us");
    let audit = Vec::from_iter(
        world
            .kb
            .access()
            .security()
            .audit
            .iter()
            .map(|it| (&*it.by, &*it.what)),
    );
    assert_eq!(
        audit,
        [(
            "cluster:edge",
            "change its own region from de to us (it counts only if an admin accepts it)"
        )]
    );
}

#[test]
fn a_cluster_is_audited_when_it_becomes_mobile_and_not_for_its_moves() {
    let mut world = current();
    for (is_mobile, latitude) in [(false, "1"), (true, "2"), (true, "3"), (true, "4")] {
        let facts = &mut world.agent("edge").facts;
        (facts.is_mobile, facts.location) = (is_mobile, Location::parse(latitude, "9").ok());
        world.register("edge");
    }
    let facts = &world.kb.clusters().get(&name("edge")).unwrap().facts;
    assert_eq!(facts.location.unwrap().to_string(), "4,9");
    let audit = world.kb.access().security().audit.iter();
    assert_eq!(
        Vec::from_iter(audit.map(|it| &*it.what)),
        [
            "change its own location from unset to 1,9",
            "change its own location from fixed to mobile"
        ]
    );
}

#[test]
fn a_secret_that_rests_on_a_clusters_own_word_is_named_until_that_is_stated() {
    let mut world = settled(
        with_secret(),
        &secret_goal("constraints: { tier: [cloud] }"),
    );
    let unguarded = |world: &World, cluster| {
        let (secrets, facts) = exposure::unguarded_secrets(
            &world.kb,
            &name(cluster),
            &world.kb.applications().secret_users(),
        );
        (Vec::from_iter(secrets), Vec::from_iter(facts))
    };
    assert_eq!(unguarded(&world, "cloud"), (vec![], vec![]));
    // Its tier is recorded.
    assert_eq!(unguarded(&world, "edge"), (vec![], vec![]));
    world.apply(&secret_goal("")).unwrap();
    world.agent("edge").facts.namespaces = Some([name("team")].into());
    world.register("edge");
    assert_eq!(
        unguarded(&world, "edge"),
        (vec!["default/password".to_owned()], vec![Fact::Namespaces])
    );
    state(&mut world, "edge", r#"{"namespaces":["team"]}"#, &[]).unwrap();
    assert_eq!(unguarded(&world, "edge"), (vec![], vec![]));
}

#[test]
fn a_statement_needs_a_known_cluster_and_valid_facts() {
    let mut world = current();
    let unknown = state(&mut world, "egde", r#"{"region":"us"}"#, &[]);
    assert_eq!(unknown, Err(Refusal::UnknownCluster(name("egde"))));
    let empty = state(&mut world, "edge", r#"{"region":""}"#, &[]);
    assert!(matches!(empty, Err(Refusal::Invalid { path, .. }) if path == "region"));
}

const AT_LEAST_GOOD: &str = "constraints: { matchExpressions: [{ key: weft.dev/security-class, operator: In, values: [good, high] }] }";

fn claim_label(world: &mut World, cluster: &str, key: &str, value: &str) {
    let labels = &mut world.agent(cluster).facts.labels;
    labels.insert(key.to_owned(), value.to_owned());
    world.register(cluster);
}

fn state_class(world: &mut World, cluster: &str, class: &str) -> Outcome {
    let set = format!(r#"{{"labels":{{"weft.dev/security-class":"{class}"}}}}"#);
    state(world, cluster, &set, &[])
}

/// The constraints that a cluster fails.
fn objections(world: &World, cluster: &str) -> String {
    let (service, mut reasons) = (slot(DB).service, Vec::new());
    let goal = world.kb.applications().goal(&service).unwrap();
    View::new(&world.kb, world.now_ms).constraints(&service, goal, &name(cluster), &mut reasons);
    Vec::from_iter(reasons.iter().map(ToString::to_string)).join("; ")
}

#[test]
fn the_cheapest_cluster_gets_instance_and_secret_only_while_its_class_is_stated() {
    let mut world = with_secret();
    claim_label(&mut world, "cloud", Class::SECURITY.key, "high");
    world.apply(&secret_goal(AT_LEAST_GOOD)).unwrap();
    for step in 0..60 {
        if step == 20 {
            assert_eq!(holders(&world), [""; 0]);
            state_class(&mut world, "fog", "good").unwrap();
        }
        world.step();
        assert_eq!(runs(&world, &name("cloud")), []);
    }
    assert_eq!(holders(&world), ["fog"]);
    assert_eq!(
        objections(&world, "cloud"),
        "class: needs weft.dev/security-class in (good,high), and the cluster's own claim counts only once an admin has stated it \
         (weft cluster set cloud --labels weft.dev/security-class=CLASS, with all its other labels)"
    );

    state_class(&mut world, "cloud", "high").unwrap();
    world.run(600);
    assert_eq!(holders(&world), ["cloud"]);

    state_class(&mut world, "cloud", "medium").unwrap();
    assert_eq!(holders(&world), [""; 0]);
    world.settle();
    assert_eq!(holders(&world), ["fog"]);
    assert_eq!(runs(&world, &name("cloud")), []);
    assert_eq!(
        objections(&world, "cloud"),
        "label: needs weft.dev/security-class in (good,high), has weft.dev/security-class=medium"
    );
}

#[test]
fn a_class_that_is_unset_stops_the_secrets_although_the_agent_claims_it() {
    let mut world = with_secret();
    claim_label(&mut world, "cloud", Class::SECURITY.key, "high");
    world.apply(&secret_goal(AT_LEAST_GOOD)).unwrap();
    world.run(20);
    state_class(&mut world, "cloud", "high").unwrap();
    world.settle();
    assert_eq!(holders(&world), ["cloud"]);
    state(&mut world, "cloud", "{}", &[Fact::Labels]).unwrap();
    world.run(5);
    assert_eq!(holders(&world), [""; 0]);
}

#[test]
fn no_demand_on_a_class_is_met_by_a_claim_or_its_absence() {
    let expression = |rest| {
        format!(
            "constraints: {{ matchExpressions: [{{ key: weft.dev/security-class, operator: {rest} }}] }}"
        )
    };
    let high = r#"{"labels":{"weft.dev/security-class":"high"}}"#;
    for (fields, fitting) in [
        (expression("NotIn, values: [low]"), high),
        (expression("Exists"), high),
        (expression("DoesNotExist"), r#"{"labels":{}}"#),
        (
            "constraints: { labels: { weft.dev/security-class: high } }".to_owned(),
            high,
        ),
        (
            "nodeSelector: { weft.dev/security-class: high }".to_owned(),
            high,
        ),
    ] {
        let mut world = with_secret();
        claim_label(&mut world, "cloud", Class::SECURITY.key, "high");
        state(&mut world, "cloud", r#"{"region":"de"}"#, &[]).unwrap();
        world.apply(&secret_goal(&fields)).unwrap();
        world.run(10);
        assert_eq!(holders(&world), [""; 0], "{fields}");
        for cluster in ["cloud", "fog"] {
            assert!(
                objections(&world, cluster).starts_with("class: needs"),
                "{fields}"
            );
        }
        state(&mut world, "cloud", fitting, &[]).unwrap();
        assert_eq!(objections(&world, "cloud"), "", "{fields}");
    }
}

#[test]
fn other_labels_count_once_accepted_and_stated_ones_guard_secrets() {
    for (rest, place) in [
        ("In, values: [b, c]", "fog"),
        ("NotIn, values: [a, b]", "edge"),
        ("Exists", "cloud"),
        ("DoesNotExist", "edge"),
    ] {
        let mut world = with_secret();
        claim_label(&mut world, "cloud", "weft.dev/zone", "a");
        claim_label(&mut world, "fog", "weft.dev/zone", "b");
        for cluster in ["cloud", "fog"] {
            state(&mut world, cluster, "{}", &[Fact::Labels]).unwrap();
        }
        let fields = format!(
            "constraints: {{ matchExpressions: [{{ key: weft.dev/zone, operator: {rest} }}] }}"
        );
        let mut world = settled(world, &secret_goal(&fields));
        assert_eq!(holders(&world), [place], "{rest}");
        let unfitting = match place {
            "edge" => r#"{"labels":{"weft.dev/zone":"a"}}"#,
            _ => r#"{"labels":{}}"#,
        };
        state(&mut world, place, unfitting, &[]).unwrap();
        assert_eq!(holders(&world), [""; 0], "{rest}");
    }
}

#[test]
fn a_claimed_class_counts_until_all_leads_know_classes() {
    let mut world = World::new();
    let level = Feature::Classes.level() - 1;
    world.one(Command::RaiseLevel { level }).unwrap();
    claim_label(&mut world, "fog", Class::SECURITY.key, "high");
    let fields = "command: [db], constraints: { labels: { weft.dev/security-class: high } }";
    let mut world = settled(world, &goal(fields));
    assert_eq!(runs(&world, &name("fog")).len(), 1);
    state_class(&mut world, "edge", "High").unwrap();
    world.one(Command::RaiseLevel { level: LEVEL }).unwrap();
    state_class(&mut world, "cloud", "low").unwrap();
    world.run(30);
    // No other cluster takes it, so it runs on.
    assert_eq!(runs(&world, &name("fog")).len(), 1);
    assert!(objections(&world, "fog").starts_with("class: needs"));
}

#[test]
fn a_class_off_its_scale_cannot_be_stated() {
    let refusal = state_class(&mut current(), "edge", "High")
        .unwrap_err()
        .to_string();
    assert!(
        refusal.contains("use none, low, medium, good, high"),
        "{refusal}"
    );
}

const CONTAINER: &str = "image: 'db:1', entrypoint: [db]";
const HOST_PATH: &str = "image: 'db:1', volumes: [{ name: m, mountPath: /m, hostPath: /srv }]";

#[test]
fn a_restricted_namespace_gets_nothing_of_its_hosts() {
    let mut world = current();
    let namespace = name("default");
    let allow = Command::AllowPrivileges { namespace };
    world.one(allow.clone()).unwrap();
    assert_eq!(restrict(&mut world), Ok(Applied::Changed));
    for (fields, field) in [
        ("command: [sleep]", "command"),
        ("image: 'db:1', command: [sleep]", "command"),
        (HOST_PATH, "volumes[].hostPath (/srv)"),
        ("image: 'db:1', hostNetwork: true", "hostNetwork"),
        (
            "image: 'db:1', podTemplate: { spec: { serviceAccountName: a } }",
            "podTemplate",
        ),
        (
            "image: 'db:1', volumes: [{ name: d, mountPath: /d }], backup: { every: 1h, secret: b, repository: /b }",
            "backup.repository",
        ),
    ] {
        let outcome = world.apply(&goal(fields));
        let expected = format!("spec.services.db.{field}");
        assert!(
            matches!(&outcome, Err(Refusal::Restricted { path, .. }) if *path == expected),
            "{outcome:?}"
        );
    }
    assert!(matches!(world.one(allow), Err(Refusal::Restricted { .. })));
    assert!(world.kb.access().privileged().is_empty());
    let world = settled(world, &goal(CONTAINER));
    assert_eq!(runs(&world, &name("cloud"))[0].max_processes, Some(4_096));
}

#[test]
fn neither_a_rollback_nor_a_restore_brings_the_host_back() {
    let mut world = settled(current(), &goal(HOST_PATH));
    let backup = saved(&world);
    assert!(matches!(
        restrict(&mut world),
        Err(Refusal::StillOnHosts(_))
    ));
    world.apply(&goal(CONTAINER)).unwrap();
    // The earlier version still runs.
    assert!(matches!(
        restrict(&mut world),
        Err(Refusal::StillOnHosts(_))
    ));
    world.run(90);
    assert_eq!(restrict(&mut world), Ok(Applied::Changed));
    let (service, version) = (slot(DB).service, Some(1));
    let rolled_back = world.one(Command::RollBack { service, version });
    assert!(
        matches!(rolled_back, Err(Refusal::Restricted { .. })),
        "{rolled_back:?}"
    );
    let refused = world.one(backup).unwrap_err().to_string();
    assert!(
        refused.contains("weft namespace unrestrict default"),
        "{refused}"
    );
}

#[test]
fn a_restore_keeps_a_later_restriction() {
    let mut world = settled(current(), &goal(CONTAINER));
    let backup = saved(&world);
    restrict(&mut world).unwrap();
    world.one(backup).unwrap();
    assert!(world.kb.access().restricted().contains(&name("default")));
}

#[test]
fn two_changes_of_single_labels_lose_none() {
    let mut world = current();
    state(&mut world, "cloud", r#"{"labels":{"a":"1","b":"2"}}"#, &[]).unwrap();
    let changes = [("a", None), ("c", Some("3"))].map(|(key, value)| {
        Command::StateFacts(Box::new(Statement {
            cluster: name("cloud"),
            set: StatedFacts::default(),
            unset: [].into(),
            labels: [(key.to_owned(), value.map(str::to_owned))].into(),
        }))
    });
    for change in changes {
        world.one(change).unwrap();
    }
    let labels = &world.kb.clusters()[&name("cloud")].facts.labels;
    assert_eq!(Vec::from_iter(labels.keys()), ["b", "c"]);
}
