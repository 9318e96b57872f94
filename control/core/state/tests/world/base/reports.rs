//! Reports of changes, and in which order they count.

use control_model::feature::Feature;

use super::*;

#[test]
fn changes_count_only_on_top_of_the_report_that_they_follow() {
    let mut world = World::new();
    let level = Feature::Base.level();
    world.one(Command::RaiseLevel { level }).unwrap();
    world.step();
    let edge = name("edge");
    let session = world.agents[&edge].session;
    let changes = |after| Command::ReportChanges {
        cluster: edge.clone(),
        session,
        after,
        changes: Box::default(),
    };
    let last = world.kb.clusters()[&edge].reported_index;
    assert!(last > 0);
    assert_eq!(world.one(changes(last)), Ok(Applied::Changed));
    // Like a report that was overtaken in flight.
    let refusal = world.refusal(changes(last));
    assert!(refusal.to_string().contains("report all"), "{refusal}");
}

#[test]
fn of_two_reports_in_one_entry_neither_is_gone_on_from() {
    let mut world = World::new();
    let level = Feature::Base.level();
    world.one(Command::RaiseLevel { level }).unwrap();
    let edge = name("edge");
    let session = world.agents[&edge].session;
    let report = Command::Report {
        cluster: edge.clone(),
        session,
        report: Box::default(),
    };
    world.now_ms += 1;
    for times in 1..4 {
        for outcome in world.entry(vec![report.clone(); times]) {
            outcome.unwrap();
        }
        let last = world.kb.clusters()[&edge].reported_index;
        let want = if times == 1 {
            world.kb.meta().index()
        } else {
            0
        };
        assert_eq!(last, want, "{times}");
    }
}

#[test]
fn an_ended_instance_that_runs_again_is_stopped_and_an_unknown_one_is_left_alone() {
    let mut world = World::newest();
    world.deploy(SHOP);
    let stock = slot("default/shop/stock#0");
    let (epoch, binding) = world.live(&stock);
    let cluster = binding.cluster.clone();
    let application = "default/shop".parse().unwrap();
    world.one(Command::Delete { application }).unwrap();
    world.settle();
    assert_eq!(world.running(cluster.as_str()), 0);

    world.run_again(&cluster, stock.at(epoch));
    world.settle();
    assert_eq!(world.running(cluster.as_str()), 0);
    assert!(world.kb.bindings().owed_stops().is_empty());

    let strange = stock.at(world.kb.meta().next_epoch() + 7);
    world.run_again(&cluster, strange);
    world.settle();
    assert_eq!(world.running(cluster.as_str()), 1);
}

#[test]
fn an_instance_that_runs_in_a_mesh_that_was_founded_anew_is_left_alone() {
    let mut world = World::newest();
    world.run(2);
    // The first cluster to report has the highest epoch.
    for (cluster, epoch) in [("cloud", 5_000), ("edge", 3_000), ("fog", 4_000)] {
        let id = slot("default/old/web#0").at(epoch);
        world.run_again(&name(cluster), id);
        world.run(3);
    }
    assert!(world.kb.bindings().owed_stops().is_empty());
    for cluster in ["cloud", "edge", "fog"] {
        assert_eq!(world.running(cluster), 1, "{cluster}");
    }
}
