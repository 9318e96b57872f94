use std::sync::Arc;

use control_model::{
    goal::PolicyName,
    placement::{AppMeasurements, Measurements},
    usage::{EnteringUsage, Rate},
};
use control_state::{command::Command, fixture::name};
use proptest::{collection::vec, prelude::*};

use super::{
    fixture::{BALANCED, CLOSEST, Reports, calls, inventory, of_shop, plain_shop},
    *,
};

const MINUTE: usize = 12;
const DAY: usize = 24 * 60 * MINUTE;

fn feed(
    smoother: &mut Smoother,
    inventory: &Inventory,
    reports: &Reports,
    steps: usize,
) -> Arc<Measurements> {
    let readings = reports.read(inventory);
    for _ in 1..steps {
        smoother.step(inventory, &readings);
    }
    smoother.step(inventory, &readings)
}

fn of_app(measurements: &Measurements) -> AppMeasurements {
    let measured = measurements.applications.get(&of_shop("front").app());
    measured
        .map(|it| AppMeasurements::clone(it))
        .unwrap_or_default()
}

fn link(measurements: &Measurements) -> Option<(Rate, PolicyName)> {
    let measured = of_app(measurements);
    let link = measured
        .links
        .get(&name("client"))?
        .get(&of_shop("front"))?;
    Some((link.rate, link.policy))
}

fn entering(mut reports: Reports, cluster: &str, service: &str) -> Reports {
    reports.of(cluster).entering.push(EnteringUsage {
        service: of_shop(service),
        policy: "closest".to_owned().try_into().unwrap(),
        rate: calls(30),
    });
    reports
}

#[test]
fn traffic_and_cpu_count_after_a_minute() {
    let inventory = inventory(&plain_shop());
    let reports =
        entering(Reports::calling(123), "fog", "store").cpu(&inventory, "cloud", "front", 77);
    let mut smoother = Smoother::default();
    assert!(feed(&mut smoother, &inventory, &reports, MINUTE - 1).is_empty());
    let first = feed(&mut smoother, &inventory, &reports, 1);
    assert_eq!(link(&first), Some((calls(120), BALANCED)));
    assert_eq!(
        of_app(&first).entering[&name("store")],
        [(name("fog"), calls(30))].into()
    );
    assert_eq!(of_app(&first).cpu_milli, [(name("front"), 77)].into());
}

#[test]
fn the_cpu_figure_of_an_idle_service_does_not_keep_its_warm_up() {
    let (inventory, mut smoother) = (inventory(&plain_shop()), Smoother::default());
    let reports = |milli| Reports::idle().cpu(&inventory, "cloud", "front", milli);
    feed(&mut smoother, &inventory, &reports(12), MINUTE);
    let figures = of_app(&feed(&mut smoother, &inventory, &reports(1), 2 * MINUTE));
    assert_eq!(figures.cpu_milli[&name("front")], 1);
}

#[test]
fn the_cpu_use_of_a_busy_hour_is_remembered_through_the_night() {
    let (inventory, mut smoother) = (inventory(&plain_shop()), Smoother::default());
    let front = name("front");
    for (milli, hours, busy) in [(400, 1, 400), (20, 12, 400), (20, 13, 20)] {
        let reports = Reports::idle().cpu(&inventory, "cloud", "front", milli);
        let figures = of_app(&feed(
            &mut smoother,
            &inventory,
            &reports,
            hours * 60 * MINUTE,
        ));
        assert_eq!(figures.cpu_milli[&front], milli);
        assert_eq!(figures.busy_cpu_milli(&front), Some(busy));
    }
}

#[test]
fn a_silent_link_keeps_its_declared_rate_for_a_day() {
    let (inventory, idle) = (inventory(&plain_shop()), Reports::idle());
    let mut smoother = Smoother::default();
    assert!(feed(&mut smoother, &inventory, &idle, DAY - 1).is_empty());
    let measurements = feed(&mut smoother, &inventory, &idle, 1);
    assert_eq!(link(&measurements), Some((Rate::default(), BALANCED)));
    assert!(of_app(&measurements).entering.is_empty());
}

#[test]
fn a_trial_call_does_not_replace_a_declared_rate() {
    let (inventory, mut smoother) = (inventory(&plain_shop()), Smoother::default());
    feed(&mut smoother, &inventory, &Reports::calling(1), 1);
    assert!(feed(&mut smoother, &inventory, &Reports::idle(), 5 * MINUTE).is_empty());
    let measurements = feed(&mut smoother, &inventory, &Reports::calling(2), MINUTE);
    assert_eq!(link(&measurements), Some((calls(2), BALANCED)));
}

