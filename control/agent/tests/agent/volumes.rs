//! Volume lists and deletions on the lead stream.

use control_api::stream::{Assignments, FromAgent, ToAgent};
use control_model::volume::{VolumeId, VolumeReport};
use weft_testkit::authority::Authority;

use crate::{
    LEASE, Running,
    fake::{AgentStream, FakeDriver, FakeLead, soon},
};

fn list(bytes: u64) -> Vec<VolumeReport> {
    let id = VolumeId {
        service: "shop/app/db".to_owned(),
        instance: 0,
        name: "data".parse().unwrap(),
    };
    vec![VolumeReport::new(id, bytes)]
}

async fn next_list(stream: &mut AgentStream) -> Vec<VolumeReport> {
    let volumes = |message| match message {
        FromAgent::Volumes(volumes) => Some(volumes),
        _ => None,
    };
    stream.next("a list of volumes", volumes).await
}

#[tokio::test]
async fn volumes_are_listed_and_deleted_on_a_lead_s_order() {
    let authority = Authority::new();
    let mut lead = FakeLead::start(&authority.issue("lead/a")).await;
    let driver = FakeDriver::new();
    driver.volumes.send_replace(Some(list(0).into()));
    let agent = Running::start(&authority, vec![lead.address], None, driver.clone()).await;
    let mut stream = lead.stream().await;
    stream.welcome(1, LEASE).await;
    assert_eq!(next_list(&mut stream).await, list(0));
    driver.volumes.send_replace(Some(list(4096).into()));
    assert_eq!(next_list(&mut stream).await, list(4096));
    let unwanted = vec![list(0).remove(0).id];
    let orders = Assignments {
        revision: (0, 2),
        delete_volumes: unwanted.clone(),
        ..Assignments::default()
    };
    stream.say(ToAgent::Assignments(orders)).await;
    let mut to_delete = driver.unwanted.subscribe();
    let deletion = to_delete.wait_for(|to_delete| *to_delete == unwanted);
    soon("a deletion", deletion).await.unwrap();
    agent.end().await;
}
