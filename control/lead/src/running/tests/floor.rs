//! A log whose feature level is below the floor.

use control_model::feature::{FLOOR, LEVEL};
use control_state::backup;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_log_takes_no_change_until_its_level_rises_and_then_gets_a_snapshot() {
    let are_known = Arc::new(AtomicBool::new(false));
    let known = are_known.clone();
    let rule = move |it: &Message<'_>| match it.path.ends_with("/about") {
        true if !known.load(Ordering::Relaxed) => Fate::IsLost,
        _ => Fate::Arrives,
    };
    let group = Group::start(Arc::new(rule)).await;
    let leads = || group.running.iter().map(|it| &it.lead);
    let level = |lead: &Lead| lead.replica.read(|base| base.meta().level());
    let snapshot = |lead: &Lead| lead.group.see(|it| it.snapshot());

    // A new log waits for no other lead's level.
    let has_begun = async || leads().all(|it| level(it) == LEVEL);
    wait_until("the first entry", LIMIT, has_begun).await;
    assert!(leads().all(|it| snapshot(it) == 0));
    let later = group.running[0].read(backup::write).unwrap();

    for lead in leads() {
        lead.replica.write(|base| *base.raw().level = FLOOR - 1);
    }
    let goal = GOAL.replace("NAME", "one");
    for (path, body, words) in [
        (
            "/v1/applications",
            goal.clone(),
            "run 0.5.0 or later".to_owned(),
        ),
        ("/v1/restore", later, format!("feature level {LEVEL}")),
    ] {
        eventually(async || {
            let (status, answer) = group.ask_for("b", Method::POST, path, body.clone()).await;
            assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{answer}");
            ensure(answer.to_string().contains(&words), answer.to_string())
        })
        .await;
    }

    are_known.store(true, Ordering::Relaxed);
    let has_risen = async || leads().all(|it| level(it) == LEVEL && snapshot(it) > 0);
    wait_until("the rise and its snapshots", LIMIT, has_risen).await;
    group.apply("b", &goal).await;
    group.end().await;
}
