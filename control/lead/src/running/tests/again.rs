//! Leads that lose their disks before they vote.

use serde_json::json;
use tokio::time::timeout;
use weft_lead_leader::{join::SEAT, members::ABOUT};

use super::*;

const ADDRESS: ([u8; 4], u16) = ([127, 0, 0, 1], 9);

/// Starts lead `d` without a disk: it joins, once the group has a seat for it.
async fn join(group: &Group, rule: &Rule) -> Running {
    let mut settings = settings("d", &[], Compaction::default());
    settings.join = Join {
        leads: super::settings("d", NAMES, Compaction::default()).peers,
        advertised: Some(ADDRESS.into()),
    };
    let world = group.world("d", Arc::new(Memory), WorkerPool::default(), rule.clone());
    let starting = Running::start(settings, world, group.shutdown.child_token());
    let lead = timeout(LIMIT, starting).await.expect("a seat").unwrap();
    let mut routers = group.routers.0.write().unwrap();
    routers.insert("d".to_owned(), lead.routes());
    lead
}

/// Lead `d` as the group sees it, once it is so.
async fn seen(group: &Group, is_so: impl Fn(&Value) -> bool) -> Value {
    eventually(async || {
        let leads = group.done("a", Method::GET, "/v1/leads").await;
        let mut items = leads["items"].as_array().unwrap().iter();
        let lead = items.find(|it| it["name"] == "d" && is_so(it));
        lead.cloned().ok_or(leads.to_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_that_loses_its_disk_while_it_catches_up_begins_again() {
    // A learner that reports no status is not promoted.
    let is_silent = Arc::new(AtomicBool::new(true));
    let rule: Rule = {
        let is_silent = is_silent.clone();
        Arc::new(move |message: &Message<'_>| {
            let is_lost =
                (message.to, message.path) == ("d", ABOUT) && is_silent.load(Ordering::Relaxed);
            if is_lost { Fate::IsLost } else { Fate::Arrives }
        })
    };
    let mut group = Group::start(rule.clone()).await;
    group.done("a", Method::GET, "/v1/leads").await;
    let body = json!({ "name": "d", "address": SocketAddr::from(ADDRESS) });
    let (status, added) = group
        .ask_for("a", Method::POST, "/v1/leads", body.to_string())
        .await;
    assert_eq!(status, StatusCode::OK, "{added}");

    // Its place is its own.
    let other = Role::Lead {
        name: "e".to_owned(),
    };
    let ask = Request::post(SEAT).body(encode(&"d").unwrap().into());
    let (status, _) = group.routers.ask("a", other, ask.unwrap()).await.unwrap();
    assert_eq!(status, StatusCode::FORBIDDEN);

    let lead = join(&group, &rule).await;
    let first = seen(&group, |it| it["log_index"].as_u64() > Some(0)).await;
    assert_eq!(
        (&first["id"], &first["role"]),
        (&added["id"], &json!("learner"))
    );
    group.routers.0.write().unwrap().remove("d");
    lead.shutdown.cancel();
    lead.run().await.unwrap();

    group.running.push(join(&group, &rule).await);
    is_silent.store(false, Ordering::Relaxed);
    let again = seen(&group, |it| it["role"] == "voter").await;
    assert!(again["id"].as_u64() > first["id"].as_u64(), "{again}");
    let leads = group.done("a", Method::GET, "/v1/leads").await;
    assert_eq!(leads["items"].as_array().unwrap().len(), 4, "{leads}");
    group.end().await;
}
