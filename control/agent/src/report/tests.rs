use std::time::Duration;

use control_model::{
    goal::Writers,
    report::{PathCause, PeerPath},
};
use netmanager_api::stream::{DrainingFlows, Endpoint, FromNode, InstanceRef, Measured};

use super::*;
use crate::reconcile::tests::{Scene, id, run};

/// A scene in which instance s@1 is to run and is in `state` on n1.
fn with(state: State) -> Scene {
    let mut scene = Scene::new();
    scene.order(&id("s", 1), run(1, Writers::Many));
    scene.has(&id("s", 1), "n1", state);
    scene
}

fn attached(mut scene: Scene) -> Scene {
    let endpoints = vec![Endpoint {
        pod: String::new(),
        number: 2,
        addr6: "fd00::2".parse().unwrap(),
        addr4: Some("10.16.0.2".parse().unwrap()),
        instance: Some(InstanceRef {
            service: "s".to_owned(),
            instance: 0,
            epoch: 1,
        }),
    }];
    let now = scene.now;
    let node = scene.nodes.get_mut("n1").unwrap();
    assert!(node.handle_message(1, FromNode::Endpoints { endpoints }, now));
    scene
}

fn report_of(scene: &Scene) -> InstanceReport {
    report(&scene.view()).instances.remove(0)
}

#[test]
fn an_instance_is_ready_once_it_serves_and_its_node_names_its_endpoint() {
    assert_eq!(report_of(&with(State::Serving)).phase, Phase::Starting);
    let ready = report_of(&attached(with(State::Serving)));
    assert_eq!(ready.phase, Phase::Ready);
    let endpoint = ready.endpoint.unwrap();
    assert_eq!(endpoint.addr6.to_string(), "fd00::2");
    for (state, phase) in [
        (State::Starting, Phase::Starting),
        (State::Silent, Phase::NotReady),
        (State::Restarting, Phase::NotReady),
        (State::Refused, Phase::Refused),
        (State::Stopping, Phase::Starting),
        (State::Gone, Phase::Starting),
    ] {
        assert_eq!(report_of(&attached(with(state))).phase, phase, "{state:?}");
    }
}

#[test]
fn a_pod_with_a_volume_of_its_image_has_data_unless_that_is_scratch() {
    for (path, has_data) in [("/data", Some(true)), ("/var/cache/app", None)] {
        let mut scene = attached(with(State::Serving));
        let found = &mut scene.nodes.get_mut("n1").unwrap().measured.image_volumes;
        found.insert("fd00::2".parse().unwrap(), [path.to_owned()].into());
        scene.statuses.get_mut(&id("s", 1)).unwrap().reason.clear();
        let reported = report_of(&scene);
        assert_eq!(reported.image.has_data, has_data);
        assert_eq!(reported.reason.contains(path), has_data.is_some());
    }
}

#[test]
fn connections_are_closed_only_on_request_and_for_the_instances_own_probe() {
    let silent_host = format!("{HOST_AWAITED} n1");
    for (is_asked, state, reason, closes) in [
        (true, State::Silent, "status 500", true),
        (false, State::Silent, "status 500", false),
        (true, State::Silent, &silent_host, false),
        (true, State::Silent, POD_UNREADY, false),
        (true, State::Restarting, "", false),
        (true, State::Stopping, "", false),
        (true, State::Serving, "", false),
    ] {
        let (mut scene, id) = (attached(with(state)), id("s", 1));
        let mut want = run(1, Writers::Many);
        if let Want::Run(run) = &mut want {
            run.closes_connections = is_asked;
        }
        scene.order(&id, want);
        scene.statuses.get_mut(&id).unwrap().reason = reason.to_owned();
        assert_eq!(
            report_of(&scene).closes_connections,
            closes,
            "{state:?} {reason}"
        );
        scene.order(&id, Want::Stop);
        assert!(!report_of(&scene).closes_connections, "it terminates");
    }
}

#[test]
fn an_order_to_stop_is_answered_with_stopped_only_when_nothing_is_left() {
    for (state, phase) in [
        (State::Serving, Phase::NotReady),
        (State::Stopping, Phase::NotReady),
        (State::Gone, Phase::Stopped),
        (State::Refused, Phase::Stopped),
    ] {
        let mut scene = attached(with(state));
        scene.order(&id("s", 1), Want::Stop);
        assert_eq!(report_of(&scene).phase, phase, "{state:?}");
    }
}

