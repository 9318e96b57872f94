use control_model::{
    report::{InstanceReport, Phase, Report},
    usage::{InstanceStats, LastExit},
};
use control_state::{
    applications::{CANARY_MS, CRASH_LOOP_MS},
    command::Command,
    fixture::{name, service, slot},
};

use super::*;
use crate::{
    events::EventLog,
    measured::{
        Degradation, ServiceCalls,
        fixture::{Reports, inventory},
    },
    plan::{self, has_arrived},
    world::World,
};

const WEB: &str = "default/app/web";
const SLOT: &str = "default/app/web#0";
const PROBE: &str = "readiness: { exec: { command: [p] } }";

struct Mesh {
    world: World,
    events: EventLog,
    calls: Calls,
    restarts: u64,
}

fn goal(fields: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: app }}\n\
         spec: {{ services: [{{ name: web, command: [w], {fields} }}] }}\n"
    )
}

impl Mesh {
    /// With instances that have just become ready.
    fn of(fields: &str) -> Self {
        let mut world = World::newest();
        world.apply(&goal(fields)).unwrap();
        for _ in 0..8 {
            world.step();
            if !Readiness::of(&world.kb, &service(WEB)).lacks_instances() {
                break;
            }
        }
        Self {
            world,
            events: EventLog::default(),
            calls: Calls::default(),
            restarts: 0,
        }
    }

    fn health(&self) -> ServiceHealth {
        let evidence = Evidence {
            history: self.events.history(),
            measurements: &self.world.measured,
            calls: Some(&self.calls),
        };
        let (kb, now_ms) = (&self.world.kb, self.world.now_ms);
        let mut all = Judge::of_mesh(kb, evidence.clone(), now_ms).services();
        let around = Judge::around(kb, evidence, now_ms, vec![service(WEB).app()]);
        assert_eq!(around.services(), all);
        all.remove(0)
    }

    fn verdict(&self) -> (Code, Severity) {
        let condition = self.health().condition;
        (condition.code, condition.severity)
    }

    fn trial(&self) -> Option<Trial> {
        self.health().slots.remove(0).trial
    }

    /// Reports the first slot in this phase, and all others in theirs.
    fn report(&mut self, phase: Phase) {
        let kb = &self.world.kb;
        let cluster = kb.bindings().live(&slot(SLOT)).unwrap().1.cluster.clone();
        let lives = kb
            .bindings()
            .keys()
            .filter_map(|it| Some((it, kb.bindings().live(it)?)));
        let lives = lives.filter(|(_, (_, it))| it.cluster == cluster);
        let instances = lives.map(|(slot, (epoch, live))| {
            let phase = if slot.instance == 0 {
                phase
            } else {
                live.phase
            };
            InstanceReport {
                endpoint: live.endpoint.clone(),
                ..InstanceReport::new(
                    slot.at(epoch),
                    &live.node,
                    phase,
                    if phase == Phase::Ready {
                        ""
                    } else {
                        "it exited"
                    },
                )
            }
        });
        let nodes = kb.clusters()[&cluster].nodes.iter();
        let report = Box::new(Report {
            nodes: nodes
                .map(|(name, it)| (name.to_string(), it.report.clone()))
                .collect(),
            instances: instances.collect(),
        });
        let session = kb.clusters()[&cluster].session;
        let command = Command::Report {
            cluster,
            session,
            report,
        };
        self.world.one(command).unwrap();
    }

    /// The first slot is down for a second, and then up for so long.
    fn crash(&mut self, up_ms: u64) {
        self.report(Phase::NotReady);
        self.world.now_ms += 1_000;
        self.restarts += 1;
        self.report(Phase::Ready);
        self.observe();
        self.world.now_ms += up_ms;
    }

    /// Returns the reasons of the new events about the service as a whole.
    fn observe(&mut self) -> Vec<String> {
        let (kb, now_ms, mut reports) = (&self.world.kb, self.world.now_ms, Reports::idle());
        if let Some((epoch, live)) = kb.bindings().live(&slot(SLOT)) {
            reports
                .of(live.cluster.as_str())
                .stats
                .0
                .push(InstanceStats {
                    epoch,
                    memory_bytes: None,
                    restarts: self.restarts,
                    last_exit: Some(LastExit {
                        at_ms: now_ms,
                        reason: "it exited".to_owned(),
                    }),
                });
        }
        let readings = reports.read(&inventory(&self.world));
        let measured = (&readings.calls, &readings.instances);
        let found = self
            .events
            .baseline()
            .observe(kb, measured, &[self.health()], now_ms);
        let own = found
            .1
            .iter()
            .filter(|it| it.object == WEB && it.reason != "created");
        let reasons = own.map(|it| it.reason.clone()).collect();
        if let Some(events) = self.events.with(found, now_ms) {
            self.events = events;
        }
        reasons
    }

    fn degrade(&mut self, degraded: Degradation) {
        let calls = ServiceCalls {
            degraded: Some(degraded),
            ..ServiceCalls::default()
        };
        self.calls.services.insert(service(WEB), calls);
    }
}

