use std::net::SocketAddr;

use serde_json::Value;

use super::{timers::promise, *};

fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn held(holder: Option<&str>, version: u64) -> Option<Record> {
    Some(Record {
        holder: holder.map(str::to_owned),
        version: Some(version.to_string()),
    })
}

fn standby() -> Candidate {
    Candidate::new("b".to_owned())
}

#[test]
fn a_missing_released_or_own_lease_is_taken_at_once() {
    for record in [None, held(None, 1), held(Some("b"), 1)] {
        assert_eq!(standby().observe(record, Instant::now()), Step::Acquire);
    }
}

#[test]
fn a_held_or_deleted_lease_is_taken_after_ten_unchanged_seconds() {
    let start = Instant::now();
    for last in [held(Some("a"), 2), None] {
        let mut candidate = standby();
        assert_eq!(candidate.observe(held(Some("a"), 1), start), Step::Wait);
        for (second, step) in [
            (9, Step::Wait),
            (10, Step::Wait),
            (11, Step::Probe),
            (18, Step::Probe),
            (19, Step::Acquire),
        ] {
            let now = start + secs(second);
            assert_eq!(candidate.observe(last.clone(), now), step, "{second}");
        }
    }
}

/// The seconds, within 100, at which a holder that cannot renew stops and its standby takes over.
fn without_renewals(
    has_api: impl Fn(u64, Step) -> bool,
    answers: impl Fn(u64) -> bool,
) -> (Option<u64>, Option<u64>) {
    let start = Instant::now();
    let (mut term, mut candidate) = (Term::new(start), standby());
    let mut stopped = None;
    for second in 0..100 {
        let now = start + secs(second);
        if term.is_over(now) {
            stopped.get_or_insert(second);
        } else if term.is_overdue(now) {
            let answer = answers(second).then(|| promise(candidate.takeover(), now));
            term.extend(now, &[answer]);
        }
        match candidate.observe(held(Some("a"), 1), now) {
            step if !has_api(second, step) => candidate.fail(),
            Step::Acquire => return (stopped, Some(second)),
            _ => {}
        }
    }
    (stopped, None)
}

#[test]
fn a_holder_that_alone_is_cut_off_stops_before_the_takeover() {
    for answers in [true, false] {
        let ends = without_renewals(|_, _| true, |_| answers);
        assert_eq!(ends, (Some(8), Some(10)), "{answers}");
    }
}

#[test]
fn an_outage_of_the_api_server_stops_no_holder() {
    assert_eq!(without_renewals(|_, _| false, |_| true), (None, None));
    let only_reads = |_, step| step == Step::Wait;
    assert_eq!(without_renewals(only_reads, |_| true), (None, None));
}

#[test]
fn the_holder_stops_first_whenever_the_standby_recovers_or_falls_silent() {
    for recovers in 0..30 {
        for silent in 0..30 {
            let ends = without_renewals(|at, _| at >= recovers, |at| at < silent);
            assert!(
                matches!(ends, (Some(stopped), Some(taken)) if stopped + 2 <= taken),
                "{recovers}, {silent}: {ends:?}"
            );
        }
    }
}

#[test]
fn the_shortest_promise_counts_and_none_exceeds_the_lease() {
    let start = Instant::now();
    for (promises, ends) in [
        (vec![], 13),
        (vec![Some(secs(3_600))], 13),
        (vec![Some(secs(10)), Some(secs(7))], 10),
        (vec![Some(secs(10)), None], 8),
    ] {
        let mut term = Term::new(start);
        term.extend(start + secs(5), &promises);
        assert!(!term.is_over(start + secs(ends - 1)), "{promises:?}");
        assert!(term.is_over(start + secs(ends)), "{promises:?}");
    }
}

#[test]
fn a_takeover_keeps_the_resource_version_and_counts_a_transition() {
    let time = Timestamp::UNIX_EPOCH;
    let mut first = held_by(None, "a", time);
    first.metadata.resource_version = Some("7".to_owned());
    for (name, transitions) in [("a", 0), ("b", 1)] {
        let next = held_by(Some(first.clone()), name, time);
        assert_eq!(Some(record(&next)), held(Some(name), 7));
        assert_eq!(next.spec.unwrap().lease_transitions, Some(transitions));
    }
}

