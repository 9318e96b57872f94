//! Leads that know less than the clusters.

use control_model::{
    assignment::Want,
    feature::LEVEL,
    name::{AppName, Name},
    report::NodeAddresses,
    secret::Value,
};
use control_planner::plan::{Inputs, plan, request_move};
use control_state::{
    access::History,
    assignment,
    outcome::Outcome,
    query::{fencing, relearning, reports},
    recovery::{AppRecord, DELETIONS_KEPT_MS},
    table,
};

use super::*;

const STORE: &str = "default/shop/store#0";

fn shop() -> World {
    settled(World::newest(), SHOP)
}

fn later() -> String {
    SHOP.replace("name: shop }", "name: later }")
}

fn app(name: &str) -> AppName {
    name.parse().unwrap()
}

/// Leads with an earlier state than `world`, whose clusters run on.
struct Behind<'a> {
    kb: KnowledgeBase,
    world: &'a World,
    has_records: bool,
}

impl<'a> Behind<'a> {
    /// Their disks have gone back, and a cluster has shown that.
    fn reverted(kb: KnowledgeBase, world: &'a World) -> Self {
        let mut leads = Self {
            kb,
            world,
            has_records: true,
        };
        *leads.kb.raw().log_time_ms = world.now_ms;
        let command = Command::Reincarnate {
            cluster: name("edge"),
            incarnation: 0,
            steps: 1,
        };
        leads.one(command).unwrap();
        leads
    }

    fn empty(world: &'a World) -> Self {
        let mut kb = KnowledgeBase::default();
        let start = vec![
            Command::InitMesh(mesh()),
            Command::RaiseLevel { level: LEVEL },
        ];
        kb.apply(1, &batch(world.now_ms, start));
        Self::reverted(kb, world)
    }

    fn one(&mut self, command: Command) -> Outcome {
        self.after(0, command)
    }

    fn after(&mut self, wait_ms: u64, command: Command) -> Outcome {
        let entry = batch(self.kb.meta().log_time_ms() + wait_ms, vec![command]);
        self.kb.apply(self.kb.meta().index() + 1, &entry).remove(0)
    }

    /// A cluster connects, hands back its records and reports.
    fn hear(&mut self, cluster: &Name) {
        let real = &self.world.kb;
        let session = real.clusters()[cluster].session;
        assert!(fencing::admits(&self.kb, cluster, Some(session), 0));
        let register = Command::RegisterCluster {
            cluster: cluster.clone(),
            session,
            facts: Box::new(real.clusters()[cluster].facts.clone()),
            term: 0,
        };
        self.one(register).unwrap();
        for app in relearning::kept_by(real, cluster)
            .iter()
            .filter(|_| self.has_records)
        {
            let record = AppRecord::unpack(&relearning::record(real, app).unwrap().pack()).unwrap();
            let entry = batch(0, vec![Command::Learn(Box::new(record))]);
            assert!(self.kb.apply(self.kb.meta().index() + 1, &entry)[0].is_ok());
        }
        let (_, mut report) = reports::reported(real, cluster, session).unwrap();
        for (node, it) in &mut report.nodes {
            let table = table::project(real, cluster, node);
            it.addresses = NodeAddresses::of(table.as_ref(), None).map(Box::new);
        }
        let report = Command::Report {
            cluster: cluster.clone(),
            session,
            report: Box::new(report),
        };
        self.one(report).unwrap();
    }

    fn hear_all(&mut self) {
        for cluster in self.world.kb.clusters().keys().rev() {
            self.hear(cluster);
        }
    }

    fn resume(&mut self) {
        assert_eq!(self.after(5_000, Command::Resume), Ok(Applied::Changed));
    }

    fn stops(&self) -> Vec<String> {
        let all = (self.kb.clusters().keys()).flat_map(|it| assignment::project(&self.kb, it));
        // Those that have ended in the lost history do not count.
        let runs = |id| (self.world.agents.values()).any(|it| it.cluster.running.contains_key(&id));
        let stops = all.filter(|it| it.want == Want::Stop && runs(it.id.clone()));
        stops.map(|it| it.id.service).collect()
    }

    /// The clusters get the orders and tables that they have.
    #[track_caller]
    fn change_nothing(&self) {
        assert_eq!(self.stops(), [""; 0]);
        for (cluster, real) in self.world.kb.clusters().iter() {
            let [own, theirs] = [&self.kb, &self.world.kb].map(|kb| {
                let mut orders = assignment::project(kb, cluster);
                orders.retain(|it| it.want != Want::Stop);
                let tables = real.nodes.keys().map(|node| {
                    let table = table::project(kb, cluster, node).unwrap();
                    (table.node, table.peers, table.services)
                });
                (orders, tables.collect::<Vec<_>>())
            });
            assert_eq!(own, theirs, "{cluster}");
        }
        assert_eq!(
            plan(&self.kb, &Inputs::default(), self.kb.meta().log_time_ms()),
            []
        );
    }
}

