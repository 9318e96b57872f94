//! Leads that are far from each other.

use super::*;

/// Longer than a heartbeat is where nothing is measured.
const FAR: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leads_far_apart_are_a_group_with_the_usual_timers() {
    let group = Group::start(Arc::new(|_: &Message<'_>| Fate::Takes(FAR))).await;
    let leads = group.done("a", Method::GET, "/v1/leads").await;
    for lead in leads["items"].as_array().unwrap() {
        let timers = &lead["timers"];
        let figure = |name: &str| Duration::from_millis(timers[name].as_u64().unwrap());
        let rtt = Duration::from_micros(timers["rtt_us"].as_u64().unwrap());
        assert!(rtt >= FAR, "{lead}");
        assert!(figure("heartbeat_ms") >= 3 * FAR, "{lead}");
        assert!(figure("election_ms") >= 9 * FAR, "{lead}");
    }
    let goal = GOAL.replace("NAME", "far");
    let (status, answer) = group
        .ask_for("b", Method::POST, "/v1/applications", goal)
        .await;
    assert_eq!(status, StatusCode::OK, "{answer}");
    group.end().await;
}
