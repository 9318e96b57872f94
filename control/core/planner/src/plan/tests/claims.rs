//! Services that share a volume, and the uploads that fill one.

use control_model::{
    assignment::{Run, Want},
    goal::Backup,
    mover::Role,
    volume::{BackupLine, BackupOrder, BackupStatus, VolumeId, VolumeReport},
};
use control_state::{assignment, volumes::StartTransfer};

use super::*;

const CLAIM: &str = "volumes: [{ name: data, mountPath: /data, claimName: site }]";
const B: &str = "default/app/b";

fn goal(services: &[(&str, &str)]) -> String {
    let service =
        |(name, fields): &(&str, &str)| format!("{{ name: {name}, image: web:1, {fields} }}");
    let services = Vec::from_iter(services.iter().map(service)).join(", ");
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app }}\nspec: {{ weights: {{ cost: 1 }}, services: [{services}] }}"
    )
}

pub(super) fn upgraded() -> World {
    let mut world = on_workers();
    let nodes = world
        .agents
        .values_mut()
        .flat_map(|it| it.cluster.nodes.values_mut());
    nodes.for_each(|it| it.report.host.knows_options = true);
    world.step();
    world
}

fn apply(world: &mut World, services: &[(&str, &str)]) {
    world.apply(&goal(services)).unwrap();
    world.run(40);
}

/// The cluster and the directory of `data` of each running instance.
fn mounts(world: &World) -> Vec<(String, VolumeId)> {
    runs(world, |id, run| run.volume_id(id, &name("data")))
}

fn runs<T>(
    world: &World,
    read: impl Fn(&control_model::name::InstanceId, &Run) -> T,
) -> Vec<(String, T)> {
    let mut found = Vec::new();
    for cluster in world.kb.clusters().keys() {
        for order in assignment::project(&world.kb, cluster) {
            if let Want::Run(run) = &order.want {
                found.push((cluster.to_string(), read(&order.id, run)));
            }
        }
    }
    found
}

fn directory(cluster: &str, service: &str) -> (String, VolumeId) {
    (
        cluster.to_owned(),
        VolumeId::of(&super::service(service).slot(0), &name("data")),
    )
}

#[test]
fn partners_go_where_all_of_them_may_run_and_mount_one_directory() {
    let mut world = upgraded();
    apply(
        &mut world,
        &[
            ("a", CLAIM),
            ("b", &format!("{CLAIM}, constraints: {{ tier: [edge] }}")),
        ],
    );
    assert_eq!(mounts(&world), vec![directory("edge", A); 2]);
}

#[test]
fn a_partner_that_has_not_started_follows_one_that_a_cluster_refuses() {
    let mut world = upgraded();
    world.agent("cloud").refuses.insert(B.to_owned());
    apply(
        &mut world,
        &[("a", &format!("{CLAIM}, dependsOn: [b]")), ("b", CLAIM)],
    );
    assert_eq!(mounts(&world), vec![directory("edge", A); 2]);
}

#[test]
fn a_claim_keeps_its_directory_through_a_rename_a_second_replica_and_a_deletion() {
    let mut world = upgraded();
    apply(
        &mut world,
        &[("a", &format!("{CLAIM}, constraints: {{ tier: [edge] }}"))],
    );
    apply(&mut world, &[("b", CLAIM)]);
    assert_eq!(mounts(&world), [directory("edge", A)]);
    world.scale(B, 2);
    world.run(40);
    assert_eq!(mounts(&world), vec![directory("edge", A); 2]);
    world
        .one(Command::Delete {
            application: service(B).app(),
        })
        .unwrap();
    world.settle();
    apply(&mut world, &[("c", CLAIM)]);
    assert_eq!(mounts(&world), [directory("edge", A)]);
}

#[test]
fn a_second_replica_of_the_first_service_shares_its_directory() {
    let mut world = upgraded();
    apply(&mut world, &[("a", CLAIM)]);
    world.scale(A, 2);
    world.run(40);
    assert_eq!(mounts(&world), vec![directory("cloud", A); 2]);
}

