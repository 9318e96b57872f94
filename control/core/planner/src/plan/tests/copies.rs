//! A slot starts only on the current copy of its volumes, whatever the records say.

mod disks;

use control_model::{
    assignment::{Run, Want},
    copy::CopyName,
    secret::Value,
};
use control_state::{
    base::KnowledgeBase,
    command::NodeData,
    query::copies,
    volumes::{Stage, StartTransfer},
};

use self::disks::Disks;
use super::*;

const DATA: &str = "{ name: data, mountPath: /data }";
const LOGS: &str = "{ name: logs, mountPath: /logs }";
const SLOT: &str = "default/app/a#0";

struct Mesh {
    world: World,
    disks: Disks,
}

fn fields(volumes: &[&str]) -> String {
    let backup = "backup: { every: 1d, repository: /nas, secret: restic }";
    format!(
        "command: [db], minReadySeconds: 0, {backup}, volumes: [{}]",
        volumes.join(", ")
    )
}

/// The slot has a claim, which so many replicas of a service with a volume of its own share.
fn shared(sharer: Option<u32>) -> String {
    let claim = "{ name: data, mountPath: /data, claimName: data }";
    let other = sharer.map(|it| {
        format!("{{ name: b, command: [b], replicas: {it}, volumes: [{claim}, {LOGS}] }}, ")
    });
    single(&fields(&[claim])).replace(
        "services: [",
        &format!("services: [{}", other.unwrap_or_default()),
    )
}

fn copy(text: &str) -> CopyName {
    text.parse().unwrap()
}

fn transfer(to: &str, snapshot: Option<&str>) -> Command {
    let to = to.parse::<CopyName>().ok();
    Command::StartTransfer(Box::new(StartTransfer {
        slot: slot(SLOT),
        cluster: to.clone().map(|it| it.cluster),
        node: to.and_then(|it| it.node),
        limits: Default::default(),
        snapshot: snapshot.map(str::to_owned),
        key: Default::default(),
        rationale: None,
    }))
}

fn choose(name: &str) -> Command {
    Command::UseCopy {
        slot: slot(SLOT),
        copy: copy(name),
    }
}

fn delete(name: &str) -> Command {
    Command::DeleteVolume {
        slot: slot(SLOT),
        name: None,
        cluster: None,
        copy: Some(copy(name)),
    }
}

fn restart() -> Command {
    Command::Restart {
        service: service(A),
    }
}

impl Mesh {
    /// With the slot on cloud/n1, and 10 in its volume `data` and in its backup.
    fn of(goal: &str) -> Self {
        let mut world = claims::upgraded();
        let (namespace, value) = (name("default"), Value::new(b"RESTIC_PASSWORD=x"));
        world
            .one(Command::SetSecret {
                namespace,
                name: name("restic"),
                value,
            })
            .unwrap();
        world.step();
        let disks = Disks {
            backup: 10,
            ..Disks::default()
        };
        let mut mesh = Self { world, disks };
        mesh.apply(goal);
        mesh.write("data", 10);
        mesh.disks.step(&mut mesh.world);
        assert_eq!(mesh.world.places(A), ["cloud/n1"]);
        mesh
    }

    fn new() -> Self {
        Self::of(&single(&fields(&[DATA])))
    }

    fn settle(&mut self) {
        for _ in 0..16 {
            self.world.step();
            self.disks.step(&mut self.world);
        }
    }

    fn apply(&mut self, goal: &str) {
        self.world.apply(goal).unwrap();
        self.settle();
    }

    fn run(&mut self, command: Command) {
        self.world.one(command).unwrap();
        self.settle();
    }

    fn refusal(&mut self, command: Command) -> String {
        self.world.refusal(command).to_string()
    }

    fn write(&mut self, volume: &str, count: u64) {
        *self
            .disks
            .counter(&self.world, &slot(SLOT), volume)
            .unwrap() = count;
    }