#[test]
fn a_peak_of_three_minutes_is_forgotten_within_two_hours() {
    let (inventory, mut smoother) = (inventory(&plain_shop()), Smoother::default());
    for (rate, minutes) in [(50, 70), (1_000, 3), (50, 120)] {
        let reports = Reports::calling(rate);
        let measurements = feed(&mut smoother, &inventory, &reports, minutes * MINUTE);
        assert_eq!(link(&measurements), Some((calls(rate), BALANCED)));
    }
}

#[test]
fn demand_is_remembered_for_a_day_through_silence_and_health_checks() {
    let inventory = inventory(&plain_shop());
    for rate in [0, 1] {
        let mut smoother = Smoother::default();
        let busy = entering(Reports::calling(200), "fog", "store");
        let known = feed(&mut smoother, &inventory, &busy, MINUTE);
        let pause = Reports::calling(rate);
        // The callers return at every point of a block.
        for steps in 4 * MINUTE..5 * MINUTE {
            assert_eq!(feed(&mut smoother, &inventory, &pause, steps), known);
            assert_eq!(feed(&mut smoother, &inventory, &busy, MINUTE), known);
        }
        feed(&mut smoother, &inventory, &busy, 60 * MINUTE);
        assert_eq!(feed(&mut smoother, &inventory, &pause, DAY), known);
        let later = feed(&mut smoother, &inventory, &pause, 2 * MINUTE);
        assert_eq!(link(&later), Some((calls(rate), BALANCED)));
        assert!(of_app(&later).entering.is_empty());
    }
}

#[test]
fn callers_who_go_elsewhere_are_followed_within_two_minutes() {
    let mut world = plain_shop();
    let goal =
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: { name: shop }\nspec:
  services:
    - { name: client, command: [x], constraints: { tier: [edge] } }
    - { name: front, command: [x], ports: [{ name: p, port: 80 }] }
    - { name: next, command: [x], ports: [{ name: p, port: 80 }] }
  links: [{ from: client, to: front }, { from: client, to: next }]
  grants: [{ toHostsOf: fog }, { toHostsOf: edge }]";
    world.apply(goal).unwrap();
    world.settle();
    let (inventory, mut smoother) = (inventory(&world), Smoother::default());
    let before = entering(Reports::calling(200), "fog", "front");
    feed(&mut smoother, &inventory, &before, MINUTE);
    let after = Reports::idle().link("edge", ("client", "next"), BALANCED, 200);
    let after = entering(after, "edge", "front");
    let measurements = feed(&mut smoother, &inventory, &after, 2 * MINUTE);
    assert_eq!(link(&measurements), Some((Rate::default(), BALANCED)));
    assert_eq!(
        of_app(&measurements).entering[&name("front")],
        [(name("edge"), calls(30))].into()
    );
}

#[test]
fn a_cluster_speaks_only_of_its_own_instances_and_of_calls_that_are_allowed() {
    let inventory = inventory(&plain_shop());
    let foreign = Reports::idle()
        .link("fog", ("client", "front"), BALANCED, 50)
        .link("edge", ("client", "store"), BALANCED, 50)
        .link("edge", ("nobody", "front"), BALANCED, 50)
        .cpu(&inventory, "edge", "front", 400);
    let foreign = entering(entering(foreign, "edge", "store"), "fog", "front");
    assert_eq!(foreign.loads(&inventory), Reports::idle().loads(&inventory));
    assert!(feed(&mut Smoother::default(), &inventory, &foreign, 11 * MINUTE).is_empty());
}

#[test]
fn figures_outlast_their_leader_and_missing_readings_but_not_their_application() {
    let mut world = plain_shop();
    let before = inventory(&world);
    let reports =
        entering(Reports::calling(200), "fog", "store").cpu(&before, "cloud", "front", 77);
    let known = feed(&mut Smoother::default(), &before, &reports, 10 * MINUTE);
    let mut uncounted = Reports::idle();
    uncounted.of("edge").counts_traffic = false;
    uncounted.of("fog").counts_traffic = false;
    let mut next = Smoother::resume(known.clone());
    for reports in [Reports(Vec::new()), uncounted, reports] {
        assert!(Arc::ptr_eq(
            &feed(&mut next, &before, &reports, 70 * MINUTE),
            &known
        ));
    }
    let application = of_shop("front").app();
    world.one(Command::Delete { application }).unwrap();
    assert!(feed(&mut next, &inventory(&world), &Reports::idle(), 1).is_empty());
}

