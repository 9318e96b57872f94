//! Data outside a slot's volumes: in an image's `VOLUME`, or in a `hostPath` without `shared`.

use control_model::{feature::LEVEL, goal, image::DATA_WARNING};
use control_state::{
    bindings::migration::State,
    query::data::{data_wait, has_container_data, volume_node},
};

use super::*;

const SLOT: &str = "default/app/a#0";
const STORE: &str = "image: web:1, requests: { cpu: 1 }";

fn live(world: &World) -> (u64, &str) {
    let (epoch, binding) = world.live(&slot(SLOT));
    (epoch, binding.cluster.as_str())
}

fn write(world: &mut World, epoch: u64) {
    world.registry.written = Some([slot(SLOT).at(epoch)].into());
}

/// An instance with an unwritten `VOLUME` in fog, and its epoch.
fn in_fog() -> (World, u64) {
    let mut world = on_workers();
    world.registry.written = Some([].into());
    deploy(
        &mut world,
        &format!("{STORE}, constraints: {{ tier: [fog] }}"),
    );
    let (epoch, _) = live(&world);
    (world, epoch)
}

#[test]
fn an_instance_moves_for_a_gain_only_while_its_volume_is_unwritten() {
    let (mut world, _) = in_fog();
    deploy(&mut world, STORE);
    world.run(30);
    assert_eq!(world.backends(A), ["cloud"]);

    let (mut world, epoch) = in_fog();
    write(&mut world, epoch);
    world.run(2);
    deploy(&mut world, STORE);
    assert_eq!(pass(&mut world, 3_600_000), 0);
    assert_eq!(live(&world), (epoch, "fog"));
    let explained = outlook(&world, A, world.now_ms);
    assert!(explained.has_container_data);
    assert_eq!(wait(&world, A), Some((WaitCause::Volume, None)));
}

#[test]
fn a_write_during_a_move_for_a_gain_undoes_it() {
    let stages: [fn(State) -> bool; 2] = [
        |it| it == State::Starting,
        |it| matches!(it, State::Draining { .. }),
    ];
    for is_reached in stages {
        let (mut world, epoch) = in_fog();
        world.apply(&single(STORE)).unwrap();
        let is_there = (0..60).any(|_| {
            world.step();
            let migration = world.kb.bindings().migration(&slot(SLOT));
            migration.is_some_and(|it| is_reached(it.state))
        });
        assert!(is_there);
        write(&mut world, epoch);
        world.run(60);
        assert_eq!(live(&world), (epoch, "fog"));
        let migration = world.kb.bindings().migration(&slot(SLOT)).unwrap();
        assert!(migration.failure.contains("keepImageVolumes"));
    }
}

#[test]
fn the_warning_of_an_older_agent_counts_as_a_write() {
    let mut world = on_workers();
    deploy(&mut world, STORE);
    let mut report = world.agent("cloud").cluster.report();
    report.instances[0].reason = format!("{DATA_WARNING} /data");
    world.report_as("cloud", report);
    let (_, binding) = world.live(&slot(SLOT));
    assert!(has_container_data(&world.kb, &slot(SLOT), binding));
}

#[test]
fn an_instance_with_data_is_not_preempted() {
    for has_data in [false, true] {
        let mut world = rescue::mesh(&["cloud"]);
        world.registry.push("web:1", '1', &["amd64"]);
        rescue::apply(&mut world, ("app", -1), 3_000, ", image: web:1");
        world.settle();
        if has_data {
            let (epoch, _) = live(&world);
            write(&mut world, epoch);
        }
        world.run(2);
        rescue::apply(&mut world, ("urgent", 0), 3_000, "");
        let victims = rescue::preempted(&rescue::run(&mut world, 60));
        assert_eq!(victims.is_empty(), has_data, "{victims:?}");
    }
}

#[test]
fn a_host_path_fails_over_only_if_it_is_shared_or_read_only() {
    let goal = |more: &str| {
        single(&format!(
            "command: [db], volumes: [{{ name: d, mountPath: /d, hostPath: /srv{more} }}]"
        ))
    };
    for (more, is_new, stays) in [
        ("", true, true),
        ("", false, true),
        (", shared: true", true, false),
        (", readOnly: true", true, false),
    ] {
        let mut world = World::newest();
        let mut spec = goal::parse(&goal(more)).unwrap().remove(0);
        if is_new {
            spec = spec.with_safe_defaults();
        }
        world.one(Command::Apply(spec.into())).unwrap();
        world.settle();
        let home = live(&world).1.to_owned();
        world.lose(&home);
        world.run(120);
        assert_eq!(live(&world).1 == home, stays, "{more} {is_new}");
        assert_eq!(data_wait(&world.kb, &slot(SLOT)).is_some(), stays);
        world.apply(&goal(", shared: true")).unwrap();
        world.run(120);
        assert_ne!(live(&world).1, home, "{more} {is_new}");
    }
}

