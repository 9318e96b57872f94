use std::collections::BTreeSet;

use control_model::goal::Tier;
use control_planner::world::World;
use control_state::{
    base::{
        DirtyTables,
        peers::{all, of},
    },
    fixture::{SHOP, facts, name},
    marks::NodeKey,
};
use proptest::prelude::*;

/// Four clusters, together too large for a full mesh.
const CLUSTERS: [&str; 4] = ["cloud", "edge", "far", "fog"];
const NODES: usize = 18;

fn large() -> World {
    let mut world = World::empty();
    for (cluster, tier) in CLUSTERS
        .into_iter()
        .zip([Tier::Cloud, Tier::Edge, Tier::Fog, Tier::Fog])
    {
        world.join_with(cluster, facts(tier, 20_000), NODES);
    }
    world.run(1);
    world
}

fn place(cluster: &str, node: &str) -> NodeKey {
    (name(cluster), node.into())
}

fn peers(world: &World, place: &NodeKey) -> BTreeSet<NodeKey> {
    of(&world.kb, &world.kb.index(), place)
}

#[test]
fn a_large_mesh_is_joined_by_its_landmarks_and_by_its_traffic() {
    let mut world = large();
    let plain = place("edge", "n7");
    assert_eq!(peers(&world, &plain), [place("edge", "n1")].into());
    let landmark = peers(&world, &place("edge", "n1"));
    assert_eq!(landmark.len(), NODES - 1 + CLUSTERS.len() - 1);
    assert!(landmark.contains(&place("cloud", "n1")), "{landmark:?}");
    world.deploy(SHOP);
    let on = |service: &str| {
        let index = world.kb.index();
        let places: Vec<NodeKey> = index
            .nodes_with(&service.parse().unwrap())
            .cloned()
            .collect();
        places[0].clone()
    };
    let (client, front) = (on("default/shop/client"), on("default/shop/front"));
    assert!(peers(&world, &client).contains(&front), "{front:?}");
}

#[test]
fn a_joined_host_is_a_peer_of_its_whole_cluster_in_a_large_mesh_too() {
    let mut world = large();
    let level = control_model::feature::LEVEL;
    world
        .one(control_state::command::Command::RaiseLevel { level })
        .unwrap();
    let (worker, plain) = (place("edge", "n9"), place("edge", "n7"));
    for (managed_by, count) in [
        (Some(control_model::host::ManagedBy::Worker), NODES - 1),
        (None, 1),
    ] {
        world.host("edge/n9").managed_by = managed_by;
        world.step();
        assert_eq!(peers(&world, &worker).len(), count);
        assert_eq!(peers(&world, &plain).contains(&worker), count > 1);
    }
}

#[test]
fn a_node_with_another_key_concerns_its_peers_alone() {
    let mut world = large();
    let mut changed = |cluster: &str, node: &str| {
        let seen = world.kb.meta().index();
        let it = world.agent(cluster).cluster.node(node);
        it.report.public_key = "another".to_owned();
        world.run(1);
        let clusters =
            CLUSTERS.iter().map(
                |cluster| match world.kb.tables_changed(&name(cluster), seen) {
                    DirtyTables::All => usize::MAX,
                    DirtyTables::Nodes(nodes) => nodes.len(),
                },
            );
        clusters.collect::<Vec<_>>()
    };
    assert_eq!(changed("edge", "n7"), [0, 2, 0, 0]);
    assert_eq!(changed("edge", "n1"), [1, NODES, 1, 1]);
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Key,
    Managed,
    Gone,
    Carbon,
    Prefix,
    Apply,
    Later,
    Lost,
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    /// After each entry the world compares the tables that were looked at anew with all.
    #[test]
    fn whoever_looks_at_what_changed_knows_every_table(
        events in prop::collection::vec((0..8usize, 0..CLUSTERS.len(), 1..=3usize), 1..12)
    ) {
        let mut world = large();
        for (event, cluster, node) in events {
            let cluster = CLUSTERS[cluster];
            let event = [
                Event::Key, Event::Managed, Event::Gone, Event::Carbon, Event::Prefix, Event::Apply,
                Event::Later, Event::Lost,
            ][event];
            let index = world.kb.meta().index();
            let agent = world.agent(cluster);
            let node = agent.cluster.nodes.get_mut(&format!("n{node}"));
            match (event, node) {
                (Event::Key, Some(node)) => node.report.public_key = index.to_string(),
                (Event::Managed, Some(node)) => node.managed = !node.managed,
                (Event::Gone, Some(node)) => node.listed = !node.listed,
                (Event::Carbon, _) => {
                    agent.facts.carbon_g_kwh += 1;
                    world.register(cluster);
                }
                (Event::Prefix, _) => {
                    let own = "10.20.0.0/16".parse().unwrap();
                    agent.facts.prefixes = if agent.facts.prefixes.is_empty() { vec![own] } else { vec![] };
                    world.register(cluster);
                }
                (Event::Apply, _) => _ = world.apply(SHOP),
                (Event::Later, _) => world.now_ms += 700_000,
                (Event::Lost, _) if agent.connected => world.lose(cluster),
                (Event::Lost, _) => world.register(cluster),
                (_, None) => {}
            }
            world.run(1);
        }
    }

    #[test]
    fn peers_are_mutual(unready in prop::collection::btree_set((0..CLUSTERS.len(), 1..=NODES), 0..8)) {
        let mut world = large();
        world.apply(&format!("{SHOP}  grants: [{{ toHostsOf: fog }}, {{ service: stock, toNamespace: default }}]\n")).unwrap();
        for (cluster, node) in unready {
            let agent = world.agent(CLUSTERS[cluster]);
            agent.cluster.node(&format!("n{node}")).managed = false;
        }
        world.run(3);
        for place in all(&world.kb) {
            for peer in peers(&world, &place) {
                prop_assert!(peers(&world, &peer).contains(&place), "{:?} and {:?}", place, peer);
            }
        }
    }
}