#[test]
fn an_instance_that_is_being_stopped_keeps_its_endpoint() {
    for (state, has_endpoint) in [(State::Stopping, true), (State::Gone, false)] {
        let mut scene = attached(with(state));
        scene.order(&id("s", 1), Want::Stop);
        let endpoint = report_of(&scene).endpoint;
        assert_eq!(endpoint.is_some(), has_endpoint, "{state:?}");
    }
}

#[test]
fn a_verdict_is_told_when_nothing_of_the_instance_is_left() {
    let refused = Verdict::Refused("no room".to_owned());
    for (verdict, phase) in [(Verdict::Fenced, Phase::Stopped), (refused, Phase::Refused)] {
        let mut scene = attached(with(State::Stopping));
        scene.ledger.verdicts.insert(id("s", 1), verdict);
        assert_eq!(report_of(&scene).phase, Phase::NotReady);
        scene.has(&id("s", 1), "n1", State::Gone);
        assert_eq!(report_of(&scene).phase, phase);
    }
}

#[test]
fn an_instance_on_a_node_that_is_away_is_not_ready_unless_it_serves_on_undisturbed() {
    let mut scene = attached(with(State::Serving));
    let now = scene.now;
    scene.nodes.get_mut("n1").unwrap().broke(1, now);
    assert_eq!(report_of(&scene).phase, Phase::NotReady);
    scene.seen.insert(id("s", 1), 1);
    assert_eq!(report_of(&scene).phase, Phase::Ready);
    scene.after(Duration::from_secs(3600));
    assert_eq!(report_of(&scene).phase, Phase::Ready);
    assert!(!report(&scene.view()).nodes["n1"].ready);
    assert!(report(&scene.view()).nodes["n2"].ready);
}

#[test]
fn only_an_agent_that_spreads_replicas_over_its_nodes_says_so() {
    let scene = Scene::new();
    for (strategy, has_scheduler, spreads) in [
        (NodeStrategy::Spread, false, true),
        (NodeStrategy::Spread, true, false),
        (NodeStrategy::Pack, false, false),
    ] {
        let view = View {
            restore_at: None,
            strategy,
            has_scheduler,
            ..scene.view()
        };
        assert_eq!(report(&view).nodes["n1"].host.spreads, spreads);
    }
}

#[test]
fn an_instance_without_an_order_is_reported_so_that_it_can_be_adopted() {
    let mut scene = attached(with(State::Serving));
    scene.orders.clear();
    let stranger = report_of(&scene);
    assert_eq!((stranger.id, stranger.phase), (id("s", 1), Phase::Ready));
}

#[test]
fn a_node_passes_on_what_it_measured_without_the_noise() {
    let mut scene = Scene::new();
    let instance = InstanceRef {
        service: "s".to_owned(),
        instance: 0,
        epoch: 1,
    };
    let now = scene.now;
    let node = scene.nodes.get_mut("n1").unwrap();
    let measured = |rtt, flows| {
        FromNode::Measured(Measured {
            rtt_us: [(2, rtt)].into(),
            unreachable: Vec::new(),
            reached: vec![instance.clone()],
            draining_flows: vec![DrainingFlows {
                instance: instance.clone(),
                flows,
            }],
            coordinate: None,
            ..Measured::default()
        })
    };
    node.handle_message(1, measured(20_000, 250), now);
    let first = report(&scene.view());
    assert_eq!(first.nodes["n1"].reached, [id("s", 1)]);
    assert_eq!(first.nodes["n1"].draining_flows, [(id("s", 1), 128)]);
    let node = scene.nodes.get_mut("n1").unwrap();
    node.handle_message(1, measured(20_400, 131), now);
    assert_eq!(report(&scene.view()), first);
}

#[test]
fn an_instance_that_listens_on_ipv6_alone_is_no_ipv4_backend_and_says_so() {
    let mut scene = attached(with(State::Serving));
    for (v4, v6, addr4, reason) in [
        (true, true, true, ""),
        (true, false, true, ""),
        (false, true, false, "it listens on IPv6 alone"),
    ] {
        let status = scene.statuses.get_mut(&id("s", 1)).unwrap();
        status.reason.clear();
        status.families = Families { v4, v6 };
        let report = report(&scene.view());
        let instance = &report.instances[0];
        let endpoint = instance.endpoint.as_ref().unwrap();
        assert_eq!(
            (instance.phase, endpoint.addr4.is_some()),
            (Phase::Ready, addr4)
        );
        assert!(instance.reason.starts_with(reason), "{}", instance.reason);
        assert_eq!(instance.reason.is_empty(), reason.is_empty());
    }
}