#[test]
fn a_first_instance_without_a_probe_is_healthy_once_it_has_stayed_up() {
    let mut mesh = Mesh::of("");
    assert_eq!(mesh.verdict(), (Code::OnTrial, Severity::Progressing));
    mesh.world.now_ms += CANARY_MS;
    assert_eq!(
        (mesh.verdict(), mesh.trial()),
        ((Code::Healthy, Severity::Ok), None)
    );
}

#[test]
fn a_pod_whose_port_is_probed_is_on_trial_only_after_a_crash() {
    let on_kubernetes = |fields| {
        let mut mesh = Mesh::of(fields);
        assert_eq!(mesh.verdict().0, Code::OnTrial);
        let live = mesh.world.live(&slot(SLOT)).1;
        let node = format!("{}/{}", live.cluster, live.node);
        mesh.world.host(&node).knows_options = true;
        mesh.world.report();
        mesh
    };
    let udp = on_kubernetes("ports: [{ name: p, port: 53, protocol: UDP }]");
    assert_eq!(udp.verdict().0, Code::OnTrial);
    let mut tcp = on_kubernetes("ports: [{ name: p, port: 80 }]");
    assert_eq!((tcp.verdict().0, tcp.trial()), (Code::Healthy, None));
    tcp.crash(0);
    assert!(tcp.trial().is_some());
}

#[test]
fn a_trial_fails_although_the_instance_is_ready_between_its_crashes() {
    let mut mesh = Mesh::of("");
    let since_ms = mesh.world.now_ms;
    while mesh.world.now_ms <= since_ms + CRASH_LOOP_MS {
        assert!(!mesh.trial().unwrap().has_failed);
        mesh.crash(3_000);
    }
    let trial = mesh.trial().unwrap();
    assert!(
        trial.has_failed && trial.reason.contains("(it exited)"),
        "{trial:?}"
    );
    assert_eq!(mesh.verdict(), (Code::CrashLoop, Severity::Fault));
    assert_eq!(mesh.health().condition.since_ms, Some(since_ms));

    mesh.world.now_ms += CANARY_MS;
    assert_eq!(
        (mesh.verdict(), mesh.trial()),
        ((Code::Restarts, Severity::Warning), None)
    );
    mesh.report(Phase::NotReady);
    assert!(!mesh.trial().unwrap().has_failed, "its failures count anew");
}

#[test]
fn a_change_of_the_goal_gives_a_failing_instance_its_time_again() {
    let mut mesh = Mesh::of("");
    mesh.report(Phase::NotReady);
    mesh.world.now_ms += CRASH_LOOP_MS;
    assert!(mesh.trial().unwrap().has_failed);
    let both = goal("").replace("}] }", "}, { name: x, command: [x] }] }");
    mesh.world.apply(&both).unwrap();
    assert!(!mesh.trial().unwrap().has_failed);
}

#[test]
fn a_crash_loop_holds_up_a_rollout_despite_a_probe_but_does_not_fail_it() {
    let mut mesh = Mesh::of(PROBE);
    assert_eq!(mesh.trial(), None);
    (0..10).for_each(|_| mesh.crash(3_000));
    assert_eq!(mesh.verdict(), (Code::CrashLoop, Severity::Fault));
    assert!(!mesh.trial().unwrap().has_failed);
}

#[test]
fn a_slot_that_runs_against_its_residency_is_a_fault_with_an_event() {
    let mut mesh = Mesh::of(PROBE);
    mesh.observe();
    mesh.world
        .apply(&goal(&format!(
            "{PROBE}, constraints: {{ residency: [jp] }}"
        )))
        .unwrap();
    assert_eq!(mesh.verdict(), (Code::Misplaced, Severity::Progressing));
    mesh.world.run(10);
    assert_eq!(mesh.verdict(), (Code::Misplaced, Severity::Fault));
    assert!(mesh.health().slots[0].wait.as_ref().unwrap().is_stuck());
    assert_eq!(mesh.observe(), ["misplaced"]);
    let since_ms = mesh.world.now_ms;
    mesh.world.run(3);
    assert_eq!(mesh.observe(), [""; 0]);
    assert_eq!(mesh.health().condition.since_ms, Some(since_ms));

    mesh.world.apply(&goal(PROBE)).unwrap();
    assert_eq!(mesh.observe(), ["healthy"]);
}

#[test]
fn a_misplaced_slot_is_not_stuck_while_another_one_starts() {
    let fields = format!("{PROBE}, replicas: 2");
    let mut mesh = Mesh::of(&fields);
    let forbidden = goal(&format!("{fields}, constraints: {{ residency: [jp] }}"));
    mesh.world.apply(&forbidden).unwrap();
    mesh.world.now_ms += GRACE_MS;
    for (phase, is_stuck) in [(Phase::Ready, true), (Phase::Starting, false)] {
        mesh.report(phase);
        let wait = mesh.health().slots.remove(1).wait.unwrap();
        assert_eq!((wait.code, wait.is_stuck()), (Code::Misplaced, is_stuck));
    }
}

