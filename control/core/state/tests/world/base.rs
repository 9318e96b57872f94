use std::{collections::BTreeMap, net::Ipv4Addr};

use control_model::{
    feature::Feature,
    goal::{self, Tier, runtime::STOP_GRACE_MS},
    placement::Decision,
    report::{InstanceReport, NodeReport, Phase, Report},
};
use control_planner::world::World;
use control_state::{
    base::KnowledgeBase,
    clusters::ClusterState,
    command::{Batch, Bind, Command},
    fixture::{SHOP, facts, mesh, name, service, slot},
    meta::{Mesh, REST_MS},
    outcome::{Applied, Refusal},
    query::fencing,
};
use proptest::prelude::*;

use crate::settled;

mod addresses;
mod autoscale;
mod downtime;
mod histories;
mod idempotency;
mod moves;
mod preemption;
mod recovery;
mod reports;
mod restarts;
mod restore;

fn batch(log_time_ms: u64, commands: Vec<Command>) -> Batch {
    Batch {
        log_time_ms,
        commands,
    }
}

fn decision(cluster: &str) -> Decision {
    Decision::without_search(name(cluster))
}

fn node(used4: Vec<Ipv4Addr>) -> NodeReport {
    NodeReport {
        cpu_milli: 2000,
        memory_bytes: 1 << 30,
        public_key: "key".to_owned(),
        used4,
        ..control_model::fake_cluster::Node::default().report
    }
}

#[test]
fn nothing_is_done_before_there_is_a_mesh_and_there_is_only_one() {
    let mut kb = KnowledgeBase::default();
    let outcomes = kb.apply(1, &batch(5, vec![Command::Tick, Command::InitMesh(mesh())]));
    assert_eq!(outcomes, [Err(Refusal::NoMesh), Ok(Applied::Changed)]);
    let other = Mesh {
        name: "other".to_owned(),
        ..mesh()
    };
    let outcomes = kb.apply(
        2,
        &batch(5, vec![Command::InitMesh(mesh()), Command::InitMesh(other)]),
    );
    let refused = Err(Refusal::OtherMesh("test".to_owned()));
    assert_eq!(outcomes, [Ok(Applied::Unchanged), refused]);
}

#[test]
fn a_mesh_with_a_wrong_prefix_is_refused_by_its_field() {
    let cases = [
        (
            "name",
            Mesh {
                name: String::new(),
                ..mesh()
            },
        ),
        (
            "prefix6",
            Mesh {
                prefix6: "fd00::/64".parse().unwrap(),
                ..mesh()
            },
        ),
        (
            "prefix6",
            Mesh {
                prefix6: "2001:db8::/48".parse().unwrap(),
                ..mesh()
            },
        ),
        (
            "prefix4",
            Mesh {
                prefix4: Some("10.0.0.0/8".parse().unwrap()),
                ..mesh()
            },
        ),
        (
            "prefix4",
            Mesh {
                prefix4: Some("10.17.0.0/12".parse().unwrap()),
                ..mesh()
            },
        ),
    ];
    for (want, mesh) in cases {
        let outcome = KnowledgeBase::default().apply(1, &batch(0, vec![Command::InitMesh(mesh)]));
        assert!(
            matches!(&outcome[0], Err(Refusal::BadMesh { field, .. }) if field == want),
            "{outcome:?}"
        );
    }
}

#[test]
fn a_fence_ends_with_the_lease_of_who_is_cut_off_and_the_time_to_stop() {
    let mut world = settled(World::new(), SHOP);
    let (kb, store, now) = (&mut world.kb, slot("default/shop/store#0"), world.now_ms);
    assert_eq!(fencing::fenced_ms(kb), 0);
    let binding = kb.bindings()[&store].values().next().unwrap().clone();
    let lease_ms = mesh().lease_ms;
    let stops_ms = lease_ms / 10 + STOP_GRACE_MS;

    let cluster = kb.raw().clusters.get_mut(&binding.cluster).unwrap();
    let node = cluster.nodes.get_mut(&binding.node).unwrap();
    node.not_ready_since_ms = Some(now);
    assert_eq!(fencing::fence_wait(kb, &store, now), lease_ms + stops_ms);
    assert_eq!(fencing::fenced_ms(kb), now + lease_ms + stops_ms);

    // All its leases had expired when it was lost.
    let cluster = kb.raw().clusters.get_mut(&binding.cluster).unwrap();
    cluster.state = ClusterState::Lost { since_ms: now };
    assert_eq!(fencing::fence_wait(kb, &store, now), stops_ms);
    assert_eq!(fencing::fenced_ms(kb), now + stops_ms);
}

