use control_model::{
    report::Phase,
    usage::{BackendUsage, Ejection, InstanceUsage, ResponseSummary, Responses},
};

use super::*;
use crate::{
    measured::fixture::{Reports, inventory, of_shop, plain_shop, shop},
    world::World,
};

const STEP_MS: u64 = 5_000;
const DAY_MS: u64 = 86_400_000;

/// An autoscaler whose commands go through the log of a world.
struct Bench {
    world: World,
    autoscaler: Autoscaler,
    demands: Demands,
}

impl Bench {
    fn new(mut world: World) -> Self {
        world.step_ms = STEP_MS;
        Self {
            world,
            autoscaler: Autoscaler::default(),
            demands: Demands::default(),
        }
    }

    fn run(&mut self, steps: usize, reports: impl Fn(&Inventory) -> Reports) -> Decisions {
        let mut last = Decisions::default();
        for _ in 0..steps {
            let inventory = inventory(&self.world);
            self.demands = self
                .demands
                .next(&inventory, &reports(&inventory).read(&inventory));
            last = self
                .autoscaler
                .step(&inventory, &self.demands, at(self.world.now_ms));
            for command in &last.commands {
                self.world.one(command.clone()).unwrap();
            }
            self.world.step();
        }
        last
    }

    fn replicas(&self) -> u32 {
        self.world
            .kb
            .applications()
            .goal(&of_shop("front"))
            .unwrap()
            .replicas
    }
}

fn at(ms: u64) -> Now {
    Now {
        elapsed_ms: ms,
        unix_ms: ms,
    }
}

fn set_phase(world: &mut World, number: u32, phase: Phase) {
    let slot = of_shop("front").slot(number);
    for (_, binding) in world.kb.raw().slots.get_mut(&slot).unwrap().iter_mut() {
        let binding = Arc::make_mut(binding);
        (binding.phase, binding.phase_since_ms) = (phase, world.now_ms);
    }
}

fn status(decisions: &Decisions) -> Status {
    decisions.statuses[&of_shop("front")]
}

#[test]
fn the_uncounted_calls_of_a_lost_cluster_remove_no_replica_until_it_is_drained() {
    let mut bench = Bench::new(plain_shop());
    bench.run(14, |_| Reports::calling(360));
    bench.world.lose("edge");
    let held = status(&bench.run(80, |_| Reports::idle()));
    assert_eq!((bench.replicas(), held.reason), (4, Reason::MissingData));
    let cluster = "edge".parse().unwrap();
    bench.world.one(Command::DrainCluster { cluster }).unwrap();
    bench.run(80, |_| Reports::idle());
    assert_eq!(bench.replicas(), 1);
}

#[test]
fn four_times_the_calls_add_a_replica_at_once_and_five_quiet_minutes_remove_it() {
    let mut bench = Bench::new(plain_shop());
    assert_eq!(
        status(&bench.run(3, |_| Reports::calling(95))).reason,
        Reason::OnTarget
    );
    bench.run(1, |_| Reports::calling(360));
    assert_eq!(bench.replicas(), 3);
    let scaling = bench
        .world
        .kb
        .applications()
        .scalings_of(&of_shop("front"))
        .last();
    let ScaleReason {
        cause,
        load_percent,
    } = scaling.unwrap().reason;
    assert_eq!((cause, load_percent), (ScaleCause::Calls, Some(227)));
    bench.run(10, |_| Reports::calling(360));
    assert_eq!(bench.replicas(), 4);
    assert_eq!(
        status(&bench.run(59, |_| Reports::calling(80))).reason,
        Reason::Stabilising
    );
    assert_eq!(bench.replicas(), 4);
    bench.run(10, |_| Reports::calling(80));
    assert_eq!(bench.replicas(), 1);
}

#[test]
fn the_cpu_of_replicas_that_start_does_not_order_more() {
    let mut bench = Bench::new(shop("{ max: 8, cpu: 50% }"));
    let busy = |inventory: &Inventory| Reports::calling(5).cpu(inventory, "cloud", "front", 500);
    assert_eq!(status(&bench.run(1, busy)).load_percent, Some(200));
    bench.run(2, busy);
    assert_eq!(bench.replicas(), 2);
}

