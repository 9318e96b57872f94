use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::rate::cost;

fn router(rate_mbps: u64, node_rate_mbps: u64, now: Instant) -> Router {
    let limits = Limits {
        rate_bps: NonZeroU64::new(rate_mbps * 1_000_000),
        node_rate_bps: NonZeroU64::new(node_rate_mbps * 1_000_000),
        ..Limits::default()
    };
    Router::new(limits, now)
}

fn peers(rtt_us: u32, names: &[(u32, &str)]) -> Peers {
    let names = names.iter().map(|(at, name)| (*at, (*name).to_owned()));
    Peers {
        rtt_us,
        names: names.collect(),
        rests: false,
    }
}

fn join(router: &mut Router, name: &str, names: &[(u32, &str)]) -> ConnectionId {
    let id = router.open(name.to_owned(), Arc::default(), Instant::now());
    router.list(id, peers(5, names));
    id
}

/// Offers each `(sender, size, Mbps)` for 5 s, every sender to a receiver of its own. Returns the Mbps that arrived.
fn carried<const N: usize>(
    (rate_mbps, node_rate_mbps): (u64, u64),
    flows: [(usize, usize, f64); N],
) -> [f64; N] {
    const STEPS: u32 = 5_000;
    let start = Instant::now();
    let mut router = router(rate_mbps, node_rate_mbps, start);
    let pairs: [_; N] = std::array::from_fn(|index| {
        let (from, to) = (format!("s{index}"), format!("r{index}"));
        let sender = join(&mut router, &from, &[(1, &to)]);
        (sender, join(&mut router, &to, &[(1, &from)]))
    });
    let zeros = Bytes::from(vec![0; 65_536]);
    let (mut due, mut arrived) = ([0.0; N], [0.0; N]);
    for step in 0..STEPS {
        let now = start + Duration::from_millis(step.into());
        for (flow, (sender, size, mbps)) in flows.into_iter().enumerate() {
            let ((from, to), bytes) = (pairs[sender], cost(size) as f64);
            due[flow] += mbps * 125.0;
            while due[flow] >= bytes {
                due[flow] -= bytes;
                router.forward(from, 1, zeros.slice(..size), now);
                let frames = router.batch(to, now).unwrap();
                if matches!(frames.last(), Some(Frame::Packet { .. })) {
                    arrived[flow] += bytes;
                }
            }
        }
    }
    arrived.map(|bytes| bytes / 125.0 / f64::from(STEPS))
}

#[track_caller]
fn assert_near<const N: usize>(got: [f64; N], want: [f64; N]) {
    let is_near = |(got, want): (&f64, f64)| (got - want).abs() <= 0.1 * want;
    assert!(got.iter().zip(want).all(is_near), "{got:?}, not {want:?}");
}

#[test]
fn a_node_gets_its_cap_and_its_probes_pass_beside_its_bulk() {
    let flows = [(0, 1_400, 100.0), (0, 100, 0.1), (1, 65_536, 100.0)];
    assert_near(carried((0, 20), flows), [20.0, 0.1, 20.0]);
}

#[test]
fn saturating_nodes_share_equally_what_the_others_leave() {
    assert_near(carried((100, 0), [(0, 65_536, 900.0)]), [100.0]);
    let flows = [
        (0, 65_536, 900.0),
        (0, 100, 0.1),
        (1, 1_400, 60.0),
        (2, 20_000, 10.0),
    ];
    assert_near(carried((100, 0), flows), [45.0, 0.1, 45.0, 10.0]);
}

#[test]
fn a_flood_of_small_packets_starves_nobody() {
    let flows = [(0, 400, 100.0), (1, 1_400, 10.0), (2, 100, 0.1)];
    assert_near(carried((50, 0), flows), [40.0, 10.0, 0.1]);
}