    fn read(&mut self, volume: &str) -> Option<u64> {
        self.disks
            .counter(&self.world, &slot(SLOT), volume)
            .copied()
    }

    /// The copies of `data` that are not the slot's data.
    fn old_copies(&self) -> Vec<String> {
        let kb = &self.world.kb;
        let records = kb.volumes().volumes_of(&slot(SLOT)).iter();
        let old = records.filter(|it| !it.is_home() && it.name.as_str() == "data");
        old.map(|it| copies::copy_name(kb, it).to_string())
            .collect()
    }

    fn epoch(&self) -> Option<u64> {
        self.world.kb.bindings().live(&slot(SLOT)).map(|it| it.0)
    }

    /// Restarts the slot up to its check, and returns the order of that.
    fn begin_check(&mut self) -> Run {
        self.world.one(restart()).unwrap();
        let commands = plan(&self.world.kb, &Inputs::default(), self.world.now_ms);
        self.world.entry(commands);
        let orders = control_state::assignment::project(&self.world.kb, &name("cloud"));
        let check = orders.into_iter().find_map(|it| match it.want {
            Want::Run(run) if run.is_check() => Some(*run),
            _ => None,
        });
        check.unwrap()
    }

    fn problem(&self) -> String {
        copies::data_problem(&self.world.kb, &slot(SLOT)).unwrap_or_default()
    }

    /// Leads without a state take the backup, and these clusters connect.
    fn restore_leads(&mut self, backup: &KnowledgeBase, clusters: &[&str]) {
        let (present, mut empty) = (self.world.kb.clone(), KnowledgeBase::default());
        let (raw, meta) = (empty.raw(), present.meta());
        (*raw.mesh, *raw.level, *raw.index) = (meta.mesh().cloned(), meta.level(), meta.index());
        raw.secrets.clone_from(present.access().secrets());
        (self.world.kb, self.world.replica) = (empty.clone(), empty);
        self.world
            .one(Command::Restore(Box::new(backup.sketch())))
            .unwrap();
        for cluster in ["cloud", "fog", "edge"] {
            self.world.register(cluster);
            if !clusters.contains(&cluster) {
                self.world.lose(cluster);
            }
        }
        // They report late and keep no records, so only the copies' stamps tell where the data is.
        self.world.now_ms = self
            .world
            .kb
            .recovery()
            .relearning_ends_ms(
                self.world.kb.meta(),
                self.world.kb.clusters(),
                self.world.kb.declared(),
            )
            .unwrap();
        self.world.one(Command::Resume).unwrap();
        self.settle();
    }
}

#[test]
fn a_move_takes_a_volume_that_only_an_earlier_version_mounts() {
    let mut mesh = Mesh::of(&single(&fields(&[DATA, LOGS])));
    mesh.write("logs", 7);
    mesh.apply(&single(&fields(&[DATA])));
    mesh.run(transfer("cloud/n2", None));
    mesh.write("data", 100);
    mesh.run(Command::RollBack {
        service: service(A),
        version: None,
    });
    assert_eq!(mesh.world.places(A), ["cloud/n2"]);
    assert_eq!((mesh.read("data"), mesh.read("logs")), (Some(100), Some(7)));
}

#[test]
fn a_move_takes_the_own_volume_of_a_sharer_that_is_away() {
    for away in [Some(0), None] {
        let (mut mesh, b) = (Mesh::of(&shared(None)), slot("default/app/b#0"));
        mesh.apply(&shared(Some(1)));
        *mesh.disks.counter(&mesh.world, &b, "logs").unwrap() = 7;
        mesh.apply(&shared(away));
        mesh.run(transfer("fog/n1", None));
        mesh.apply(&shared(Some(1)));
        assert_eq!(mesh.world.places("default/app/b"), ["fog/n1"]);
        assert_eq!(mesh.disks.counter(&mesh.world, &b, "logs"), Some(&mut 7));
    }
}