#[test]
fn a_time_beyond_all_times_ends_nothing() {
    let mut world = settled(World::new(), SHOP);
    world.now_ms = u64::MAX;
    world.one(Command::Tick).unwrap();
    let store = slot("default/shop/store#0");
    assert!(fencing::fence_wait(&world.kb, &store, u64::MAX) > 0);
    let planned = control_planner::plan::plan(
        &world.kb,
        &control_planner::plan::Inputs::default(),
        u64::MAX,
    );
    assert!(
        planned
            .iter()
            .all(|command| !matches!(command, Command::Bind(_)))
    );
}

#[test]
fn log_time_never_goes_back() {
    let mut kb = KnowledgeBase::default();
    kb.apply(1, &batch(50, vec![]));
    kb.apply(2, &batch(40, vec![Command::Tick]));
    assert_eq!((kb.meta().log_time_ms(), kb.meta().index()), (50, 2));
}

#[test]
fn a_decision_from_another_session_generation_or_epoch_is_refused() {
    let mut world = World::new();
    world.apply(SHOP).unwrap();
    let session = world.agent("cloud").session;
    let bind = Bind {
        slot: slot("default/shop/front#0"),
        cluster: name("cloud"),
        session,
        generation: 1,
        replaces: None,
        decision: decision("cloud"),
    };
    let refusal = |world: &mut World, bind: Bind| world.refusal(Command::Bind(Box::new(bind)));
    let stale = refusal(
        &mut world,
        Bind {
            session: 1,
            ..bind.clone()
        },
    );
    assert!(matches!(stale, Refusal::StaleSession { .. }), "{stale}");
    let stale = refusal(
        &mut world,
        Bind {
            generation: 2,
            ..bind.clone()
        },
    );
    assert!(matches!(stale, Refusal::StaleGeneration { .. }), "{stale}");
    let stale = refusal(
        &mut world,
        Bind {
            replaces: Some(1),
            ..bind.clone()
        },
    );
    assert!(matches!(stale, Refusal::StaleEpoch { .. }), "{stale}");
    let beyond = refusal(
        &mut world,
        Bind {
            slot: slot("default/shop/front#1"),
            ..bind.clone()
        },
    );
    assert!(matches!(beyond, Refusal::UnknownSlot { .. }), "{beyond}");
    world.one(Command::Bind(Box::new(bind.clone()))).unwrap();
    let again = refusal(&mut world, bind.clone());
    assert!(matches!(again, Refusal::StaleEpoch { .. }), "{again}");
    world.run(2);
    let (epoch, _) = world.live(&bind.slot);
    let serving = refusal(
        &mut world,
        Bind {
            replaces: Some(epoch),
            ..bind
        },
    );
    assert!(matches!(serving, Refusal::StillServing(_)), "{serving}");
}

#[test]
fn booked_capacity_is_rechecked_and_conflicts_fail_alone() {
    let mut world = World::new();
    // Each asks for 3 of the 8 vCPU of the cloud; a node has 4.
    world
        .apply(
            &SHOP
                .replace("cpu: 500m", "cpu: 3")
                .replace("cpu: 250m", "cpu: 3"),
        )
        .unwrap();
    let session = world.agent("cloud").session;
    let bind = |service: &str| {
        Command::Bind(Box::new(Bind {
            slot: slot(&format!("default/shop/{service}#0")),
            cluster: name("cloud"),
            session,
            generation: 1,
            replaces: None,
            decision: decision("cloud"),
        }))
    };
    let outcomes = world.entry(vec![bind("front"), bind("stock"), bind("store")]);
    assert!(outcomes[0].is_ok() && outcomes[1].is_ok());
    assert_eq!(
        outcomes[2].as_ref().unwrap_err().to_string(),
        "default/shop/store#0 cannot run in cloud: cpu: needs 3000m, 2000m free of 8000m"
    );
}

