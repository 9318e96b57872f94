use std::net::Ipv6Addr;

use proptest::prelude::*;

use super::*;
use crate::topology;

const MS: Duration = Duration::from_millis(1);

fn packet(source: [u8; 4], destination: [u8; 4]) -> Vec<u8> {
    let mut packet = vec![0; 28];
    packet[0] = 0x45;
    packet[12..16].copy_from_slice(&source);
    packet[16..20].copy_from_slice(&destination);
    packet
}

fn between(from: u8, to: u8, length: usize) -> Vec<u8> {
    let mut packet = packet([100, 64, from, 11], [100, 64, to, 11]);
    packet.resize(length, 0);
    packet
}

/// Three sites 10 ms apart, of which the first has this line.
fn spec_with(line: &str) -> Spec {
    let clusters = format!("[{{name: x, line: {line}}}, {{name: y}}, {{name: z}}]");
    topology::parse(&format!("{{clusters: {clusters}, default_delay: 10ms}}")).unwrap()
}

fn wan_of(spec: Spec) -> Wan {
    let mut wan = Wan::new(Box::new(|_, _| None));
    wan.random.seed(1);
    wan.configure(spec, Duration::ZERO);
    wan
}

/// The arrival times of the packets that are due by `end`, in milliseconds.
fn arrivals(wan: &mut Wan, end: Duration) -> Vec<u128> {
    let mut times = Vec::new();
    while let Some(now) = wan.next().filter(|it| *it <= end) {
        wan.deliver(now, |_| times.push(now.as_millis()));
    }
    times
}

/// Sends packets, each given by its sites and its length, at time zero.
fn burst(line: &str, packets: &[(u8, u8, usize)]) -> Vec<u128> {
    let mut wan = wan_of(spec_with(line));
    for &(from, to, length) in packets {
        wan.take(&between(from, to, length), Duration::ZERO);
    }
    arrivals(&mut wan, Duration::MAX)
}

#[test]
fn a_packet_waits_as_long_as_its_sites_are_apart() {
    let mut wan = wan_of(Spec::default());
    wan.take(&between(1, 3, 28), Duration::ZERO);
    wan.take(&between(3, 2, 28), Duration::ZERO);
    let mut version6 = vec![0x60; 8];
    for site in [1, 2] {
        version6.extend(Ipv6Addr::new(0x2001, 0xdb8, 0, site, 0, 0, 0, 11).octets());
    }
    wan.take(&version6, Duration::ZERO);
    assert_eq!(arrivals(&mut wan, Duration::MAX), [5, 10, 15]);
}

#[test]
fn a_packet_that_is_not_between_two_sites_is_dropped() {
    let mut wan = wan_of(Spec::default());
    for (source, destination) in [
        ([100, 127, 1, 0], [100, 64, 3, 11]),
        ([100, 64, 1, 11], [192, 0, 2, 1]),
        ([100, 64, 9, 1], [100, 64, 1, 1]),
        ([100, 64, 1, 11], [100, 64, 1, 12]),
        ([100, 64, 1, 11], [192, 168, 3, 11]),
    ] {
        wan.take(&packet(source, destination), Duration::ZERO);
    }
    let mut version6 = packet([100, 64, 1, 11], [100, 64, 3, 11]);
    version6[0] = 0x60;
    wan.take(&version6, Duration::ZERO);
    wan.take(&[0x45; 19], Duration::ZERO);
    assert_eq!(wan.next(), None);
}

#[test]
fn all_traffic_of_a_site_shares_the_rate_of_its_direction() {
    let line = "{up: 1Mbps, down: 2Mbps}";
    assert_eq!(burst(line, &[(1, 2, 1250), (1, 3, 1250)]), [20, 30]);
    assert_eq!(burst(line, &[(2, 1, 1250), (3, 1, 1250)]), [15, 20]);
    let apart = [(1, 2, 1250), (2, 1, 1250), (2, 3, 1250)];
    assert_eq!(burst(line, &apart), [10, 15, 20]);
}

#[test]
fn a_full_buffer_drops_the_newest_packets() {
    let times = burst("{up: 1Mbps, buffer: 25ms}", &[(1, 2, 1250); 9]);
    assert_eq!(times, [20, 30, 40]);
}

#[test]
fn a_line_delays_both_directions_and_drops_what_exceeds_its_mtu() {
    let packets = [
        (1, 2, 1280),
        (1, 2, 1281),
        (2, 1, 1280),
        (2, 1, 1281),
        (2, 3, 1500),
    ];
    assert_eq!(burst("{mtu: 1280, delay: 7ms}", &packets), [10, 17, 17]);
}

#[test]
fn each_direction_loses_its_share() {
    for (from, to, expected) in [
        (1, 2, 9400..9600),
        (2, 1, 9400..9600),
        (2, 3, 10_000..10_001),
    ] {
        let arrived = burst("{loss: 5%}", &vec![(from, to, 28); 10_000]).len();
        assert!(expected.contains(&arrived), "{from} to {to}: {arrived}");
    }
}

#[test]
fn waiting_packets_leave_at_the_rate_of_a_changed_line() {
    for (line, expected) in [
        ("ideal", &[25; 4][..]),
        ("{up: 100kbps, buffer: 100ms}", &[125, 225]),
    ] {
        let mut wan = wan_of(spec_with("{up: 1Mbps}"));
        (0..5).for_each(|_| wan.take(&between(1, 2, 1250), Duration::ZERO));
        assert!(arrivals(&mut wan, 15 * MS).is_empty());
        wan.configure(spec_with(line), 15 * MS);
        let times = arrivals(&mut wan, Duration::MAX);
        assert_eq!((times[0], &times[1..]), (20, expected), "{line}");
    }
}

#[test]
fn a_changed_delay_holds_for_a_pair_that_is_in_use() {
    let mut spec = spec_with("ideal");
    let mut wan = wan_of(spec.clone());
    wan.take(&between(1, 2, 28), Duration::ZERO);
    spec.set_delay("x-y=50ms").unwrap();
    wan.configure(spec, MS);
    wan.take(&between(1, 2, 28), MS);
    assert_eq!(arrivals(&mut wan, Duration::MAX), [10, 51]);
}

proptest! {
    #[test]
    fn a_line_keeps_the_order_and_its_rate_however_late_the_forwarder_runs(
        packets in prop::collection::vec((0_u32..30, 28_usize..1500), 1..200),
        (from, to) in prop::sample::select(vec![(1, 2), (2, 1)]),
    ) {
        let spec = spec_with("{up: 1Mbps, down: 1Mbps, buffer: 40ms}");
        let [mut prompt, mut late] = [spec.clone(), spec].map(wan_of);
        let (mut now, mut arrived, mut bits) = (Duration::ZERO, Vec::new(), 0);
        for (number, (pause_ms, length)) in (0..).zip(packets) {
            now += pause_ms * MS / 4;
            let mut packet = between(from, to, length);
            packet[20] = number;
            prompt.take(&packet, now);
            late.take(&packet, now);
            prompt.deliver(now, |it| {
                arrived.push(it[20]);
                bits += 8 * it.len() as u128;
            });
            prop_assert!(bits <= now.as_micros());
        }
        // The delay, the buffer and one packet.
        let end = now + (10 + 40 + 12) * MS;
        prompt.deliver(end, |it| arrived.push(it[20]));
        prop_assert!(arrived.is_sorted() && prompt.next().is_none());
        let mut arrived_late = Vec::new();
        late.deliver(end, |it| arrived_late.push(it[20]));
        prop_assert_eq!(arrived, arrived_late);
    }
}
