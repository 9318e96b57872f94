//! Relayed and unreachable pairs of clusters.

use std::{collections::BTreeSet, fmt::Write};

use control_model::{
    report::PathCause::{NoAnswer, NoRelay, UdpBlocked},
    table::BindingState,
};
use control_state::{
    clusters::LASTING_MS,
    eligibility::capture,
    paths::{PathCensus, link_paths, unknown_links},
};
use weft_rig::random::Random;

use super::*;

const CLIENT: &str = "default/app/client";
const WEB: &str = "default/app/web";
const DB: &str = "default/app/db";
/// Steps after which a fault has lasted.
const LASTING: usize = (LASTING_MS / 1_000) as usize + 2;

/// A client at the edge calls `web`, which calls `db`. Both cost least in the cloud.
fn chain(web: &str, link: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app }}\nspec:\n  weights: {{ cost: 1 }}\n  services:
    - {{ name: client, command: [c], constraints: {{ tier: [edge] }} }}
    - {{ name: web, command: [w], ports: [{{ name: p, port: 80 }}], requests: {{ cpu: 1 }}, {web} }}
    - {{ name: db, command: [d], ports: [{{ name: p, port: 80 }}], requests: {{ cpu: 1 }} }}
  links: [{{ from: client, to: web, {link} }}, {{ from: web, to: db }}]\n"
    )
}

/// A mesh whose agents and nodes report their paths.
fn measuring() -> World {
    let mut world = World::newest();
    let agents = world.agents.values_mut();
    for node in agents.flat_map(|it| it.cluster.nodes.values_mut()) {
        (node.report.version, node.report.tunnel_mtu) = ("0.2.0".to_owned(), 1_420);
    }
    world
}

fn serving(goal: &str) -> World {
    let mut world = measuring();
    world.deploy(goal);
    world
}

fn places(world: &World) -> [String; 3] {
    [CLIENT, WEB, DB].map(|it| world.backends(it).join(" "))
}

fn cut(world: &mut World, pairs: &[(&str, &str)]) {
    for (a, b) in pairs {
        world.impair(a, b, NoRelay);
    }
    world.run(1);
}

fn is_broken(world: &World, a: &str, b: &str) -> bool {
    world.kb.clusters().paths().is_broken(&name(a), &name(b))
}

fn blocked(world: &World, caller: &str) -> Vec<String> {
    let links = link_paths(&world.kb, &service(caller)).into_iter();
    let broken = links.filter(|it| it.pair.is_unreachable());
    broken.map(|it| it.to_string()).collect()
}

#[test]
fn a_new_application_goes_around_a_break() {
    assert_eq!(places(&serving(&chain("", ""))), ["edge", "cloud", "cloud"]);
    let mut world = measuring();
    cut(&mut world, &[("cloud", "edge")]);
    world.deploy(&chain("", ""));
    assert_eq!(places(&world), ["edge", "fog", "cloud"]);
}

#[test]
fn a_slot_without_a_path_is_pending_with_the_reason_until_the_path_is_back() {
    let mut world = measuring();
    cut(&mut world, &[("cloud", "edge")]);
    world
        .apply(&chain("constraints: { tier: [cloud] }", ""))
        .unwrap();
    world.run(LASTING);
    let pending = [CLIENT, WEB].into_iter();
    let pending: Vec<_> = pending.filter(|it| world.backends(it).is_empty()).collect();
    assert_eq!(pending.len(), 1);
    let explained = explain::explain(&world.kb, &service(pending[0]), world.now_ms);
    let reasons: String = explained[0].now.values().map(refused).collect();
    for part in [
        "link client -> web",
        "cloud/n1",
        NoRelay.reason(),
        NoRelay.remedy(),
    ] {
        assert!(reasons.contains(part), "{reasons}");
    }
    world.heal();
    world.settle();
    assert_eq!(places(&world), ["edge", "cloud", "cloud"]);
    assert!(
        world.kb.clusters().paths().is_empty() && world.kb.clusters().recent_paths().is_empty()
    );
}

#[test]
fn a_brief_break_moves_nothing_although_it_voids_the_round_trip() {
    for link in ["rate: 5", "maxLatency: 50ms"] {
        let goal = chain("", link).replace("cost: 1", "cost: 1, latency: 1");
        let mut world = serving(&goal);
        world.now_ms += world.inputs.rest_ms;
        world.settle();
        assert_eq!(places(&world), ["edge", "cloud", "cloud"], "{link}");
        cut(&mut world, &[("cloud", "edge")]);
        world.run(20);
        assert_eq!(blocked(&world, CLIENT).len(), 1);
        world.heal();
        world.run(LASTING);
        assert!(world.kb.bindings().migrations().is_empty(), "{link}");
    }
}

