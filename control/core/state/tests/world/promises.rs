//! The limits on a stolen agent that `docs/security.md` promises.

use control_model::report::Phase;
use control_planner::world::World;
use control_state::{
    command::Command,
    fixture::{SHOP, apply, name},
    query::reports,
};

use crate::settled;

fn shop() -> World {
    settled(World::newest(), SHOP)
}

#[test]
fn a_cluster_reports_on_no_instance_of_another() {
    let mut world = shop();
    let slot = world.kb.bindings().keys().next().unwrap().clone();
    let before = world.live(&slot).1.clone();
    let reported = |cluster| {
        let session = world.kb.clusters()[cluster].session;
        reports::reported(&world.kb, cluster, session).unwrap().1
    };
    let cluster = world.kb.clusters().keys().find(|it| **it != before.cluster);
    let cluster = cluster.unwrap().clone();
    let mut report = reported(&cluster);
    for mut foreign in reported(&before.cluster).instances {
        (foreign.phase, foreign.endpoint) = (Phase::NotReady, None);
        report.instances.push(foreign);
    }
    world.report_as(cluster.as_str(), report);
    let after = world.live(&slot).1;
    assert_eq!(
        (after.phase, &after.endpoint),
        (Phase::Ready, &before.endpoint)
    );
}

#[test]
fn a_cluster_causes_new_incarnations_at_intervals_that_double_up_to_23_hours() {
    let World {
        mut kb, mut now_ms, ..
    } = shop();
    let mut reincarnate = |at_ms| {
        let command = Command::Reincarnate {
            cluster: name("edge"),
            incarnation: kb.meta().mesh().unwrap().incarnation,
            steps: 1,
        };
        apply(&mut kb, at_ms, command)
    };
    for times in 0..16 {
        reincarnate(now_ms).unwrap();
        now_ms += (10_000_u64 << times).min(81_920_000);
        let refusal = reincarnate(now_ms - 1).unwrap_err().to_string();
        assert!(refusal.contains("a short time ago"), "{refusal}");
    }
}
