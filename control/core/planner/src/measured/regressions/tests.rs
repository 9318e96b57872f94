use control_model::{feature::LEVEL, placement::WaitCause};
use control_state::fixture::{name, service};

use super::*;
use crate::{explain::Outlook, measured::ServiceLoad, world::World};

const WEB: &str = "default/app/web";
const GOAL: &str = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: app }
spec:
  weights: { cost: 1 }
  services:
    - name: web
      command: [web]
      replicas: 3
      requests: { cpu: 1 }
      ports: [{ name: http, port: 80 }]
      ingress: [{ cluster: cloud, rate: 40 }]
";

/// Calls per second, the percentage that fails, and the median and p99 in milliseconds.
type Calls = (u64, u64, u64, u64);

const HEALTHY: Calls = (40, 0, 10, 30);

struct Scene {
    world: World,
    regressions: Regressions,
}

impl Scene {
    /// Three replicas have served in the cloud for three minutes.
    fn serving(calls: Calls) -> Self {
        let mut world = World::new();
        world.one(Command::RaiseLevel { level: LEVEL }).unwrap();
        world.apply(GOAL).unwrap();
        world.settle();
        world.now_ms += 120_000;
        world.step_ms = 5_000;
        let regressions = Regressions::default();
        let mut scene = Self { world, regressions };
        assert_eq!(scene.run(calls, 12), "cloud");
        scene
    }

    /// The fog, 30 ms from the callers, becomes cheapest.
    fn moved(calls: Calls) -> Self {
        let mut scene = Self::serving(calls);
        scene.cheapen_fog();
        assert_eq!(scene.run(calls, 12), "fog");
        scene
    }

    fn cheapen_fog(&mut self) {
        self.world.agent("fog").facts.cpu_price_ueur_h = 1_000;
        self.world.register("fog");
    }

    /// Returns the clusters of the replicas afterwards.
    fn run(&mut self, (rate, failed, median_ms, p99_ms): Calls, samples: usize) -> String {
        let load = ServiceLoad {
            responses: Some(ResponseSummary {
                milli_calls_s: rate * 1_000,
                milli_failures_s: rate * failed * 10,
                median_us: Some(median_ms * 1_000),
                p99_us: Some(p99_ms * 1_000),
                ..ResponseSummary::default()
            }),
            ..ServiceLoad::default()
        };
        let loads = Loads {
            services: [(service(WEB), load)].into(),
            ..Loads::default()
        };
        for _ in 0..samples {
            self.world.step();
            let inventory = Inventory::of(&self.world.kb, self.world.now_ms);
            for command in self.regressions.step(&inventory, &loads) {
                self.world.one(command).unwrap();
            }
            assert_eq!(self.world.backends(WEB).len(), 3);
        }
        let clusters = BTreeSet::from_iter(self.world.backends(WEB));
        Vec::from_iter(clusters).join(" ")
    }
}

#[test]
fn only_calls_that_are_clearly_worse_than_planned_undo_a_move() {
    for (before, after, want) in [
        (HEALTHY, (40, 90, 10, 30), "cloud"),
        (HEALTHY, (25, 0, 2_000, 3_000), "cloud"),
        (HEALTHY, (40, 0, 40, 2_000), "cloud"),
        ((2, 0, 10, 30), (2, 0, 2_000, 3_000), "cloud"),
        // The longer way was planned.
        (HEALTHY, (40, 0, 45, 100), "fog"),
        // It was no better before.
        ((40, 20, 900, 3_000), (40, 30, 1_500, 5_000), "fog"),
        // The load has tripled.
        (HEALTHY, (120, 0, 2_000, 3_000), "fog"),
        // Too few calls.
        ((0, 0, 10, 30), (40, 90, 10, 30), "fog"),
        ((2, 0, 10, 30), (2, 10, 10, 3_000), "fog"),
        ((2, 0, 10, 900), (2, 0, 800, 900), "fog"),
    ] {
        assert_eq!(Scene::moved(before).run(after, 22), want, "{after:?}");
    }
}

#[test]
fn a_new_leader_undoes_a_move_by_the_baseline_of_its_predecessor() {
    let (mut scene, bad) = (Scene::moved(HEALTHY), (40, 90, 10, 30));
    let copy = serde_json::to_string(&scene.regressions.on_trial()).unwrap();
    scene.regressions = Regressions::default();
    assert_eq!(scene.run(bad, 12), "fog");
    scene.regressions = serde_json::from_str(&copy).unwrap();
    assert_eq!(scene.run(bad, 22), "cloud");
}

#[test]
fn an_undone_move_shows_in_the_history_and_is_not_tried_again_for_a_day() {
    let mut scene = Scene::moved(HEALTHY);
    scene.run((40, 90, 10, 30), 7);
    assert!(!scene.world.quiet_migrations(), "no cool-down delays it");
    scene.run(HEALTHY, 15);
    let (web, kb) = (service(WEB), &scene.world.kb);
    let causes = kb.applications().moves_of(&web.app()).map(|it| it.cause);
    assert_eq!(
        Vec::from_iter(causes),
        [[MoveCause::Goal; 3], [MoveCause::Undo; 3]].concat()
    );
    scene.world.now_ms += 23 * 3_600_000;
    assert_eq!(scene.run(HEALTHY, 5), "cloud");
    let world = &scene.world;
    let outlook = Outlook::of(&world.kb, &web.app(), world.now_ms, &world.measured);
    let shown = outlook
        .explain([web], |_, evaluate| Some(evaluate()))
        .remove(0);
    assert_eq!(
        shown.rationale.unwrap().wait.unwrap().cause,
        WaitCause::BackingOff
    );
    scene.world.now_ms += 3_600_000;
    assert_eq!(scene.run(HEALTHY, 12), "fog");
}

#[test]
fn short_spikes_and_trouble_long_after_a_move_undo_nothing() {
    let (mut scene, bad) = (Scene::moved(HEALTHY), (40, 90, 2_000, 3_000));
    for _ in 0..10 {
        scene.run(bad, 5);
        assert_eq!(scene.run(HEALTHY, 1), "fog");
    }
    assert_eq!(scene.run(bad, 22), "fog");
}

#[test]
fn forced_moves_stay() {
    let mut drained = Scene::serving(HEALTHY);
    let cluster = name("cloud");
    drained
        .world
        .one(Command::DrainCluster { cluster })
        .unwrap();
    assert_eq!(drained.run((40, 90, 10, 30), 34), "fog");
}