#[test]
fn an_outage_of_the_leads_does_not_make_a_break_last() {
    let mut world = serving(&chain("", ""));
    cut(&mut world, &[("cloud", "edge")]);
    world.now_ms += 10 * LASTING_MS;
    // Only one of the two has come back.
    world.agent("edge").connected = false;
    world.run(3);
    assert!(is_broken(&world, "cloud", "edge") && world.kb.bindings().migrations().is_empty());
}

#[test]
fn a_lasting_break_moves_what_must_follow_to_where_it_is_reached() {
    let both = [("cloud", "edge"), ("fog", "edge")];
    for (pairs, web, want) in [
        (&both[..1], "", ["edge", "fog", "cloud"]),
        (&both[..1], "writers: one", ["edge", "fog", "cloud"]),
        (&both[..], "", ["edge", "edge", "edge"]),
        (&both[..1], "pinned: true", ["edge", "cloud", "cloud"]),
    ] {
        let mut world = serving(&chain(web, ""));
        cut(&mut world, pairs);
        world.run(LASTING);
        world.settle();
        assert_eq!(places(&world), want, "{pairs:?} {web}");
        assert!(
            world
                .kb
                .bindings()
                .migrations()
                .values()
                .all(|it| it.state == State::Done)
        );
        assert_eq!(blocked(&world, CLIENT).is_empty(), !web.contains("pinned"));
    }
}

#[test]
fn an_isolated_caller_does_not_pull_a_service_away_from_its_users() {
    let mut world = serving(&chain("ingress: [{ cluster: cloud, rate: 1 }]", ""));
    cut(&mut world, &[("cloud", "edge"), ("fog", "edge")]);
    world.run(2 * LASTING);
    assert_eq!(places(&world), ["edge", "cloud", "cloud"]);
    assert_eq!(blocked(&world, CLIENT).len(), 1);
}

#[test]
fn a_callee_follows_the_caller_of_another_application() {
    let caller = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: { name: other }\nspec:
  services: [{ name: c, command: [c], constraints: { tier: [edge] } }]\n  links: [{ from: c, to: default/app/a }]\n";
    let mut world = measuring();
    cut(&mut world, &[("cloud", "edge")]);
    world.deploy(caller);
    world.deploy(&single("command: [a], requests: { cpu: 1 }"));
    assert_eq!(world.backends(A), ["fog"]);
}

#[test]
fn a_dead_node_a_bad_node_and_a_liar_break_no_pair_of_clusters() {
    let faults: [fn(&mut World); 3] = [
        |world| {
            world.claim("cloud", "edge", NoAnswer);
            let nodes = world.agent("edge").cluster.nodes.values_mut();
            nodes.for_each(|it| it.managed = false);
        },
        |world| world.impair("cloud", "edge/n1", NoRelay),
        |world| world.claim("edge", "cloud", NoRelay),
    ];
    for (case, fault) in faults.into_iter().enumerate() {
        let mut world = serving(&chain("", ""));
        fault(&mut world);
        world.run(LASTING);
        assert!(world.kb.clusters().paths().is_empty(), "{case}");
        assert!(world.kb.bindings().migrations().is_empty(), "{case}");
        // Users hear of it all the same, unless the node is down.
        let unreachable = PathCensus::of(&world.kb).all.unreachable;
        assert_eq!(unreachable, [0, 2, 4][case]);
        assert_eq!(blocked(&world, CLIENT).len(), usize::from(case > 0));
    }
}

#[test]
fn one_end_s_word_counts_only_against_an_agent_of_the_first_release() {
    for version in ["0.2.0", ""] {
        let mut world = measuring();
        cut(&mut world, &[]);
        world.claim("cloud", "edge", NoAnswer);
        world.agent("edge").connected = false;
        let mut report = world.agent("edge").cluster.report();
        for node in report.nodes.values_mut() {
            node.rtt_us.clear();
            version.clone_into(&mut node.version);
        }
        world.report_as("edge", report);
        world.run(1);
        assert_eq!(is_broken(&world, "cloud", "edge"), version.is_empty());
    }
}

#[test]
fn a_stranded_caller_blocks_neither_an_update_nor_a_failover() {
    let goal = chain("constraints: { tier: [cloud, fog] }", "");
    let mut world = serving(&goal);
    cut(&mut world, &[("cloud", "edge"), ("fog", "edge")]);
    world.run(LASTING);
    world.deploy(&goal.replace("[w]", "[w2]"));
    let (_, live) = world.live(&slot("default/app/web#0"));
    assert_eq!(live.template.command, ["w2"]);
    world.lose("cloud");
    world.settle();
    assert_eq!(places(&world), ["edge", "fog", "fog"]);
}