#[test]
fn a_new_term_starts_without_the_files_of_an_earlier_one() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("active");
    let files = TermFiles {
        state: Some(state.clone()),
        lease: dir.path().join("lease.json"),
    };
    files.reset().unwrap();
    fs::write(state.join("charge.json"), "{}").unwrap();
    fs::write(&files.lease, "{}").unwrap();
    files.reset().unwrap();
    assert_eq!(fs::read_dir(&state).unwrap().count(), 0);
    assert!(!files.lease.exists());
}

fn pod(name: &str, number: u8, edit: impl FnOnce(&mut Value)) -> Arc<Pod> {
    let ports = [("nodes", 7100), ("enrolment", 7101), ("election", 7102)];
    let ports = ports.map(|(name, port)| json!({ "name": name, "containerPort": port }));
    let mut pod = json!({
        "metadata": { "name": name, "uid": format!("uid-{name}") },
        "spec": { "nodeName": format!("n{number}"), "containers": [{ "name": "agent", "ports": ports }] },
        "status": { "podIP": format!("10.0.0.{number}"), "conditions": [{ "type": "Ready", "status": "True" }] },
    });
    edit(&mut pod);
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn terminate(pod: &mut Value) {
    pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
}

fn make_unready(pod: &mut Value) {
    pod["status"]["conditions"][0]["status"] = json!("False");
}

#[test]
fn the_holder_asks_only_pods_that_can_take_over() {
    let pods = vec![
        pod("a", 1, |_| {}),
        pod("b", 2, |_| {}),
        pod("c", 3, terminate),
        pod("d", 1, make_unready),
    ];
    let peers = Peers { own: "a", pods };
    assert_eq!(peers.standbys(), [SocketAddr::from(([10, 0, 0, 2], 7102))]);
}

#[test]
fn the_node_of_a_crashed_holder_is_still_waited_for() {
    let pods = vec![
        pod("a", 1, |_| {}),
        pod("unplugged", 2, |_| {}),
        pod("crashed", 3, make_unready),
        pod("beside", 1, |_| {}),
    ];
    let peers = Peers { own: "a", pods };
    assert_eq!(peers.silent_node_of("unplugged").as_deref(), Some("n2"));
    assert_eq!(peers.silent_node_of("crashed"), None);
    assert_eq!(peers.silent_node_of("beside"), None);
}

#[test]
fn the_service_leads_to_the_holder_alone_and_never_to_a_terminating_pod() {
    let pods = vec![pod("a", 1, make_unready), pod("b", 2, terminate)];
    let slice = |own| {
        let pods = pods.clone();
        Peers { own, pods }.slice(IpAddr::from([0_u8; 4]))
    };
    assert_eq!(slice("b"), None);
    let slice = slice("a").unwrap();
    let endpoint =
        json!({ "addresses": ["10.0.0.1"], "conditions": { "ready": true }, "nodeName": "n1" });
    assert_eq!(slice["endpoints"], json!([endpoint]));
    assert_eq!(slice["ports"][1]["port"], 7101);
    assert_eq!(slice["metadata"]["ownerReferences"][0]["uid"], "uid-a");
}

#[test]
fn a_dual_stack_holder_publishes_the_address_of_the_services_family() {
    let pods = vec![pod("a", 1, |it| {
        it["status"]["podIPs"] = json!([{ "ip": "10.0.0.1" }, { "ip": "fd00::1" }]);
    })];
    let peers = Peers { own: "a", pods };
    for (listen, family, address) in [("0.0.0.0", "IPv4", "10.0.0.1"), ("::", "IPv6", "fd00::1")] {
        let slice = peers.slice(listen.parse().unwrap()).unwrap();
        assert_eq!(slice["addressType"], family);
        assert_eq!(slice["endpoints"][0]["addresses"], json!([address]));
    }
}

#[tokio::test]
async fn a_standby_tells_how_long_it_will_wait() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, receiver) = watch::channel(Status::default());
    tokio::spawn(status::serve(listener, receiver));
    assert_eq!(status::ask(address).await, Some(LEASE_DURATION));
    sender.send_modify(|it| it.takeover = Some(now()));
    assert_eq!(status::ask(address).await, Some(Duration::ZERO));
}
