//! One-way partitions between the leads.

use std::sync::OnceLock;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_leader_hands_over_although_it_sees_only_one_follower() {
    let cut = Arc::new(OnceLock::<(&str, &str)>::new());
    let rule = {
        let cut = cut.clone();
        move |message: &Message<'_>| match cut.get() {
            Some(&link) if message.to == link.0 || (message.from, message.to) == link => {
                Fate::IsLost
            }
            _ => Fate::Arrives,
        }
    };
    let group = Group::start(Arc::new(rule)).await;
    for name in NAMES {
        group.done(name, Method::GET, "/v1/applications").await;
    }
    let status = group.done("a", Method::GET, "/v1/status").await;
    let mut names = NAMES.to_vec();
    names.sort_by_key(|name| status["leader"] != *name);
    cut.set((names[0], names[1])).unwrap();

    // A consistent read needs the leader.
    for name in &names[1..] {
        group.done(name, Method::GET, "/v1/applications").await;
    }
    let status = group.done(names[1], Method::GET, "/v1/status").await;
    assert_ne!(status["leader"], names[0]);
    group.end().await;
}
