use control_model::goal::{
    Runtime,
    runtime::{Probe, ProbeCheck},
};

use super::*;

fn running(now: Instant) -> Lifecycle {
    let mut lifecycle = Lifecycle::new(now);
    lifecycle.on(Event::Attached, now);
    lifecycle.on(Event::Started, now);
    lifecycle
}

fn unready(reason: &str) -> Event {
    Event::Probed(Check::Readiness, Err(reason.to_owned()))
}

/// The first process ends by itself, and leaves none.
fn ends(lifecycle: &mut Lifecycle, reason: &str, now: Instant) {
    lifecycle.on(Event::Ended(reason.to_owned()), now);
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Terminate,
        "for what it may have left"
    );
    lifecycle.terminated();
    lifecycle.on(Event::Cleared, now);
}

#[test]
fn it_attaches_then_starts_then_serves_when_it_answers() {
    let now = Instant::now();
    let mut lifecycle = Lifecycle::new(now);
    assert_eq!(lifecycle.next_action(now), LifecycleAction::Attach);
    lifecycle.on(Event::Attached, now);
    assert_eq!(lifecycle.next_action(now), LifecycleAction::Start);
    lifecycle.on(Event::Started, now);
    assert_eq!(
        (lifecycle.next_action(now), lifecycle.state()),
        (LifecycleAction::Probe(Check::Readiness), State::Starting)
    );
    lifecycle.on(unready("port 80 refuses"), now);
    assert_eq!(lifecycle.state(), State::Starting);
    assert!(matches!(
        lifecycle.next_action(now),
        LifecycleAction::Wait(_)
    ));
    assert_eq!(lifecycle.reason(), "port 80 refuses");
    lifecycle.on(Event::Probed(Check::Readiness, Ok(())), now);
    assert_eq!(
        (lifecycle.state(), lifecycle.reason()),
        (State::Serving, "")
    );
    assert!(matches!(
        lifecycle.next_action(now),
        LifecycleAction::Wait(_)
    ));
}

#[test]
fn one_missed_probe_is_forgiven_and_the_next_is_silence() {
    let now = Instant::now();
    let mut lifecycle = running(now);
    lifecycle.on(Event::Probed(Check::Readiness, Ok(())), now);
    lifecycle.on(unready("no answer"), now);
    assert_eq!(lifecycle.state(), State::Serving);
    lifecycle.on(unready("no answer"), now);
    assert_eq!(
        (lifecycle.state(), lifecycle.reason()),
        (State::Silent, "no answer")
    );
    lifecycle.on(Event::Probed(Check::Readiness, Ok(())), now);
    assert_eq!(lifecycle.state(), State::Serving);
}

#[test]
fn a_process_that_ends_is_started_again_with_a_growing_wait_up_to_the_cap() {
    let mut now = Instant::now();
    let mut lifecycle = running(now);
    let mut waits = Vec::new();
    for _ in 0..9 {
        ends(&mut lifecycle, "exited with 1", now);
        assert_eq!(
            (lifecycle.state(), lifecycle.reason()),
            (State::Restarting, "exited with 1")
        );
        let LifecycleAction::Wait(at) = lifecycle.next_action(now) else {
            panic!("{:?}", lifecycle.next_action(now));
        };
        waits.push((at - now).as_millis());
        now = at;
        assert_eq!(lifecycle.next_action(now), LifecycleAction::Start);
        lifecycle.on(Event::Started, now);
    }
    assert_eq!(
        waits,
        [250, 500, 1000, 2000, 4000, 8000, 16000, 30000, 30000]
    );
    now += BACK_OFF_RESET;
    ends(&mut lifecycle, "exited with 1", now);
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Wait(now + BACK_OFF),
        "it ran long enough"
    );
}

#[test]
fn an_attachment_that_fails_is_tried_again_and_says_why() {
    let now = Instant::now();
    let mut lifecycle = Lifecycle::new(now);
    for wait in [1, 2, 4] {
        lifecycle.on(Event::AttachFailed("no NetManager".into()), now);
        assert_eq!(
            (lifecycle.state(), lifecycle.reason()),
            (State::Starting, "no NetManager")
        );
        assert_eq!(
            lifecycle.next_action(now),
            LifecycleAction::Wait(now + BACK_OFF * wait)
        );
    }
}

