//! Leads whose time of day is wrong.

use std::sync::atomic::AtomicU64;

use control_state::command::Command;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_time_of_the_log_goes_on_after_a_clock_that_was_ahead_is_set_back() {
    let arrives: Rule = Arc::new(|_: &Message<'_>| Fate::Arrives);
    let mut group = Group::of(&[], arrives.clone()).await;
    // Longer than this test waits.
    let ahead_ms = Arc::new(AtomicU64::new(600_000));
    let mut world = group.world("a", Arc::new(Memory), WorkerPool::default(), arrives);
    let skew = ahead_ms.clone();
    world.clock = Clock::new(move || Clock::default().now_ms() + skew.load(Ordering::Relaxed));
    let settings = settings("a", &["a"], Compaction::default());
    let lead = Running::start(settings, world, group.shutdown.child_token());
    let lead = lead.await.unwrap();
    let routes = lead.routes();
    group
        .routers
        .0
        .write()
        .unwrap()
        .insert("a".to_owned(), routes);
    group.running.push(lead);
    group.done("a", Method::GET, "/v1/leads").await;

    let lead = &group.running[0];
    let tick = async || {
        let ticked = lead.lead.propose(vec![Command::Tick]).await;
        ticked.unwrap();
        lead.read(|base| base.meta().log_time_ms())
    };
    let before = tick().await;
    ahead_ms.store(0, Ordering::Relaxed);
    wait_until("the log's time to go on", LIMIT, async || {
        tick().await > before + 100
    })
    .await;
    group.end().await;
}