#[test]
fn the_volume_of_a_sharer_that_does_not_run_is_put_in_place_by_another() {
    let (mut mesh, b) = (Mesh::of(&shared(None)), slot("default/app/b#0"));
    mesh.apply(&shared(Some(1)));
    let (_, binding) = mesh.world.live(&slot(SLOT));
    let orders = control_state::assignment::project(&mesh.world.kb, &binding.cluster);
    let Want::Run(run) = &orders[0].want else {
        panic!("{orders:?}");
    };
    assert_eq!(orders[0].id.service, A);
    assert!(
        run.copies
            .iter()
            .any(|it| it.volume.slot().as_ref() == Some(&b))
    );
}

#[test]
fn the_pause_of_a_move_waits_for_a_sharer_that_is_leaving() {
    let (mut mesh, b) = (Mesh::of(&shared(None)), slot("default/app/b#0"));
    mesh.apply(&shared(Some(1)));
    mesh.world.apply(&shared(Some(0))).unwrap();
    mesh.world.one(transfer("fog/n1", None)).unwrap();
    // The planner is left out, so the sharer goes on draining.
    for _ in 0..8 {
        mesh.world.report();
        mesh.disks.step(&mut mesh.world);
    }
    assert!(mesh.world.kb.bindings().contains_key(&b));
    let progress = &mesh.world.kb.bindings().migrations()[&slot(SLOT)].progress;
    assert_eq!(progress, "default/app/b#0 still has its volumes");
    mesh.settle();
    assert_eq!(mesh.world.places(A), ["fog/n1"]);
}

#[test]
fn volumes_on_two_hosts_start_nowhere_until_a_move_brings_them_together() {
    let mut mesh = Mesh::of(&single(&fields(&[DATA, LOGS])));
    mesh.write("logs", 7);
    mesh.apply(&single(&fields(&[DATA])));
    mesh.run(transfer("cloud/n2", Some("latest")));
    mesh.write("data", 100);
    mesh.apply(&single(&fields(&[DATA, LOGS])));
    assert_eq!((mesh.read("data"), mesh.read("logs")), (Some(100), None));
    assert!(
        mesh.problem().contains("a/0 --to cloud/n2 brings"),
        "{}",
        mesh.problem()
    );
    mesh.run(transfer("cloud/n2", None));
    assert_eq!((mesh.read("data"), mesh.read("logs")), (Some(100), Some(7)));
}

#[test]
fn an_empty_volume_that_a_restore_leaves_behind_is_made_anew() {
    let mut mesh = Mesh::of(&single(&fields(&[DATA, LOGS])));
    mesh.apply(&single(&fields(&[DATA])));
    mesh.run(transfer("cloud/n2", Some("latest")));
    mesh.apply(&single(&fields(&[DATA, LOGS])));
    assert_eq!((mesh.read("data"), mesh.read("logs")), (Some(10), Some(0)));
}

#[test]
fn restored_leads_follow_the_newest_copy() {
    for (to, snapshot) in [
        ("fog/n1", None),
        ("cloud/n2", None),
        ("fog/n1", Some("latest")),
        ("cloud/n1", Some("latest")),
    ] {
        let mut mesh = Mesh::new();
        let backup = mesh.world.kb.clone();
        mesh.run(transfer(to, snapshot));
        mesh.write("data", 100);
        mesh.restore_leads(&backup, &["cloud", "fog"]);
        mesh.run(restart());
        assert_eq!(
            (mesh.read("data"), mesh.problem()),
            (Some(100), String::new()),
            "{to} {snapshot:?}"
        );
    }
}

#[test]
fn restored_leads_see_no_rival_in_a_copy_that_the_slot_has_come_back_from() {
    for (snapshot, restarts) in [(None, 0), (None, 3), (Some("latest"), 0)] {
        let mut mesh = Mesh::new();
        (0..restarts).for_each(|_| mesh.run(restart()));
        let backup = mesh.world.kb.clone();
        mesh.run(transfer("cloud/n2", snapshot));
        mesh.run(choose("cloud/n1"));
        mesh.write("data", 100);
        mesh.restore_leads(&backup, &["cloud"]);
        mesh.run(restart());
        assert_eq!(
            (mesh.read("data"), mesh.problem()),
            (Some(100), String::new()),
            "{snapshot:?} {restarts}"
        );
    }
}