#[test]
fn a_late_lost_of_an_old_session_is_nothing() {
    let mut world = World::new();
    let old = world.agent("fog").session;
    world.register("fog");
    let lost = Command::Lost {
        cluster: name("fog"),
        session: old,
    };
    assert_eq!(world.one(lost), Ok(Applied::Unchanged));
    assert_eq!(world.kb.clusters()[&name("fog")].state, ClusterState::Ready);
}

#[test]
fn a_report_of_a_lost_cluster_is_refused_until_it_registers() {
    let mut world = World::new();
    world.lose("fog");
    let report = Command::Report {
        cluster: name("fog"),
        session: world.agent("fog").session,
        report: Box::default(),
    };
    let refusal = world.refusal(report);
    assert_eq!(refusal, Refusal::ClusterLost(name("fog")));
}

#[test]
fn a_second_agent_waits_until_the_first_is_lost_and_fenced() {
    let mut world = World::new();
    let first = Some(world.agent("fog").session);
    let now = world.kb.meta().log_time_ms();
    let admits =
        |world: &World, session, now_ms| fencing::admits(&world.kb, &name("fog"), session, now_ms);
    assert!(fencing::admits(&world.kb, &name("new"), None, now));
    assert!(admits(&world, first, now));
    assert!(!admits(&world, None, u64::MAX));
    assert!(!admits(&world, Some(1), u64::MAX));
    world.lose("fog");
    let ClusterState::Lost { since_ms } = world.kb.clusters()[&name("fog")].state else {
        panic!("it is lost");
    };
    let fenced = since_ms + 10_000 / 10 + STOP_GRACE_MS;
    assert!(admits(&world, first, since_ms));
    assert!(!admits(&world, None, fenced - 1));
    assert!(admits(&world, None, fenced));
}

#[test]
fn a_cluster_that_collides_in_ipv6_cannot_join() {
    let mut world = World::new();
    let mut facts = facts(Tier::Fog, 1);
    facts.prefixes = vec!["fd12:3456:789a:1::/64".parse().unwrap()];
    let refusal = world.refusal(Command::RegisterCluster {
        cluster: name("new"),
        session: 1,
        facts: Box::new(facts),
        term: 0,
    });
    assert_eq!(
        refusal.to_string(),
        "cluster new: its prefix fd12:3456:789a:1::/64 overlaps the mesh's fd12:3456:789a::/48"
    );
}

#[test]
fn a_cluster_is_forgotten_only_when_lost_and_empty() {
    let mut world = settled(World::new(), SHOP);
    let forget = |abandon| Command::ForgetCluster {
        cluster: name("cloud"),
        abandon,
    };
    let alive = world.refusal(forget(true));
    assert!(
        alive.to_string().contains("its agent is connected"),
        "{alive}"
    );
    world.lose("cloud");
    let busy = world.refusal(forget(true));
    assert!(busy.to_string().contains("is bound there"), "{busy}");
    world.run(12);
    let owed = world.refusal(forget(false));
    assert_eq!(
        owed.to_string(),
        "cluster cloud cannot be forgotten: it has not said that 3 of its instances have stopped \
         (default/shop/front/0): if its machines are gone for good, add --abandon"
    );
    assert_eq!(world.one(forget(true)), Ok(Applied::Changed));
    assert!(world.kb.bindings().owed_stops().is_empty());
}

#[test]
fn a_cluster_whose_writers_may_still_write_is_not_abandoned() {
    let mut world = settled(World::new(), SHOP);
    world.lose("cloud");
    let application = "default/shop".parse().unwrap();
    world.one(Command::Delete { application }).unwrap();
    let forget = Command::ForgetCluster {
        cluster: name("cloud"),
        abandon: true,
    };
    let early = world.refusal(forget.clone());
    assert_eq!(
        early.to_string(),
        "cluster cloud cannot be forgotten: what ran there may write for another 6 s: wait so long"
    );
    world.run(6);
    assert_eq!(world.one(forget), Ok(Applied::Changed));
}

