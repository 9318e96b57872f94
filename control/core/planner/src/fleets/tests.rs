use std::collections::BTreeMap;

use control_model::{
    feature::LEVEL, goal::Tier, name::AppName, report::Phase, usage::ResponseSummary,
};
use control_state::{
    command::Command,
    fixture::{facts, name},
    fleets::{Basis, Fate, FleetStep},
    outcome::Outcome,
    table,
};

use super::*;
use crate::{
    measured::{Calls, ServiceCalls},
    world::World,
};

mod checks;
mod evidence;
mod renewals;
mod sites;

/// More than a new instance needs to start and to stay up.
const REST_STEPS: usize = 5;

/// Shops, of which `s0` is the pilot, and a cloud.
struct Shops {
    world: World,
    waves: Waves,
    /// The percentage of calls that fail, and their time in milliseconds, by version. A site's own entry comes first.
    calls: BTreeMap<&'static str, (u64, u64)>,
    /// The version or the site in which calls are refused.
    refusing: &'static str,
}

fn fleet_name() -> AppName {
    "default/shop".parse().unwrap()
}

impl Shops {
    fn new() -> Self {
        Self::of(10)
    }

    fn of(count: usize) -> Self {
        let mut world = World::empty();
        world.one(Command::RaiseLevel { level: LEVEL }).unwrap();
        world.step_ms = 5_000;
        world.join_with("cloud", facts(Tier::Cloud, 1), 1);
        let mut shops = Self {
            world,
            waves: Waves::default(),
            calls: BTreeMap::new(),
            refusing: "",
        };
        (0..count).for_each(|it| shops.join(&format!("s{it}")));
        shops.apply("1", "").unwrap();
        shops.run(5);
        shops
    }

    fn join(&mut self, cluster: &str) {
        let mut facts = facts(Tier::Edge, 1);
        let ring = if cluster == "s0" { "pilot" } else { "rest" };
        facts.labels = [("kind", "shop"), ("ring", ring)]
            .map(|it| (it.0.into(), it.1.into()))
            .into();
        self.world.join_with(cluster, facts, 1);
    }

    fn apply(&mut self, version: &str, rollout: &str) -> Outcome {
        self.apply_with(version, rollout, ("shop", ""))
    }

