//! Traffic and CPU use on their way to the leads.

use std::collections::BTreeMap;

use control_api::stream::{FromAgent, ToAgent};
use control_model::goal::Writers;
use netmanager_api::stream::{CallerTraffic, FromNode, Measured, NodeTraffic};

use crate::{LEASE, Running, bring_up, empty_service, id, revision, table};

const CALLEE: &str = "shop/other/details";

#[tokio::test]
async fn traffic_and_cpu_use_go_to_the_lead() {
    let (authority, mut lead, agent) = Running::with_lead().await;
    let (mut stream, mut node) =
        bring_up(&authority, &agent, &mut lead, Writers::Many, LEASE).await;
    let mut linked = table(12, 1);
    linked.services.push(empty_service(CALLEE.to_owned(), 5));
    let tables = BTreeMap::from([("n1".to_owned(), linked)]);
    stream.say(ToAgent::Tables(tables)).await;
    assert_eq!(node.table().await, Some(revision(12)));
    let calls = CallerTraffic {
        endpoint: 2,
        service: 5,
        policy: "closest".to_owned().try_into().unwrap(),
        milli_calls_s: 100_000,
        bytes_s: 50_000,
    };
    let measured = Measured {
        traffic: Some(NodeTraffic {
            callers: vec![calls],
            ..NodeTraffic::default()
        }),
        ..Measured::default()
    };
    node.say(FromNode::Measured(measured)).await;

    let has_both = |message| match message {
        FromAgent::Usage(it) if !it.links.is_empty() && !it.instances.is_empty() => Some(it),
        _ => None,
    };
    let usage = stream.next("traffic and CPU use", has_both).await;
    let (link, instance) = (&usage.links[0], &usage.instances[0]);
    assert_eq!(link.from.to_string(), id(1).service);
    assert_eq!(link.to.to_string(), CALLEE);
    assert_eq!(
        (link.policy, link.rate.milli_calls_s),
        (calls.policy, 100_000)
    );
    assert_eq!(instance.id, id(1));
    // The fake driver's instances use half a processor.
    assert!((300..=700).contains(&instance.cpu_milli), "{usage:?}");

    agent.end().await;
}
