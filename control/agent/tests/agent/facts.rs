//! Prices and carbon intensity that change while the agent runs.

use std::fs;

use control_api::stream::FromAgent;
use control_model::facts::ClusterFacts;
use weft_testkit::{authority::Authority, log::Log};

use crate::{
    CONFIG, LEASE, Running,
    fake::{AgentStream, FakeDriver, FakeLead, soon},
};

async fn next_facts(stream: &mut AgentStream) -> ClusterFacts {
    let facts = |message| match message {
        FromAgent::Facts(facts) => Some(facts),
        _ => None,
    };
    stream.next("the new facts", facts).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn facts_that_change_are_told_on_the_same_stream_and_a_broken_file_changes_none() {
    let authority = Authority::new();
    let mut lead = FakeLead::start(&authority.issue("lead/a")).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("agent.yaml");
    fs::write(&file, CONFIG).unwrap();
    let own = authority.issue("agent/edge");
    let leads = vec![lead.address];
    let agent = Running::start_from(own, leads, None, FakeDriver::new(), Some(file.clone())).await;
    let mut stream = soon("a stream", lead.streams.recv()).await.unwrap();
    assert_eq!(stream.hello.facts.carbon_g_kwh, 1);
    stream.welcome(1, LEASE).await;

    let dirty = CONFIG.replace("carbon_g_kwh: 1", "carbon_g_kwh: lots");
    fs::write(&file, dirty).unwrap();
    Log::says(&["failed to reload the cluster's facts", "agent.yaml"]).await;
    let by_night = CONFIG.replace("carbon_g_kwh: 1", "carbon_g_kwh: 40");
    fs::write(&file, by_night).unwrap();
    let facts = next_facts(&mut stream).await;
    assert_eq!(
        facts,
        ClusterFacts {
            carbon_g_kwh: 40,
            ..stream.hello.facts.clone()
        }
    );

    // The next lead hears it in the hello.
    drop(stream);
    let stream = soon("the next stream", lead.streams.recv()).await.unwrap();
    assert_eq!(stream.hello.facts, facts);
    agent.end().await;
}
