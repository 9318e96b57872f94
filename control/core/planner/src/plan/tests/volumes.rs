//! A slot never starts away from its volumes without a user's word.

use control_model::{
    assignment::Want,
    volume::{VolumeId, VolumeReport},
};
use control_state::{assignment, volumes::VolumeState};

use super::*;

const DB: &str =
    "command: [db], requests: { cpu: 100m }, volumes: [{ name: data, mountPath: /data }]";
const SLOT: &str = "default/app/a#0";

/// Runs for two minutes, during which the slot never has two instances or one outside `cluster`.
fn stays_in(world: &mut World, cluster: &str) {
    for _ in 0..120 {
        world.step();
        let bindings = world.kb.bindings().get(&slot(SLOT)).into_iter().flatten();
        let bindings = bindings.filter(|(_, it)| !it.has_ended() || it.cluster.as_str() != cluster);
        let places: Vec<_> = bindings.map(|(_, it)| it.cluster.as_str()).collect();
        assert!(places.is_empty() || places == [cluster], "{places:?}");
    }
}

fn copies(world: &World) -> Vec<(&str, VolumeState)> {
    let records = world.kb.volumes().volumes_of(&slot(SLOT)).iter();
    records.map(|it| (it.cluster.as_str(), it.state)).collect()
}

fn list(world: &mut World, cluster: &str, bytes: Option<u64>) {
    let id = VolumeId::of(&slot(SLOT), &name("data"));
    let volume = bytes.map(|bytes| VolumeReport::new(id, bytes));
    world.report_volumes(cluster, Vec::from_iter(volume));
}

fn abandon(to: &str) -> Command {
    Command::MoveWithoutData {
        slot: slot(SLOT),
        to: name(to),
    }
}

fn delete(cluster: Option<&str>) -> Command {
    Command::DeleteVolume {
        slot: slot(SLOT),
        name: None,
        cluster: cluster.map(name),
        copy: None,
    }
}

fn delete_application(world: &mut World) {
    let application = service(A).app();
    world.one(Command::Delete { application }).unwrap();
    world.settle();
}

#[test]
fn a_drain_leaves_a_slot_with_its_data_and_a_move_is_refused() {
    let mut world = running(DB);
    let refusal = request_move(&world.kb, &slot(SLOT), &name("fog"), world.now_ms);
    assert!(refusal.unwrap_err().to_string().contains("--abandon-data"));
    world.drain("cloud");
    stays_in(&mut world, "cloud");
    world.restart(A);
    stays_in(&mut world, "cloud");
    let (_, binding) = world.live(&slot(SLOT));
    assert_eq!(
        (binding.phase, binding.template.restarts),
        (Phase::Ready, 1)
    );
}

#[test]
fn a_slot_waits_for_its_lost_cluster() {
    for fields in [DB.to_owned(), format!("{DB}, writers: one")] {
        let mut world = running(&fields);
        world.lose("cloud");
        stays_in(&mut world, "cloud");
        let forget = Command::ForgetCluster {
            cluster: name("cloud"),
            abandon: true,
        };
        assert!(world.refusal(forget).to_string().contains("--abandon-data"));
        world.register("cloud");
        world.settle();
        assert_eq!(world.backends(A), ["cloud"]);
    }
}

#[test]
fn a_slot_that_crashes_or_is_refused_stays_beside_its_data() {
    let mut world = running(&format!("{DB}, writers: one, pinned: true"));
    world.agent("cloud").mute.insert(A.to_owned());
    stays_in(&mut world, "cloud");
    world.agent("cloud").mute.clear();
    world.agent("cloud").refuses.insert(A.to_owned());
    world.restart(A);
    stays_in(&mut world, "cloud");
    world.drain("cloud");
    world.agent("cloud").refuses.clear();
    stays_in(&mut world, "cloud");
    assert_eq!(world.backends(A), ["cloud"]);
}

