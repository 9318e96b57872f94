//! The history of moves.

use control_model::feature::LEVEL;
use control_planner::plan::request_move;
use control_state::{
    applications::{MOVES_KEPT, MoveRecord},
    backup,
    bindings::migration::Event,
};

use super::*;

const ONE: &str = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec:
  services: [{ name: web, command: [web], requests: { cpu: 1 } }]
  weights: { cost: 1 }
";
const WEB: &str = "default/shop/web#0";

/// A mesh in which `web` runs in the cloud.
fn running(level: u32) -> World {
    let mut world = World::at_level(level);
    world.deploy(ONE);
    world
}

fn migrate(world: &mut World, to: &str) {
    let command = request_move(&world.kb, &slot(WEB), &name(to), world.now_ms);
    world.one(command.unwrap()).unwrap();
}

fn cancel(world: &mut World) {
    let command = Command::AdvanceMigration {
        slot: slot(WEB),
        target: world.kb.bindings().migrations()[&slot(WEB)].target,
        event: Event::Cancel,
    };
    world.one(command).unwrap();
}

fn lines(kb: &KnowledgeBase) -> Vec<String> {
    let line = |it: &MoveRecord| {
        let outcome = it.failure.as_deref().unwrap_or("done");
        format!(
            "{} to {}: {}, {outcome}",
            it.from,
            it.to.as_ref().unwrap(),
            it.cause
        )
    };
    kb.applications()
        .moves_of(&slot(WEB).service.app())
        .map(line)
        .collect()
}

#[test]
fn migrations_and_failovers_are_listed_with_cause_and_outcome() {
    let mut world = running(LEVEL);
    let service = slot(WEB).service;
    world.one(Command::Restart { service }).unwrap();
    world.run(30);
    migrate(&mut world, "fog");
    cancel(&mut world);
    world.settle();
    migrate(&mut world, "edge");
    world.settle();
    world.lose("edge");
    world.settle();
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.settle();
    assert_eq!(
        lines(&world.kb),
        [
            "cloud to fog: a user moved it, it was cancelled",
            "cloud to edge: a user moved it, done",
            "edge to cloud: its cluster was lost, done",
            "cloud to fog: its cluster was drained, done",
        ]
    );
}

#[test]
fn the_history_is_bounded_is_in_backups_and_ends_with_its_application() {
    let mut world = running(LEVEL);
    for to in ["edge"].into_iter().chain(["fog"; MOVES_KEPT]) {
        migrate(&mut world, to);
        cancel(&mut world);
        world.run(2);
    }
    let kept = lines(&world.kb);
    assert_eq!(kept.len(), MOVES_KEPT);
    assert!(kept[0].starts_with("cloud to fog"), "{}", kept[0]);

    let text = backup::write(&world.kb).unwrap();
    let application = slot(WEB).service.app();
    world.one(Command::Delete { application }).unwrap();
    assert!(world.kb.applications().history().is_empty());
    world.one(Command::RestoreText(text)).unwrap();
    assert_eq!(lines(&world.kb), kept);
}

#[test]
fn no_move_is_recorded_until_all_leads_agree() {
    let mut world = running(Feature::MoveHistory.level() - 1);
    world.lose("cloud");
    world.settle();
    assert_eq!(world.live(&slot(WEB)).1.cluster, name("fog"));
    assert!(world.kb.applications().history().is_empty());
}
