//! Slots move with their volumes.

use control_model::{
    mover::{
        MoverPhase::{self, CaughtUp, Failed, Finished},
        MoverStatus,
    },
    volume::{VolumeId, VolumeReport},
};
use control_state::{
    apply,
    query::{data, slots},
    volumes::VolumeState::{Abandoned, Current, Deleting},
    volumes::{Stage, StartTransfer, VolumeState},
};

use super::*;

const DB: &str = "command: [db], requests: { cpu: 1 }, volumes: [{ name: data, mountPath: /data }]";
const SLOT: &str = "default/app/a#0";

fn serving(fields: &str, bytes: u64) -> World {
    let mut world = on_workers();
    for cluster in ["cloud", "fog", "edge"] {
        for node in ["n1", "n2"] {
            world.host(&format!("{cluster}/{node}")).knows_options = true;
        }
    }
    deploy(&mut world, &format!("{DB}, {fields}"));
    let volumes = vec![VolumeReport {
        node: "n1".to_owned(),
        ..VolumeReport::new(VolumeId::of(&slot(SLOT), &name("data")), bytes)
    }];
    let cluster = data::data_of(&world.kb, &slot(SLOT))
        .unwrap()
        .cluster
        .clone();
    world.report_volumes(cluster.as_str(), volumes);
    world
}

pub(super) fn start(to: &str) -> Command {
    Command::StartTransfer(Box::new(StartTransfer {
        slot: slot(SLOT),
        cluster: Some(name(to)),
        node: None,
        limits: Default::default(),
        snapshot: None,
        key: Default::default(),
        rationale: None,
    }))
}

fn report(world: &mut World, phases: &[MoverPhase]) {
    for phase in phases {
        world.run(4);
        apply::transfers::copies::assume_incoming_copies(&mut world.kb);
        apply::transfers::copies::assume_incoming_copies(&mut world.replica);
        let (transfer, _) = world.kb.volumes().transfer_of(&slot(SLOT)).unwrap();
        world
            .one(Command::ReportTransfer {
                transfer,
                status: MoverStatus {
                    phase: *phase,
                    message: String::new(),
                },
            })
            .unwrap();
    }
    world.run(6);
}

fn copies(world: &World) -> Vec<(&str, VolumeState)> {
    world
        .kb
        .volumes()
        .volumes_of(&slot(SLOT))
        .iter()
        .filter(|it| {
            it.name.as_str() == "data" || it.state == Deleting && it.cluster.as_str() == "fog"
        })
        .map(|it| (it.cluster.as_str(), it.state))
        .collect()
}

#[test]
fn the_command_for_an_old_copy_never_deletes_the_latest_data() {
    let delete = |cluster: Option<&str>| Command::DeleteVolume {
        slot: slot(SLOT),
        name: None,
        cluster: cluster.map(name),
        copy: None,
    };
    let mut world = serving("writers: one", 4_096);
    world.one(start("cloud")).unwrap();
    report(&mut world, &[CaughtUp, Finished]);
    let application = service(A).app();
    world.one(Command::Delete { application }).unwrap();
    world.run(10);
    let refusal = world.refusal(delete(Some("cloud"))).to_string();
    assert!(refusal.contains("leave out --cluster"), "{refusal}");
    world.one(delete(None)).unwrap();
    assert_eq!(copies(&world), [("cloud", Deleting); 2]);
}

#[test]
fn a_drained_cluster_advises_a_move_with_the_data_and_allows_it() {
    let mut world = serving("writers: one", 4_096);
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    let advice = data::data_wait(&world.kb, &slot(SLOT)).unwrap();
    assert!(advice.contains("moves it with its data"), "{advice}");
    world.one(start("fog")).unwrap();
    report(&mut world, &[CaughtUp, Finished]);
    assert_eq!(copies(&world), [("cloud", Abandoned), ("fog", Current)]);
}

#[test]
fn every_failure_before_the_commit_returns_to_the_source() {
    let failures: [fn(&mut World); 3] = [
        |world| report(world, &[Failed]),
        |world| {
            _ = world.one(Command::Restart {
                service: service(A),
            })
        },
        |world| {
            _ = world.apply(&single(&format!(
                "{DB}, constraints: {{ cluster: [cloud] }}"
            )))
        },
    ];
    for (phases, stage) in [(&[][..], Stage::Copying), (&[CaughtUp], Stage::Finishing)] {
        for fail in failures {
            let mut world = serving("replicas: 1", 4_096);
            world.one(start("fog")).unwrap();
            report(&mut world, phases);
            assert_eq!(
                world.kb.volumes().transfer_of(&slot(SLOT)).unwrap().1.stage,
                stage
            );
            fail(&mut world);
            world.settle();
            assert_eq!(world.places(A), ["cloud/n1"]);
            assert_eq!(copies(&world), [("cloud", Current), ("fog", Deleting)]);
            assert!(world.kb.volumes().transfers().is_empty());
        }
    }
}

#[test]
fn no_byte_goes_to_a_cluster_that_a_constraint_rules_out() {
    let region = World::newest().kb.clusters()[&name("cloud")]
        .facts
        .region
        .clone();
    let mut world = serving(&format!("constraints: {{ residency: [{region}] }}"), 4_096);
    world.agent("edge").facts.region = "elsewhere".to_owned();
    world.accept_facts("edge");
    world.settle();
    assert!(
        world
            .refusal(start("edge"))
            .to_string()
            .contains("residency")
    );
}

#[test]
fn data_moves_by_itself_only_if_its_goal_says_so_and_the_gain_pays() {
    for (mode, bytes, moves) in [
        ("auto", 1 << 30, true),
        ("auto", 1 << 42, false),
        ("manual", 1 << 30, false),
    ] {
        let mut world = serving("constraints: { cluster: [edge] }", bytes);
        world
            .apply(&single(&format!("{DB}, move: {mode}")))
            .unwrap();
        let status = explain::explain(&world.kb, &service(A), world.now_ms)
            .remove(0)
            .status
            .unwrap_or_default();
        assert_eq!(status.contains("pays back in"), mode == "auto", "{status}");
        world.run(3);
        assert_eq!(
            slots::activity(&world.kb, &slot(SLOT)).is_transfer(),
            moves,
            "{status}"
        );
        if moves {
            report(&mut world, &[Failed]);
            pass(&mut world, 3_600_000);
            assert!(world.kb.volumes().transfers().is_empty(), "it backs off");
        }
    }
}