/// `web` has a second caller, `office`, which is tied to the fog.
fn shared(web: &str) -> String {
    let office = "    - { name: office, command: [o], replicas: 2, constraints: { tier: [fog] } }";
    let links = format!("{office}\n  links: [{{ from: office, to: web }}, ");
    chain(web, "").replace("  links: [", &links)
}

const INLAND: &str = "constraints: { tier: [cloud, fog] }";

#[test]
fn a_caller_that_reached_only_the_lost_cluster_does_not_keep_a_service_down() {
    for web in ["", INLAND, "writers: one"] {
        let mut world = serving(&shared(web));
        cut(&mut world, &[("fog", "edge")]);
        world.run(LASTING);
        assert_eq!(places(&world), ["edge", "cloud", "cloud"], "{web}");
        world.lose("cloud");
        world.run(LASTING);
        assert_eq!(places(&world), ["edge", "fog", "fog"], "{web}");
        assert_eq!(blocked(&world, CLIENT).len(), 1, "{web}");
    }
}

#[test]
fn a_failover_that_no_caller_would_reach_waits() {
    let mut world = serving(&chain(INLAND, ""));
    cut(&mut world, &[("fog", "edge")]);
    world.lose("cloud");
    world.run(LASTING);
    assert_eq!(world.backends(WEB), [""; 0]);
}

#[test]
fn a_service_with_users_fails_over_although_its_only_caller_is_cut_off() {
    let ingress = format!("{INLAND}, ingress: [{{ cluster: fog, rate: 1 }}]");
    let granted = chain(INLAND, "") + "  grants: [{ toNamespace: other }]\n";
    for goal in [chain(&ingress, ""), granted] {
        let mut world = serving(&goal);
        cut(&mut world, &[("fog", "edge")]);
        world.lose("cloud");
        world.settle();
        assert_eq!(world.backends(WEB), ["fog"], "{goal}");
    }
}

#[test]
fn a_failover_and_a_drain_prefer_a_dearer_cluster_that_all_callers_reach() {
    let events: [fn(&mut World, &str); 2] = [World::lose, World::drain];
    for (case, event) in events.into_iter().enumerate() {
        let mut world = serving(&shared(&format!("{INLAND}, pinned: true")));
        world.join("dear", facts(Tier::Cloud, 70_000));
        world.run(2);
        cut(&mut world, &[("cloud", "edge"), ("fog", "edge")]);
        event(&mut world, "cloud");
        world.settle();
        assert_eq!(world.backends(WEB), ["dear"], "{case}");
        let decision = &world.kb.applications().services()[&service(WEB)].decisions[&0];
        let fog = &decision.others[&name("fog")];
        assert!(
            matches!(fog, control_model::placement::Lost::Refused(_)),
            "{fog:?}"
        );
    }
}

#[test]
fn a_stranded_caller_does_not_block_a_drain() {
    for web in ["", INLAND, "pinned: true", "writers: one"] {
        let mut world = serving(&shared(web));
        cut(&mut world, &[("cloud", "edge"), ("fog", "edge")]);
        world.run(LASTING);
        world.drain("cloud");
        world.run(LASTING);
        assert_eq!(places(&world), ["edge", "fog", "fog"], "{web}");
        assert_eq!(world.running("cloud"), 0, "{web}");
    }
}

#[test]
fn a_drain_breaks_no_link_that_works() {
    let mut world = serving(&shared(INLAND));
    cut(&mut world, &[("fog", "edge")]);
    world.drain("cloud");
    world.run(LASTING);
    assert_eq!(world.backends(WEB), ["cloud"]);
}

#[test]
fn a_drained_caller_keeps_the_last_replica_that_it_reaches_behind_closest() {
    let web = format!("replicas: 2, spread: cluster, policies: [closest], {INLAND}");
    let mut world = serving(&chain(&web, ""));
    world.join("edge2", facts(Tier::Edge, 70_000));
    world.run(2);
    let pairs = [("cloud", "edge"), ("cloud", "edge2"), ("fog", "edge2")];
    cut(&mut world, &pairs);
    world.drain("edge");
    world.run(LASTING);
    assert!(
        !world
            .kb
            .bindings()
            .migrations()
            .contains_key(&service(CLIENT).slot(0))
    );
}