/// The shop at a backup, and after an update, another application and another cluster.
fn grown() -> (KnowledgeBase, World) {
    let mut world = shop();
    let backup = world.kb.clone();
    world.join("far", facts(Tier::Cloud, 10_000));
    world.apply(&later()).unwrap();
    let updated = SHOP.replace("[stock]", "[stock, two]\n      replicas: 2");
    world = settled(world, &updated);
    // Until the old instance has drained.
    world.run(15);
    (backup, world)
}

#[test]
fn leads_whose_disks_went_back_learn_goals_addresses_and_instances() {
    let (backup, world) = grown();
    let mut leads = Behind::reverted(backup, &world);
    assert_eq!(leads.after(9_000, Command::Resume), Ok(Applied::Unchanged));
    leads.hear_all();
    leads.resume();
    leads.change_nothing();
    assert_eq!(leads.kb.recovery().orphans().count(), 0);
}

#[test]
fn a_restore_changes_nothing_that_runs_although_agents_have_reached_the_empty_leads() {
    let (backup, world) = grown();
    let mut leads = Behind::empty(&world);
    leads.hear_all();
    assert!(leads.kb.recovery().awaits_restore());
    assert_eq!(
        leads.after(REST_MS, Command::Resume),
        Ok(Applied::Unchanged)
    );
    let restore = Command::Restore(Box::new(backup.sketch()));
    leads.one(restore).unwrap();
    leads.hear_all();
    leads.resume();
    leads.change_nothing();
}

#[test]
fn a_user_who_applies_a_goal_to_empty_leads_ends_their_wait_and_restarts_nothing() {
    let world = shop();
    let mut leads = Behind::empty(&world);
    leads.hear_all();
    let goal = goal::parse(SHOP).unwrap().remove(0);
    leads.one(Command::Apply(goal.into())).unwrap();
    leads.resume();
    leads.change_nothing();
}

#[test]
fn goals_that_reach_empty_leads_before_the_clusters_keep_their_addresses() {
    let world = settled(shop(), &later());
    let mut kb = KnowledgeBase::default();
    let mut start = vec![
        Command::InitMesh(mesh()),
        Command::RaiseLevel { level: LEVEL },
    ];
    // In another order, so that each gets the numbers of the other.
    for goal in [&later(), SHOP] {
        start.push(Command::Apply(goal::parse(goal).unwrap().remove(0).into()));
    }
    kb.apply(1, &batch(world.now_ms, start));
    let mut leads = Behind::reverted(kb, &world);
    leads.hear_all();
    leads.resume();
    leads.change_nothing();
}

#[test]
fn a_published_port_stays_open_although_its_permission_came_after_the_backup() {
    let mut world = shop();
    let backup = world.kb.clone();
    let namespace = name("team");
    world.one(Command::AllowPublishing { namespace }).unwrap();
    let goal = SHOP.replace("name: shop }", "name: shop, namespace: team }");
    world = settled(world, &goal.replace("8080 }", "8080, publish: 8081 }"));
    let mut leads = Behind::reverted(backup.clone(), &world);
    leads.hear_all();
    assert!(leads.kb.access().may_publish(&name("team")));
    world.one(Command::Restore(Box::new(backup))).unwrap();
    assert!(world.kb.access().may_publish(&name("team")));
}

#[test]
fn a_secret_that_an_import_has_changed_comes_back_with_its_goal() {
    let stage = |value: &[u8]| Command::StageSecret {
        namespace: name("default"),
        name: name("key"),
        value: Value::new(value),
        history: Box::new(History {
            application: name("shop"),
            earlier: [].into(),
            is_staged: false,
        }),
    };
    let file = SHOP.replace("[stock]", "[stock]\n      secrets: [{ name: key, env: K }]");
    let import = |mut world: World, value| {
        world.one(stage(value)).unwrap();
        world = settled(world, &file);
        world.run(15);
        world
    };
    let world = import(shop(), b"old");
    let backup = world.kb.clone();
    let world = import(world, b"new");

    let mut restored = Behind::empty(&world);
    restored.after(1_000, stage(b"old")).unwrap();
    let restore = Command::Restore(Box::new(backup.sketch()));
    restored.one(restore).unwrap();
    let mut changed = Behind {
        kb: restored.kb.clone(),
        ..restored
    };
    for mut leads in [restored, Behind::reverted(backup, &world)] {
        leads.hear_all();
        leads.resume();
        leads.change_nothing();
        assert_eq!(leads.one(stage(b"new")), Ok(Applied::Unchanged));
        let apply = Command::Apply(goal::parse(&file).unwrap().remove(0).into());
        assert_eq!(leads.one(apply), Ok(Applied::Unchanged));
    }

    changed.after(1_000, stage(b"latest")).unwrap();
    changed.hear_all();
    let secret = changed
        .kb
        .access()
        .secrets()
        .get(&name("default"), &name("key"));
    assert_eq!(secret.unwrap().value, Value::new(b"latest"));
}

