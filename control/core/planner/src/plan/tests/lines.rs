//! Placement by measured uplinks and loss.

use std::sync::Arc;

use control_model::{
    goal::Loss,
    placement::{MeasuredLoss, MeasuredUplink},
    usage::Rate,
};
use ebpf_common::addr::Policy;

use super::{
    measured::{HOUR_MS, WEB, clusters, figures, measure_web, pair, serving},
    *,
};

const NEAR_OR_FAR: &str = "constraints: { tier: [fog, cloud] }";

/// The client at the edge fetches from `web`.
fn fetch(world: &mut World, kbps: u64) {
    let rate = Rate {
        milli_calls_s: 5_000,
        bytes_s: kbps * 125,
    };
    measure_web(world, rate, Policy::Balanced);
    figures(world, &service(WEB))
        .request_percent
        .insert(service(WEB), 0);
}

fn learn(world: &mut World, cluster: &str, direction: usize, (kbps, is_full): (u64, bool)) {
    let both = world.measured.uplinks.entry(name(cluster)).or_default();
    both[direction] = MeasuredUplink {
        capacity_bps: Some(kbps * 1_000),
        is_full,
    };
}

fn lose(world: &mut World, percent: u64, is_recent: bool) {
    let loss = MeasuredLoss {
        is_recent,
        loss: Loss::permille(10 * percent),
    };
    Arc::make_mut(&mut world.measured.loss).set(&name("edge"), &name("fog"), Some(loss));
}

fn status(world: &World) -> String {
    outlook(world, WEB, world.now_ms).status.unwrap_or_default()
}

#[test]
fn a_service_leaves_the_uplink_that_it_overfills_and_does_not_return() {
    // The figure of a link may be half of what the uplink delivers.
    for kbps in [1_000, 2_000] {
        let mut world = serving(&pair(NEAR_OR_FAR, "rate: 5", "latency: 1"));
        fetch(&mut world, kbps);
        learn(&mut world, "fog", 0, (2_000, false));
        learn(&mut world, "fog", 1, (100, true));
        assert_eq!(
            pass(&mut world, HOUR_MS),
            0,
            "it fits, and does not use the other direction"
        );
        learn(&mut world, "fog", 0, (2_000, true));
        assert_eq!(
            status(&world),
            "its traffic overfills the uplink of fog (2Mbps outbound)"
        );
        pass(&mut world, 1_000);
        assert_eq!(clusters(&world, WEB), ["cloud"]);
        learn(&mut world, "fog", 0, (2_000, false));
        assert_eq!(pass(&mut world, 48 * HOUR_MS), 0);
        assert!(
            status(&world).starts_with("the uplink of fog (2Mbps outbound) would have no room")
        );
        fetch(&mut world, 500);
        pass(&mut world, HOUR_MS);
        assert_eq!(clusters(&world, WEB), ["fog"]);
    }
}

#[test]
fn a_move_that_relieves_no_uplink_is_not_made() {
    for (full, other) in [
        (("edge", 1), None),
        (("fog", 0), Some(2_000)),
        (("fog", 0), Some(1_000)),
    ] {
        let mut world = serving(&pair(NEAR_OR_FAR, "rate: 5", "latency: 1"));
        fetch(&mut world, 2_000);
        learn(&mut world, full.0, full.1, (2_000, true));
        if let Some(kbps) = other {
            learn(&mut world, "cloud", 0, (kbps, false));
        }
        assert_eq!(pass(&mut world, HOUR_MS), 0, "{full:?}, {other:?}");
        assert!(
            status(&world).starts_with(&format!("its traffic overfills the uplink of {}", full.0))
        );
    }
}

#[test]
fn of_two_applications_that_fill_an_uplink_together_one_leaves() {
    let goal = pair(NEAR_OR_FAR, "rate: 5", "latency: 1");
    let mut world = serving(&goal);
    world.deploy(&goal.replace("name: app", "name: twin"));
    fetch(&mut world, 1_000);
    let text = serde_json::to_string(figures(&mut world, &service(WEB))).unwrap();
    let twin = service("default/twin/web");
    *figures(&mut world, &twin) = serde_json::from_str(&text.replace("/app/", "/twin/")).unwrap();
    learn(&mut world, "fog", 0, (2_000, true));
    assert_eq!(pass(&mut world, HOUR_MS), 1);
    learn(&mut world, "fog", 0, (2_000, false));
    assert_eq!(pass(&mut world, HOUR_MS), 0);
}