    /// `more` goes on after the till's last field.
    fn apply_with(&mut self, version: &str, rollout: &str, (kind, more): (&str, &str)) -> Outcome {
        let command = if more.contains("image") {
            ""
        } else {
            "command: [till],"
        };
        self.world.apply(&format!( r#"{{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: {{ name: shop }}, spec: {{
              fleet: {{ clusterSelector: {{ matchLabels: {{ kind: {kind} }} }}, values: {{ a: b }}, rollout: {{ {rollout} }} }},
              services: [{{ name: till, {command} ports: [{{ name: http, port: 80 }}], env: {{ V: "{version}", A: "${{values.a}}" }}{more} }}] }} }}"#
        ))
    }

    fn steer(&mut self, step: FleetStep) -> Outcome {
        self.world.one(Command::Fleet {
            fleet: fleet_name(),
            generation: None,
            step,
        })
    }

    fn fleet(&self) -> &FleetState {
        &self.world.kb.fleets()[&fleet_name()]
    }

    /// The variable that each site's ready instance has.
    fn running(&self, variable: &str) -> BTreeMap<String, String> {
        let slots = self.world.kb.bindings().keys();
        let live = slots.filter_map(|it| Some(self.world.kb.bindings().live(it)?.1));
        let ready = live.filter(|it| it.phase == Phase::Ready);
        let values = ready.filter_map(|it| {
            Some((
                it.cluster.to_string(),
                it.template.env.get(variable)?.clone(),
            ))
        });
        values.collect()
    }

    fn count(&self, version: &str) -> usize {
        self.running("V")
            .values()
            .filter(|it| *it == version)
            .count()
    }

    fn run(&mut self, steps: usize) {
        // The world's steps take nearly all the time, so they are left out while it rests.
        let mut rests = 0;
        for _ in 0..steps {
            if rests < REST_STEPS {
                rests = (rests + 1) * usize::from(self.world.step().is_empty());
            } else {
                self.world.now_ms += self.world.step_ms;
            }
            let mut calls = Calls::default();
            for (cluster, version) in self.running("V") {
                if [&version, &cluster].contains(&&self.refusing.to_owned()) {
                    calls.forbidden.insert(name(&cluster), 20_000);
                }
                let responses =
                    self.calls
                        .get(&*cluster)
                        .or(self.calls.get(&*version))
                        .map(|(percent, ms)| ResponseSummary {
                            milli_calls_s: 20_000,
                            milli_failures_s: 200 * percent,
                            median_us: Some(ms * 1_000),
                            ..ResponseSummary::default()
                        });
                let service = format!("default/shop-{cluster}/till").parse().unwrap();
                let seen = ServiceCalls {
                    responses,
                    ..ServiceCalls::default()
                };
                calls.services.insert(service, seen);
            }
            for command in self.waves.step(&self.world.kb, &calls, self.world.now_ms) {
                self.world.one(command).unwrap();
                rests = 0;
            }
        }
    }

    fn with_calls(mut self, new: (u64, u64)) -> Self {
        self.calls = [("1", (0, 20)), ("2", new)].into();
        self.run(6);
        self
    }

    fn fate(&self, revision: u64) -> String {
        format!("{:?}", self.fleet().revisions[&revision].fate)
    }

    /// The sites that the present revision has reached.
    fn updated(&self) -> Vec<String> {
        let sites = self
            .fleet()
            .sites
            .iter()
            .filter(|it| it.1.revision == self.fleet().target());
        sites.map(|it| it.0.to_string()).collect()
    }

    fn hold(&self) -> &str {
        let rollout = self.fleet().rollout.as_ref().unwrap();
        rollout.hold.as_deref().unwrap_or_default()
    }

    fn relabel(&mut self, cluster: &str, kind: &str) {
        self.world
            .agent(cluster)
            .facts
            .labels
            .insert("kind".into(), kind.into());
        self.world.accept_facts(cluster);
    }
}

const PILOT: &str = "waves: [{ clusterSelector: { matchLabels: { ring: pilot } }, pause: manual }]";

#[test]
fn a_good_revision_reaches_all_and_says_on_what_it_was_judged() {
    for (mut shops, basis) in [
        (Shops::new().with_calls((0, 20)), Basis::Calls),
        (Shops::new(), Basis::Readiness),
    ] {
        shops.apply("2", "").unwrap();
        shops.run(70);
        assert_eq!((shops.count("2"), shops.fleet().stable), (10, 2));
        let verdicts = &shops.fleet().revisions[&2].verdicts;
        assert!(
            verdicts.len() == 4
                && verdicts
                    .values()
                    .all(|it| it.basis == basis || it.text.starts_with("skipped")),
            "{verdicts:?}"
        );
    }
}

#[test]
fn worse_calls_undo_the_first_wave_and_a_new_leader_without_earlier_calls_holds_it() {
    for (calls, figure) in [((10, 20), "10.0 % (before"), ((0, 60), "60.0 ms (before")] {
        for has_new_leader in [false, true] {
            let mut shops = Shops::new().with_calls(calls);
            shops.apply("2", PILOT).unwrap();
            for step in 0..25 {
                shops.run(1);
                assert!(shops.count("2") <= 1);
                if has_new_leader && step == 3 {
                    shops.waves = Waves::default();
                }
            }
            if has_new_leader {
                assert!(shops.hold().contains("(before unknown"), "{}", shops.hold());
                continue;
            }
            let fate = &shops.fleet().revisions[&2].fate;
            assert!(
                matches!(fate, Fate::Undone(it) if it.contains(figure)),
                "{fate:?}"
            );
            assert_eq!(shops.count("1"), 10);
        }
    }
}

#[test]
fn without_any_standard_the_sites_failures_count_together() {
    for (percent, is_held) in [(12, true), (9, false)] {
        let mut shops = Shops::new().with_calls((percent, 20));
        shops.apply("2", "waves: [{ clusters: 100% }]").unwrap();
        shops.run(2);
        shops.waves = Waves::default();
        shops.run(20);
        assert_eq!(shops.fleet().stable == 1, is_held);
        assert!(!is_held || shops.hold().contains("missing for a comparison"));
    }
}