#[test]
fn an_earlier_record_undoes_no_deletion() {
    let mut world = shop();
    let application = app("default/shop");
    let record = Box::new(relearning::record(&world.kb, &application).unwrap());
    world.one(Command::Delete { application }).unwrap();
    assert_eq!(world.one(Command::Learn(record)), Ok(Applied::Unchanged));
}

#[test]
fn instances_without_a_goal_are_listed_until_a_user_applies_or_deletes_it() {
    let mut world = shop();
    let backup = world.kb.clone();
    world = settled(world, &later());
    let mut leads = Behind::reverted(backup, &world);
    leads.has_records = false;
    leads.hear_all();
    leads.resume();
    assert_eq!(
        (leads.kb.recovery().orphans().count(), leads.stops().len()),
        (4, 0)
    );
    let unknown = leads.kb.clone();

    let goal = goal::parse(&later()).unwrap().remove(0);
    leads.one(Command::Apply(goal.into())).unwrap();
    assert_eq!(
        (leads.kb.recovery().orphans().count(), leads.stops().len()),
        (0, 0)
    );
    assert!(leads.kb.bindings().keys().eq(world.kb.bindings().keys()));

    leads.kb = unknown;
    let application = app("default/later");
    leads.one(Command::Delete { application }).unwrap();
    assert_eq!(
        (leads.kb.recovery().orphans().count(), leads.stops().len()),
        (0, 4)
    );
}

/// The shop before and after its single writer has moved.
fn moved() -> (KnowledgeBase, World) {
    let mut world = shop();
    let backup = world.kb.clone();
    let command = request_move(&world.kb, &slot(STORE), &name("fog"), world.now_ms).unwrap();
    world.one(command).unwrap();
    world.settle();
    (backup, world)
}

#[test]
fn a_single_writer_that_has_moved_stays_although_its_cluster_reports_last() {
    let (backup, world) = moved();
    let mut leads = Behind::reverted(backup, &world);
    leads.hear(&name("cloud"));
    leads.hear(&name("edge"));
    assert_eq!(leads.after(9_000, Command::Resume), Ok(Applied::Unchanged));
    leads.hear(&name("fog"));
    leads.resume();
    leads.change_nothing();
}

#[test]
fn a_single_writer_whose_cluster_stays_away_waits_for_its_fence_and_gets_a_new_epoch() {
    let (backup, world) = moved();
    let mut leads = Behind::reverted(backup, &world);
    leads.hear(&name("cloud"));
    leads.hear(&name("edge"));
    let cluster = name("fog");
    let session = leads.kb.clusters()[&cluster].session;
    let lost = Command::Lost { cluster, session };
    leads.after(10_000, lost).unwrap();
    assert_eq!(leads.after(60_000, Command::Resume), Ok(Applied::Unchanged));
    let cluster = name("fog");
    leads.one(Command::DrainCluster { cluster }).unwrap();
    leads.resume();
    assert_eq!(leads.kb.bindings().live(&slot(STORE)), None);
    // As if its old cluster had confirmed the stop.
    leads.kb.raw().slots.remove(&slot(STORE));
    let wait_ms = fencing::fence_wait(
        &leads.kb,
        &slot(STORE),
        leads.kb.meta().log_time_ms() - 65_000,
    );
    assert_eq!(wait_ms, 1_000 + STOP_GRACE_MS);
}