#[test]
fn a_long_download_that_fills_an_uplink_moves_nothing() {
    let mut world = serving(&pair(NEAR_OR_FAR, "rate: 5", "latency: 1"));
    let rate = Rate {
        milli_calls_s: 10,
        bytes_s: 500_000,
    };
    measure_web(&mut world, rate, Policy::Balanced);
    learn(&mut world, "fog", 0, (2_000, true));
    assert_eq!(pass(&mut world, HOUR_MS), 0);
}

#[test]
fn a_latency_limit_moves_no_service_to_a_line_that_it_would_fill_too() {
    let mut world = serving(&pair(NEAR_OR_FAR, "maxLatency: 100ms", "latency: 1"));
    fetch(&mut world, 2_000);
    learn(&mut world, "fog", 0, (2_000, true));
    learn(&mut world, "cloud", 0, (2_000, false));
    world.set_rtt("edge", "fog", 900_000);
    world.run(5);
    assert_eq!(pass(&mut world, HOUR_MS), 0);
    assert_eq!(clusters(&world, WEB), ["fog"]);
    learn(&mut world, "cloud", 0, (20_000, false));
    pass(&mut world, HOUR_MS);
    assert_eq!(clusters(&world, WEB), ["cloud"]);
}

#[test]
fn a_full_uplink_holds_up_no_update() {
    let goal = pair("constraints: { tier: [fog] }", "rate: 5", "latency: 1");
    let mut world = serving(&goal);
    fetch(&mut world, 2_000);
    learn(&mut world, "fog", 0, (2_000, true));
    world
        .apply(&goal.replace("command: [w]", "command: [w2]"))
        .unwrap();
    assert_eq!(pass(&mut world, 0), 1);
}

#[test]
fn a_percent_of_loss_counts_as_ten_milliseconds() {
    for (percent, cluster) in [(2, "fog"), (5, "cloud")] {
        let mut world = serving(&pair(NEAR_OR_FAR, "rate: 5", "latency: 1"));
        lose(&mut world, percent, true);
        pass(&mut world, HOUR_MS);
        assert_eq!(clusters(&world, WEB), [cluster]);
    }
}

#[test]
fn max_loss_refuses_a_path_by_recent_loss_and_avoids_it_by_older_loss() {
    let goal = pair(NEAR_OR_FAR, "maxLoss: 1%", "latency: 1");
    let mut world = serving(&goal);
    lose(&mut world, 1, true);
    assert_eq!(pass(&mut world, HOUR_MS), 0);
    lose(&mut world, 2, true);
    pass(&mut world, HOUR_MS);
    assert_eq!(clusters(&world, WEB), ["cloud"]);
    let verdict = |world: &World| refused(&outlook(world, WEB, world.now_ms).now[&name("fog")]);
    assert_eq!(
        verdict(&world),
        "loss: link client -> web allows 1%, edge - fog loses 2%"
    );
    lose(&mut world, 2, false);
    assert_eq!(pass(&mut world, 2 * HOUR_MS), 0);
    assert_eq!(verdict(&world), "");
    let loss = MeasuredLoss {
        is_recent: true,
        loss: Loss::permille(90),
    };
    Arc::make_mut(&mut world.measured.loss).set(&name("edge"), &name("cloud"), Some(loss));
    assert_eq!(pass(&mut world, HOUR_MS), 0, "both lose too much");
}

#[test]
fn min_uplink_rules_out_only_clusters_that_state_less() {
    for (stated, cluster) in [
        (None, "cloud"),
        (Some(5_000_000), "cloud"),
        (Some(1_000_000), "fog"),
    ] {
        let mut world = World::newest();
        world.agent("cloud").facts.uplink_bps = stated;
        world.register("cloud");
        world.run(2);
        deploy(
            &mut world,
            "command: [a], requests: { cpu: 1 }, constraints: { minUplink: 5Mbps }",
        );
        assert_eq!(clusters(&world, A), [cluster]);
    }
}

#[test]
fn a_limit_on_bandwidth_waits_for_a_node_that_carries_it_out() {
    let mut world = on_workers();
    deploy(
        &mut world,
        "command: [a], limits: { egressBandwidth: 5Mbps }",
    );
    let verdict = refused(&outlook(&world, A, world.now_ms).now[&name("cloud")]);
    assert!(
        verdict.contains("limits.egressBandwidth needs 0.5.0"),
        "{verdict}"
    );
    world.host("fog/n2").limits_egress = true;
    world.step();
    world.settle();
    assert_eq!(clusters(&world, A), ["fog"]);
}