#[test]
fn a_copy_that_was_given_up_does_not_start_while_the_newer_one_is_away() {
    let mut mesh = Mesh::new();
    let backup = mesh.world.kb.clone();
    mesh.run(transfer("fog/n1", Some("latest")));
    mesh.write("data", 100);
    mesh.restore_leads(&backup, &["cloud"]);
    assert_eq!(mesh.read("data"), None);
    assert!(
        mesh.problem().contains("has been replaced"),
        "{}",
        mesh.problem()
    );
    mesh.world.register("fog");
    mesh.settle();
    assert_eq!(mesh.read("data"), Some(100));
}

#[test]
fn of_two_copies_that_have_diverged_the_user_chooses_one() {
    for (choice, count) in [("cloud/n1", 11), ("fog/n1", 100)] {
        let mut mesh = Mesh::new();
        let backup = mesh.world.kb.clone();
        mesh.world.lose("cloud");
        mesh.run(transfer("fog/n1", Some("latest")));
        mesh.write("data", 100);
        mesh.restore_leads(&backup, &["cloud"]);
        mesh.write("data", 11);
        mesh.world.register("fog");
        mesh.settle();
        assert!(
            mesh.problem().contains("has diverged"),
            "{}",
            mesh.problem()
        );
        assert!(
            mesh.refusal(transfer("edge", None))
                .contains("has diverged")
        );
        let cluster = Some(name("fog"));
        let vague = Command::DeleteVolume {
            slot: slot(SLOT),
            name: None,
            cluster,
            copy: None,
        };
        assert!(mesh.refusal(vague).contains("name it with --copy"));
        mesh.run(choose(choice));
        assert_eq!(
            (mesh.read("data"), mesh.problem()),
            (Some(count), String::new())
        );
        assert_eq!(mesh.old_copies().len(), 1);
    }
}

#[test]
fn a_restore_stays_on_its_host_and_is_undone_by_one_command() {
    let mut mesh = Mesh::new();
    mesh.run(transfer("cloud/n2", None));
    mesh.write("data", 100);
    mesh.run(transfer("", Some("latest")));
    assert_eq!(mesh.world.places(A), ["cloud/n2"]);
    for (before, after) in [(10, 100), (100, 10)] {
        assert_eq!(mesh.read("data"), Some(before));
        let aside = mesh
            .old_copies()
            .into_iter()
            .find(|it| it.contains('@'))
            .unwrap();
        mesh.run(choose(&aside));
        assert_eq!(mesh.read("data"), Some(after));
    }
    for old in mesh.old_copies() {
        mesh.run(delete(&old));
    }
    assert_eq!((mesh.read("data"), mesh.old_copies().len()), (Some(10), 0));
    assert!(mesh.refusal(choose("cloud/n1")).contains("has no copy"));
}

#[test]
fn a_chosen_copy_keeps_its_own_name_until_it_is_in_place() {
    for (changes_mind, count) in [(false, 100), (true, 10)] {
        let mut mesh = Mesh::new();
        mesh.write("data", 100);
        mesh.run(transfer("", Some("latest")));
        let scale = |replicas| Command::Scale {
            service: service(A),
            replicas,
        };
        let aside = mesh.old_copies().remove(0);
        mesh.world.one(choose(&aside)).unwrap();
        mesh.run(scale(0));
        assert_eq!(mesh.old_copies(), ["cloud/n1"]);
        assert!(
            mesh.refusal(delete("cloud/n1"))
                .contains("about to replace")
        );
        mesh.world.one(scale(1)).unwrap();
        if changes_mind {
            mesh.world.one(choose("cloud/n1")).unwrap();
        }
        mesh.settle();
        assert_eq!(
            (mesh.read("data"), mesh.old_copies().len()),
            (Some(count), 1)
        );
    }
}