#[test]
fn of_two_instances_that_serve_the_higher_epoch_wins_but_only_after_a_loss() {
    let world = shop();
    let stock = slot("default/shop/stock#0");
    let (epoch, binding) = world.live(&stock);
    let (_, report) = (reports::reported(&world.kb, &binding.cluster, binding.session)).unwrap();
    let mut claim = report.instances.into_iter().find(|it| it.id.epoch == epoch);
    let higher = world.kb.meta().next_epoch() - 1;
    claim.as_mut().unwrap().id.epoch = higher;
    let live_after_claim = |leads: &mut Behind<'_>| {
        let cluster = name("fog");
        let session = leads.kb.clusters()[&cluster].session;
        let (_, mut report) = reports::reported(&leads.kb, &cluster, session).unwrap();
        report.instances.extend(claim.clone());
        let report = Box::new(report);
        let command = Command::Report {
            cluster,
            session,
            report,
        };
        leads.one(command).unwrap();
        leads.kb.bindings().live(&stock).unwrap().0
    };
    let mut leads = Behind::reverted(world.kb.clone(), &world);
    leads.hear_all();
    leads.resume();
    let resumed = leads.kb.clone();
    assert!(epoch < higher);
    assert_eq!(live_after_claim(&mut leads), higher);
    leads.kb = resumed;
    leads.after(REST_MS, Command::Tick).unwrap();
    assert_eq!(live_after_claim(&mut leads), epoch);
}

#[test]
fn a_restore_in_place_undoes_updates_and_keeps_what_was_added() {
    let (backup, mut world) = grown();
    let extra =
        "    - { name: extra, command: [extra] }\n  links:\n    - { from: extra, to: stock }";
    let grown = SHOP.replace("[stock]", "[stock, two]\n      replicas: 2");
    world = settled(world, &grown.replace("  links:", extra));
    let before = world.kb.clone();
    world
        .one(Command::Restore(Box::new(backup.sketch())))
        .unwrap();
    assert_eq!(world.kb.bindings().slots(), before.bindings().slots());
    world.settle();
    let stock = world
        .kb
        .applications()
        .goal(&service("default/shop/stock"))
        .unwrap();
    assert_eq!((stock.command.len(), stock.replicas), (1, 2));
    for (slot, bindings) in before.bindings().iter() {
        let is_same = world.kb.bindings()[slot].keys().eq(bindings.keys());
        assert_eq!(is_same, slot.service != service("default/shop/stock"));
        assert_eq!(
            world.kb.applications().vips(world.kb.meta(), &slot.service),
            before.applications().vips(before.meta(), &slot.service)
        );
    }
}

fn create_token(name: &str, digit: &str) -> Command {
    Command::CreateToken {
        name: name.parse().unwrap(),
        hash: digit.repeat(64),
        access: "admin".to_owned(),
        lasts_ms: 86_400_000,
    }
}

#[test]
fn a_loss_names_what_may_be_back_until_it_is_acknowledged() {
    let mut world = settled(shop(), &later());
    world.one(create_token("ci", "a")).unwrap();
    let snapshot = world.kb.clone();
    let application = app("default/later");
    world.one(Command::Delete { application }).unwrap();
    world.settle();
    let mut leads = Behind::reverted(snapshot, &world);
    leads.hear_all();
    leads.resume();
    leads.one(create_token("new", "b")).unwrap();
    let loss = leads.kb.recovery().loss().unwrap();
    let credentials = loss.credentials(leads.kb.access().security(), world.now_ms);
    assert_eq!(credentials, ["token ci"]);
    assert_eq!(loss.applications, [app("default/later")].into());
    assert_eq!(leads.one(Command::AcknowledgeLoss), Ok(Applied::Changed));
    assert_eq!(leads.kb.recovery().loss(), None);
}

#[test]
fn the_leads_remember_every_recent_deletion() {
    let world = World::newest();
    let mut goal = goal::parse(SHOP).unwrap().remove(0);
    goal.links.clear();
    goal.services.retain(|it, _| it.as_str() == "store");
    let mut kb = world.kb;
    let mut delete = |kb: &mut KnowledgeBase, number: u32, at_ms| {
        goal.name = app(&format!("default/old-{number}"));
        let application = goal.name.clone();
        let both = vec![
            Command::Apply(goal.clone().into()),
            Command::Delete { application },
        ];
        let outcomes = kb.apply(kb.meta().index() + 1, &batch(at_ms, both));
        assert_eq!(outcomes[1], Ok(Applied::Changed));
    };
    let first = app("default/old-0");
    (0..1_100).for_each(|it| delete(&mut kb, it, world.now_ms + u64::from(it)));
    assert!(relearning::record(&kb, &first).is_some());
    let later_ms = world.now_ms + 2 * DELETIONS_KEPT_MS;
    (1_100..1_200).for_each(|it| delete(&mut kb, it, later_ms));
    assert!(relearning::record(&kb, &first).is_none());
}