/// The highest count in four minutes, while each new instance uses four times its target for its first minute.
fn peak_with_warm_up(bench: &mut Bench, calls: u64, load_milli: u64) -> u32 {
    let mut peak = 0;
    for _ in 0..48 {
        let mut reports = Reports::calling(calls);
        let (kb, front) = (&bench.world.kb, of_shop("front"));
        for slot in (0..bench.replicas()).map(|number| front.slot(number)) {
            let Some((epoch, binding)) = kb.bindings().live(&slot) else {
                continue;
            };
            let cpu_milli = match bench.world.now_ms - binding.since_ms < 60_000 {
                true => 1_000,
                false => load_milli / u64::from(bench.replicas()),
            };
            let id = slot.at(epoch);
            let instances = &mut reports.of("cloud").instances;
            instances.push(InstanceUsage { id, cpu_milli });
        }
        bench.run(1, |_| reports.clone());
        peak = peak.max(bench.replicas());
    }
    peak
}

#[test]
fn warm_up_adds_no_replica_to_an_idle_service_and_none_beyond_the_load_to_a_busy_one() {
    let mut bench = Bench::new(shop("{ max: 8, cpu: 50% }"));
    assert_eq!(peak_with_warm_up(&mut bench, 0, 0), 1);
    assert_eq!(peak_with_warm_up(&mut bench, 50, 450), 2);
}

#[test]
fn the_warm_up_of_a_first_version_with_callers_adds_replicas_only_once() {
    let mut bench = Bench::new(shop("{ max: 8, cpu: 50% }"));
    assert_eq!(peak_with_warm_up(&mut bench, 50, 100), 4);
}

#[test]
fn an_unready_instance_neither_adds_replicas_nor_dilutes_the_load_of_a_ready_one() {
    for (ready_milli, unready_milli) in [(100, 2_000), (500, 0)] {
        let mut bench = Bench::new(shop("{ min: 2, max: 8, cpu: 50% }"));
        let calm =
            |it: &Inventory| Reports::calling(5).cpu(it, "cloud", "front", ready_milli.min(200));
        bench.run(40, calm);
        set_phase(&mut bench.world, 1, Phase::NotReady);
        let inventory = inventory(&bench.world);
        let mut reports = Reports::calling(5).cpu(&inventory, "cloud", "front", ready_milli);
        reports.of("cloud").instances[1].cpu_milli = unready_milli;
        let readings = reports.read(&inventory);
        let demands = (0..12).fold(bench.demands, |it, _| it.next(&inventory, &readings));
        let decisions = bench
            .autoscaler
            .step(&inventory, &demands, at(bench.world.now_ms));
        assert_eq!(status(&decisions).desired, 2);
        let loads = Loads::default().next(&inventory, &readings, &demands);
        assert_eq!(
            loads.services[&of_shop("front")].cpu_milli,
            Some(ready_milli)
        );
    }
}

#[test]
fn a_service_without_callers_scales_by_cpu_once_it_has_warmed_up() {
    let mut bench = Bench::new(shop("{ max: 8, cpu: 50% }"));
    assert_eq!(peak_with_warm_up(&mut bench, 0, 700), 3);
}

#[test]
fn an_instance_that_keeps_failing_its_probe_adds_replicas_only_if_it_has_callers() {
    for (calls, want) in [(12, 2), (0, 1)] {
        let mut bench = Bench::new(shop("{ max: 8, cpu: 50% }"));
        bench.run(40, |it| Reports::idle().cpu(it, "cloud", "front", 10));
        let Bench {
            world,
            autoscaler,
            demands,
        } = &mut bench;
        let mut desired = Vec::new();
        // Calls reach it only while it is ready.
        for (phase, calls) in [(Phase::Ready, calls), (Phase::NotReady, 0)].repeat(3) {
            world.now_ms += STEP_MS;
            set_phase(world, 0, phase);
            let inventory = inventory(world);
            let reports = Reports::calling(calls).cpu(&inventory, "cloud", "front", 500);
            *demands = demands.next(&inventory, &reports.read(&inventory));
            desired.push(status(&autoscaler.step(&inventory, demands, at(world.now_ms))).desired);
        }
        assert_eq!(desired[1..], [want; 5], "{calls} calls/s");
    }
}

