//! A hundred seeded cases in a crowded mesh, a quarter for each kind of scenario.

use std::{fmt::Write, ops::Range, sync::Arc};

use control_model::placement::AppMeasurements;

use super::*;

const CLUSTERS: [&str; 3] = ["cloud", "edge", "fog"];
const APPLICATIONS: [&str; 2] = ["one", "two"];

/// Knuth's linear congruential generator.
struct Random(u64);

impl Random {
    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = self.0.wrapping_add(1_442_695_040_888_963_407);
        all[usize::try_from(self.0 >> 33).unwrap() % all.len()]
    }

    /// A chain of three services. The last may have one writer, and a latency limit may join the first two.
    fn goal(&mut self, app: &str) -> String {
        let mut yaml = format!(
            "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {app} }}\nspec:\n  services:\n"
        );
        for service in ["front", "stock", "base"] {
            let extra = match service {
                "front" => self.pick(&[
                    "replicas: 1",
                    "replicas: 2",
                    "constraints: { tier: [cloud, fog] }",
                ]),
                "stock" => self.pick(&[
                    "replicas: 1",
                    "replicas: 2",
                    "constraints: { tier: [fog, edge] }",
                ]),
                _ => self.pick(&["replicas: 1", "writers: one"]),
            };
            let (cpu, version) = (self.pick(&[500, 1_000, 1_500]), self.pick(&["a", "b"]));
            writeln!(
                yaml,
                "    - {{ name: {service}, command: [{version}], ports: [{{ name: http, port: 80 }}], requests: {{ cpu: {cpu}m }}, {extra} }}"
            )
            .unwrap();
        }
        let (limit, rate) = (
            self.pick(&["", ", maxLatency: 15ms"]),
            self.pick(&[1, 10, 200]),
        );
        let (energy, latency) = (self.pick(&[0, 1, 5]), self.pick(&[0, 1]));
        let priority = self.pick(&[0, 0, 1]);
        yaml + &format!(
            "  links: [{{ from: front, to: stock, rate: {rate}{limit} }}, {{ from: stock, to: base, rate: 10 }}]
  weights: {{ cost: 1, energy: {energy}, latency: {latency} }}
  priority: {priority}
"
        )
    }
}

/// Gives a cluster other figures in the same session, as its agent would.
fn announce(world: &mut World, cluster: &str, (carbon_g_kwh, cpu_price_ueur_h): (u64, u64)) {
    let agent = world.agent(cluster);
    agent.facts.carbon_g_kwh = carbon_g_kwh;
    agent.facts.cpu_price_ueur_h = cpu_price_ueur_h;
    let command = Command::RegisterCluster {
        cluster: name(cluster),
        session: agent.session,
        facts: Box::new(agent.facts.clone()),
        term: 0,
    };
    world.one(command).unwrap();
}

/// A mesh at rest. In some the instances have rested, and in some the use of a service is measured.
fn mesh(random: &mut Random) -> World {
    let mut world = world();
    for cluster in CLUSTERS {
        let figures = (
            random.pick(&[30, 300, 800]),
            random.pick(&[20_000, 40_000, 80_000]),
        );
        announce(&mut world, cluster, figures);
    }
    for app in APPLICATIONS {
        world.apply(&random.goal(app)).unwrap();
    }
    if random.pick(&[false, true]) {
        let measured = AppMeasurements {
            cpu_milli: [(name("front"), 100)].into(),
            ..AppMeasurements::default()
        };
        let app = "default/one".parse().unwrap();
        world.measured.applications.insert(app, Arc::new(measured));
    }
    lead(&mut world, 3);
    if random.pick(&[false, true, true]) {
        world.now_ms += 2 * world.inputs.moved_rest_ms;
        lead(&mut world, 3);
    }
    world
}

/// Predicts the scenario that `draw` gives, then makes the change that it gives. Some case must have each of `expected`.
fn check<Change: FnOnce(&mut World)>(
    seeds: Range<u64>,
    expected: &[Action],
    draw: impl Fn(&mut Random, &World) -> (Scenario, Change),
) {
    let mut seen = BTreeSet::new();
    for seed in seeds {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut world = mesh(&mut random);
        let (scenario, change) = draw(&mut random, &world);
        let (outcome, before) = (predict(&world, &scenario), world.kb.clone());
        change(&mut world);
        lead(&mut world, QUIET);
        assert_came_true(&outcome, &before, &world, &format!("seed {seed}"));
        seen.extend(changes(&outcome).map(|it| it.action));
    }
    assert!(expected.iter().all(|it| seen.contains(it)), "only {seen:?}");
}

#[test]
fn the_plan_of_a_goal_file_comes_true() {
    let expected = [Action::Start, Action::Move, Action::Replace, Action::Stop];
    check(0..25, &expected, |random, _| {
        let app = random.pick(&["one", "two", "three"]);
        let yaml = random.goal(app);
        (applying(&yaml), move |world: &mut World| {
            _ = world.apply(&yaml).unwrap()
        })
    });
}

#[test]
fn the_plan_of_a_lost_cluster_comes_true() {
    check(25..50, &[Action::Move, Action::Pending], |random, _| {
        let cluster = random.pick(&CLUSTERS);
        (losing(cluster), move |world: &mut World| {
            world.lose(cluster)
        })
    });
}

#[test]
fn the_plan_of_other_figures_comes_true() {
    check(50..75, &[Action::Move], |random, _| {
        let cluster = random.pick(&CLUSTERS);
        let carbon: u64 = random.pick(&[10, 900]);
        let (text, price) = random.pick(&[("0.001", 1_000), ("0.5", 500_000)]);
        let settings = [
            ("carbon", carbon.to_string()),
            ("cpu_price", text.to_owned()),
        ];
        let setting =
            |(key, text): (&str, String)| Setting::parse(&format!("{cluster}.{key}"), &text);
        let scenario = Scenario {
            settings: settings.map(|it| setting(it).unwrap()).into(),
            ..Scenario::default()
        };
        (scenario, move |world: &mut World| {
            announce(world, cluster, (carbon, price))
        })
    });
}

#[test]
fn the_plan_of_other_weights_comes_true() {
    check(75..100, &[Action::Move], |random, world| {
        let app: AppName = format!("default/{}", random.pick(&APPLICATIONS))
            .parse()
            .unwrap();
        let mut goal = world.kb.applications()[&app].spec.clone();
        (goal.weights.energy, goal.weights.cost) = (1_000_000, random.pick(&[0, 1]));
        let scenario = Scenario {
            weights: vec![
                Weight::Energy(goal.weights.energy),
                Weight::Cost(goal.weights.cost),
            ],
            weighted: [app].into(),
            ..Scenario::default()
        };
        let apply = Command::Apply(goal.into());
        (scenario, move |world: &mut World| {
            _ = world.one(apply).unwrap()
        })
    });
}