#[test]
fn replicas_in_two_clusters_meet_once_a_job_fills_their_claim() {
    let mut world = upgraded();
    apply(&mut world, &[("a", "replicas: 2")]);
    let cluster = |world: &World| world.live(&service(A).slot(1)).1.cluster.clone();
    let to = name(if cluster(&world) == name("fog") {
        "cloud"
    } else {
        "fog"
    });
    let command = request_move(&world.kb, &service(A).slot(1), &to, world.now_ms);
    world.one(command.unwrap()).unwrap();
    world.run(40);
    assert_eq!(cluster(&world), to);
    let waiting =
        format!("replicas: 2, {CLAIM}, dependsOn: [{{ service: b, condition: completed }}]");
    let job = format!("command: [exit, '0'], restart: never, {CLAIM}");
    apply(&mut world, &[("a", &waiting), ("b", &job)]);
    world.run(80);
    assert!(
        world
            .kb
            .applications()
            .completion(&service(B).slot(0))
            .is_some()
    );
    let mounts = mounts(&world);
    assert_eq!(mounts, vec![mounts[0].clone(); 3]);
}

#[test]
fn a_volume_that_becomes_a_claim_stays_and_its_reader_comes() {
    let own = CLAIM.replace(", claimName: site", "");
    let read = |fields: &str| fields.replace("/data", "/data, readOnly: true");
    let mut world = upgraded();
    apply(
        &mut world,
        &[
            ("a", &read(&own)),
            ("b", &format!("{own}, constraints: {{ tier: [edge] }}")),
        ],
    );
    assert_eq!(
        mounts(&world),
        [directory("cloud", A), directory("edge", B)]
    );
    apply(&mut world, &[("a", &read(CLAIM)), ("b", CLAIM)]);
    assert_eq!(mounts(&world), vec![directory("edge", B); 2]);
}

#[test]
fn abandoning_the_data_moves_all_partners() {
    let mut world = upgraded();
    apply(&mut world, &[("a", CLAIM), ("b", CLAIM)]);
    let slot = service(B).slot(0);
    assert!(request_move(&world.kb, &slot, &name("fog"), world.now_ms).is_err());
    world
        .one(Command::MoveWithoutData {
            slot,
            to: name("fog"),
        })
        .unwrap();
    world.run(40);
    assert_eq!(mounts(&world), vec![directory("fog", A); 2]);
}

#[test]
fn a_missing_host_folder_is_created_only_after_every_cluster_has_lacked_it() {
    let mut world = upgraded();
    world
        .agents
        .values_mut()
        .for_each(|it| _ = it.refuses.insert(A.to_owned()));
    let fields = "volumes: [{ name: data, mountPath: /data, hostPath: /srv/new, shared: false, create: true }]";
    world.apply(&goal(&[("a", fields)])).unwrap();
    let mut tries = Vec::new();
    for _ in 0..20 {
        world.step();
        tries.extend(runs(&world, |_, run| run.new_folders.len()));
    }
    tries.dedup();
    let tries = Vec::from_iter(
        tries
            .iter()
            .take(4)
            .map(|(cluster, count)| (&**cluster, *count)),
    );
    assert_eq!(tries, [("cloud", 0), ("edge", 0), ("fog", 0), ("cloud", 1)]);
}

#[test]
fn an_upload_needs_its_digest_and_an_upgraded_host() {
    let fields =
        |upload: &str| format!("volumes: [{{ name: data, mountPath: /data, upload: '{upload}' }}]");
    let mut world = on_workers();
    world.host("fog/n2").knows_options = true;
    world.step();
    let refusal = world
        .apply(&goal(&[("a", &fields("./site"))]))
        .unwrap_err()
        .to_string();
    assert!(refusal.contains("weft apply"), "{refusal}");
    apply(
        &mut world,
        &[("a", &fields(&format!("sha256:{}", "1".repeat(64))))],
    );
    assert_eq!(mounts(&world), [directory("fog", A)]);
}

