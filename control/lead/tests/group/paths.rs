//! The paths between nodes in the API and the metrics.

use control_api::{
    http::{List, Node, Service, Status},
    rollout::{Rollout, SlotState},
    stream::FromAgent,
};
use control_model::report::{InstanceReport, PathCause, PathState, PeerPath};
use weft_testkit::wait::{undisturbed, wait_until};

use crate::{
    agents::{TestAgent, running},
    clusters::{join, say, until},
    goal,
    mesh::{LIMIT, TestMesh},
};

const CALLER: &str = "    - { name: client, command: [/bin/true] }
  links: [{ from: client, to: web }]
  grants: [{ toHostsOf: edge }]
";

/// Reports `web` on n1 and `client` on n2, with the cause that n2 gives for its path to n1; `None` if it knows none.
async fn report(agent: &TestAgent, path: Option<PathCause>) -> Result<(), String> {
    let on_its_node = |it: InstanceReport| InstanceReport {
        node: if it.id.service.ends_with("web") {
            "n1"
        } else {
            "n2"
        }
        .to_owned(),
        ..it
    };
    let instances = agent.to_run();
    let mut message = say(
        "edge",
        instances.iter().map(running).map(on_its_node).collect(),
    );
    if let FromAgent::Report(report) = &mut message {
        let mut second = report.nodes["n1"].clone();
        "Zm9n".clone_into(&mut second.public_key);
        (second.version, second.tunnel_mtu) = ("0.2.0".to_owned(), 1_420);
        second
            .paths
            .extend(path.map(|it| (1, PeerPath::broken(it))));
        report.nodes.insert("n2".to_owned(), second);
    }
    agent.say(message).await
}

/// The rollout, once a link's reason or note has these words.
async fn rollout(mesh: &TestMesh, words: &str) -> Rollout {
    let get = async || -> Rollout { mesh.get("a", "/v1/rollouts/shop/one").await.1 };
    wait_until(words, LIMIT, async || {
        let it = get().await;
        it.blocked_links
            .iter()
            .map(|it| &it.reason)
            .chain(&it.notes)
            .any(|it| it.contains(words))
    })
    .await;
    get().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_waits_for_the_path_of_its_link_and_every_view_names_a_break() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut edge = join(&mesh, "edge").await?;
        until(&mesh, "ready", |list| list.iter().all(|it| it.ready == 1)).await?;
        mesh.ask_ok("a", "POST", "/v1/applications", &(goal("one") + CALLER)).await;
        edge.hear("two runs", |it| it.to_run().len() == 2).await?;

        report(&edge, None).await?;
        let unknown = rollout(&mesh, "not measured yet").await;
        assert_eq!(unknown.waiting[0].state, SlotState::Starting);

        report(&edge, Some(PathCause::NoRelay)).await?;
        let broken = rollout(&mesh, "edge/n2 does not reach edge/n1").await;
        assert_eq!((broken.updated, &*broken.waiting[0].slot), (1, "shop/one/client#0"));
        assert!(broken.waiting[0].reason.contains(PathCause::NoRelay.remedy()));
        let warning = "calls from the hosts of edge to web fail on 1 of 2 nodes";
        assert!(broken.warnings.iter().any(|it| it.starts_with(warning)), "{broken:?}");
        let (_, nodes): (_, List<Node>) = mesh.get("a", "/v1/nodes").await;
        let (node, path) = (&nodes.items[1], &nodes.items[1].paths[0]);
        assert_eq!((&*path.peer, path.state), ("edge/n1", PathState::Unreachable));
        assert_eq!((node.version.as_deref(), node.tunnel_mtu), (Some("0.2.0"), Some(1_420)));
        let (_, status): (_, Status) = mesh.get("a", "/v1/status").await;
        assert_eq!(status.paths.unwrap().breaks[0].nodes, ["edge/n2", "edge/n1"]);
        let (_, services): (_, List<Service>) = mesh.get("a", "/v1/services").await;
        assert!(services.items[0].notes[0].contains("link client -> web"));
        let series = r#"weft_lead_cluster_paths{lead="a",cluster="edge",peer_cluster="edge",state="unreachable"}"#;
        assert_eq!(mesh.scrape("a").await[series], 1.0);

        report(&edge, Some(PathCause::UdpBlocked)).await?;
        let relayed = rollout(&mesh, "through a relay").await;
        assert!(relayed.waiting.is_empty() && relayed.blocked_links.is_empty());
        assert_eq!(relayed.warnings, [""; 0]);
        let (_, status): (_, Status) = mesh.get("a", "/v1/status").await;
        let example = &status.paths.unwrap().relayed_examples[0];
        assert_eq!(example.remedy, PathCause::UdpBlocked.remedy());
        mesh.end().await;
        Ok(())
    })
    .await;
}
