//! Restoring a backup.

use control_model::{
    feature::LEVEL,
    name::{AppName, Name, Slot},
    table::BindingState,
};
use control_planner::world::check_one_live_binding;
use control_state::query::{relearning, reports};

use super::*;

fn restored(kb: &KnowledgeBase, backup: &KnowledgeBase) -> KnowledgeBase {
    let mut kb = kb.clone();
    let restore = Command::Restore(Box::new(backup.sketch()));
    let now = kb.meta().log_time_ms();
    let outcome = kb.apply(kb.meta().index() + 1, &batch(now, vec![restore]));
    assert_eq!(outcome, [Ok(Applied::Changed)]);
    kb
}

#[test]
fn a_restore_brings_goals_and_addresses_back_and_leaves_alone_what_runs() {
    let mut world = settled(World::new(), SHOP);
    let backup = world.kb.clone();
    let other = SHOP.replace("name: shop }", "name: later }");
    world.apply(&other).unwrap();
    let shop: AppName = "default/shop".parse().unwrap();
    let remove = Command::Delete {
        application: "default/later".parse().unwrap(),
    };
    world.settle();
    let taken = world.kb.applications().services()[&service("default/later/front")].number6;
    let running = world.kb.bindings()[&slot("default/shop/front#0")].clone();

    let kb = restored(&world.kb, &backup);
    assert_eq!(kb.applications().keys().collect::<Vec<_>>(), [&shop]);
    assert_eq!(
        kb.applications().services().keys().collect::<Vec<_>>(),
        backup.applications().services().keys().collect::<Vec<_>>()
    );
    for (name, service) in backup.applications().services() {
        assert_eq!(
            kb.applications().services()[name].number6,
            service.number6,
            "{name}"
        );
    }
    assert_eq!(kb.bindings()[&slot("default/shop/front#0")], running);
    assert!(
        kb.bindings().keys().all(|slot| slot.service.app() == shop),
        "{:?}",
        kb.bindings().keys()
    );
    assert!(
        kb.bindings().owed_stops().is_empty(),
        "what runs is not stopped for being unknown"
    );
    assert!(kb.meta().revision() > world.kb.meta().revision());
    assert_eq!(kb.meta().mesh().unwrap().incarnation, 1);
    assert!(kb.meta().next_epoch() > world.kb.meta().next_epoch());
    check_one_live_binding(&kb);

    // An address that was given since is not given to another before it has rested.
    let mut later = kb.clone();
    let new = Command::Apply(
        goal::parse(&other.replace("later", "third"))
            .unwrap()
            .remove(0)
            .into(),
    );
    let now = later.meta().log_time_ms();
    assert!(later.apply(later.meta().index() + 1, &batch(now, vec![new]))[0].is_ok());
    let given: Vec<u32> = later
        .applications()
        .services()
        .values()
        .map(|service| service.number6)
        .collect();
    assert!(!given.contains(&taken), "{taken} in {given:?}");
    assert!(matches!(world.one(remove), Ok(Applied::Changed)));
}

#[test]
fn a_backup_of_another_mesh_is_refused() {
    let world = World::new();
    let mut other = world.kb.clone();
    other.raw().mesh.as_mut().unwrap().seed += 1;
    for backup in [other, KnowledgeBase::default()] {
        let mut kb = world.kb.clone();
        let restore = Command::Restore(Box::new(backup));
        let outcome = kb.apply(kb.meta().index() + 1, &batch(0, vec![restore]));
        assert!(
            matches!(&outcome[0], Err(Refusal::OtherBackup(_))),
            "{outcome:?}"
        );
        assert_eq!(kb.meta().mesh(), world.kb.meta().mesh());
    }
}

/// Restored leads before any cluster has reconnected. They know one copy of a slot; another cluster runs a later one.
struct RestoredMesh {
    kb: KnowledgeBase,
    moved: Slot,
    old: u64,
    from: Name,
    to: Name,
    copy: InstanceReport,
}

impl RestoredMesh {
    fn new() -> Self {
        let mut world = World::new();
        // Logs of this level replay by the rules from before the relearning.
        let level = Feature::Duplicates.level();
        world.one(Command::RaiseLevel { level }).unwrap();
        world.deploy(SHOP);
        let mut fresh = KnowledgeBase::default();
        fresh.apply(1, &batch(0, vec![Command::InitMesh(mesh())]));
        fresh.apply(2, &batch(0, vec![Command::RaiseLevel { level }]));
        let kb = restored(&fresh, &world.kb);
        for (name, cluster) in kb.clusters().iter() {
            let reported = (cluster.session, cluster.reported_ms, cluster.reported_index);
            assert_eq!(reported, (0, 0, 0), "{name}");
        }
        let moved = slot("default/shop/front#0");
        let (old, binding) = kb.bindings().live(&moved).unwrap();
        let from = binding.cluster.clone();
        let to = kb.clusters().keys().find(|name| **name != from).unwrap();
        let copy = InstanceReport::new(moved.at(old + 5), "n", Phase::Ready, "");
        Self {
            to: to.clone(),
            kb,
            moved,
            old,
            from,
            copy,
        }
    }

    fn one(&mut self, command: Command) {
        let now = self.kb.meta().log_time_ms();
        let at = self.kb.meta().index() + 1;
        self.kb.apply(at, &batch(now, vec![command]))[0]
            .as_ref()
            .unwrap();
    }

