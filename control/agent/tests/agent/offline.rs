//! The tables of a cluster that no lead answers.

use netmanager_api::{
    stream::ToNode,
    table::{Backend, BackendState},
};

use super::*;

/// Waits for a table in which instance 1 is ready at this endpoint of node 1, and returns its revision.
async fn serves_at(node: &mut FakeNode, endpoint: u16) -> Revision {
    let is_it =
        |it: &Backend| it.state == BackendState::Ready && it.addr6.segments()[7] == endpoint;
    let listed = async {
        loop {
            if let ToNode::Table(table) = node.word().await.unwrap()
                && matches!(&table.services[0].backends[..], [only] if is_it(only))
            {
                return table.revision;
            }
        }
    };
    soon("a table with the instance", listed).await
}

#[tokio::test]
async fn a_host_that_reboots_without_leads_reaches_its_own_instance() {
    let authority = Authority::new();
    let mut lead = FakeLead::start(&authority.issue("lead/a")).await;
    let (leads, state) = (vec![lead.address], Some(authority.state()));
    let agent = Running::start(&authority, leads.clone(), state.clone(), FakeDriver::new()).await;
    let (stream, mut node) = bring_up(&authority, &agent, &mut lead, Writers::Many, LEASE).await;
    // The leads have not heard that it is ready.
    let mut last = table(30, 1);
    last.services.push(empty_service(id(1).service, 1));
    let last = BTreeMap::from([("n1".to_owned(), last)]);
    stream.say(ToAgent::Tables(last)).await;
    assert_eq!(serves_at(&mut node, 2).await, revision(30));
    lead.die(stream).await;
    agent.end().await;

    let agent = Running::start(&authority, leads, state, FakeDriver::new()).await;
    let mut node = ready_node(&authority, agent.address, "n1", 30).await;
    agent.driver.reaches(&id(1), State::Starting).await;
    let mut rebooted = fake_cluster::Node::default();
    rebooted.apply(&table(30, 1));
    // Endpoint numbers are never reused.
    rebooted.attach(&id(1));
    rebooted.attach(&id(1));
    node.say(node_messages::endpoints(&rebooted)).await;
    agent.driver.set(&id(1), State::Serving);
    assert_eq!(serves_at(&mut node, 3).await, revision(30));
    agent.end().await;
}