#[test]
fn a_stop_ends_politely_then_by_force_and_a_shorter_grace_wins() {
    let now = Instant::now();
    let mut lifecycle = running(now);
    lifecycle.on(Event::Stop { grace: GRACE }, now);
    assert_eq!(
        (lifecycle.next_action(now), lifecycle.state()),
        (LifecycleAction::Terminate, State::Stopping)
    );
    lifecycle.terminated();
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Wait(now + GRACE)
    );
    lifecycle.on(Event::Stop { grace: GRACE * 2 }, now);
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Wait(now + GRACE),
        "a longer one does not"
    );
    lifecycle.on(Event::Stop { grace: GRACE / 5 }, now);
    let end = now + GRACE / 5;
    assert_eq!(lifecycle.next_action(now), LifecycleAction::Wait(end));
    assert_eq!(lifecycle.next_action(end), LifecycleAction::Kill);
    lifecycle.killed(end);
    assert_eq!(
        lifecycle.next_action(end),
        LifecycleAction::Wait(end + BACK_OFF),
        "and again"
    );
    lifecycle.on(Event::Ended("killed".into()), end);
    assert_eq!(
        lifecycle.next_action(end),
        LifecycleAction::Wait(end + BACK_OFF),
        "others are left"
    );
    lifecycle.on(Event::Cleared, end);
    assert_eq!(
        lifecycle.next_action(end),
        LifecycleAction::Detach { by_force: false }
    );
    lifecycle.on(Event::Detached, end);
    assert_eq!(
        (lifecycle.next_action(end), lifecycle.state()),
        (LifecycleAction::End, State::Gone)
    );
}

#[test]
fn leftover_children_have_the_grace_before_the_next_process_starts() {
    let now = Instant::now();
    let mut lifecycle = running(now).with_probes(Plan::default(), GRACE * 2);
    lifecycle.on(Event::Ended("exited with 1".into()), now);
    assert_eq!(lifecycle.next_action(now), LifecycleAction::Terminate);
    lifecycle.terminated();
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Wait(now + GRACE * 2)
    );
    assert_eq!(
        (lifecycle.state(), lifecycle.reason()),
        (State::Restarting, "exited with 1")
    );
    lifecycle.on(Event::Cleared, now);
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Wait(now + BACK_OFF)
    );
    assert_eq!(
        lifecycle.next_action(now + BACK_OFF),
        LifecycleAction::Start
    );
}

#[test]
fn a_process_that_is_not_alive_ends_politely_and_starts_again() {
    let now = Instant::now();
    let probe = Probe {
        check: ProbeCheck::Tcp { port: 80 },
        initial_delay_s: 0,
        period_s: 1,
        timeout_s: 1,
        failure_threshold: 1,
        success_threshold: 1,
    };
    let plan = Plan::of(&Runtime {
        liveness: Some(probe),
        ..Runtime::default()
    });
    let mut lifecycle = Lifecycle::adopted(true, now).with_probes(plan, GRACE);
    lifecycle.on(Event::Probed(Check::Readiness, Ok(())), now);
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Probe(Check::Liveness)
    );
    lifecycle.probe_started(Check::Liveness);
    assert!(
        matches!(lifecycle.next_action(now), LifecycleAction::Wait(_)),
        "one at a time"
    );
    let hangs = "it hangs".to_owned();
    lifecycle.on(Event::Probed(Check::Liveness, Err(hangs)), now);
    assert_eq!(
        (
            lifecycle.next_action(now),
            lifecycle.state(),
            lifecycle.reason()
        ),
        (LifecycleAction::Terminate, State::Restarting, "it hangs")
    );
    lifecycle.terminated();
    lifecycle.on(Event::Ended("ended by SIGTERM".into()), now);
    lifecycle.on(Event::Cleared, now);
    assert_eq!(lifecycle.reason(), "it hangs", "the cause stays shown");
    assert_eq!(
        lifecycle.next_action(now + BACK_OFF),
        LifecycleAction::Start
    );
}