    /// Reconnects a cluster with a full report.
    fn say(&mut self, cluster: &Name, instances: Vec<InstanceReport>) {
        self.one(Command::RegisterCluster {
            cluster: cluster.clone(),
            session: 77,
            facts: Box::new(self.kb.clusters()[cluster].facts.clone()),
            term: 0,
        });
        self.one(Command::Report {
            cluster: cluster.clone(),
            session: 77,
            report: Box::new(Report {
                nodes: BTreeMap::new(),
                instances,
            }),
        });
    }

    /// The later copy serves, and the other is stopped.
    fn is_adopted(&self) {
        let (epoch, live) = self.kb.bindings().live(&self.moved).unwrap();
        assert_eq!((epoch, &live.cluster), (self.copy.id.epoch, &self.to));
        let old = &self.kb.bindings()[&self.moved][&self.old];
        assert_eq!(old.state, BindingState::Stopping);
        assert!(self.kb.meta().next_epoch() > epoch);
        check_one_live_binding(&self.kb);
    }
}

#[test]
fn an_instance_started_after_the_backup_is_adopted_by_the_restored_leads_and_the_old_copy_is_stopped()
 {
    let mut back = RestoredMesh::new();
    // The one that had it has it no more, another has a later copy.
    let (from, to, copy) = (back.from.clone(), back.to.clone(), back.copy.clone());
    back.say(&from, Vec::new());
    back.say(&to, vec![copy]);
    back.is_adopted();
}

#[test]
fn an_instance_that_was_left_alone_is_adopted_although_it_has_not_changed_since() {
    let mut back = RestoredMesh::new();
    let (from, to, copy) = (back.from.clone(), back.to.clone(), back.copy.clone());
    back.say(&to, vec![copy.clone()]);
    let report = Report {
        nodes: BTreeMap::new(),
        instances: vec![copy.clone()],
    };
    let again = back
        .kb
        .bindings()
        .unsettled(back.kb.meta(), &to, &report.instances);
    assert_eq!(again, [copy.id.clone()].into());
    assert_eq!(back.kb.bindings().live(&back.moved).unwrap().0, back.old);
    back.say(&from, Vec::new());
    let changes = |back: &RestoredMesh, again| Command::ReportChanges {
        cluster: to.clone(),
        session: 77,
        after: back.kb.clusters()[&to].reported_index,
        changes: Box::new(report.since(&report, again)),
    };
    back.one(changes(&back, &again));
    back.is_adopted();
    assert!(
        back.kb
            .bindings()
            .unsettled(back.kb.meta(), &to, &report.instances)
            .is_empty()
    );
}

fn at_last_level() -> KnowledgeBase {
    settled(World::newest(), SHOP).kb
}

#[test]
fn a_cluster_that_is_ahead_is_believed_ever_more_rarely() {
    let mut kb = at_last_level();
    let cluster: Name = "edge".parse().unwrap();
    let mut claim = |incarnation, steps, wait_ms| {
        let command = Command::Reincarnate {
            cluster: cluster.clone(),
            incarnation,
            steps,
        };
        let _ = kb.apply(
            kb.meta().index() + 1,
            &batch(kb.meta().log_time_ms() + wait_ms, vec![command]),
        );
        kb.meta().incarnation()
    };
    assert_eq!(claim(0, u64::MAX, 0), 0);
    assert_eq!(claim(0, 1, 0), 1);
    assert_eq!(claim(1, 1, 9_999), 1);
    assert_eq!(claim(0, 1, 1), 1, "that loss is dealt with");
    assert_eq!(claim(1, 3, 0), 4);
    assert_eq!(claim(4, 1, 59_999), 4);
    assert_eq!(claim(4, 1, 1), 5);
}

#[test]
fn an_epoch_that_was_never_issued_or_issued_twice_shows_lost_entries() {
    let mut kb = at_last_level();
    let (epoch, binding) = kb.bindings().live(&slot("default/shop/front#0")).unwrap();
    let cluster = binding.cluster.clone();
    let (_, honest) = reports::reported(&kb, &cluster, binding.session).unwrap();
    let steps = |kb: &KnowledgeBase, epoch| {
        let (mut report, mut other) = (honest.clone(), honest.instances[0].clone());
        other.id = slot("default/lost/web#0").at(epoch);
        report.instances.push(other);
        relearning::evidence_in_report(kb, &cluster, &report, &[]).map(|it| it.steps)
    };
    assert_eq!(
        relearning::evidence_in_report(&kb, &cluster, &honest, &[]),
        None
    );
    let next = kb.meta().next_epoch();
    for (epoch, want) in [
        (epoch, Some(1)),
        (next, Some(1)),
        (next + (1 << 24), Some(2)),
        (u64::MAX, None),
    ] {
        assert_eq!(steps(&kb, epoch), want, "{epoch}");
    }
    kb.recover("a");
    assert_eq!([steps(&kb, epoch), steps(&kb, next)], [None, None]);
}

#[test]
fn an_old_backup_gets_the_migrations_of_a_rise() {
    let mut old = World::new();
    old.one(Command::RaiseLevel { level: 11 }).unwrap();
    let mut old = settled(old, SHOP);
    old.apply(&SHOP.replace("command: [stock]", "command: [next]"))
        .unwrap();
    let is_on_trial = |kb: &KnowledgeBase| {
        let stock = &kb.applications().services()[&service("default/shop/stock")];
        !stock.versions.earlier.is_empty()
    };
    assert!(!is_on_trial(&old.kb));
    let mut empty = World::empty();
    empty.one(Command::RaiseLevel { level: LEVEL }).unwrap();
    assert!(is_on_trial(&restored(&empty.kb, &old.kb)));
    old.one(Command::RaiseLevel { level: LEVEL }).unwrap();
    assert!(is_on_trial(&old.kb));
}
