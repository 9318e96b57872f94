//! Two CPUs race for the same direct-mapped slot, and for the same reverse entry.

use std::{sync::Barrier, thread};

use ebpf_common::{
    addr::Policy,
    layout::{ACCOUNT_TCP, EXCHANGE_CALLS, EXCHANGE_FLOWS, Exchange},
};
use nix::{
    sched::{CpuSet, sched_setaffinity},
    unistd::Pid,
};
use weft_netmanager::datapath::Primitives;
use weft_tests::{
    Netns,
    program::{
        Node, REDIRECTED, Sizes,
        packet::{ACK, FIN, Packet, SYN},
        stage::{CLIENT, Family, Stage, receiver},
        talk::{backend, client, vip},
    },
};

/// Connections that each CPU opens and closes.
const LIVES: u32 = 10_000;
/// The distance between the initial sequence numbers of successive connections.
const STRIDE: u32 = 100;
/// The device of the client; those of the pods 3 and 4 follow.
const CLIENT_LINK: u32 = 1;

/// One CPU's work: successive connections from one client socket to one service.
#[derive(Clone, Copy)]
struct Side {
    family: Family,
    port: u16,
    service: u16,
    /// The pod that is the service's only backend.
    pod: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct RaceStats {
    /// Refused SYNs, which a client retransmits.
    refused: u32,
    /// Connections whose source port was rewritten.
    rewritten: u32,
    /// Connections whose final ACK found no flow.
    unheard: u32,
}

/// Runs a packet; returns its receiver and the result.
fn sent(node: &Node, link: u32, packet: &Packet) -> Option<(u32, Packet)> {
    let outcome = node.from_link(link, &packet.frame());
    (outcome.action == REDIRECTED).then(|| {
        let seen = Packet::parse(&outcome.bytes[14..]).expect("a right packet");
        (receiver(&outcome.bytes), seen)
    })
}

impl Side {
    fn says(self, flags: u8, seq: u32, ack: u32) -> Packet {
        let (client, vip) = (
            client(self.family, self.port),
            vip(self.family, self.service),
        );
        Packet::tcp(client, vip, flags, seq, ack)
    }

    fn reply(self, port: u16, flags: u8, seq: u32, ack: u32) -> Packet {
        let to = (client(self.family, self.port).0, port);
        Packet::tcp(backend(self.family, self.pod), to, flags, seq, ack)
    }

    /// The backend's device.
    const fn link(self) -> u32 {
        CLIENT_LINK + self.pod - 2
    }

    /// Sends the client's segment; the port that its backend sees it from. Panics where anybody else sees it.
    fn asks(self, node: &Node, packet: &Packet) -> Option<u16> {
        let (number, seen) = sent(node, CLIENT_LINK, packet)?;
        if (seen.src, seen.sport) == vip(self.family, self.service) {
            // The client got a reset.
            return None;
        }
        assert_eq!(
            (number, seen.src, (seen.dst, seen.dport)),
            (self.pod, packet.src, backend(self.family, self.pod)),
            "{packet:?}"
        );
        Some(seen.sport)
    }

    /// Sends the backend's segment; panics unless it reaches this side's socket from the service's VIP.
    fn answers(self, node: &Node, port: u16, flags: u8, seq: u32, ack: u32) {
        let client = client(self.family, self.port);
        let packet = self.reply(port, flags, seq, ack);
        let heard = sent(node, self.link(), &packet);
        let (number, seen) = heard.unwrap_or_else(|| panic!("nobody hears {packet:?}"));
        assert_eq!(
            (number, (seen.src, seen.sport), (seen.dst, seen.dport)),
            (CLIENT, vip(self.family, self.service), client),
            "{packet:?}"
        );
    }

