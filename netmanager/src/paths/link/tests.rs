use bytes::Bytes;

use super::*;

const PEER: SocketAddr = SocketAddr::new(
    std::net::IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)),
    7,
);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Polls a direct link every 500 ms with the counters of `at`; returns the first action and its time.
fn first_action(at: impl Fn(u64) -> (u64, u64)) -> Option<(u64, Action)> {
    let mut link = Link::new(1, 2);
    (0..60_000).step_by(500).find_map(|now| {
        let (rx_bytes, tx_bytes) = at(now);
        let sample = Sample {
            endpoint: Endpoint::Direct(PEER),
            rx_bytes,
            tx_bytes,
        };
        Some((now, link.observe(sample, ms(now))?))
    })
}

fn datagram(kind: u8, length: u16) -> Train {
    Train::new(length, Bytes::from(vec![kind; length.into()])).unwrap()
}

#[test]
fn a_path_that_answers_stays_direct() {
    assert_eq!(first_action(|now| (now / 1_000, (now + 500) / 1_000)), None);
}

#[test]
fn unanswered_probes_lead_back_to_the_shim() {
    let cut_after_5_s = |now: u64| (now.min(5_000) / 1_000, now / 1_000);
    assert_eq!(
        first_action(cut_after_5_s),
        Some((8_500, Action::PointAtShim))
    );
}

#[test]
fn a_last_reply_is_no_stall_and_an_idle_path_is_kept_alive() {
    let one_reply = |now| (u64::from(now >= 1_000), u64::from(now >= 1_500));
    assert_eq!(
        first_action(one_reply),
        Some((26_500, Action::KeepAlive(PEER)))
    );
}

#[test]
fn a_probe_after_a_keepalive_gets_time_for_its_reply() {
    let sent = |now| u64::from(now >= 1_000) + u64::from(now >= 9_000);
    let action = first_action(|now| (u64::from(now >= 9_500), sent(now)));
    assert_eq!(action, Some((34_000, Action::KeepAlive(PEER))));
}

#[test]
fn a_quiet_peer_keeps_getting_direct_copies_until_it_is_heard() {
    let mut link = Link::new(1, 2);
    let sample = |endpoint, rx_bytes, tx_bytes| Sample {
        endpoint,
        rx_bytes,
        tx_bytes,
    };
    let mut polls = (0..3_000).step_by(500);
    assert!(polls.any(|now| {
        link.observe(sample(Endpoint::Direct(PEER), 0, now), ms(now))
            .is_some()
    }));
    let bulk = |link: &mut Link| link.copies(TRIAL_BYTES, Relay::Present, ms(3_000));
    assert_eq!(bulk(&mut link), Copies::NewTrial);
    assert_eq!(bulk(&mut link), Copies::Likeliest);
    link.observe(sample(Endpoint::Shim, 1, 9_000), ms(3_000));
    assert_eq!(bulk(&mut link), Copies::None);
}

#[test]
fn a_slow_path_gets_time_for_its_answers() {
    let mut link = Link::new(1, 2);
    link.round_trip = ms(3_000);
    let stalled = (0..20_000).step_by(500).find(|now| {
        let sample = Sample {
            endpoint: Endpoint::Direct(PEER),
            rx_bytes: 0,
            tx_bytes: now / 1_000,
        };
        link.observe(sample, ms(*now)).is_some()
    });
    assert_eq!(stalled, Some(9_000));
}

