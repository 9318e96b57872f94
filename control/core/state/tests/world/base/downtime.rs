//! The availability that is learnt from outages.

use super::*;

const HOUR_MS: u64 = 3_600_000;
const WEEK_MS: u64 = 7 * 24 * HOUR_MS;

fn outage(world: &mut World, clusters: &[&str], lasts_ms: u64) {
    for cluster in clusters {
        world.lose(cluster);
    }
    world.now_ms += lasts_ms;
    for cluster in clusters {
        world.register(cluster);
    }
}

fn ppm(world: &World, cluster: &str) -> u32 {
    world.kb.clusters()[&name(cluster)].downtime_ppm(world.now_ms)
}

#[test]
fn an_outage_counts_half_after_two_weeks_and_is_forgotten_in_the_end() {
    let mut world = World::newest();
    outage(&mut world, &["edge"], HOUR_MS);
    assert_eq!((ppm(&world, "edge"), ppm(&world, "fog")), (2_000, 0));
    world.now_ms += 2 * WEEK_MS;
    world.register("edge");
    assert_eq!(ppm(&world, "edge"), 1_000);
    world.now_ms += 10 * WEEK_MS;
    assert_eq!(ppm(&world, "edge"), 0);
}

#[test]
fn regular_outages_approach_their_share_of_the_time() {
    let mut world = World::newest();
    for _ in 0..100 {
        world.now_ms += 23 * HOUR_MS;
        outage(&mut world, &["edge"], HOUR_MS);
    }
    assert_eq!(ppm(&world, "edge"), 40_000);
}

#[test]
fn a_reboot_maintenance_and_an_outage_of_most_clusters_do_not_count() {
    let mut world = World::newest();
    outage(&mut world, &["cloud"], 60_000);
    let cluster = name("fog");
    world.one(Command::DrainCluster { cluster }).unwrap();
    outage(&mut world, &["fog"], HOUR_MS);
    outage(&mut world, &["cloud", "edge"], HOUR_MS);
    assert_eq!(["cloud", "fog", "edge"].map(|it| ppm(&world, it)), [0; 3]);
    outage(&mut world, &["edge"], HOUR_MS);
    assert_eq!(ppm(&world, "edge"), 2_000);
}

#[test]
fn nothing_is_learnt_until_all_leads_agree() {
    let mut world = World::new();
    outage(&mut world, &["edge"], HOUR_MS);
    world.lose("edge");
    world.lose("fog");
    assert!(
        !serde_json::to_string(&world.kb)
            .unwrap()
            .contains("downtime")
    );
}
