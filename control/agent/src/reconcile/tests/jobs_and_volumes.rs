//! Jobs, and instances with a volume of their own.

use control_model::{goal::runtime::Volume, report::Phase};

use super::*;
use crate::report::report;

fn changed(writers: Writers, change: impl FnOnce(&mut Run)) -> Want {
    let mut want = run(1000, writers);
    if let Want::Run(run) = &mut want {
        change(run);
    }
    want
}

fn job(restart: Restart, writers: Writers) -> Want {
    changed(writers, |run| run.runtime.restart = restart)
}

fn with_volume(host_path: Option<&str>) -> Want {
    let volume = Volume {
        host_path: host_path.map(str::to_owned),
        ..Volume::new("data".parse().unwrap(), "/data".to_owned())
    };
    changed(Writers::Many, |run| run.runtime.volumes = vec![volume])
}

#[test]
fn an_instance_waits_until_its_predecessor_has_released_the_slots_volume() {
    let mut scene = Scene::new();
    let (old, new) = (id("s", 1), id("s", 2));
    scene.order(&new, with_volume(None));
    scene.has(&old, "n1", State::Serving);
    assert_eq!(scene.does(), [], "no order names it yet");
    scene.order(&old, Want::Stop);
    assert_eq!(scene.does(), [stops(&old, 5000)]);
    scene.has(&old, "n1", State::Stopping);
    assert_eq!(scene.does(), []);
    let reason = report(&scene.view()).instances.remove(1).reason;
    assert_eq!(reason, "it waits until epoch 1 has released its volumes");
    scene.has(&old, "n1", State::Gone);
    assert_eq!(scene.does(), [starts(&new, "n1")]);
}

#[test]
fn no_instance_waits_for_a_shared_volume_another_slot_or_a_predecessor_that_stays() {
    let new = id("s", 2);
    for (other, want, state, host_path) in [
        (id("s", 1), Want::Stop, State::Stopping, Some("/nfs")),
        (id("t", 1), Want::Stop, State::Stopping, None),
        (id("s", 1), with_volume(None), State::Serving, None),
    ] {
        let mut scene = Scene::new();
        scene.order(&new, with_volume(host_path));
        scene.order(&other, want);
        scene.has(&other, "n2", state);
        assert_eq!(scene.does(), [starts(&new, "n1")], "{other:?} {state:?}");
    }
}

#[test]
fn a_completed_job_is_reported_with_its_exit_code_uses_no_room_and_waits_for_its_stop() {
    let mut scene = Scene::new();
    scene.nodes.remove("n2");
    scene.lease_ends = None;
    let (done, next) = (id("s", 1), id("t", 2));
    scene.order(&done, job(Restart::OnFailure, Writers::One));
    scene.has(&done, "n1", State::Completed(0));
    scene.ledger.booked.insert(done.clone(), needs(1000));
    scene.order(&next, run(1000, Writers::Many));
    assert_eq!(scene.does(), [starts(&next, "n1")]);
    let reported = report(&scene.view()).instances.remove(0);
    let want = (Phase::Completed, Some(0), None);
    assert_eq!(
        (reported.phase, reported.exit_code, reported.endpoint),
        want
    );
    scene.order(&done, Want::Stop);
    assert_eq!(scene.does()[0], stops(&done, 5000));
}

#[test]
fn a_job_is_neither_moved_from_a_node_that_is_away_nor_given_up_for_a_second_run() {
    for (restart, writers, leaves) in [
        (Restart::Always, Writers::Many, true),
        (Restart::OnFailure, Writers::Many, false),
        (Restart::Never, Writers::Many, false),
        (Restart::OnFailure, Writers::One, true),
        (Restart::Never, Writers::One, false),
    ] {
        let mut scene = Scene::new();
        scene.order(&id("s", 1), job(restart, writers));
        scene.has(&id("s", 1), "n1", State::Serving);
        scene.nodes.get_mut("n1").unwrap().broke(1, scene.now);
        scene.after(DETACHED_GRACE);
        let actions = scene.does();
        assert_eq!(!actions.is_empty(), leaves, "{restart:?} {writers:?}");
    }
}

#[test]
fn a_job_that_completed_under_another_agent_is_not_started() {
    let mut scene = Scene::new();
    let completed = changed(Writers::Many, |run| run.has_completed = true);
    scene.order(&id("s", 1), completed);
    assert_eq!(scene.does(), []);
    assert_eq!(report(&scene.view()).instances[0].phase, Phase::Completed);
}

#[test]
fn a_job_that_runs_once_is_not_refused_when_its_node_has_left() {
    let mut scene = Scene::new();
    scene.order(&id("s", 1), job(Restart::Never, Writers::Many));
    scene.has(&id("s", 1), "n1", State::Gone);
    scene.nodes.clear();
    assert_eq!(scene.does(), [starts(&id("s", 1), "n1")]);
}