#[test]
fn the_traffic_of_a_callee_that_is_down_is_not_learnt() {
    let mut world = plain_shop();
    let mut smoother = Smoother::default();
    let known = feed(
        &mut smoother,
        &inventory(&world),
        &Reports::calling(200),
        MINUTE,
    );
    world.lose("cloud");
    assert_eq!(
        feed(
            &mut smoother,
            &inventory(&world),
            &Reports::idle(),
            5 * MINUTE
        ),
        known
    );
}

#[test]
fn the_policy_follows_the_callers_within_two_minutes() {
    let inventory = inventory(&plain_shop());
    let mut smoother = Smoother::default();
    feed(
        &mut smoother,
        &inventory,
        &Reports::calling(200),
        5 * MINUTE,
    );
    let closest = Reports::idle().link("edge", ("client", "front"), CLOSEST, 200);
    assert_eq!(
        link(&feed(&mut smoother, &inventory, &closest, 4)),
        Some((calls(200), BALANCED))
    );
    assert_eq!(
        link(&feed(&mut smoother, &inventory, &closest, 20)),
        Some((calls(200), CLOSEST))
    );
}

#[test]
fn a_service_is_saturated_near_its_limit_or_without_one_at_its_request() {
    let inventory = inventory(&plain_shop());
    for (service, cpu_milli, want) in [
        ("front", 499, (Some(99), None)),
        ("front", 500, (Some(100), Some(Saturation::CpuRequest))),
        ("store", 899, (Some(359), None)),
        ("store", 900, (Some(360), Some(Saturation::CpuLimit))),
    ] {
        let loads = Reports::idle()
            .cpu(&inventory, "cloud", service, cpu_milli)
            .loads(&inventory);
        let load = loads.services[&of_shop(service)];
        assert_eq!(
            (load.cpu_percent, load.saturation),
            want,
            "{service} at {cpu_milli}"
        );
    }
}

#[test]
fn calls_are_unknown_rather_than_zero_while_a_callers_cluster_does_not_count() {
    let inventory = inventory(&plain_shop());
    let (client, front) = (of_shop("client"), of_shop("front"));
    let mut reports = Reports::calling(40).cpu(&inventory, "cloud", "front", 100);
    let loads = reports.loads(&inventory);
    assert_eq!(loads.services[&front].milli_calls_s, Some(40_000));
    assert_eq!(
        loads.link(&client, &front).map(|it| it.rate),
        Some(calls(40))
    );
    reports.of("edge").counts_traffic = false;
    let loads = reports.loads(&inventory);
    assert_eq!(loads.services[&front].milli_calls_s, None);
    assert_eq!(loads.link(&client, &front), None);
}

#[test]
fn noise_on_two_policies_changes_no_measurement() {
    let inventory = inventory(&plain_shop());
    proptest!(ProptestConfig::with_cases(32), |(noise in vec((70..=130_u64, 70..=130_u64, 1..40_usize), 1..20))| {
        let reports = |a, b| Reports::calling(a).link("edge", ("client", "front"), CLOSEST, b);
        let mut smoother = Smoother::default();
        let first = feed(&mut smoother, &inventory, &reports(100, 100), 2 * MINUTE);
        for (a, b, steps) in noise {
            prop_assert!(Arc::ptr_eq(&feed(&mut smoother, &inventory, &reports(a, b), steps), &first));
        }
    });
}

#[test]
fn calls_to_one_name_load_its_backends_and_are_remembered() {
    let mut world = plain_shop();
    let goal = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: { name: shop }\nspec:\n  links: all\n  services:
    - { name: client, command: [x], constraints: { tier: [edge] } }
    - { name: web, backends: [v1, v2] }
    - { name: v1, command: [x] }
    - { name: v2, command: [x], replicas: 2 }";
    world.apply(goal).unwrap();
    world.settle();
    let (inventory, client) = (inventory(&world), of_shop("client"));
    let loads = Reports::idle()
        .link("edge", ("client", "web"), BALANCED, 30)
        .loads(&inventory);
    let rates = ["v1", "v2"].map(|it| loads.link(&client, &of_shop(it)).unwrap().rate);
    assert_eq!(rates, [calls(10), calls(20)]);
    let idle = Reports::idle();
    let later = loads.next(
        &inventory,
        &idle.read(&inventory),
        &idle.demands(&inventory),
    );
    let called = [of_shop("web")].into();
    assert_eq!(
        later.callers[&client],
        CallHistory {
            intervals: 2,
            called
        }
    );
}