#[test]
fn a_stranded_caller_does_not_block_scaling() {
    for web in ["", INLAND] {
        let mut world = serving(&shared(web));
        cut(&mut world, &[("cloud", "edge"), ("fog", "edge")]);
        world.run(LASTING);
        let (service, replicas) = (service(WEB), 3);
        let app = service.app();
        world.one(Command::Scale { service, replicas }).unwrap();
        world.settle();
        let backends = world.backends(WEB);
        assert_eq!(backends.len(), 3, "{web}");
        assert!(backends.iter().all(|it| it != "edge"), "{web}");
        let warnings = explain::breaches(&world.kb, &app, world.now_ms);
        assert!(warnings.concat().contains("link client -> web"), "{web}");
    }
}

#[test]
fn a_break_ends_once_a_cluster_has_had_no_ready_node_for_long() {
    let web = "constraints: { tier: [cloud] }";
    let mut world = serving(&chain(&format!("{web}, replicas: 0"), ""));
    cut(&mut world, &[("cloud", "edge")]);
    world.apply(&chain(web, "")).unwrap();
    let nodes = world.agent("edge").cluster.nodes.values_mut();
    nodes.for_each(|it| it.managed = false);
    world.run(5);
    assert!(is_broken(&world, "cloud", "edge") && world.backends(WEB).is_empty());
    world.run(LASTING);
    assert_eq!(world.backends(WEB), ["cloud"]);
    assert!(world.kb.clusters().paths().is_empty());
}

#[test]
fn a_move_by_hand_across_a_break_is_refused_by_name() {
    let mut world = serving(&chain("", ""));
    let web = slot("default/app/web#0");
    let accepted = request_move(&world.kb, &web, &name("fog"), world.now_ms).unwrap();
    cut(&mut world, &[("fog", "edge")]);
    let refusal = request_move(&world.kb, &web, &name("fog"), world.now_ms).unwrap_err();
    let text = refusal.to_string();
    assert!(
        text.contains("link client -> web would cross fog - edge"),
        "{text}"
    );
    assert_eq!(world.refusal(accepted), refusal);
}

#[test]
fn a_move_that_a_break_overtakes_comes_back_and_names_it() {
    let mut world = serving(&chain("", ""));
    let web = slot("default/app/web#0");
    let command = request_move(&world.kb, &web, &name("fog"), world.now_ms).unwrap();
    world.one(command).unwrap();
    cut(&mut world, &[("fog", "edge")]);
    world.run(65);
    let migration = &world.kb.bindings().migrations()[&web];
    assert_eq!(migration.state, State::RolledBack);
    assert!(migration.failure.contains("fog - edge"), "{migration:?}");
}

#[test]
fn behind_closest_one_reachable_replica_is_enough() {
    let web =
        "replicas: 2, spread: cluster, policies: [closest], constraints: { tier: [cloud, fog] }";
    let mut world = serving(&chain(web, ""));
    cut(&mut world, &[("cloud", "edge")]);
    world.run(LASTING);
    assert!(world.kb.bindings().migrations().is_empty() && blocked(&world, CLIENT).is_empty());
    cut(&mut world, &[("fog", "edge")]);
    assert_eq!(blocked(&world, CLIENT).len(), 1);
}

#[test]
fn a_relayed_link_pays_its_egress_twice() {
    let mut world = serving(&chain(
        "pinned: true, constraints: { tier: [cloud] }",
        "bandwidth: 8Mbps",
    ));
    let cost = |world: &World| {
        let explained = explain::explain(&world.kb, &service(CLIENT), world.now_ms);
        explained[0].footprints[&name("edge")].cost_ueur_h
    };
    let direct = cost(&world);
    world.impair("cloud", "edge", UdpBlocked);
    world.run(1);
    assert!(
        direct > 100_000 && cost(&world).abs_diff(2 * direct) < 1_000,
        "{direct}"
    );
    let links = link_paths(&world.kb, &service(CLIENT));
    assert!(
        links[0].to_string().contains("through a relay"),
        "{links:?}"
    );
}

#[test]
fn a_path_that_is_not_measured_yet_is_waited_for_but_not_for_ever() {
    let mut world = serving(&chain("", ""));
    let unknown = |kb: &KnowledgeBase, now_ms| unknown_links(kb, &service(CLIENT), now_ms).len();
    assert_eq!(unknown(&world.kb, world.now_ms), 0);
    let clusters = world.kb.raw().clusters.values_mut();
    for node in clusters.flat_map(|it| it.nodes.values_mut()) {
        node.report.rtt_us.clear();
    }
    assert_eq!(unknown(&world.kb, world.now_ms), 1);
    assert_eq!(unknown(&world.kb, world.now_ms + LASTING_MS), 0);
}