#[test]
fn a_cluster_with_two_copies_is_no_choice_and_a_drain_starts_on_neither() {
    let mut mesh = Mesh::new();
    mesh.write("data", 100);
    mesh.run(transfer("cloud/n2", Some("latest")));
    let vague = Command::MoveWithoutData {
        slot: slot(SLOT),
        to: name("cloud"),
    };
    assert!(mesh.refusal(vague).contains("cloud/n1, cloud/n2"));
    mesh.run(Command::MoveToHost {
        slot: slot(SLOT),
        to: copy("cloud/n1"),
    });
    assert_eq!(mesh.read("data"), Some(100));
    mesh.run(Command::DrainNode {
        node: "cloud/n1".parse().unwrap(),
        data: NodeData::Abandon,
    });
    assert_eq!((mesh.read("data"), mesh.old_copies().len()), (Some(0), 2));
}

#[test]
fn a_disk_that_went_back_starts_only_on_the_users_word() {
    let mut mesh = Mesh::new();
    let snapshot = mesh.disks.of.clone();
    mesh.run(restart());
    mesh.write("data", 100);
    let instance = mesh.epoch();
    mesh.disks.of = snapshot;
    mesh.disks.step(&mut mesh.world);
    mesh.run(restart());
    assert_eq!(mesh.epoch(), instance);
    assert!(mesh.problem().contains("is older"), "{}", mesh.problem());
    mesh.run(choose("cloud/n1"));
    assert_eq!(mesh.read("data"), Some(10));
}

#[test]
fn a_move_commits_only_to_a_copy_that_its_target_lists() {
    let mut mesh = Mesh::new();
    mesh.world.one(transfer("fog/n1", None)).unwrap();
    while mesh
        .world
        .kb
        .volumes()
        .transfer_of(&slot(SLOT))
        .unwrap()
        .1
        .stage
        < Stage::Stopping
    {
        mesh.world.step();
        mesh.disks.step(&mut mesh.world);
    }
    let (cluster, session) = (name("fog"), mesh.world.agent("fog").session);
    mesh.run(Command::ReportVolumes {
        cluster,
        session,
        volumes: Vec::new(),
    });
    assert!(
        mesh.world.kb.bindings().migrations()[&slot(SLOT)]
            .failure
            .contains("was deleted")
    );
    assert_eq!(
        (mesh.world.places(A), mesh.read("data")),
        (vec!["cloud/n1".to_owned()], Some(10))
    );
}

#[test]
fn an_old_copy_goes_after_a_day_unless_the_new_one_is_missing() {
    for is_lost in [false, true] {
        let mut mesh = Mesh::new();
        mesh.run(transfer("cloud/n2", None));
        if is_lost {
            mesh.disks.of.remove(&(name("cloud"), "n2".to_owned()));
            mesh.settle();
            for refusal in
                [delete("cloud/n1"), transfer("cloud/n1", None)].map(|it| mesh.refusal(it))
            {
                assert!(
                    refusal.contains("--copy cloud/n1") && !refusal.contains("volume delete"),
                    "{refusal}"
                );
            }
        }
        mesh.world.now_ms += 86_400_000;
        mesh.settle();
        assert_eq!(mesh.old_copies().len(), usize::from(is_lost));
        if is_lost {
            mesh.run(choose("cloud/n1"));
        }
        assert_eq!(mesh.read("data"), Some(10));
    }
}

#[test]
fn an_unknown_copy_in_the_place_of_a_missing_one_is_offered() {
    let mut mesh = Mesh::new();
    let disk = mesh
        .disks
        .of
        .get_mut(&(name("cloud"), "n1".to_owned()))
        .unwrap();
    disk.copies
        .values_mut()
        .for_each(|it| it.0.stamp.as_mut().unwrap().id += 1);
    mesh.settle();
    let problem = mesh.problem();
    assert!(
        problem.contains("is missing") && problem.contains("--copy cloud/n1"),
        "{problem}"
    );
    mesh.run(choose("cloud/n1"));
    assert_eq!(mesh.read("data"), Some(10));
}