#[test]
fn an_instance_that_was_found_ending_has_what_was_left_of_its_grace() {
    let now = Instant::now();
    let mut lifecycle = Lifecycle::ending(now + GRACE / 2);
    lifecycle.on(Event::Stop { grace: GRACE }, now);
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Wait(now + GRACE / 2)
    );
    assert_eq!(lifecycle.kill_deadline(), Some(now + GRACE / 2));
    lifecycle.on(Event::Cleared, now);
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Detach { by_force: false }
    );
}

#[test]
fn whatever_cannot_start_is_detached_and_refused() {
    let now = Instant::now();
    let mut lifecycle = Lifecycle::new(now);
    lifecycle.on(Event::Attached, now);
    lifecycle.on(Event::StartRefused("no such command".into()), now);
    assert_eq!(lifecycle.state(), State::Stopping);
    lifecycle.on(Event::DetachFailed("busy".into()), now);
    lifecycle.on(Event::Detached, now);
    assert_eq!(
        (lifecycle.state(), lifecycle.reason()),
        (State::Refused, "no such command")
    );
}

#[test]
fn a_stop_in_any_phase_ends_gone() {
    let now = Instant::now();
    let mut refused = Lifecycle::new(now);
    refused.on(Event::Attached, now);
    refused.on(Event::StartRefused("no such command".into()), now);
    let mut starting = Lifecycle::new(now);
    starting.on(Event::Attached, now);
    for mut lifecycle in [
        Lifecycle::new(now),
        starting,
        running(now),
        Lifecycle::adopted(true, now),
        Lifecycle::dead(now),
        refused,
    ] {
        lifecycle.on(Event::Stop { grace: GRACE }, now);
        if lifecycle.has_process() {
            lifecycle.terminated();
            lifecycle.on(Event::Cleared, now);
        }
        assert_eq!(
            lifecycle.next_action(now),
            LifecycleAction::Detach { by_force: false }
        );
        lifecycle.on(Event::Detached, now);
        assert_eq!(lifecycle.state(), State::Gone);
    }
}

#[test]
fn detaching_is_forced_after_a_few_failures() {
    let mut now = Instant::now();
    let mut lifecycle = Lifecycle::dead(now);
    for _ in 0..DETACH_TRIES {
        assert_eq!(
            lifecycle.next_action(now),
            LifecycleAction::Detach { by_force: false }
        );
        lifecycle.on(Event::DetachFailed("no plugin".into()), now);
        now += BACK_OFF;
    }
    assert_eq!(
        lifecycle.next_action(now),
        LifecycleAction::Detach { by_force: true }
    );
}

#[test]
fn an_adopted_instance_serves_on_without_a_gap() {
    let now = Instant::now();
    let lifecycle = Lifecycle::adopted(true, now);
    assert_eq!(
        (lifecycle.state(), lifecycle.next_action(now)),
        (State::Serving, LifecycleAction::Probe(Check::Readiness))
    );
    assert_eq!(Lifecycle::adopted(false, now).state(), State::Starting);
}

#[test]
fn a_failing_pull_backs_off_although_each_attempt_makes_progress() {
    let mut now = Instant::now();
    let mut lifecycle = Lifecycle::new(now);
    lifecycle.on(Event::Attached, now);
    for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
        lifecycle.on(Event::Pulling("1 of 2 MB".to_owned()), now);
        lifecycle.on(Event::PullFailed("registry down".to_owned()), now);
        let at = now + Duration::from_secs(seconds);
        assert_eq!(lifecycle.next_action(now), LifecycleAction::Wait(at));
        now = at;
    }
    lifecycle.on(Event::Pulled, now);
    assert_eq!(lifecycle.next_action(now), LifecycleAction::Start);
    assert_eq!(
        (lifecycle.state(), lifecycle.reason()),
        (State::Starting, "")
    );
}