#[test]
fn an_upload_that_comes_back_is_old_until_another_is_applied() {
    let mut world = on_workers();
    world.host("fog/n2").knows_options = true;
    world.step();
    let upload = |world: &mut World, digit: &str| {
        let digest = digit.repeat(64);
        let fields =
            format!("volumes: [{{ name: data, mountPath: /data, upload: 'sha256:{digest}' }}]");
        apply(world, &[("a", &fields)]);
    };
    let is_old = |world: &World| {
        let orders = assignment::project(&world.kb, &name("fog"));
        let Some(Want::Run(run)) = orders.last().map(|it| &it.want) else {
            panic!("{orders:?}");
        };
        !run.old_uploads.is_empty()
    };
    upload(&mut world, "1");
    let service = service(A);
    let first = world.kb.applications().services()[&service]
        .template
        .clone();
    upload(&mut world, "2");
    assert!(!is_old(&world));
    assert_eq!(
        world.kb.applications().old_uploads(&service, &first).len(),
        1,
        "a stand-in has it"
    );
    let version = Some(1);
    for command in [
        Command::RollBack {
            service: service.clone(),
            version,
        },
        Command::Restart { service },
    ] {
        world.one(command).unwrap();
        world.settle();
        assert!(is_old(&world));
    }
    for digit in ["3", "1"] {
        upload(&mut world, digit);
        assert!(!is_old(&world));
    }
    world.kb.recover("a");
    assert!(is_old(&world));
}

fn report(world: &mut World, cluster: &str, volumes: &[(&str, &str)]) {
    let volume = |(slot, volume): &(&str, &str)| VolumeReport {
        node: world.live(&super::slot(slot)).1.node.to_string(),
        ..VolumeReport::new(VolumeId::of(&super::slot(slot), &name(volume)), 4096)
    };
    let volumes = volumes.iter().map(volume).collect();
    world.report_volumes(cluster, volumes);
}

#[test]
fn a_claim_hides_no_replicas_files_and_shares_its_directory_with_no_plain_volume() {
    let own = CLAIM.replace(", claimName: site", "");
    let mut world = upgraded();
    apply(
        &mut world,
        &[(
            "a",
            &format!("{own}, replicas: 2, constraints: {{ tier: [cloud] }}"),
        )],
    );
    report(
        &mut world,
        "cloud",
        &[("default/app/a#0", "data"), ("default/app/a#1", "data")],
    );
    let refusal = world
        .apply(&goal(&[("a", &format!("{CLAIM}, replicas: 2"))]))
        .unwrap_err()
        .to_string();
    assert!(
        refusal.contains("weft volume delete default/app/a/1"),
        "{refusal}"
    );

    let mut world = upgraded();
    apply(&mut world, &[("a", CLAIM)]);
    let refusal = world
        .apply(&goal(&[("a", &own), ("b", CLAIM)]))
        .unwrap_err()
        .to_string();
    assert!(refusal.contains("a claim has taken over"), "{refusal}");
}

#[test]
fn a_rollback_leaves_a_claim_for_the_earlier_directory() {
    let own = CLAIM.replace(", claimName: site", "");
    let mut world = upgraded();
    apply(&mut world, &[("a", &own), ("b", &own)]);
    report(&mut world, "cloud", &[("default/app/a#0", "data")]);
    apply(&mut world, &[("a", CLAIM), ("b", CLAIM)]);
    assert_eq!(mounts(&world), vec![directory("cloud", A); 2]);
    world
        .one(Command::RollBack {
            service: service(B),
            version: None,
        })
        .unwrap();
    world.run(40);
    assert_eq!(
        mounts(&world),
        [directory("cloud", A), directory("cloud", B)]
    );
}