#[test]
fn a_copy_without_its_stamp_confirms_nothing() {
    let mut mesh = Mesh::new();
    mesh.run(transfer("cloud/n2", None));
    let disk = mesh
        .disks
        .of
        .get_mut(&(name("cloud"), "n2".to_owned()))
        .unwrap();
    disk.copies
        .values_mut()
        .for_each(|it| *it = Default::default());
    mesh.settle();
    assert!(
        mesh.refusal(delete("cloud/n1"))
            .contains("may be the last copy")
    );
}

#[test]
fn a_move_back_overwrites_the_old_copy_only_with_its_own_successor() {
    let mut mesh = Mesh::new();
    for to in ["cloud/n2", "fog/n1", "cloud/n1"] {
        mesh.run(transfer(to, None));
    }
    assert_eq!(mesh.read("data"), Some(10));
    mesh.run(Command::MoveWithoutData {
        slot: slot(SLOT),
        to: name("edge"),
    });
    assert_eq!(mesh.read("data"), Some(0));
    assert!(
        mesh.refusal(transfer("fog/n1", None))
            .contains("has another copy")
    );
}

#[test]
fn a_choice_takes_the_unmounted_volumes_too_and_waits_for_no_deletion() {
    let mut mesh = Mesh::of(&single(&fields(&[DATA, LOGS])));
    mesh.write("logs", 7);
    mesh.apply(&single(&fields(&[DATA])));
    mesh.run(transfer("cloud/n2", None));
    mesh.run(transfer("fog/n1", None));
    mesh.world.one(delete("cloud/n2")).unwrap();
    mesh.run(choose("cloud/n1"));
    mesh.apply(&single(&fields(&[DATA, LOGS])));
    assert_eq!(
        (mesh.read("logs"), mesh.problem()),
        (Some(7), String::new())
    );
}

#[test]
fn restored_leads_repeat_no_deletion() {
    let mut mesh = Mesh::new();
    mesh.run(transfer("cloud/n2", None));
    mesh.world.one(delete("cloud/n1")).unwrap();
    let backup = mesh.world.kb.clone();
    mesh.settle();
    mesh.run(transfer("cloud/n1", None));
    mesh.write("data", 100);
    mesh.restore_leads(&backup, &["cloud"]);
    assert_eq!(mesh.read("data"), Some(100));
}

#[test]
fn an_update_that_ends_a_move_is_carried_out_at_once() {
    let mut mesh = Mesh::new();
    mesh.disks.is_slow = true;
    mesh.run(transfer("fog/n1", None));
    mesh.apply(&single(&fields(&[DATA]).replace("[db]", "[newer]")));
    assert_eq!(mesh.world.live(&slot(SLOT)).1.template.command, ["newer"]);
}

#[test]
fn no_user_takes_the_name_of_a_mover_or_commands_one() {
    let mut mesh = Mesh::new();
    for (application, service) in [("weft-move-7", "a"), ("weft", "move-7-send")] {
        let goal = single("command: [a]").replace("name: app", &format!("name: {application}"));
        let refusal = mesh
            .world
            .apply(&goal.replace("name: a,", &format!("name: {service},")));
        assert!(
            refusal
                .unwrap_err()
                .to_string()
                .contains("rename the application")
        );
    }
    mesh.disks.is_slow = true;
    mesh.run(transfer("fog/n1", None));
    let service = mesh
        .world
        .kb
        .volumes()
        .transfer_of(&slot(SLOT))
        .unwrap()
        .1
        .reporter()
        .service;
    assert!(
        mesh.refusal(Command::Restart { service })
            .contains("is a mover")
    );
}