#[test]
fn below_its_level_the_state_holds_nothing_of_paths() {
    let [plain, reporting] = [false, true].map(|has_paths| {
        let mut world = World::at_level(11);
        if has_paths {
            world.impair("cloud", "edge", UdpBlocked);
            let report = &mut world.agent("edge").cluster.node("n1").report;
            (report.version, report.tunnel_mtu) = ("0.2.0".to_owned(), 1_420);
            report.path_mtu.insert(1, 1_280);
        }
        world.deploy(&chain("", "bandwidth: 8Mbps"));
        let grounds = capture(&world.kb, world.now_ms);
        serde_json::to_string(&(&world.kb, grounds)).unwrap()
    });
    assert_eq!(plain, reporting);
    assert!(
        !["paths", "mtu", "\"version\""]
            .iter()
            .any(|it| plain.contains(it))
    );
}

#[test]
fn a_backup_with_paths_is_restored_without_them_below_their_level() {
    let mut source = measuring();
    cut(&mut source, &[("cloud", "edge")]);
    let mut kb = control_state::fixture::founded();
    let restore = Command::Restore(Box::new(source.kb.clone()));
    control_state::fixture::apply(&mut kb, source.now_ms, restore).unwrap();
    assert!(!serde_json::to_string(&kb).unwrap().contains("paths"));
}

/// A goal file with a random tree of services.
fn random_goal(random: &mut Random, number: u64) -> String {
    let mut text = format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: a{number} }}\nspec:\n  services:\n"
    );
    let mut links = Vec::new();
    for at in 0..2 + random.below(3) {
        let replicas = 1 + random.below(2);
        let tiers = random.pick(&["edge", "cloud", "cloud, fog", "cloud, fog, edge"]);
        writeln!(
            text,
            "    - {{ name: s{at}, command: [s], replicas: {replicas}, ports: [{{ name: p, port: 80 }}], \
             requests: {{ cpu: 200m }}, constraints: {{ tier: [{tiers}] }} }}"
        )
        .unwrap();
        if at > 0 {
            links.push(format!("{{ from: s{}, to: s{at} }}", random.below(at)));
        }
    }
    format!("{text}  links: [{}]\n", links.join(", "))
}

/// The pairs of slots whose link crosses a break; a slot that moves counts at its target.
fn crossings(kb: &KnowledgeBase) -> BTreeSet<(Slot, Slot)> {
    let mut found = BTreeSet::new();
    let placed = |service: &ServiceName| -> Vec<_> {
        let slots = (0..2).map(|instance| service.slot(instance));
        let placed = slots
            .filter_map(|it| Some((control_state::eligibility::place_of(kb, &it)?.clone(), it)));
        placed.collect()
    };
    for (app, state) in kb.applications().iter() {
        for link in &state.spec.links {
            for (here, caller) in placed(&app.service(&link.from)) {
                let cut = placed(&link.to).into_iter();
                let cut = cut.filter(|(there, _)| kb.clusters().paths().is_broken(&here, there));
                found.extend(cut.map(|(_, callee)| (caller.clone(), callee)));
            }
        }
    }
    found
}

#[test]
fn no_binding_creates_a_link_across_an_unreachable_pair() {
    let clusters = ["cloud", "fog", "edge", "edge2"];
    let (mut moves, mut bound_beside_breaks) = (0, 0);
    for seed in 0..6 {
        let mut random = Random::new(seed);
        let mut world = measuring();
        world.join("edge2", facts(Tier::Edge, 70_000));
        world.step_ms = 5_000;
        for round in 0..4 {
            if random.one_in(3) {
                world.heal();
            }
            let (a, b) = (random.pick(&clusters), random.pick(&clusters[2..]));
            if a != b {
                world.impair(a, b, NoRelay);
            }
            // The crossings that this step finds are the network's doing.
            world.run(1);
            world.apply(&random_goal(&mut random, round)).unwrap();
            for _ in 0..12 {
                let before = crossings(&world.kb);
                let commands = world.step();
                let after = crossings(&world.kb);
                assert!(
                    after.is_subset(&before),
                    "seed {seed}: {after:?} after {commands:?}"
                );
                let binds = commands.iter().filter(|it| matches!(it, Command::Bind(_)));
                bound_beside_breaks +=
                    binds.count() * usize::from(!world.kb.clusters().paths().is_empty());
            }
        }
        world.run(16);
        let mut lives = world.kb.bindings().values().flat_map(|it| it.values());
        assert!(
            lives.all(|it| it.state == BindingState::Active),
            "seed {seed}: a move hangs"
        );
        moves += world.kb.bindings().migrations().len();
    }
    assert!(
        moves > 0 && bound_beside_breaks > 20,
        "{moves} {bound_beside_breaks}"
    );
}