#[test]
fn silence_never_scales_down() {
    for target in ["cpu: 50%", "callsPerInstance: 100"] {
        let mut world = shop(&format!("{{ max: 8, {target} }}"));
        let service = of_shop("front");
        world
            .one(Command::Scale {
                service,
                replicas: 3,
            })
            .unwrap();
        let mut bench = Bench::new(world);
        let last = status(&bench.run(70, |_| Reports(Vec::new())));
        assert_eq!(
            (last.desired, last.reason),
            (3, Reason::MissingData),
            "{target}"
        );
    }
}

#[test]
fn scaling_down_does_not_leave_only_unready_instances() {
    for (unready, want) in [
        (0, (1, Reason::BelowTarget)),
        (1, (2, Reason::BelowTarget)),
        (2, (3, Reason::MissingData)),
    ] {
        let mut world = plain_shop();
        let scale = Command::Scale {
            service: of_shop("front"),
            replicas: 3,
        };
        world.one(scale).unwrap();
        world.run(20);
        for number in 0..unready {
            set_phase(&mut world, number, Phase::NotReady);
        }
        let inventory = inventory(&world);
        let quiet = Reports::calling(10).demands(&inventory);
        let mut autoscaler = Autoscaler::default();
        for step in 0..60 {
            autoscaler.step(&inventory, &quiet, at(step * STEP_MS));
        }
        let last = status(&autoscaler.step(&inventory, &quiet, at(60 * STEP_MS)));
        assert_eq!((last.desired, last.reason), want, "{unready} unready");
    }
}

#[test]
fn a_service_that_its_owner_stopped_stays_stopped() {
    let mut world = plain_shop();
    let service = of_shop("front");
    world
        .one(Command::Scale {
            service,
            replicas: 0,
        })
        .unwrap();
    let mut bench = Bench::new(world);
    assert!(bench.run(2, |_| Reports::calling(500)).statuses.is_empty());
    assert_eq!(bench.replicas(), 0);
}

#[test]
fn a_service_that_is_overloaded_at_its_maximum_is_saturated() {
    let mut bench = Bench::new(shop("{ max: 2, callsPerInstance: 100 }"));
    let reports = Reports::calling(500);
    let mut loads = reports.loads(&inventory(&bench.world));
    for want in [None, Some(Saturation::MaxReplicas)] {
        bench.run(1, |_| reports.clone()).mark_saturated(&mut loads);
        assert_eq!(loads.services[&of_shop("front")].saturation, want);
    }
}

#[test]
fn a_new_leader_scales_ahead_of_the_pattern_that_the_last_one_learnt() {
    let without_predict = inventory(&plain_shop());
    let inventory = inventory(&shop("{ max: 8, callsPerInstance: 100, predict: true }"));
    let [quiet, busy] = [50, 400].map(|calls| Reports::calling(calls).demands(&inventory));
    let is_busy = |ms: u64| ms / 3_600_000 % 2 == 1;
    let rush_ms = DAY_MS + 9 * 3_600_000;
    let mut first = Autoscaler::default();
    for ms in (0..rush_ms - 600_000).step_by(10_000) {
        first.step(&inventory, if is_busy(ms) { &busy } else { &quiet }, at(ms));
    }
    let stored = serde_json::to_string(first.patterns()).unwrap();
    let mut second = Autoscaler::resume(serde_json::from_str(&stored).unwrap());
    let early = status(&second.step(&inventory, &quiet, at(rush_ms - LEAD_MS - STEP_MS)));
    assert_eq!(early.desired, 1);
    let ahead = status(&second.step(&inventory, &quiet, at(rush_ms - LEAD_MS)));
    assert_eq!((ahead.desired, ahead.reason), (4, Reason::Forecast));
    assert!(ahead.prediction.unwrap().score.wins);

    second.step(&without_predict, &quiet, at(rush_ms));
    assert_eq!(*second.patterns(), Patterns::default());
}