#[test]
fn a_drained_cluster_stays_so_when_its_agent_comes_back() {
    let mut world = World::new();
    let cluster = name("fog");
    let drain = Command::DrainCluster {
        cluster: cluster.clone(),
    };
    assert_eq!(world.one(drain.clone()), Ok(Applied::Changed));
    let since = world.kb.clusters()[&cluster].drained_since_ms;
    assert!(since.is_some());
    world.lose("fog");
    world.register("fog");
    assert_eq!(world.one(drain), Ok(Applied::Unchanged));
    assert_eq!(world.kb.clusters()[&cluster].drained_since_ms, since);
    let undrain = Command::UndrainCluster { cluster };
    assert_eq!(world.one(undrain.clone()), Ok(Applied::Changed));
    assert_eq!(world.one(undrain), Ok(Applied::Unchanged));
}

#[test]
fn a_leaving_cluster_is_drained_until_it_is_gone_or_used_again() {
    let mut world = World::new();
    let cluster = name("fog");
    let leave = Command::LeaveCluster {
        cluster: cluster.clone(),
    };
    assert_eq!(world.one(leave.clone()), Ok(Applied::Changed));
    let fog = |world: &World| world.kb.clusters()[&cluster].clone();
    let since = fog(&world).leaving_since_ms;
    assert!(since.is_some() && fog(&world).drained_since_ms == since);
    world.lose("fog");
    world.register("fog");
    assert_eq!(world.one(leave.clone()), Ok(Applied::Unchanged));
    assert_eq!(fog(&world).leaving_since_ms, since);
    let undrain = Command::UndrainCluster {
        cluster: cluster.clone(),
    };
    assert_eq!(world.one(undrain), Ok(Applied::Changed));
    assert_eq!(
        (fog(&world).leaving_since_ms, fog(&world).drained_since_ms),
        (None, None)
    );
    // One that was drained before leaves, too, and no longer leaves once it has.
    let drain = Command::DrainCluster {
        cluster: cluster.clone(),
    };
    world.one(drain).unwrap();
    assert_eq!(world.one(leave.clone()), Ok(Applied::Changed));
    world.lose("fog");
    let forget = Command::ForgetCluster {
        cluster: cluster.clone(),
        abandon: false,
    };
    assert_eq!(world.one(forget), Ok(Applied::Changed));
    let gone = world.one(leave);
    assert_eq!(gone, Err(Refusal::UnknownCluster(cluster.clone())));
    world.register("fog");
    assert_eq!(fog(&world).leaving_since_ms, None);
}

#[test]
fn a_user_gets_the_address_asked_for_or_is_told_why_not() {
    let mut world = World::new();
    let asking = |policy: &str, address: &str| {
        let vips =
            format!("command: [stock]\n      vips: [{{ policy: {policy}, address: '{address}' }}]");
        SHOP.replace("command: [stock]", &vips)
    };
    let error = |world: &mut World, policy: &str, address: &str| {
        let application = goal::parse(&asking(policy, address)).unwrap().remove(0);
        world
            .refusal(Command::Apply(application.into()))
            .to_string()
    };
    let no = error(&mut world, "balanced", "10.25.1.2");
    assert_eq!(
        no,
        "spec.services[2].vips: address 10.25.1.2 is no VIP of policy balanced in this mesh (10.16.0.0/12)"
    );
    world.apply(&asking("closest", "10.25.1.2")).unwrap();
    let vips = world
        .kb
        .applications()
        .vips(world.kb.meta(), &service("default/shop/stock"));
    let addresses: Vec<String> = vips
        .iter()
        .filter_map(|vip| Some(vip.addr4?.to_string()))
        .collect();
    assert_eq!(addresses, ["10.24.1.2", "10.25.1.2"]);
    let fixed = error(&mut world, "balanced", "10.24.7.7");
    assert!(
        fixed.contains("addresses are for a service's life"),
        "{fixed}"
    );
    let other = asking("balanced", "10.24.1.2").replace("name: shop", "name: other");
    let application = goal::parse(&other).unwrap().remove(0);
    let taken = world.refusal(Command::Apply(application.clone().into()));
    assert!(
        taken.to_string().contains("is another service's"),
        "{taken}"
    );
    let delete = Command::Delete {
        application: "default/shop".parse().unwrap(),
    };
    world.one(delete).unwrap();
    let resting = world.refusal(Command::Apply(application.clone().into()));
    assert!(
        resting.to_string().contains("rests for 10 minutes"),
        "{resting}"
    );
    world.now_ms += REST_MS;
    world.one(Command::Tick).unwrap();
    world.one(Command::Apply(application.into())).unwrap();
}

