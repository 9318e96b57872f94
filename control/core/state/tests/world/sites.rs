//! A site's word counts only for itself, and it gets only its own secrets.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    assignment::{Run, Want},
    facts::stated::Fact,
    feature::{Feature, LEVEL},
    goal::Tier,
    grant::Grant,
    secret::Value,
};
use control_planner::{fleets::Waves, measured::Calls, world::World};
use control_state::{
    access::SiteChange,
    assignment, backup,
    command::{Command, Signed},
    declared::Declaration,
    fixture::{facts, name, slot},
    outcome::{Applied, Outcome, Refusal},
    query::{backups, reports},
    table,
};

use crate::guards::state;

const SHOPS: [&str; 3] = ["a", "b", "c"];
const BACKED_UP: &str = "volumes: [{ name: data, mountPath: /data }], backup: { repository: 's3:https://s3.example/b', secret: key, every: 1h }";

fn goal(spec: &str) -> String {
    format!(
        "{{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: {{ name: shop }}, spec: {{ {spec} }} }}"
    )
}

fn fleet(fields: &str) -> String {
    goal(&format!(
        "fleet: {{ clusterSelector: {{ matchLabels: {{ kind: shop }} }} }}, services: [{{ name: till, image: 'till:1', {fields} }}]"
    ))
}

