use super::*;
use crate::{
    fake_driver::InstantDriver,
    reconcile::tests::{id, run},
};

const SECOND: Duration = Duration::from_secs(1);

fn order(attempt: u64, writers: Writers, restart: Restart) -> Order {
    let control_model::assignment::Want::Run(mut run) = run(1, writers) else {
        unreachable!()
    };
    run.runtime.restart = restart;
    Order {
        id: id("s", attempt),
        attempt,
        fence_grace_ms: None,
        template_hash: None,
        want: Want::Run(run),
    }
}

fn server(attempt: u64) -> Order {
    order(attempt, Writers::Many, Restart::Always)
}

fn orders(instances: &[Order]) -> WorkerOrders {
    WorkerOrders {
        instances: instances.to_vec(),
        ..WorkerOrders::default()
    }
}

fn ordered(instances: &[Order], now: Instant) -> (Reconciler, InstantDriver) {
    let mut worker = Reconciler::new("w", WorkerState::default(), None, now);
    worker.ordered(orders(instances));
    (worker, InstantDriver::default())
}

fn states(worker: &mut Reconciler, driver: &InstantDriver, now: Instant) -> Vec<State> {
    let (report, _) = worker.step(driver, now);
    report.iter().map(|it| it.status.state).collect()
}

#[test]
fn a_returning_worker_stops_its_stale_copies_before_it_starts_anything() {
    let now = Instant::now();
    let (mut worker, driver) = ordered(&[server(1)], now);
    assert_eq!(states(&mut worker, &driver, now), [State::Serving]);
    worker.ordered(orders(&[server(2)]));
    assert_eq!(states(&mut worker, &driver, now), [State::Starting]);
    assert_eq!(driver.state(&id("s", 1)), Some(State::Stopping));
    assert_eq!(driver.state(&id("s", 2)), None);
    driver.set(&id("s", 1), State::Gone);
    assert_eq!(states(&mut worker, &driver, now), [State::Serving]);
    assert_eq!(driver.state(&id("s", 1)), None);
}

#[test]
fn a_single_writer_waits_for_a_lease_and_no_late_grant_revives_it() {
    let now = Instant::now();
    let (mut worker, driver) = ordered(&[order(1, Writers::One, Restart::Always)], now);
    assert_eq!(states(&mut worker, &driver, now), [State::Starting]);
    worker.granted(now + SECOND, now);
    assert_eq!(states(&mut worker, &driver, now), [State::Serving]);
    let later = now + SECOND;
    worker.granted(later + SECOND, later);
    assert_eq!(states(&mut worker, &driver, later), [State::Stopping]);
    driver.set(&id("s", 1), State::Gone);
    assert_eq!(states(&mut worker, &driver, later), [State::Gone]);
}

#[test]
fn after_a_reboot_only_servers_come_back_without_the_agent() {
    let now = Instant::now();
    let all = [
        server(1),
        order(2, Writers::One, Restart::Always),
        order(3, Writers::Many, Restart::OnFailure),
    ];
    let (before, driver) = ordered(&all, now);
    let mut worker = Reconciler::new("w", before.state.clone(), None, now);
    let (starting, gone) = (State::Starting, State::Gone);
    assert_eq!(
        states(&mut worker, &driver, now),
        [starting, gone, starting]
    );
    let later = now + RESTORE_DELAY;
    let restored = states(&mut worker, &driver, later);
    assert_eq!(restored, [State::Serving, gone, starting]);

    let mut clone = Reconciler::new("w", before.state, None, now);
    clone.refused(&Refusal {
        reason: String::new(),
        is_displaced: false,
    });
    let restored = states(&mut clone, &InstantDriver::default(), later);
    assert_eq!(restored, [starting, gone, starting]);
}

#[test]
fn an_order_that_an_agent_repeats_from_an_old_roster_starts_nothing() {
    let now = Instant::now();
    let (mut worker, driver) = ordered(&[server(1)], now);
    worker.ordered(orders(&[]));
    worker.ordered(orders(&[server(1)]));
    assert_eq!(states(&mut worker, &driver, now), [State::Gone]);
}

#[test]
fn a_completed_job_keeps_its_result_when_the_lease_ends() {
    let now = Instant::now();
    let (mut worker, driver) = ordered(&[order(1, Writers::One, Restart::OnFailure)], now);
    worker.granted(now + SECOND, now);
    assert_eq!(states(&mut worker, &driver, now), [State::Serving]);
    driver.set(&id("s", 1), State::Completed(0));
    let later = now + 2 * SECOND;
    assert_eq!(states(&mut worker, &driver, later), [State::Completed(0)]);
}

#[test]
fn a_completed_job_whose_record_is_lost_does_not_run_again() {
    let now = Instant::now();
    let mut job = order(1, Writers::Many, Restart::Never);
    if let Want::Run(run) = &mut job.want {
        run.has_completed = true;
    }
    let (mut worker, driver) = ordered(&[job], now);
    assert_eq!(states(&mut worker, &driver, now), [State::Gone]);
    assert_eq!(driver.state(&id("s", 1)), None);
}

#[test]
fn a_fenced_writers_secrets_leave_the_state_without_the_agent() {
    let now = Instant::now();
    let mut writer = order(1, Writers::One, Restart::Always);
    if let Want::Run(run) = &mut writer.want {
        let value = control_model::secret::Value::new(b"hush");
        run.secrets.insert("marker".parse().unwrap(), value);
    }
    let (mut worker, driver) = ordered(&[writer], now);
    worker.granted(now + SECOND, now);
    for (at, is_stored) in [(now, true), (now + SECOND, false)] {
        worker.step(&driver, at);
        let stored = serde_json::to_string(worker.state()).unwrap();
        assert_eq!(stored.contains("marker"), is_stored, "{stored}");
    }
}