#[test]
fn a_new_connection_inherits_the_spent_burst_and_is_announced_again() {
    let now = Instant::now();
    let mut router = router(0, 1, now);
    let old = join(&mut router, "a", &[(2, "b")]);
    let b = join(&mut router, "b", &[(1, "a")]);
    let train = Bytes::from(vec![0; 65_536]);
    router.forward(old, 2, train.clone(), now);
    router.forward(old, 2, train.clone(), now);
    let new = join(&mut router, "a", &[(2, "b")]);
    router.forward(new, 2, train, now);
    assert_eq!(router.counters.dropped[&DropReason::NodeRate], 1);
    router.list(old, peers(7, &[(2, "b")]));
    assert_eq!(router.batch(old, now), None);
    router.close(old);
    let present = Frame::Present { peer: 1, rtt_us: 5 };
    assert_eq!(router.batch(b, now).unwrap(), [present]);
}

#[test]
fn nothing_piles_up_for_a_node_that_changes_its_list_and_never_reads() {
    let now = Instant::now();
    let mut router = router(0, 0, now);
    let a = join(&mut router, "a", &[]);
    join(&mut router, "b", &[(1, "a")]);
    for number in 0..100 {
        router.list(a, peers(5, &[(number, "b")]));
    }
    assert_eq!(router.batch(a, now).unwrap().len(), 1);
}

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// A registered connection, and the presence that its frames add up to.
#[derive(Debug)]
struct Client {
    id: ConnectionId,
    peers: Peers,
    present: BTreeMap<u32, u32>,
}

impl Client {
    /// Reads all frames, and returns the packets.
    fn read(&mut self, router: &mut Router, now: Instant) -> Vec<(u32, Bytes)> {
        let mut packets = Vec::new();
        for frame in router.batch(self.id, now).unwrap() {
            match frame {
                Frame::Present { peer, rtt_us } => drop(self.present.insert(peer, rtt_us)),
                Frame::Absent { peer } => drop(self.present.remove(&peer)),
                Frame::Packet { peer, payload } => packets.push((peer, payload)),
                other => panic!("{other:?}"),
            }
        }
        packets
    }
}

proptest! {
    #[test]
    fn exactly_the_nodes_that_list_each_other_are_present_and_reached(
        steps in prop::collection::vec(
            (0..4usize, 0..5u8, 0..2u32, Just(NAMES.to_vec()).prop_shuffle(), 0..=4usize),
            1..40,
        ),
    ) {
        let now = Instant::now();
        let mut router = router(0, 0, now);
        let mut clients: BTreeMap<&str, Client> = BTreeMap::new();
        for (node, action, rtt_us, order, count) in steps {
            let name = NAMES[node];
            let list = peers(rtt_us, &(0..).zip(order).take(count).collect::<Vec<_>>());
            match (action, clients.get_mut(name)) {
                (0, Some(_)) => router.close(clients.remove(name).unwrap().id),
                (1, Some(client)) => drop(client.read(&mut router, now)),
                (2 | 3, Some(client)) => {
                    client.present.retain(|number, _| list.names.contains_key(number));
                    client.peers = list.clone();
                    router.list(client.id, list);
                }
                _ => {
                    let id = router.open(name.to_owned(), Arc::default(), now);
                    router.list(id, list.clone());
                    let client = Client { id, peers: list, present: BTreeMap::new() };
                    if let Some(old) = clients.insert(name, client) {
                        router.close(old.id);
                    }
                }
            }
        }
        for (name, client) in &clients {
            for number in 0..4 {
                router.forward(client.id, number, Bytes::from_static(name.as_bytes()), now);
            }
        }
        let lists: BTreeMap<_, _> = clients.iter().map(|(name, it)| (*name, it.peers.clone())).collect();
        for (name, client) in &mut clients {
            let mut packets = client.read(&mut router, now);
            packets.sort();
            let mutual = lists[name].names.iter().filter(|(_, peer)| {
                let other = lists.get(peer.as_str()).filter(|_| peer != name);
                other.is_some_and(|other| other.names.values().any(|it| it == name))
            });
            let present = mutual.clone().map(|(at, peer)| (*at, lists[peer.as_str()].rtt_us));
            prop_assert_eq!(&client.present, &present.collect());
            let sent: Vec<_> = mutual.map(|(at, peer)| (*at, Bytes::from(peer.clone()))).collect();
            prop_assert_eq!(packets, sent);
        }
    }
}