/// Three limited shops without labels.
fn shops(level: u32) -> World {
    let mut world = World::empty();
    world.one(Command::RaiseLevel { level }).unwrap();
    for shop in SHOPS {
        world.join_with(shop, facts(Tier::Edge, 1), 1);
        state(&mut world, shop, r#"{"namespaces":["default"]}"#, &[]).unwrap();
    }
    world.registry.push("till:1", '1', &["amd64"]);
    world.run(2);
    world
}

fn run(world: &mut World) {
    let mut waves = Waves::default();
    for _ in 0..10 {
        let commands = waves.step(&world.kb, &Calls::default(), world.now_ms);
        world.entry(commands);
        world.step();
    }
}

fn admit(world: &mut World, shop: &str) {
    state(world, shop, r#"{"labels":{"kind":"shop"}}"#, &[]).unwrap();
    run(world);
}

fn order(world: &World, cluster: &str) -> Option<Run> {
    let mut orders = assignment::project(&world.kb, &name(cluster)).into_iter();
    orders.find_map(|it| match it.want {
        Want::Run(run) => Some(*run),
        Want::Stop => None,
    })
}

fn text(value: &Value) -> String {
    String::from_utf8(value.reveal().to_vec()).unwrap()
}

fn share_key(world: &mut World, value: &str) {
    let (namespace, value) = (name("default"), Value::new(value.as_bytes()));
    world
        .one(Command::SetSecret {
            namespace,
            name: name("key"),
            value,
        })
        .unwrap();
}

fn change_key(world: &mut World, change: SiteChange) -> Outcome {
    world.one(Command::ChangeSiteSecret {
        namespace: name("default"),
        name: name("key"),
        change,
    })
}

#[test]
fn a_site_that_labels_itself_joins_no_fleet_until_an_admin_accepts_that() {
    let mut world = shops(LEVEL);
    world.apply(&fleet("")).unwrap();
    let claimed = &mut world.agent("a").facts;
    (claimed.labels, claimed.tier) = ([("kind".into(), "shop".into())].into(), Tier::Cloud);
    world.register("a");
    state(&mut world, "a", r#"{"region":"at"}"#, &[]).unwrap();
    run(&mut world);
    assert_eq!(order(&world, "a"), None);
    assert_eq!(
        world.kb.clusters().pending_facts(&name("a")),
        [Fact::Tier, Fact::Labels].into()
    );

    assert_eq!(
        state(&mut world, "a", "{}", &[Fact::Labels]),
        Ok(Applied::Changed)
    );
    run(&mut world);
    assert!(order(&world, "a").is_some());
    assert_eq!(world.kb.clusters()[&name("a")].facts.tier, Tier::Edge);
}

#[test]
fn each_member_gets_its_own_value_and_no_other_service_gets_any() {
    let mut world = shops(LEVEL);
    let uses = "secrets: [{ name: key, env: KEY }]";
    change_key(&mut world, SiteChange::Set(name("a"), Value::new(b"own"))).unwrap();
    world.apply(&fleet(uses)).unwrap();
    SHOPS.into_iter().for_each(|it| admit(&mut world, it));
    let values =
        |world: &World| SHOPS.map(|it| Some(text(order(world, it)?.secrets.get(&name("key"))?)));
    assert_eq!(values(&world), [Some("own".to_owned()), None, None]);

    change_key(&mut world, SiteChange::Generate(Value::new(b"seed"))).unwrap();
    run(&mut world);
    let generated = values(&world);
    assert_eq!(generated[0].as_deref(), Some("own"));
    assert_eq!(generated[1].as_ref().unwrap().len(), 32);
    assert_ne!(generated[1], generated[2]);
    assert_eq!(
        change_key(&mut world, SiteChange::Generate(Value::new(b"other"))),
        Ok(Applied::Unchanged)
    );
    assert!(
        !world
            .kb
            .has_secret(&"default/other/web".parse().unwrap(), &name("key"))
    );
    let copy = serde_json::to_string(&world.kb.sketch()).unwrap();
    assert!(
        !copy.contains("b3du") && !copy.contains("c2VlZA"),
        "a copy has a value"
    );
}

#[test]
fn a_shared_value_never_replaces_the_generated_ones() {
    let mut world = shops(LEVEL);
    change_key(&mut world, SiteChange::Generate(Value::new(b"seed"))).unwrap();
    let before = world.kb.access().secrets().clone();
    let refused = world.one(Command::SetSecret {
        namespace: name("default"),
        name: name("key"),
        value: Value::new(b"for all"),
    });
    assert!(refused.unwrap_err().to_string().contains("--cluster"));
    assert_eq!(*world.kb.access().secrets(), before);
}

#[test]
fn a_revoked_site_is_no_peer_although_its_agent_reports_nothing_more() {
    for holder in ["agent/a", "node/a/n1"] {
        let mut world = shops(LEVEL);
        let service = |name, cluster| {
            format!(
                "{{ name: {name}, command: [x], ports: [{{ name: http, port: 80 }}], constraints: {{ cluster: [{cluster}] }} }}"
            )
        };
        let (till, other, api) = (
            service("till", "a"),
            service("other", "c"),
            service("api", "b"),
        );
        let links = "links: [{ from: till, to: api }, { from: other, to: api }]";
        let spec = format!("services: [{till}, {other}, {api}], {links}");
        world.apply(&goal(&spec)).unwrap();
        run(&mut world);
        let peers = |world: &World| {
            let table = table::project(&world.kb, &name("b"), "n1").unwrap();
            Vec::from_iter(table.peers.into_iter().map(|it| it.name))
        };
        assert_eq!(peers(&world), ["a/n1", "c/n1"]);
        let mesh = &world.kb.meta().mesh().unwrap().name;
        let revoke = Command::RevokeCertificate {
            holder: format!("weft://{mesh}/{holder}"),
            certificate: None,
        };
        world.one(revoke).unwrap();
        assert_eq!(peers(&world), ["c/n1"], "{holder}");
    }
}

fn backup_secret(world: &World, shop: &str) -> String {
    let order = backups::backup_order(&world.kb, &slot(&format!("default/shop-{shop}/till#0")));
    text(&order.unwrap().secret.unwrap())
}

#[test]
fn a_member_gets_its_own_backup_password_and_never_the_shared_one() {
    let mut world = shops(LEVEL);
    share_key(
        &mut world,
        "# hunter2\r\nexport RESTIC_PASSWORD='hunter2'\r\nAWS_ACCESS_KEY_ID=id\r\nRESTIC_PASWORD=hunter2",
    );
    world.apply(&fleet(BACKED_UP)).unwrap();
    SHOPS.into_iter().for_each(|it| admit(&mut world, it));
    // printf %s a | openssl dgst -sha256 -hmac hunter2
    assert_eq!(
        backup_secret(&world, "a"),
        "\nRESTIC_PASSWORD=ee2963a54600d615d1c2aa6a1bded1d8814bc0b0bcb6baf7778cfe1adff4c8e0\nAWS_ACCESS_KEY_ID='id'\n?"
    );
    assert_ne!(backup_secret(&world, "a"), backup_secret(&world, "b"));
    change_key(
        &mut world,
        SiteChange::Set(name("b"), Value::new(b"RESTIC_PASSWORD=b")),
    )
    .unwrap();
    assert_eq!(backup_secret(&world, "b"), "RESTIC_PASSWORD=b");
}

#[test]
fn an_upgrade_and_an_old_backup_keep_the_password_and_the_rights_that_goals_use() {
    let mut old = shops(Feature::Grants.level() - 1);
    share_key(&mut old, "RESTIC_PASSWORD=a");
    old.apply(&fleet(BACKED_UP).replace("s3:https://s3.example", "/mnt"))
        .unwrap();
    admit(&mut old, "a");
    let mut restored = shops(LEVEL);
    share_key(&mut restored, "RESTIC_PASSWORD=a");
    restored
        .one(Command::RestoreText(backup::write(&old.kb).unwrap()))
        .unwrap();
    old.one(Command::RaiseLevel { level: LEVEL }).unwrap();
    admit(&mut restored, "a");
    for world in [old, restored] {
        assert_eq!(backup_secret(&world, "a"), "RESTIC_PASSWORD=a");
        let access = world.kb.access();
        assert_eq!(
            access.grants().namespaces,
            [(name("default"), [Grant::Hosts].into())].into()
        );
        assert!(
            access
                .security()
                .audit
                .iter()
                .any(|it| it.what.starts_with("grant hosts"))
        );
    }
}

#[test]
fn a_cluster_declares_nothing_beyond_a_namespace_without_a_grant() {
    for (spec, grant) in [
        ("services: [{ name: a, command: [sh] }]", Grant::Hosts),
        (
            "services: [{ name: a, image: a, egress: all }]",
            Grant::Hosts,
        ),
        (
            "services: [{ name: a, image: a, volumes: [{ name: a, mountPath: /a, hostPath: /etc }] }]",
            Grant::Hosts,
        ),
        (
            "priority: 1, services: [{ name: a, image: a }]",
            Grant::Preemption,
        ),
    ] {
        let mut world = shops(LEVEL);
        let spec = control_model::goal::parse(&goal(spec)).unwrap().remove(0);
        let declare = Command::Declare {
            cluster: name("a"),
            session: world.agent("a").session,
            declaration: Box::new(Declaration::Apply(spec)),
        };
        assert!(
            matches!(world.one(declare.clone()), Err(Refusal::Ungranted(it)) if it.grant == grant)
        );
        world
            .one(Command::SetGrant {
                namespace: name("default"),
                grant,
                is_given: true,
            })
            .unwrap();
        world.one(declare).unwrap();
    }
}

#[test]
fn a_limited_site_pins_a_fleets_digest_only_with_a_witness() {
    let mut world = shops(LEVEL);
    world.apply(&fleet("")).unwrap();
    let pinned = |world: &World| {
        let fleet = world.kb.fleets().values().next().unwrap();
        let image = fleet.revisions[&fleet.stable].images.values().next();
        image.and_then(|it| it.digest.chars().last())
    };
    admit(&mut world, "a");
    world.registry.push("till:1", '2', &["amd64"]);
    admit(&mut world, "b");
    assert_eq!(pinned(&world), None);
    admit(&mut world, "c");
    assert_eq!(pinned(&world), Some('2'));
}

#[test]
fn a_limited_site_pins_a_roaming_services_digest_only_with_a_witness() {
    let mut world = shops(LEVEL);
    let mut is_pinned = |replicas: u32| {
        world.apply(&goal(&format!("services: [{{ name: web, image: 'till:1', replicas: {replicas}, spread: cluster }}]"))).unwrap();
        run(&mut world);
        SHOPS
            .iter()
            .filter_map(|it| order(&world, it))
            .any(|it| it.pinned_image.is_some())
    };
    assert_eq!([1, 2].map(&mut is_pinned), [false, true]);
}

#[test]
fn a_limited_site_leaves_the_last_ipv4_blocks_to_others() {
    let mut world = shops(LEVEL);
    let (cluster, session) = (name("a"), world.agent("a").session);
    let mesh = world.kb.meta().mesh().unwrap().clone();
    let blocks = mesh.space4().unwrap().blocks();
    let (_, mut report) = reports::reported(&world.kb, &cluster, session).unwrap();
    let node = report.nodes.values_mut().next().unwrap();
    node.used4 = (100..blocks)
        .map(|it| mesh.block4(it).unwrap().addr())
        .collect();
    let mut other = node.clone();
    other.used4.clear();
    report
        .nodes
        .extend((0..100).map(|it| (format!("x{it}"), other.clone())));
    world.report_as("a", report);
    world.join_with("late", facts(Tier::Cloud, 1), 50);
    world.run(2);
    let held = |cluster| {
        let nodes = world.kb.clusters()[&name(cluster)].nodes.values();
        nodes.map(|it| it.blocks4.len()).sum::<usize>()
    };
    assert_eq!([held("a"), held("late")], [16, 100]);
}

#[test]
fn a_revocation_ends_what_its_holder_made_but_a_rotation_does_not() {
    let mut world = shops(LEVEL);
    let mut sign = |by: &str, command: Command| {
        let signed = Signed {
            by: by.to_owned(),
            what: command.what(),
            command,
        };
        world.one(Command::Signed(Box::new(signed))).unwrap();
        let security = world.kb.access().security();
        let names = security.tokens.keys().chain(security.invitations.keys());
        Vec::from_iter(names.map(ToString::to_string)).join(" ")
    };
    let create = |digit: &str| Command::CreateToken {
        name: name(&format!("t{digit}")),
        hash: digit.repeat(64),
        access: "admin".to_owned(),
        lasts_ms: 1 << 30,
    };
    let revoke = |token| Command::RevokeToken { name: name(token) };
    for (by, digit) in [
        ("ann", "1"),
        ("token:t1", "2"),
        ("bob", "3"),
        ("token:t3", "4"),
        ("bob", "5"),
    ] {
        sign(by, create(digit));
    }
    sign(
        "token:t2",
        Command::Invite {
            cluster: name("new"),
            hash: "a".repeat(64),
            lasts_ms: 1 << 30,
            sealed: None,
        },
    );
    assert_eq!(sign("token:t2", revoke("t1")), "t2 t3 t4 t5 new");
    assert_eq!(sign("bob", revoke("t3")), "t2 t5 new");
    let holder = "weft://demo/user/ann".to_owned();
    assert_eq!(
        sign(
            "bob",
            Command::RevokeCertificate {
                holder,
                certificate: None
            }
        ),
        "t5"
    );
}

#[test]
fn forgetting_a_cluster_revokes_its_agent_and_its_nodes() {
    let mut world = shops(LEVEL);
    world.lose("a");
    world
        .one(Command::ForgetCluster {
            cluster: name("a"),
            abandon: false,
        })
        .unwrap();
    let holders: &BTreeMap<_, _> = &world.kb.access().security().holders;
    let revoked = BTreeSet::from_iter(holders.keys().filter_map(|it| it.splitn(4, '/').nth(3)));
    assert_eq!(revoked, ["agent/a", "node/a/n1"].into());
}

#[test]
fn a_cluster_cannot_make_itself_near() {
    let mut world = shops(LEVEL);
    world.set_rtt("a", "b", 40_000);
    world.run(2);
    let (cluster, session) = (name("a"), world.agent("a").session);
    let (_, mut report) = reports::reported(&world.kb, &cluster, session).unwrap();
    report
        .nodes
        .values_mut()
        .flat_map(|it| it.rtt_us.values_mut())
        .for_each(|it| *it = 1);
    world.report_as("a", report);
    let view = control_state::eligibility::View::new(&world.kb, world.now_ms);
    assert_eq!(view.rtt_us(&name("a"), &name("b")), Some(40_000));
}