#[test]
fn a_host_path_of_the_last_release_ties_its_slot_to_its_host_once_the_level_rises() {
    let mut world = World::at_level(15);
    world.use_workers();
    let fields = "command: [db], volumes: [{ name: d, mountPath: /d, hostPath: /srv }]";
    deploy(&mut world, fields);
    let (epoch, before) = world.live(&slot(SLOT));
    let before = before.clone();
    assert_eq!(volume_node(&world.kb, &slot(SLOT), &before), None);
    world.one(Command::RaiseLevel { level: LEVEL }).unwrap();
    let node = volume_node(&world.kb, &slot(SLOT), &before);
    assert_eq!(node.as_deref(), Some(&*before.node));
    world.run(30);
    assert_eq!(live(&world).0, epoch);
    // An instance that has ended starts again beside its data.
    let agent = world.agent(before.cluster.as_str());
    agent.cluster.kill(&slot(SLOT).at(epoch));
    deploy(&mut world, &format!("{fields}, env: {{ A: b }}"));
    let (next, after) = world.live(&slot(SLOT));
    assert_ne!(next, epoch);
    assert_eq!(
        (&after.cluster, &after.node),
        (&before.cluster, &before.node)
    );
}

#[test]
fn a_backup_of_the_last_release_ties_a_host_path_to_where_its_instance_runs_now() {
    let mut world = World::at_level(15);
    world.use_workers();
    deploy(
        &mut world,
        "command: [db], volumes: [{ name: d, mountPath: /d, hostPath: /srv }]",
    );
    let backup = world.kb.sketch();
    let moved = request_move(&world.kb, &slot(SLOT), &name("fog"), world.now_ms);
    world.one(moved.unwrap()).unwrap();
    world.settle();
    let epoch = live(&world).0;

    let mut empty = World::empty().kb;
    (*empty.raw().level, *empty.raw().index) = (LEVEL, world.kb.meta().index());
    (world.kb, world.replica) = (empty.clone(), empty);
    world.one(Command::Restore(Box::new(backup))).unwrap();
    for cluster in ["cloud", "fog", "edge"] {
        world.register(cluster);
    }
    world.report();
    let kb = &world.kb;
    let ends_ms = (kb.recovery()).relearning_ends_ms(kb.meta(), kb.clusters(), kb.declared());
    world.now_ms = world.now_ms.max(ends_ms.unwrap());
    world.one(Command::Resume).unwrap();
    world.run(30);
    assert_eq!(live(&world), (epoch, "fog"));
    let records = world.kb.volumes().volumes_of(&slot(SLOT));
    assert_eq!(
        Vec::from_iter(records.iter().map(|it| it.cluster.as_str())),
        ["fog"]
    );
}

#[test]
fn a_goal_with_safe_defaults_is_valid_and_can_restore_its_backups() {
    let path = "{ name: logs, mountPath: /logs, hostPath: /srv }";
    let own = "{ name: d, mountPath: /d }";
    for (fields, is_tied) in [
        (format!("volumes: [{path}], maxUnavailable: 0"), true),
        (
            format!(
                "volumes: [{path}, {own}], backup: {{ repository: /backups, every: 1h, secret: key }}"
            ),
            false,
        ),
    ] {
        let spec = goal::parse(&single(&format!("command: [db], {fields}")))
            .unwrap()
            .remove(0);
        assert_eq!(spec.clone().with_safe_defaults(), spec, "{fields}");
        let mut world = World::newest();
        world.one(Command::Apply(spec.into())).unwrap();
        let has_path =
            control_state::query::data::has_own_host_path(&world.kb, &slot(SLOT).service);
        assert_eq!(has_path, is_tied, "{fields}");
        world.run(5);
        let refusal = world.refusal(transfers::start("fog")).to_string();
        assert!(refusal.contains("Weft does not copy"), "{refusal}");
    }
}

#[test]
fn of_an_instance_that_returns_and_its_replacement_the_one_with_the_older_data_stays() {
    for (before_ms, away_ms, returns) in [(3_600_000, 0, true), (0, 3_600_000, false)] {
        let mut world = on_workers();
        deploy(&mut world, STORE);
        let (first, home) = live(&world);
        let home = home.to_owned();
        let all = (first..first + 20).map(|it| slot(SLOT).at(it));
        world.registry.written = Some(all.collect());
        world.run(2);
        pass(&mut world, before_ms);
        world.lose(&home);
        world.run(120);
        let (second, _) = live(&world);
        assert_ne!(second, first);
        pass(&mut world, away_ms);
        world.register(&home);
        world.run(120);
        assert_eq!(live(&world).0, if returns { first } else { second });
    }
}

#[test]
fn link_variables_leave_room_for_the_program_to_start() {
    let names = (0..1_990).map(|it| format!("printer-of-the-warehouse-in-the-north-region-{it}"));
    let services = names
        .clone()
        .map(|it| format!("{{ name: {it}, command: [x], replicas: 0 }}"));
    let links = names.map(|it| format!("{{ from: a, to: {it} }}"));
    let mut world = World::newest();
    let text = format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app }}\nspec:\n  \
         services: [{{ name: a, command: [a] }}, {}]\n  links: [{}]\n",
        Vec::from_iter(services).join(", "),
        Vec::from_iter(links).join(", ")
    );
    world.apply(&text).unwrap();
    world.step();
    let orders = control_state::assignment::project(&world.kb, &name(live(&world).1));
    let control_model::assignment::Want::Run(run) = &orders[0].want else {
        panic!("{orders:?}");
    };
    let bytes = run.env.iter().map(|(name, it)| name.len() + it.len() + 10);
    assert!(bytes.sum::<usize>() < 1_600_000);
    let last = "WEFT_PRINTER_OF_THE_WAREHOUSE_IN_THE_NORTH_REGION_999_BALANCED_ADDR";
    assert!(run.env.contains_key(last));
}