#[test]
fn a_response_time_scales_through_the_log_and_the_history_says_when_that_did_not_help() {
    let mut bench = Bench::new(shop("{ max: 4, responseTime: 200ms }"));
    let mut run = |steps: usize, median_us: Option<u64>| {
        let step = |_| {
            let inventory = inventory(&bench.world);
            let mut demands = Reports::calling(50).demands(&inventory);
            let demand = demands.0.get_mut(&of_shop("front")).unwrap();
            demand.responses = median_us.map(|_| ResponseSummary {
                milli_calls_s: 50_000,
                median_us,
                p99_us: median_us,
                ..ResponseSummary::default()
            });
            let now = at(bench.world.now_ms);
            let decisions = bench.autoscaler.step(&inventory, &demands, now);
            bench.world.entry(decisions.commands.clone());
            bench.world.step();
            status(&decisions)
        };
        let last = Vec::from_iter((0..steps).map(step))[steps - 1];
        (last.current, last.load_percent, last.reason)
    };
    assert_eq!(run(10, Some(900_000)).0, 2);
    assert_eq!(run(70, None), (2, None, Reason::MissingData));
    assert_eq!(run(100, Some(900_000)), (1, Some(450), Reason::NoGain));
    let scalings = bench.world.kb.applications().scalings_of(&of_shop("front"));
    let (slow, no_gain) = (ScaleCause::ResponseTime, ScaleCause::NoGain);
    assert_eq!(
        Vec::from_iter(scalings.map(|it| (it.to, it.reason.cause))),
        [(2, slow), (4, slow), (1, no_gain)]
    );
}

/// A report on the calls to the first instance of `front`.
fn first_backend(inventory: &Inventory, responses: Responses) -> BackendUsage {
    BackendUsage {
        service: of_shop("front"),
        instance: 0,
        epoch: inventory.instances(&of_shop("front"))[0].epoch,
        responses,
        milli_flows_s: 0,
        waiting: 0,
        ejections: BTreeMap::new(),
        spills: BTreeMap::new(),
    }
}

#[test]
fn missing_times_and_quick_errors_count_neither_as_load_nor_as_idleness() {
    let (by_calls, by_time) = ("callsPerInstance: 100", "responseTime: 200ms");
    for (target, [timed, untimed, errors], want) in [
        // Its target is one of round trips.
        (by_calls, [0, 500, 0], 5),
        (by_calls, [0, 0, 5_000], 3),
        (by_calls, [10, 0, 5_000], 3),
        // Full replicas shed the excess.
        (by_calls, [300, 0, 5_000], 6),
        (by_calls, [50, 0, 10], 1),
        (by_time, [5, 50, 0], 3),
        (by_time, [0, 0, 5_000], 3),
        (by_time, [50, 0, 50], 3),
        (by_time, [50, 0, 0], 1),
    ] {
        let mut bench = Bench::new(shop(&format!("{{ max: 8, {target} }}")));
        let (service, replicas) = (of_shop("front"), 3);
        bench
            .world
            .one(Command::Scale { service, replicas })
            .unwrap();
        let calls = timed + untimed + errors;
        let responses = Responses {
            milli_calls_s: calls * 1_000,
            milli_failures_s: errors * 1_000,
            milli_errors_s: errors * 1_000,
            milli_abandoned_s: 0,
            milli_untimed_s: untimed * 1_000,
            milli_opaque_s: untimed * 1_000,
            times: vec![(20, timed * 1_000)],
        };
        bench.run(70, |inventory| {
            let mut reports = Reports::calling(calls);
            reports.of("edge").backends = vec![first_backend(inventory, responses.clone())];
            reports
        });
        assert_eq!(bench.replicas(), want, "{target}: {responses:?}");
    }
}

#[test]
fn an_ejected_idle_replica_does_not_hide_that_the_others_are_full() {
    for (ejection, want) in [(None, 3), (Some(Ejection::Silent), 5)] {
        let mut bench = Bench::new(shop("{ min: 3, max: 8, cpu: 70% }"));
        bench.run(40, |_| Reports::calling(5));
        bench.run(1, |inventory| {
            let mut reports = Reports::calling(5).cpu(inventory, "cloud", "front", 500);
            reports.of("cloud").instances[0].cpu_milli = 0;
            let mut row = first_backend(inventory, Responses::default());
            row.ejections.extend(ejection.map(|it| (it, 1)));
            reports.of("edge").backends.push(row);
            reports
        });
        assert_eq!(bench.replicas(), want);
    }
}
