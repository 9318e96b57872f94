//! Calls and bytes by caller and VIP.

use ebpf_common::{
    addr::{NODE_ENDPOINT, Policy},
    layout::Traffic,
};
use weft_tests::program::{
    REDIRECTED, Sizes,
    odd::fragments,
    packet::{ACK, PSH, Packet, SYN, Transport, framed},
    stage::{CLIENT, Family, NODE, PORT, REMOTE_BACKEND, Stage, endpoint_address, vip_address},
    talk::vip,
};

/// The service under test, and so the counter of its VIP.
const SERVICE: u16 = 5;
const COUNTER: u32 = SERVICE as u32;
/// The index of a backend on this node, of the one on the other, and of the client itself.
const BACKENDS: [u32; 3] = [13, REMOTE_BACKEND, 10 + CLIENT];

/// One flow of the client. It adds up the bytes of the packets that should count.
struct Conversation {
    stage: Stage,
    /// The client's first packet.
    first: Packet,
    /// The first packet as the backend got it.
    seen: Packet,
    /// The backend's endpoint; 0 is on the other node.
    backend: u32,
    bytes: u64,
}

impl Conversation {
    fn open(sizes: Sizes, backend: u32, first: Packet) -> Self {
        let mut stage = Stage::new(sizes);
        stage.service(Policy::Balanced, SERVICE, &[backend]);
        let (backend, seen) = stage.deliver(CLIENT, &first);
        Self {
            bytes: counted_len(&first),
            stage,
            first,
            seen,
            backend,
        }
    }

    fn ask(&mut self, transport: Transport, len: usize) {
        let packet = Packet {
            transport,
            payload: vec![7; len],
            ..self.first.clone()
        };
        self.stage.deliver(CLIENT, &packet);
        self.bytes += counted_len(&packet);
    }

    fn reply(&mut self, transport: Transport, len: usize) {
        let packet = Packet {
            transport,
            payload: vec![8; len],
            ..self.seen.mirrored()
        };
        let (receiver, _) = match self.backend {
            0 => self.stage.arrive(&packet),
            backend => self.stage.deliver(backend, &packet),
        };
        assert_eq!(receiver, CLIENT);
        self.bytes += counted_len(&packet);
    }

    /// The calls that wait for any backend.
    fn waiting(&mut self) -> u32 {
        let queue = |index| self.stage.node.element::<24, [u32; 6]>("QUEUES", index);
        BACKENDS.map(queue).iter().flatten().map(|it| it[0]).sum()
    }

    #[track_caller]
    fn expect_calls(&mut self, calls: u64) {
        let bytes = self.bytes;
        let want = [(CLIENT, COUNTER, Traffic { calls, bytes })];
        assert_eq!(self.stage.node.traffic(), want, "{:?}", self.seen);
    }
}

fn counted_len(packet: &Packet) -> u64 {
    match packet.payload.len() {
        0 => 0,
        _ => packet.bytes().len() as u64,
    }
}

fn tcp(flags: u8, seq: u32, ack: u32) -> Transport {
    Transport::Tcp { seq, ack, flags }
}