    /// One connection, from its first SYN to its last acknowledgement. The two ends take turns to close first.
    fn live(self, node: &Node, isn: u32, lives: &mut RaceStats) {
        let syn = self.says(SYN, isn, 0);
        let port = loop {
            match self.asks(node, &syn) {
                Some(port) => break port,
                None => lives.refused += 1,
            }
            assert!(lives.refused < LIVES, "{lives:?}");
        };
        lives.rewritten += u32::from(port != self.port);
        self.answers(node, port, SYN | ACK, 9, isn + 1);
        let same_way =
            |packet: &Packet| assert_eq!(self.asks(node, packet), Some(port), "{packet:?}");
        same_way(&self.says(ACK, isn + 1, 10));
        self.answers(node, port, ACK, 10, isn + 1);
        if isn.is_multiple_of(2 * STRIDE) {
            self.answers(node, port, FIN | ACK, 10, isn + 1);
            same_way(&self.says(FIN | ACK, isn + 1, 11));
            // The connection is closed, so this may be taken for a segment of another with the same reverse key.
            let last = self.reply(port, ACK, 11, isn + 2);
            sent(node, self.link(), &last);
            return;
        }
        same_way(&self.says(FIN | ACK, isn + 1, 10));
        self.answers(node, port, FIN | ACK, 10, isn + 2);
        // The connection is closed, so another with the same reverse key may have taken its slot.
        match self.asks(node, &self.says(ACK, isn + 2, 11)) {
            Some(seen) => assert_eq!(seen, port),
            None => lives.unheard += 1,
        }
    }
}

/// Runs each side on its own CPU.
fn race(stage: &Stage, sides: [Side; 2]) -> [RaceStats; 2] {
    let start = Barrier::new(2);
    let run = |(cpu, side): (usize, Side)| {
        let mut only = CpuSet::new();
        only.set(cpu).expect("a small number");
        // With only one CPU they take turns.
        let _ = sched_setaffinity(Pid::from_raw(0), &only);
        let mut lives = RaceStats::default();
        start.wait();
        for life in 0..LIVES {
            side.live(&stage.node, life * STRIDE, &mut lives);
        }
        lives
    };
    thread::scope(|scope| {
        let [first, second] = [0, 1].map(|cpu| scope.spawn(move || run((cpu, sides[cpu]))));
        [first, second].map(|thread| thread.join().expect("every packet went its way"))
    })
}

/// A node whose pods send by devices of their own, and where nobody must give way to others.
fn stage(primitives: Primitives) -> Stage {
    let mut stage = Stage::new(Sizes {
        primitives,
        ageing: 8 * LIVES,
        ..Sizes::default()
    });
    for (link, number) in (CLIENT_LINK..).zip([CLIENT, 3, 4]) {
        stage.node.link(link, &Stage::endpoint(number));
    }
    stage
}

/// Each family with this kernel's build, and one with the portable build, which runs on all.
fn cases() -> Vec<(Family, Primitives)> {
    let mut cases = Vec::from(Family::BOTH.map(|it| (it, Primitives::chosen())));
    cases.push((Family::V6, Primitives::Portable));
    cases.dedup();
    cases
}

fn netns() -> Netns {
    let netns = Netns::new("race").expect("a network namespace");
    netns
        .ip("link add pod3 index 2 type veth peer name pod4 index 3")
        .expect("two devices");
    netns
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn connections_of_two_cpus_that_want_one_place_are_each_translated_as_their_own() {
    netns().run(|| {
        for (family, primitives) in cases() {
            let mut stage = stage(primitives);
            stage.service(Policy::Balanced, 5, &[13]);
            stage.service(Policy::Balanced, 6, &[14]);
            let sides = [(6, 5, 3), (7, 6, 4)].map(|(port, service, pod)| Side {
                family,
                port,
                service,
                pod,
            });
            let lives = race(&stage, sides);
            let account = stage.node.account(CLIENT);
            assert_eq!(account.opened, account.closed, "{lives:?}");
            assert_eq!(account.opened[ACCOUNT_TCP], u64::from(2 * LIVES));
        }
    });
}

/// Two services with one backend are called from one port, so their connections have the same reverse key.
fn race_for_one_reverse_key(is_cell_taken: bool) {
    netns().run(|| {
        for (family, primitives) in cases() {
            let mut stage = stage(primitives);
            for (service, backend) in [(5, 13), (6, 13), (7, 14)] {
                stage.service(Policy::Balanced, service, &[backend]);
            }
            let [first, second, third] = [(5, 3), (6, 3), (7, 4)].map(|(service, pod)| Side {
                family,
                port: 8,
                service,
                pod,
            });
            if is_cell_taken {
                third.asks(&stage.node, &third.says(SYN, 0, 0));
                third.answers(&stage.node, third.port, SYN | ACK, 9, 1);
                third.asks(&stage.node, &third.says(ACK, 1, 10));
            }
            let lives = race(&stage, [first, second]);
            let account = stage.node.account(CLIENT);
            let open = account.opened[ACCOUNT_TCP] - account.closed[ACCOUNT_TCP];
            assert_eq!(open, u64::from(is_cell_taken), "{lives:?}");
        }
    });
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn connections_of_two_cpus_from_one_port_to_one_backend_are_each_answered_by_their_own_service() {
    race_for_one_reverse_key(false);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_closed_connection_that_is_removed_leaves_the_reverse_entry_to_the_one_that_took_it_over() {
    race_for_one_reverse_key(true);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_portable_compare_and_swap_has_one_winner_for_each_value() {
    let mut node = Node::load(Sizes {
        primitives: Primitives::Portable,
        ..Sizes::default()
    });
    node.provide_exchange();
    for map in [EXCHANGE_CALLS, EXCHANGE_FLOWS] {
        // Both count up, and a loser has fallen behind.
        let wins = || {
            let request = |old| Exchange {
                old,
                new: old + 1,
                map,
                index: 5,
                ..Exchange::default()
            };
            let all = 0..u64::from(LIVES);
            all.filter(|it| node.exchange(&request(*it))).count()
        };
        let wins =
            thread::scope(|it| [it.spawn(wins), it.spawn(wins)].map(|it| it.join().unwrap()));
        assert_eq!(wins[0] + wins[1], LIVES as usize, "{wins:?}");
    }
}