#[test]
fn a_node_has_its_blocks_and_one_spare_and_gives_empty_ones_back() {
    let mut world = World::empty();
    world
        .one(Command::RegisterCluster {
            cluster: name("c"),
            session: 1,
            facts: Box::new(facts(Tier::Edge, 1)),
            term: 0,
        })
        .unwrap();
    let report = |world: &mut World, used4: Vec<Ipv4Addr>| {
        let nodes = BTreeMap::from([("n".to_owned(), node(used4))]);
        let instances = Vec::new();
        world.now_ms += 1;
        let report = Box::new(Report { nodes, instances });
        let cluster = name("c");
        world
            .one(Command::Report {
                cluster,
                session: 1,
                report,
            })
            .unwrap();
        let node = &world.kb.clusters()[&name("c")].nodes["n"];
        node.blocks4.keys().copied().collect::<Vec<u32>>()
    };
    let first = report(&mut world, vec![]);
    assert_eq!(first, [1, 2]);
    let base = |block: u32| -> Ipv4Addr { mesh().block4(block).unwrap().addr() };
    assert_eq!(report(&mut world, vec![base(1), base(2)]), [1, 2, 3]);
    assert_eq!(
        report(&mut world, vec![base(1), base(2), base(3)]),
        [1, 2, 3, 4]
    );
    assert_eq!(report(&mut world, vec![base(1)]), [1, 2, 3, 4]);
    world.now_ms += 120_000;
    assert_eq!(
        report(&mut world, vec![base(1)]),
        [1, 2],
        "the spares beyond one go back"
    );
    // Released blocks are quarantined.
    assert_eq!(report(&mut world, vec![base(1), base(2)]), [1, 2, 5]);
}

#[test]
fn a_node_that_is_gone_for_good_gives_its_blocks_back_and_its_number_never_returns() {
    let mut world = World::new();
    let gone = world.agent("fog").cluster.nodes.remove("n2").unwrap();
    world.step();
    let fog = |world: &World| world.kb.clusters()[&name("fog")].nodes.clone();
    let before = fog(&world)["n2"].clone();
    assert!(before.absent_since_ms.is_some() && !before.report.ready);
    world.now_ms += REST_MS;
    world.step();
    assert!(!fog(&world).contains_key("n2"));
    world
        .agent("fog")
        .cluster
        .nodes
        .insert("n2".to_owned(), gone);
    world.step();
    assert!(fog(&world)["n2"].number > before.number);
}

#[test]
fn a_copy_that_was_ended_while_nobody_looked_is_stopped() {
    let mut world = settled(World::new(), SHOP);
    let old = world.live(&slot("default/shop/front#0")).0;
    world.deploy(&SHOP.replace("[front]", "[front, -v]"));
    let report = InstanceReport::new(slot("default/shop/front#0").at(old), "n1", Phase::Ready, "");
    let report = Report {
        nodes: BTreeMap::new(),
        instances: vec![report],
    };
    world.report_as("fog", report);
    assert_eq!(world.kb.bindings().owed_stops()[&name("fog")].len(), 1);
}

#[test]
fn an_absurd_bandwidth_is_refused_unless_the_link_has_it_already() {
    let linked = |bandwidth: &str, rate: u32| {
        let link = format!("rate: {rate}, bandwidth: {bandwidth}");
        goal::parse(&SHOP.replacen("rate: 200", &link, 1))
            .unwrap()
            .remove(0)
    };
    let mut kb = control_state::fixture::founded();
    let mut apply = |level, application: goal::Application| {
        *kb.raw().level = level;
        control_state::fixture::apply(&mut kb, 1, Command::Apply(application.into()))
    };
    let level = Feature::Uplinks.level();
    let refusal = apply(level, linked("1000Gbps", 1)).unwrap_err().to_string();
    assert!(
        refusal.starts_with("spec.links[0].bandwidth: 1000Gbps is more"),
        "{refusal}"
    );
    assert_eq!(linked("1000Gbps", 1).warnings(), [refusal]);

    apply(level - 1, linked("1000Gbps", 1)).unwrap();
    assert_eq!(
        apply(level, linked("1000Gbps", 2)),
        Ok(Applied::Generation(2))
    );
    apply(level, linked("2000Gbps", 2)).unwrap_err();
    apply(level, linked("800Gbps", 2)).unwrap();
}