#[test]
fn a_mistyped_update_is_undone_where_the_data_is() {
    for program in ["missing", "crash", "late"] {
        let mut world = running(DB);
        world.apply(&single(&DB.replace("db", program))).unwrap();
        stays_in(&mut world, "cloud");
        let (_, binding) = world.live(&slot(SLOT));
        assert_eq!(
            (binding.phase, &*binding.template.command[0]),
            (Phase::Ready, "db"),
            "{program}"
        );
    }
}

#[test]
fn the_place_is_remembered_without_an_instance_or_application() {
    let mut world = running(DB);
    delete_application(&mut world);
    world.join("cheap", facts(Tier::Cloud, 1));
    world.apply(&single(DB)).unwrap();
    stays_in(&mut world, "cloud");
    let orders = assignment::project(&world.kb, &name("cloud"));
    assert!(matches!(&orders[0].want, Want::Run(run) if run.existing_volumes == [name("data")]));
}

#[test]
fn a_slot_that_never_ran_tries_the_next_cluster() {
    let mut world = World::newest();
    world.agent("cloud").refuses.insert(A.to_owned());
    world.deploy(&single(DB));
    assert_eq!(copies(&world), [("fog", VolumeState::Current)]);
}

#[test]
fn only_a_host_path_that_is_not_shared_keeps_its_slot() {
    for (shared, place) in [
        ("", "cloud"),
        (", shared: true", "fog"),
        (", shared: false", "cloud"),
    ] {
        let fields =
            |shared: &str| DB.replace("/data }", &format!("/data, hostPath: /srv{shared} }}"));
        let mut world = running(&fields(""));
        world.apply(&single(&fields(shared))).unwrap();
        world.drain("cloud");
        world.run(40);
        assert_eq!(world.backends(A), [place], "{shared}");
    }
}

#[test]
fn slots_that_run_at_the_upgrade_are_with_their_data() {
    let mut world = World::at_level(11);
    world.deploy(&single(DB));
    assert_eq!(copies(&world), []);
    let command = request_move(&world.kb, &slot(SLOT), &name("fog"), world.now_ms);
    world.one(command.unwrap()).unwrap();
    let level = control_model::feature::LEVEL;
    world.one(Command::RaiseLevel { level }).unwrap();
    world.settle();
    assert_eq!(copies(&world), [("cloud", VolumeState::Current)]);
    world.lose("cloud");
    stays_in(&mut world, "cloud");
}

#[test]
fn data_from_before_the_upgrade_is_found_and_two_copies_need_a_choice() {
    let mut world = World::newest();
    list(&mut world, "edge", Some(4096));
    world.deploy(&single(DB));
    assert_eq!(world.backends(A), ["edge"]);

    let mut world = World::newest();
    list(&mut world, "edge", Some(4096));
    list(&mut world, "fog", Some(4096));
    world.deploy(&single(DB));
    assert!(world.kb.bindings().is_empty());
    world.one(abandon("fog")).unwrap();
    world.settle();
    assert_eq!(world.backends(A), ["fog"]);
}

#[test]
fn abandoned_data_is_listed_and_never_returned_to_unasked() {
    let mut world = running(DB);
    list(&mut world, "cloud", Some(4096));
    world.one(abandon("fog")).unwrap();
    world.settle();
    assert_eq!(
        copies(&world),
        [
            ("cloud", VolumeState::Abandoned),
            ("fog", VolumeState::Current)
        ]
    );
    world
        .one(Command::AbandonVolumes {
            cluster: name("fog"),
        })
        .unwrap();
    world.settle();
    assert_eq!(world.backends(A), ["edge"]);
    assert!(
        world
            .refusal(abandon("fog"))
            .to_string()
            .contains("drained")
    );
    world.one(abandon("cloud")).unwrap();
    world.settle();
    assert_eq!(world.backends(A), ["cloud"]);
}

