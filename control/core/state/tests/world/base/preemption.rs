//! Instances that give way to a higher priority.

use control_model::table::BindingState;
use control_state::{
    access::Quota,
    applications::MoveCause,
    bindings::{PlannedMove, migration::Reason},
};

use super::*;

const LOW: &str = "default/low/s#0";

fn file(namespace: &str, name: &str, priority: i32, fields: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name}, namespace: {namespace} }}\n\
         spec: {{ priority: {priority}, services: [{{ name: s, command: [s], {fields} }}] }}"
    )
}

/// A mesh in which `low` runs with these fields, and the command that preempts it for `by`.
fn running(fields: &str, by: &str) -> (World, Command) {
    let mut world = World::newest();
    world.deploy(&file("default", "low", 0, fields));
    let command = Command::Preempt {
        slot: slot(LOW),
        epoch: world.live(&slot(LOW)).0,
        by: slot(by),
    };
    (world, command)
}

/// Reserves room for `by` in the cluster of `low`.
fn claim(world: &mut World, by: &str) {
    let (by, low) = (slot(by), slot(LOW));
    let decision = world.kb.applications().services()[&low.service].decisions[&0].clone();
    let claim = PlannedMove {
        source: None,
        to: decision.cluster.clone(),
        reason: Reason::MakeRoom,
        decision,
        since_ms: 0,
    };
    let application = by.service.app();
    let plan = control_state::command::PlanMoves {
        generation: world.kb.applications()[&application].generation,
        application,
        moves: [(by, claim)].into(),
    };
    world.one(Command::PlanMoves(Box::new(plan))).unwrap();
}

#[test]
fn a_preempted_instance_drains_and_its_slot_says_why_until_it_is_bound_again() {
    let (mut world, preempt) = running("", "default/high/s#0");
    world.apply(&file("default", "high", 5, "")).unwrap();
    let refusal = world.refusal(preempt.clone()).to_string();
    assert!(refusal.contains("has reserved none"), "{refusal}");
    claim(&mut world, "default/high/s#0");
    assert_eq!(world.one(preempt.clone()), Ok(Applied::Changed));
    let binding = world.kb.bindings()[&slot(LOW)].values().next().unwrap();
    assert!(matches!(binding.state, BindingState::Draining { .. }));
    let reason = world
        .kb
        .applications()
        .preemption(&slot(LOW))
        .unwrap()
        .to_string();
    assert!(reason.contains("an application of priority 5"), "{reason}");
    let record = world
        .kb
        .applications()
        .moves_of(&slot(LOW).service.app())
        .next()
        .unwrap();
    assert_eq!((record.cause, &record.to), (MoveCause::Preempted, &None));
    assert!(matches!(world.refusal(preempt), Refusal::StaleEpoch { .. }));

    world.run(20);
    assert!(world.kb.bindings().live(&slot(LOW)).is_some());
    assert_eq!(world.kb.bindings()[&slot(LOW)].len(), 1);
    assert_eq!(world.kb.applications().preemption(&slot(LOW)), None);
}

#[test]
fn only_a_wanted_slot_of_a_higher_priority_preempts() {
    let (mut world, preempt) = running("", "default/high/s#0");
    world.refusal(preempt.clone());
    for (priority, fields) in [(0, ""), (-1, ""), (1, "replicas: 0")] {
        world
            .apply(&file("default", "high", priority, fields))
            .unwrap();
        let refusal = world.refusal(preempt.clone()).to_string();
        assert!(refusal.contains("need not give way"), "{refusal}");
    }
}

#[test]
fn a_namespace_with_a_quota_preempts_no_other() {
    let (mut world, preempt) = running("", "tenant/high/s#0");
    world.apply(&file("tenant", "high", 5, "")).unwrap();
    claim(&mut world, "tenant/high/s#0");
    let quota = Quota {
        instances: Some(9),
        ..Quota::default()
    };
    let namespace = name("tenant");
    world.one(Command::SetQuota { namespace, quota }).unwrap();
    world.refusal(preempt.clone());
    let namespace = name("tenant");
    world.one(Command::RemoveQuota { namespace }).unwrap();
    world.one(preempt).unwrap();
}

#[test]
fn a_job_that_runs_once_is_not_preempted() {
    let (mut world, preempt) = running("restart: never", "default/high/s#0");
    world.apply(&file("default", "high", 5, "")).unwrap();
    let refusal = world.refusal(preempt).to_string();
    assert!(refusal.contains("restart: never"), "{refusal}");
}