#[test]
fn a_missing_instance_is_a_fault_only_if_no_other_serves() {
    for (replicas, severity) in [(1, Severity::Fault), (2, Severity::Warning)] {
        let mut mesh = Mesh::of(&format!("{PROBE}, replicas: {replicas}"));
        mesh.report(Phase::NotReady);
        assert_eq!(mesh.verdict(), (Code::NotReady, Severity::Progressing));
        mesh.world.now_ms += GRACE_MS;
        assert_eq!(mesh.verdict(), (Code::NotReady, severity));
    }
}

#[test]
fn failed_calls_are_folded_under_the_instance_that_is_missing() {
    let mut mesh = Mesh::of(&format!("{PROBE}, replicas: 2"));
    mesh.degrade(Degradation::FailingCalls(50));
    assert_eq!(mesh.verdict(), (Code::Degraded, Severity::Fault));
    mesh.report(Phase::NotReady);
    mesh.world.now_ms += GRACE_MS;
    assert_eq!(mesh.verdict(), (Code::NotReady, Severity::Fault));
    let health = mesh.health();
    assert_eq!(
        (health.own, health.effect),
        (Vec::new(), Some(Degradation::FailingCalls(50)))
    );

    mesh.degrade(Degradation::KeptConnections(vec![1]));
    assert_eq!((mesh.health().own.len(), mesh.health().effect), (1, None));
}

#[test]
fn a_denied_write_is_a_warning_that_holds_up_no_rollout() {
    let mut mesh = Mesh::of(PROBE);
    let (epoch, live) = mesh.world.live(&slot(SLOT));
    let mut denied = live.clone();
    let reason = format!("{}: no label", control_model::report::WRITE_DENIED);
    denied.reason = (&*reason).into();
    let bindings = mesh.world.kb.raw().slots.get_mut(&slot(SLOT)).unwrap();
    bindings.insert(epoch, denied.into());
    assert_eq!(mesh.verdict(), (Code::WriteDenied, Severity::Warning));
    assert!(mesh.health().slots[0].wait.is_none());
}

#[test]
fn a_target_that_is_not_measured_is_a_warning() {
    let warned = (Code::NotMeasured, Severity::Warning);
    for (target, milli_untimed_s, want) in [
        ("responseTime: 200ms", 20_000, Some(warned)),
        ("callsPerInstance: 6", 20_000, Some(warned)),
        ("callsPerInstance: 6", 1_000, None),
    ] {
        let ports = "ports: [{ name: http, port: 80 }]";
        let mut mesh = Mesh::of(&format!("{ports}, autoscale: {{ max: 3, {target} }}"));
        let calls = mesh.calls.services.entry(service(WEB)).or_default();
        let responses = calls.responses.get_or_insert_default();
        (responses.milli_calls_s, responses.milli_untimed_s) = (20_000, milli_untimed_s);
        let found = mesh.health().own.pop();
        assert_eq!(found.map(|it| (it.code, it.severity)), want, "{target}");
    }
}

#[test]
fn a_slot_that_fits_nowhere_names_each_obstacle() {
    let mesh = Mesh::of("constraints: { residency: [jp] }");
    assert_eq!(mesh.verdict(), (Code::Pending, Severity::Fault));
    assert!(
        mesh.health()
            .condition
            .cause
            .contains("residency: needs jp")
    );
}

#[test]
fn a_slot_is_kept_in_its_present_cluster_without_a_new_instance() {
    let mut world = Mesh::of("").world;
    world.run(15);
    let slot = slot(SLOT);
    let (epoch, home) = (world.live(&slot).0, world.live(&slot).1.cluster.clone());
    let keep = |cluster| Command::KeepSlot {
        slot: slot.clone(),
        cluster,
    };
    world.one(keep(name("elsewhere"))).unwrap_err();
    world.one(keep(home.clone())).unwrap();
    world.settle();
    assert!(has_arrived(&world.kb, &slot, &home, world.now_ms));
    assert_eq!(world.live(&slot).0, epoch);
}

#[test]
fn a_repeated_move_and_one_that_would_only_stop_the_slot_have_arrived() {
    for (fields, has_at_once) in [("", false), ("writers: one", true)] {
        let mut world = Mesh::of(fields).world;
        world.run(15);
        let (slot, now_ms) = (slot(SLOT), world.now_ms);
        let from = world.live(&slot).1.cluster.clone();
        let to = name(if from.as_str() == "fog" {
            "cloud"
        } else {
            "fog"
        });
        assert_eq!(has_arrived(&world.kb, &slot, &from, now_ms), has_at_once);
        assert!(!has_arrived(&world.kb, &slot, &to, now_ms));
        world
            .one(plan::request_move(&world.kb, &slot, &to, now_ms).unwrap())
            .unwrap();
        world.settle();
        assert!(has_arrived(&world.kb, &slot, &to, world.now_ms));
    }
}