#[test]
fn an_update_that_begins_to_keep_image_volumes_waits_for_their_report() {
    for has_volumes in [true, false] {
        let mut world = upgraded();
        apply(&mut world, &[("a", "args: [old]")]);
        world
            .apply(&goal(&[("a", "args: [new], keepImageVolumes: true")]))
            .unwrap();
        world.run(3);
        if has_volumes {
            report(&mut world, "cloud", &[("default/app/a#0", "image-volumes")]);
        }
        for _ in 0..40 {
            let orders = runs(&world, |_, run| run.is_check());
            assert!(!has_volumes || orders.iter().filter(|it| !it.1).count() < 2);
            world.step();
        }
        assert_eq!(runs(&world, |_, run| run.runtime.args.concat())[0].1, "new");
    }
}

fn backup_orders(world: &World) -> Vec<BackupOrder> {
    let orders = runs(world, |_, run| run.backup.clone());
    orders.into_iter().filter_map(|it| Some(*it.1?)).collect()
}

#[test]
fn each_shared_volume_is_backed_up_as_often_and_kept_as_long_as_its_services_ask() {
    let mut world = upgraded();
    let a = "volumes: [{ name: data, mountPath: /data, claimName: site }, { name: own, mountPath: /own }],
        backup: { every: 1h, keep: 2, repository: /nas, secret: s }";
    let b = format!(
        "{CLAIM}, replicas: 0, backup: {{ every: 1d, keep: 3, repository: /nas, secret: s }}"
    );
    apply(&mut world, &[("a", &a.replace('\n', "")), ("b", &b)]);
    let order = &backup_orders(&world)[0];
    assert_eq!(order.policy.every_s, 3_600);
    assert!(
        order.volumes.iter().map(|it| order.keep(it)).eq([72, 2]),
        "{order:?}"
    );
}

const REPOSITORY: &str = "/first/default/app/b/0";

fn backed_up(base: &str) -> String {
    format!("{CLAIM}, backup: {{ every: 1d, repository: /{base}, secret: s }}")
}

/// The service `b` has reported a backup.
fn with_backup() -> World {
    let mut world = upgraded();
    apply(&mut world, &[("b", &backed_up("first"))]);
    let binding = world.live(&service(B).slot(0)).1;
    let line = BackupLine {
        name: "l.0".to_owned(),
        repository: REPOSITORY.to_owned(),
        former: "/first/default/other/b/0".to_owned(),
        ..BackupLine::default()
    };
    let volumes = vec![VolumeReport {
        copy: Default::default(),
        id: directory("", B).1,
        bytes: 4096,
        node: binding.node.to_string(),
        backup: Some(BackupStatus {
            line: Some(Box::new(line)),
            ..BackupStatus::default()
        }),
    }];
    let cluster = binding.cluster.clone();
    world.report_volumes(cluster.as_str(), volumes);
    world
}

#[test]
fn a_restore_knows_the_slots_line_and_no_backup_expires_meanwhile() {
    let mut world = with_backup();
    world
        .one(Command::SetSecret {
            namespace: name("default"),
            name: name("s"),
            value: Default::default(),
        })
        .unwrap();
    world
        .one(Command::StartTransfer(Box::new(StartTransfer {
            slot: service(B).slot(0),
            snapshot: Some("latest".to_owned()),
            cluster: None,
            node: None,
            limits: Default::default(),
            key: Default::default(),
            rationale: None,
        })))
        .unwrap();
    world.run(4);
    assert_eq!(backup_orders(&world)[0].policy.keep, Backup::MAX_KEEP);
    let contexts = runs(&world, |_, run| match &run.mover.as_ref()?.role {
        Role::Restore { context, .. } => context.clone(),
        _ => None,
    });
    let context = contexts.into_iter().find_map(|it| it.1).unwrap();
    assert_eq!(
        (&*context.line.name, context.other_repositories.len()),
        ("l.0", 0)
    );
}

#[test]
fn shared_volumes_stay_in_their_repository_when_another_service_makes_the_backups() {
    let mut world = with_backup();
    for replicas in [1, 0] {
        let b = format!("{}, replicas: {replicas}", backed_up("first"));
        apply(&mut world, &[("a", &backed_up("second")), ("b", &b)]);
        assert!(
            backup_orders(&world)
                .iter()
                .map(|it| &it.policy.repository)
                .eq([REPOSITORY])
        );
    }
}
