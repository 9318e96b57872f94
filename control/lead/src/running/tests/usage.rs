//! Usage on its way from a follower to the leader, and back.

use control_model::{
    facts::ClusterFacts,
    goal::{self, Tier},
    name::{Name, ServiceName},
    usage::{EnteringUsage, Rate, Usage},
};
use control_state::command::Command;
use weft_lead_leader::ask::Ask;

use super::*;

const SCALED: &str = r"
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop, namespace: default }
spec:
  services:
    - name: web
      command: [web]
      ports: [{ name: http, port: 80 }]
      autoscale: { max: 3, callsPerInstance: 100 }
  grants:
    - { toHostsOf: edge }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_that_a_follower_hears_scales_the_service_and_shows_on_that_follower() {
    let group = Group::start(Arc::new(|_: &Message<'_>| Fate::Arrives)).await;
    let end = Instant::now() + 2 * LIMIT;
    while !group.running[0].read(|base| base.meta().mesh().is_some()) {
        assert!(Instant::now() < end, "the mesh has not begun");
        sleep(LOOK).await;
    }
    let mut leads = group.running.iter().map(|running| &running.lead);
    let follower = leads.find(|lead| !lead.leads()).unwrap();
    let cluster: Name = "edge".parse().unwrap();
    let commands = vec![
        Command::RegisterCluster {
            cluster: cluster.clone(),
            session: 1,
            facts: Box::new(ClusterFacts::new(Tier::Edge, "de")),
            term: 0,
        },
        Command::Apply(goal::parse(SCALED).unwrap().remove(0).into()),
    ];
    let done = follower.propose(commands).await.unwrap();
    assert!(done.outcomes.iter().all(Result::is_ok), "{done:?}");

    let web: ServiceName = "default/shop/web".parse().unwrap();
    let usage = Usage {
        entering: vec![EnteringUsage {
            service: web.clone(),
            policy: "closest".to_owned().try_into().unwrap(),
            rate: Rate {
                milli_calls_s: 250_000,
                bytes_s: 0,
            },
        }],
        counts_traffic: true,
        ..Usage::default()
    };
    while follower
        .replica
        .read(|base| base.applications().goal(&web).map(|it| it.replicas))
        != Some(3)
    {
        assert!(Instant::now() < end, "the service is not scaled");
        follower.note_usage(cluster.clone(), usage.clone());
        let renew = Ask::Renew {
            round_trip_ms: None,
            cluster: cluster.clone(),
            session: 1,
        };
        follower.ask(renew).await.unwrap();
        sleep(LOOK).await;
    }
    let live = follower.live(Some(web.app())).await.unwrap();
    assert_eq!(live.autoscalers[&web].desired, 3);
    let report = follower.report(0, u64::MAX).await;
    assert!(report.gaps[0].to_ms < report.to_ms, "{report:?}");
    group.end().await;
}