#[test]
fn a_new_leader_undoes_a_wave_by_the_baselines_of_its_predecessor() {
    for calls in [(10, 20), (0, 60)] {
        let mut shops = Shops::new().with_calls(calls);
        shops.apply("2", "").unwrap();
        shops.run(1);
        assert_eq!(shops.waves.watched().count(), 1);
        let copy = serde_json::to_string(&shops.waves).unwrap();
        shops.run(3);
        shops.waves = serde_json::from_str(&copy).unwrap();
        shops.run(30);
        let fate = &shops.fleet().revisions[&2].fate;
        assert!(matches!(fate, Fate::Undone(_)), "{fate:?}");
        assert_eq!(shops.count("1"), 10);
    }
}

#[test]
fn trouble_that_all_share_condemns_nothing_and_without_other_sites_it_only_holds() {
    for (rollout, is_held) in [("", false), ("waves: [{ clusters: 100% }]", true)] {
        let mut shops = Shops::new().with_calls((15, 300));
        shops.calls.insert("1", (15, 300));
        shops.apply("2", rollout).unwrap();
        shops.run(70);
        assert_eq!(shops.count("2"), 10);
        assert_eq!(shops.fleet().rollout.is_some(), is_held);
        assert!(!is_held || shops.hold().contains("missing for a comparison"));
    }
}

#[test]
fn an_offline_site_holds_no_wave_and_catches_up_but_one_that_falls_silent_holds_its_own() {
    let mut shops = Shops::new();
    shops.world.lose("s5");
    shops
        .apply(
            "2",
            "waves: [{ clusterSelector: { matchLabels: { ring: pilot } } }]",
        )
        .unwrap();
    shops.run(2);
    shops.world.lose("s0");
    shops.run(20);
    assert!(
        shops.hold().ends_with("since their update: s0"),
        "{}",
        shops.hold()
    );
    shops.world.register("s0");
    shops.run(40);
    assert_eq!((shops.fleet().stable, &*shops.running("V")["s5"]), (2, "1"));
    shops.world.register("s5");
    shops.run(10);
    assert_eq!(shops.count("2"), 10);
}

#[test]
fn a_revision_that_no_site_can_try_does_not_finish() {
    let mut shops = Shops::new();
    shops.apply("${values.missing}", "").unwrap();
    shops.run(20);
    assert!(
        shops.hold().contains("value missing is not set"),
        "{}",
        shops.hold()
    );
    assert_eq!((shops.count("1"), shops.fleet().stable), (10, 1));
}

#[test]
fn a_new_site_gets_the_finished_revision_and_a_user_steers_the_rollout() {
    let mut shops = Shops::new();
    shops.apply("2", PILOT).unwrap();
    shops.join("new");
    shops.run(20);
    assert_eq!((shops.count("1"), &*shops.running("V")["s0"]), (10, "2"));
    shops.steer(FleetStep::Abort).unwrap();
    shops.run(10);
    assert_eq!(shops.count("1"), 11);
    assert!(shops.steer(FleetStep::Promote).is_err());

    shops.apply("2", PILOT).unwrap();
    shops.run(20);
    for (step, updated) in [
        (FleetStep::Pause, 1),
        (FleetStep::Promote, 1),
        (FleetStep::Promote, 11),
    ] {
        shops.steer(step).unwrap();
        shops.run(20);
        assert_eq!(shops.count("2"), updated);
    }
    shops.steer(FleetStep::RollBack(None)).unwrap();
    shops.run(10);
    assert_eq!((shops.count("1"), shops.fleet().stable), (11, 1));
    assert!(shops.steer(FleetStep::RollBack(Some(2))).is_err());
    shops.steer(FleetStep::RollBack(Some(3))).unwrap();
    shops.run(10);
    assert_eq!(shops.count("2"), 11);
}

