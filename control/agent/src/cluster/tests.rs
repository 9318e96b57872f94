use super::*;
use crate::reconcile::tests::{hello, needs};

#[test]
fn the_first_report_does_not_wait_for_the_node_of_a_silent_agent() {
    let start = Instant::now();
    let capacity = ["n1", "n2"].map(|name| (name.to_owned(), needs(1000)));
    let mut cluster = Cluster::new(capacity.into(), RestoredState::default(), start);
    cluster.has_scheduler = true;
    cluster.nodes.get_mut("n1").unwrap().has_listed = true;
    for (silent, is_enough) in [(None, false), (Some("n1"), false), (Some("n2"), true)] {
        cluster.silent_node = silent.map(str::to_owned);
        assert_eq!(cluster.knows_enough(start), is_enough, "{silent:?}");
    }
}

#[test]
fn a_single_writer_may_run_until_the_lease_ends_or_its_node_was_away_for_one() {
    let start = Instant::now();
    let after = |seconds| start + Duration::from_secs(seconds);
    let capacity = ["n1", "n2"].map(|name| (name.to_owned(), needs(1000)));
    let mut cluster = Cluster::new(capacity.into(), RestoredState::default(), start);
    assert_eq!(cluster.lease(start), Lease::default());
    let lease_ms = 10_000;
    cluster.welcomed(
        Welcome {
            session: 1,
            lease_ms,
            protocol: control_api::protocol::Protocol::OWN,
            wants_records: false,
            spread_ms: 0,
            goes_on: false,
            orders_stand: false,
            relays: false,
        },
        after(1),
    );
    for node in cluster.nodes.values_mut() {
        node.connected(1, hello("n"), after(1));
    }
    let ends = Some(after(11));
    let cut_off = BTreeMap::new();
    assert_eq!(cluster.lease(after(2)), Lease { ends, cut_off });
    cluster.nodes.get_mut("n2").unwrap().broke(1, after(2));
    cluster.renewed(Duration::from_secs(10), after(3));
    let ends = Some(after(13));
    let cut_off = BTreeMap::from([("n2".to_owned(), after(12))]);
    assert_eq!(cluster.lease(after(3)), Lease { ends, cut_off });
}

#[test]
fn a_lost_cluster_still_owes_its_stops_after_its_agent_restarts() {
    let now = Instant::now();
    let life = |lead_session: LeadSession, session| {
        let kept = RestoredState {
            lead_session,
            ..RestoredState::default()
        };
        let mut cluster = Cluster::new(BTreeMap::new(), kept, now);
        let before = cluster.lead_session.contact;
        let welcome = Welcome {
            session,
            lease_ms: 10_000,
            protocol: control_api::protocol::Protocol::OWN,
            wants_records: false,
            spread_ms: 0,
            goes_on: false,
            orders_stand: true,
            relays: false,
        };
        cluster.welcomed(welcome, now);
        (before, cluster.view(&Statuses::new(), now).cut_off, cluster)
    };
    let (_, cut_off, mut first) = life(LeadSession::default(), 1);
    assert!(!cut_off, "it is new");
    let (before, cut_off, lost) = life(first.lead_session.clone(), 2);
    assert_eq!((before, cut_off), (Contact::Settled, true));
    let (before, cut_off, mut again) = life(lost.lead_session.clone(), 2);
    assert_eq!((before, cut_off), (Contact::StopsFirst, true));
    for (cluster, contact) in [
        (&mut first, Contact::Settled),
        (&mut again, Contact::StopsFirst),
    ] {
        cluster.ordered(Assignments::default(), now);
        cluster.parted();
        assert_eq!(cluster.lead_session.contact, contact);
    }
    // No stops are pending.
    again.ordered(Assignments::default(), now);
    again.observe(&Statuses::new(), now);
    let (before, cut_off, _) = life(again.lead_session.clone(), 2);
    assert_eq!((before, cut_off), (Contact::Settled, false));
}

#[test]
fn neither_a_restart_of_the_agent_nor_a_hello_gives_a_node_that_is_away_more_time() {
    let start = Instant::now();
    let after = |seconds| start + Duration::from_secs(seconds);
    let kept = RestoredState {
        lead_session: LeadSession {
            lease: Some(Duration::from_secs(10)),
            ..LeadSession::default()
        },
        lease_ends: Some(after(17)),
        away: BTreeMap::from([("n1".to_owned(), start)]),
        ..RestoredState::default()
    };
    let capacity = BTreeMap::from([("n1".to_owned(), needs(1000))]);
    let mut cluster = Cluster::new(capacity, kept, after(8));
    let cut_off = BTreeMap::from([("n1".to_owned(), after(10))]);
    cluster.look(Duration::ZERO, after(8));
    assert_eq!(cluster.lease(after(8)).cut_off, cut_off);
    let mut hello = hello("n1");
    hello.applied = None;
    let node = cluster.nodes.get_mut("n1").unwrap();
    node.connected(1, hello, after(9));
    cluster.look(Duration::ZERO, after(9));
    assert_eq!(cluster.lease(after(9)).cut_off, cut_off);
}