#[test]
fn the_receiver_is_scheduled_as_its_service_is() {
    let template =
        "podTemplate: { spec: { priorityClassName: high, tolerations: [{ key: pool }] } }";
    let mut mesh = Mesh::of(&single(&format!(
        "{}, {template}",
        fields(&[DATA]).replace("command: [db]", "image: web:1")
    )));
    mesh.world.one(transfer("fog/n1", None)).unwrap();
    let orders = control_state::assignment::project(&mesh.world.kb, &name("fog"));
    let receiver = orders
        .iter()
        .find(|it| it.id.service.ends_with("/receive"))
        .unwrap();
    let Want::Run(run) = &receiver.want else {
        panic!("{receiver:?}");
    };
    assert_eq!(
        run.runtime.pod_template.as_ref().unwrap().0,
        r#"{"spec":{"tolerations":[{"key":"pool"}]}}"#
    );
}

#[test]
fn a_check_carries_the_volumes_only_where_older_agents_do_not_look() {
    let check = Mesh::new().begin_check();
    assert!(check.runtime.volumes.is_empty() && check.copies.is_empty());
    let successor = check.successor().unwrap();
    assert_eq!(successor.existing_volumes, [name("data")]);
    assert_eq!((successor.copies.len(), &successor.backup), (1, &None));
    assert_eq!(check.volume_node.as_deref(), Some("n1"));
}

#[test]
fn an_unready_instance_is_checked_for_too() {
    let mut mesh = Mesh::new();
    let epoch = mesh.epoch().unwrap();
    for kb in [&mut mesh.world.kb, &mut mesh.world.replica] {
        let bindings = kb.raw().slots.get_mut(&slot(SLOT)).unwrap();
        let mut unready = (**bindings.get(&epoch).unwrap()).clone();
        unready.phase = Phase::NotReady;
        bindings.insert(epoch, unready.into());
    }
    mesh.begin_check();
    assert_eq!(mesh.epoch(), Some(epoch));
}

#[test]
fn an_update_leaves_the_instance_of_a_missing_volume_running() {
    let mut mesh = Mesh::new();
    let instance = mesh.epoch();
    mesh.disks.of.clear();
    mesh.settle();
    mesh.apply(&single(&fields(&[DATA]).replace("[db]", "[newer]")));
    assert_eq!(mesh.epoch(), instance);
    let failure = &mesh.world.kb.bindings().migrations()[&slot(SLOT)].failure;
    assert!(failure.contains("is missing"), "{failure}");
}

#[test]
fn a_check_that_gets_no_answer_stops_nothing() {
    let mut mesh = Mesh::new();
    let instance = mesh.epoch();
    mesh.begin_check();
    mesh.world.lose("cloud");
    mesh.world.now_ms += 3_600_000;
    mesh.settle();
    mesh.world.register("cloud");
    assert_eq!(mesh.epoch(), instance);
}

#[test]
fn a_volume_that_may_be_the_last_copy_keeps_its_node_and_its_cluster() {
    let mut mesh = Mesh::new();
    mesh.run(transfer("fog/n1", None));
    mesh.world.lose("fog");
    let remove = |data| Command::RemoveNode {
        node: "cloud/n1".parse().unwrap(),
        data,
    };
    let (cluster, abandon) = (name("cloud"), false);
    let mut refusals = Vec::from(
        [
            remove(NodeData::Keep),
            Command::LeaveCluster {
                cluster: cluster.clone(),
            },
        ]
        .map(|it| mesh.refusal(it)),
    );
    mesh.world.lose("cloud");
    refusals.push(mesh.refusal(Command::ForgetCluster { cluster, abandon }));
    for refusal in refusals {
        assert!(
            refusal.contains("cloud/n1 may be the last copy"),
            "{refusal}"
        );
    }
    mesh.world.one(remove(NodeData::Abandon)).unwrap();
}

#[test]
fn choosing_the_copy_in_use_restarts_nothing() {
    let mut mesh = Mesh::new();
    let instance = mesh.epoch();
    mesh.run(choose("cloud/n1"));
    assert_eq!(mesh.epoch(), instance);
}