#[test]
fn a_held_revision_reaches_no_further_site_and_is_no_standard_for_the_next() {
    let mut shops = Shops::new().with_calls((50, 20));
    shops.calls.insert("3", (50, 20));
    shops.world.lose("s5");
    shops.calls.remove("1");
    shops.apply("2", "waves: [{ clusters: 100% }]").unwrap();
    shops.run(20);
    shops.world.register("s5");
    shops.run(200);
    assert_eq!((shops.count("2"), shops.hold().is_empty()), (9, false));
    shops.apply("3", "").unwrap();
    shops.run(70);
    assert_eq!((shops.count("3") <= 3, shops.fleet().stable), (true, 1));
}

#[test]
fn another_site_stands_in_for_an_absent_pilot() {
    let mut shops = Shops::new().with_calls((50, 20));
    shops.world.lose("s0");
    shops.apply("2", PILOT).unwrap();
    let warnings = preview(&shops.world.kb, &fleet_name(), Some(&Calls::default()))
        .unwrap()
        .warnings;
    assert!(
        warnings[0].contains("takes its place") && warnings[1].contains("too few calls"),
        "{warnings:?}"
    );
    for _ in 0..25 {
        shops.run(1);
        assert!(shops.count("2") <= 1);
    }
    assert!(matches!(shops.fleet().revisions[&2].fate, Fate::Undone(_)));
}

#[test]
fn a_value_changes_its_own_site_alone_and_a_member_takes_no_edit() {
    let mut shops = Shops::new();
    let values = [("a".to_owned(), Some("${values.a} $(x)".to_owned()))].into();
    let cluster = name("s3");
    shops
        .world
        .one(Command::SetValues { cluster, values })
        .unwrap();
    shops.run(10);
    let mut values = shops.running("A");
    assert_eq!(values.remove("s3").unwrap(), "${values.a} $(x)");
    assert!(values.values().all(|it| it == "b"));
    let application = "default/shop-s3".parse().unwrap();
    let refusal = shops.world.refusal(Command::Delete { application });
    assert!(refusal.to_string().contains("member of fleet default/shop"));
    let application = fleet_name();
    shops.world.one(Command::Delete { application }).unwrap();
    assert!(shops.world.kb.applications().is_empty() && shops.world.kb.fleets().is_empty());
}

#[test]
fn one_site_leaves_at_once_and_many_only_when_confirmed() {
    let mut shops = Shops::new();
    shops.relabel("s1", "office");
    shops.run(5);
    assert_eq!(shops.count("1"), 9);
    for cluster in ["s2", "s3"] {
        shops.relabel(cluster, "office");
    }
    shops.run(5);
    let preview = preview(&shops.world.kb, &fleet_name(), None).unwrap();
    assert_eq!(
        (
            shops.count("1"),
            preview.leaving.len(),
            preview.needs_confirmation
        ),
        (9, 2, true)
    );
    shops.steer(FleetStep::Prune).unwrap();
    shops
        .world
        .one(Command::DrainCluster {
            cluster: name("s4"),
        })
        .unwrap();
    shops.run(5);
    assert_eq!(shops.count("1"), 6);
}

#[test]
fn a_standby_is_in_the_callers_table_without_being_callable() {
    let mut shops = Shops::new();
    for (name, spec) in [
        (
            "cloud",
            "services: [{ name: prices, command: [p], constraints: { cluster: cloud } }]",
        ),
        (
            "site",
            "services: [{ name: a, command: [a], constraints: { cluster: s1 } }, { name: b, command: [b], constraints: { cluster: s2 }, fallback: default/cloud/prices }], links: [{ from: a, to: b }]",
        ),
    ] {
        let text = format!(
            "{{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: {{ name: {name} }}, spec: {{ {spec} }} }}"
        );
        shops.world.apply(&text).unwrap();
    }
    shops.run(5);
    let table = table::project(&shops.world.kb, &name("s1"), "n1").unwrap();
    let [standby, called] = &table.services[..] else {
        panic!("{table:?}");
    };
    assert_eq!(called.fallback.as_ref(), Some(&standby.name));
    assert_eq!(
        (standby.backends.len(), &standby.callers),
        (1, &Some(Default::default()))
    );
}
