//! Jobs complete, and are not started again.

use super::*;

const SLOT: &str = "default/app/a#0";

fn job(restart: &str, code: i32) -> String {
    format!("command: [exit, '{code}'], requests: {{ cpu: 100m }}, restart: {restart}")
}

fn exit_code(world: &World) -> Option<Option<i32>> {
    world
        .kb
        .applications()
        .completion(&slot(SLOT))
        .map(|it| it.exit_code)
}

#[test]
fn a_completed_job_survives_failover_drain_and_scaling_without_a_second_run() {
    for (restart, code) in [("onFailure", 0), ("never", 3)] {
        let mut world = running(&job(restart, code));
        assert_eq!(exit_code(&world), Some(Some(code)));
        let epochs = world.kb.meta().next_epoch();
        world.lose("cloud");
        world.run(30);
        world.register("cloud");
        world.run(2);
        let cluster = name("cloud");
        world.one(Command::DrainCluster { cluster }).unwrap();
        world.run(30);
        assert_eq!(
            (world.kb.meta().next_epoch(), world.kb.bindings().len()),
            (epochs, 0)
        );
        world.scale(A, 2);
        world.settle();
        assert_eq!(
            (world.kb.meta().next_epoch(), exit_code(&world)),
            (epochs + 1, Some(Some(code)))
        );
    }
}

#[test]
fn a_restart_or_a_new_version_runs_it_again() {
    let mut world = running(&job("never", 3));
    world.restart(A);
    assert_eq!(exit_code(&world), None);
    world.settle();
    assert_eq!(exit_code(&world), Some(Some(3)));
    world.deploy(&single(&job("never", 0)));
    assert_eq!(exit_code(&world), Some(Some(0)));
}

#[test]
fn a_job_that_its_cluster_takes_along_runs_again_only_on_failure() {
    for (restart, after_loss, after_drain) in [
        ("onFailure", Some(Some(0)), Some(Some(0))),
        ("never", None, Some(None)),
    ] {
        let mut world = World::newest();
        world.apply(&single(&job(restart, 0))).unwrap();
        world.run(2);
        world.lose("cloud");
        world.run(30);
        assert_eq!(exit_code(&world), after_loss);
        let cluster = name("cloud");
        world.one(Command::DrainCluster { cluster }).unwrap();
        world.run(10);
        assert_eq!(exit_code(&world), after_drain);
    }
}

#[test]
fn a_user_cannot_move_a_running_job_that_runs_once() {
    let mut world = World::newest();
    world.apply(&single(&job("never", 0))).unwrap();
    world.run(2);
    let (slot, to) = (slot(SLOT), name("fog"));
    let request = request_move(&world.kb, &slot, &to, world.now_ms).unwrap();
    for command in [request, Command::MoveWithoutData { slot, to }] {
        let refusal = world.one(command).unwrap_err().to_string();
        assert!(refusal.contains("would run it again"), "{refusal}");
    }
}