#[test]
fn a_user_gives_up_the_data_of_a_lost_cluster() {
    let release = Command::AbandonVolumes {
        cluster: name("cloud"),
    };
    for command in [abandon("fog"), release] {
        let mut world = running(&format!("{DB}, writers: one"));
        world.lose("cloud");
        world.one(command).unwrap();
        world.run(20);
        assert_eq!(world.backends(A), ["fog"]);
    }
}

#[test]
fn undraining_takes_the_permission_back() {
    let mut world = running(&format!("{DB}, constraints: {{ tier: [cloud] }}"));
    let cluster = || name("cloud");
    world
        .one(Command::AbandonVolumes { cluster: cluster() })
        .unwrap();
    world
        .one(Command::UndrainCluster { cluster: cluster() })
        .unwrap();
    assert_eq!(copies(&world), [("cloud", VolumeState::Current)]);
}

#[test]
fn only_an_unused_volume_is_deleted_and_its_slot_is_free_afterwards() {
    let mut world = running(DB);
    list(&mut world, "cloud", Some(4096));
    assert!(
        world
            .refusal(delete(None))
            .to_string()
            .contains("uses its volume data")
    );
    delete_application(&mut world);
    assert!(
        world
            .refusal(delete(Some("fog")))
            .to_string()
            .contains("no such volume")
    );
    world.one(delete(None)).unwrap();
    assert_eq!(
        world.kb.volumes().volumes_to_delete(&name("cloud")).len(),
        1
    );
    list(&mut world, "cloud", None);
    assert!(world.kb.volumes().is_empty());
}

#[test]
fn a_restore_keeps_the_present_places() {
    let mut world = running(DB);
    let backup = world.kb.sketch();
    world.one(abandon("fog")).unwrap();
    world.settle();
    world.one(Command::Restore(Box::new(backup))).unwrap();
    world.lose("fog");
    stays_in(&mut world, "fog");
}

#[test]
fn apply_warns_of_storage_that_may_not_hold_the_data() {
    let mut world = running(DB);
    world
        .apply(&single(&DB.replace("name: data", "name: renamed")))
        .unwrap();
    let warnings = explain::breaches(&world.kb, &service(A).app(), world.now_ms);
    assert!(
        warnings[0].contains("/data is another directory"),
        "{warnings:?}"
    );
}

#[test]
fn an_empty_dir_keeps_its_slot_nowhere_and_allows_two_copies() {
    let mut world = running(&DB.replace("/data }", "/data, emptyDir: {} }"));
    world.drain("cloud");
    for _ in 0..20 {
        world.step();
        assert_eq!(world.backends(A).len(), 1);
    }
    assert_eq!(world.backends(A), ["fog"]);
    assert_eq!(copies(&world), []);
}

#[test]
fn a_slot_that_is_scaled_away_and_back_has_one_writer() {
    let mut world = running(DB);
    // A caller's open flows keep the instance draining.
    let caller = "{ name: caller, command: [c], constraints: { tier: [edge] } }";
    let goal = single(DB).replace(
        "services: [",
        &format!("links: [{{ from: caller, to: a }}]\n  services: [{caller}, "),
    );
    world.deploy(&goal);
    world.flows = 1;
    for replicas in [0, 1] {
        let service = service(A);
        world.one(Command::Scale { service, replicas }).unwrap();
        world.step();
    }
    let orders = assignment::project(&world.kb, &name("cloud"));
    let running = orders.iter().filter(|it| it.want != Want::Stop);
    assert_eq!(running.count(), 1, "{orders:?}");
}

#[test]
fn a_slot_that_is_unready_at_the_upgrade_is_with_its_data() {
    let mut world = World::at_level(11);
    world.deploy(&single(DB));
    world.agent("cloud").mute.insert(A.to_owned());
    world.run(2);
    let level = control_model::feature::LEVEL;
    world.one(Command::RaiseLevel { level }).unwrap();
    world.agent("cloud").refuses.insert(A.to_owned());
    let service = service(A);
    world.one(Command::Restart { service }).unwrap();
    stays_in(&mut world, "cloud");
}