#[test]
fn an_avoided_path_gets_keepalives_but_no_traffic_until_a_survey_finds_it_clean() {
    let mut link = Link::new(1, 2);
    let at = |endpoint| Sample {
        endpoint,
        rx_bytes: 0,
        tx_bytes: 0,
    };
    let direct = at(Endpoint::Direct(PEER));
    assert_eq!(link.observe(direct, ms(0)), None);
    link.surveyed(
        Some(PathFlaws {
            is_lossy: true,
            ..PathFlaws::default()
        }),
        ms(0),
    );
    assert_eq!(link.observe(direct, ms(0)), Some(Action::PointAtShim));
    assert_eq!(
        link.observe(at(Endpoint::Shim), ms(25_000)),
        Some(Action::KeepAlive(PEER))
    );
    link.retry(ms(25_000));
    assert_eq!(trials(&mut link, Relay::Present, 25..60), [0; 0]);
    assert!(!link.is_survey_due(ms(59_000)) && link.is_survey_due(ms(60_000)));
    link.surveyed(None, ms(60_000));
    assert!(link.flaws().is_some());
    link.surveyed(Some(PathFlaws::default()), ms(120_000));
    assert_eq!(trials(&mut link, Relay::Present, 120..121), [120]);
}

#[test]
fn a_peer_without_a_usable_endpoint_is_pointed_at_the_shim() {
    for (endpoint, want) in [
        (Endpoint::Missing, Some(Action::PointAtShim)),
        (Endpoint::Shim, None),
    ] {
        let sample = Sample {
            endpoint,
            rx_bytes: 0,
            tx_bytes: 0,
        };
        assert_eq!(Link::new(1, 2).observe(sample, ms(0)), want);
    }
}

/// The start of each trial in seconds, with a datagram every 500 ms.
fn trials(link: &mut Link, relay: Relay, seconds: std::ops::Range<u64>) -> Vec<u64> {
    let times = (seconds.start * 1_000..seconds.end * 1_000).step_by(500);
    let begun = times.filter(|now| link.copies(100, relay, ms(*now)) == Copies::NewTrial);
    begun.map(|now| now / 1_000).collect()
}

#[test]
fn trials_back_off_until_something_changes() {
    let mut link = Link::new(1, 2);
    let want = [0, 3, 8, 14, 25, 43, 78, 144, 267, 389];
    assert_eq!(trials(&mut link, Relay::Present, 0..400), want);
    link.retry(ms(400_000));
    assert_eq!(trials(&mut link, Relay::Present, 400..405), [400, 403]);
}

#[test]
fn without_a_relay_every_datagram_is_copied() {
    let mut link = Link::new(1, 2);
    for now in (0..60_000).step_by(100) {
        assert_ne!(link.copies(1 << 20, Relay::Absent, ms(now)), Copies::None);
    }
}

#[test]
fn a_trial_copies_a_bounded_number_of_bytes_however_often_the_peer_asks() {
    let mut link = Link::new(1, 2);
    let copied = (0..1_000).filter(|now| {
        link.join_trial(ms(*now));
        link.copies(65_536, Relay::Present, ms(*now)) != Copies::None
    });
    assert_eq!(copied.count() * 65_536, TRIAL_BYTES);
}

#[test]
fn an_initiation_is_repeated_until_the_device_sends_something_else() {
    for (own, want) in [(1, [0, 250, 750, 1_750]), (3, [375, 625, 1_125, 2_125])] {
        let mut link = Link::new(own, 2);
        assert_eq!(link.intercept(datagram(1, 148), ms(0)), None);
        let sent = (0..3_000).filter(|now| link.due_handshake(ms(*now)).is_some());
        assert_eq!(sent.collect::<Vec<_>>(), want);
        assert!(link.intercept(datagram(4, 148), ms(3_000)).is_some());
        assert_eq!(link.next_handshake(), None);
    }
}

#[test]
fn a_trial_delays_every_probe_and_little_of_a_stream() {
    let delays = |copies, interval_ms| {
        let mut link = Link::new(1, 2);
        let times = (0..2_500).step_by(interval_ms).map(ms);
        Vec::from_iter(times.filter_map(|now| Some(link.relay_at(copies, now)? - now)))
    };
    assert_eq!(delays(Copies::Trial, 900), [HEAD_START; 3]);
    let stream = delays(Copies::Trial, 1);
    assert_eq!((stream.len(), stream[0], stream[19]), (100, ms(20), ms(1)));
    assert!(delays(Copies::None, 1).is_empty());
}