fn datagram(family: Family, caller: u32) -> Packet {
    let from = (endpoint_address(family, NODE, caller), 40_000);
    Packet::udp(from, vip(family, SERVICE), b"question")
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn each_turn_of_one_connection_is_a_call() {
    // With one cell, the connection's entries are in `FLOWS`.
    let spilled = Sizes {
        places: 1,
        ..Sizes::default()
    };
    let direct = BACKENDS.map(|backend| (Sizes::default(), backend));
    for family in Family::BOTH {
        for (sizes, backend) in direct.into_iter().chain([(spilled, 13)]) {
            let syn = Packet {
                transport: tcp(SYN, 99, 0),
                payload: Vec::new(),
                ..datagram(family, CLIENT)
            };
            let mut flow = Conversation::open(sizes, backend, syn);
            flow.reply(tcp(SYN | ACK, 9, 100), 0);
            flow.ask(tcp(ACK, 100, 10), 0);
            assert_eq!(flow.stage.node.traffic(), [], "a handshake is no call");

            // A request of two segments, a bare acknowledgement between them, and a retransmission.
            flow.ask(tcp(ACK, 100, 10), 100);
            flow.reply(tcp(ACK, 10, 200), 0);
            flow.ask(tcp(PSH | ACK, 200, 10), 100);
            flow.ask(tcp(PSH | ACK, 200, 10), 100);
            assert_eq!(flow.waiting(), 1);
            flow.reply(tcp(ACK, 10, 300), 600);
            assert_eq!(flow.waiting(), 1, "the response goes on");
            flow.ask(tcp(ACK, 300, 610), 0);
            flow.reply(tcp(PSH | ACK, 610, 300), 400);
            assert_eq!(flow.waiting(), 0);
            flow.expect_calls(1);

            flow.ask(tcp(PSH | ACK, 300, 1_010), 1);
            flow.expect_calls(2);
            // This reply leaves the lower 16 bits of the acknowledgement number as they were.
            flow.reply(tcp(PSH | ACK, 1_010 + 65_535, 301), 1);
            flow.ask(tcp(PSH | ACK, 301, 1_010 + 65_536), 1);
            flow.expect_calls(3);
            assert_eq!(flow.waiting(), 1, "a flow has one call at a time");
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_first_datagram_and_the_first_after_a_reply_are_calls() {
    for family in Family::BOTH {
        for backend in BACKENDS {
            let mut flow = Conversation::open(Sizes::default(), backend, datagram(family, CLIENT));
            flow.ask(Transport::Udp, 20);
            flow.expect_calls(1);
            flow.reply(Transport::Udp, 300);
            flow.reply(Transport::Udp, 300);
            flow.expect_calls(1);
            flow.ask(Transport::Udp, 20);
            flow.ask(Transport::Udp, 20);
            flow.expect_calls(2);
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_fragmented_datagram_is_one_call_with_the_bytes_of_all_its_pieces() {
    for family in Family::BOTH {
        for backend in BACKENDS {
            let mut flow = Conversation::open(Sizes::default(), backend, datagram(family, CLIENT));
            let ends = [
                (flow.backend, flow.seen.mirrored()),
                (CLIENT, flow.first.clone()),
            ];
            for (sender, mut packet) in ends {
                packet.payload = vec![7; 2_000];
                for piece in fragments(&packet.bytes(), 800, 1) {
                    let node = &mut flow.stage.node;
                    let outcome = match sender {
                        0 => node.from_tunnel(&piece),
                        _ => node.from_pod(&Stage::endpoint(sender), &framed(&piece)),
                    };
                    assert_eq!(outcome.action, REDIRECTED);
                    flow.bytes += piece.len() as u64;
                }
            }
            flow.expect_calls(2);
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn each_caller_and_vip_has_its_own_count_and_echoes_and_refusals_have_none() {
    for family in Family::BOTH {
        let mut stage = Stage::default();
        stage.service(Policy::Balanced, SERVICE, &[13]);
        stage.service(Policy::Closest, 6, &[13]);
        stage.service(Policy::Balanced, 7, &[]);
        let to = |policy, service| {
            let from = (endpoint_address(family, NODE, CLIENT), 40_000 + service);
            Packet::udp(
                from,
                (vip_address(family, policy, service), PORT),
                b"question",
            )
        };
        let ask = to(Policy::Balanced, SERVICE);
        stage.deliver(CLIENT, &Packet::echo(ask.src, ask.dst, 1));
        stage.send(CLIENT, &to(Policy::Balanced, 7));
        assert_eq!(stage.node.traffic(), []);

        stage.deliver(CLIENT, &ask);
        stage.deliver(CLIENT, &to(Policy::Closest, 6));
        stage.deliver(NODE_ENDPOINT, &datagram(family, NODE_ENDPOINT));
        let one = Traffic {
            calls: 1,
            bytes: counted_len(&ask),
        };
        let want = [
            (NODE_ENDPOINT, COUNTER, one),
            (CLIENT, COUNTER, one),
            (CLIENT, 6, one),
        ];
        assert_eq!(stage.node.traffic(), want);
    }
}