/// The report of n1 after it says `measured`, so many seconds into the scene.
fn after(scene: &mut Scene, second: u64, measured: Measured) -> NodeReport {
    let at = scene.now + Duration::from_secs(second);
    let node = scene.nodes.get_mut("n1").unwrap();
    assert!(node.handle_message(1, FromNode::Measured(measured), at));
    report(&scene.view()).nodes.remove("n1").unwrap()
}

fn answering(peer: u32) -> Measured {
    Measured {
        rtt_us: [(peer, 20_000)].into(),
        ..Measured::default()
    }
}

/// A fault without a cause.
fn silent(peer: u32) -> Measured {
    Measured {
        unreachable: vec![peer],
        ..Measured::default()
    }
}

#[test]
fn a_node_passes_on_its_paths_with_their_causes() {
    let relayed = PeerPath {
        cause: PathCause::UdpBlocked,
        relay: "lead/a".to_owned(),
    };
    let cut = PeerPath::broken(PathCause::NoRelay);
    let measured = Measured {
        unreachable: vec![3, 4],
        paths: [(2, relayed.clone()), (3, cut.clone()), (4, relayed.clone())].into(),
        tunnel_mtu: 1_420,
        path_mtu: [(2, 1_280)].into(),
        ..answering(2)
    };
    let node = after(&mut Scene::new(), 0, measured);
    let silent = PeerPath::broken(PathCause::NoAnswer);
    assert_eq!(node.paths, [(2, relayed), (3, cut), (4, silent)].into());
    assert_eq!(
        (node.tunnel_mtu, node.path_mtu),
        (1_420, [(2, 1_280)].into())
    );
    assert!(!node.version.is_empty());
}

#[test]
fn a_node_passes_on_why_it_lacks_its_table() {
    let measured = Measured {
        table_failure: "a map is full".to_owned(),
        ..Measured::default()
    };
    assert_eq!(
        after(&mut Scene::new(), 0, measured).host.table_failure,
        "a map is full"
    );
}

#[test]
fn a_dead_peer_changes_the_report_once() {
    let mut scene = Scene::new();
    assert_eq!(after(&mut scene, 0, answering(2)).rtt_us.len(), 1);
    for second in 1..5 {
        let doubted = after(&mut scene, second, silent(2));
        assert!(
            doubted.paths.is_empty() && doubted.rtt_us.len() == 1,
            "it may be slow"
        );
    }
    let first = after(&mut scene, 5, silent(2));
    assert_eq!(first.paths[&2].cause, PathCause::NoAnswer);
    assert!(first.rtt_us.is_empty());
    for second in 6..20 {
        assert_eq!(after(&mut scene, second, silent(2)), first);
    }
    assert!(after(&mut scene, 20, Measured::default()).paths.is_empty());
}

#[test]
fn a_queue_that_swings_is_reported_once_and_ends_soon_after_it() {
    let mut scene = Scene::new();
    let mut queues = Vec::new();
    for second in 0..100 {
        let mut measured = answering(2);
        let queue_ms = [2_000, 3_000, 0, 900][second as usize % 4];
        measured.flaws.entry(2).or_default().queue_ms = queue_ms * u32::from(second < 70);
        queues.push(
            after(&mut scene, second, measured)
                .flaws
                .get(&2)
                .map(|it| it.queue_ms),
        );
    }
    queues.dedup();
    assert_eq!(queues, [Some(2_000), None]);
}

#[test]
fn a_flapping_peer_changes_the_report_every_ten_seconds_and_ends_as_it_is() {
    let mut scene = Scene::new();
    let mut reports = Vec::new();
    for second in 0..300 {
        let measured = if second % 8 < 2 { answering } else { silent };
        reports.push(after(&mut scene, second, measured(2)));
    }
    reports.dedup();
    assert!((25..=37).contains(&reports.len()), "{}", reports.len());
    assert!(after(&mut scene, 310, answering(2)).paths.is_empty());
}
