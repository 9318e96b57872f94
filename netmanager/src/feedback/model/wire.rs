//! The packets of each protocol, with the sizes and first bytes of recorded ones.

use ebpf_common::call::{HEAD_LEN, Segment};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::feedback) enum Protocol {
    Http,
    Tls12,
    Tls13,
    Http2,
    /// Requests and responses that Weft cannot read.
    Binary,
    /// A greeting of the server, then requests and responses that Weft cannot read.
    Greeting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Packet {
    flags: u32,
    len: u32,
    head: [u8; HEAD_LEN],
}

const OUT: u32 = 0;
const IN: u32 = Segment::FROM_BACKEND;

impl Packet {
    pub(super) const SYN: Self = Self::new(Segment::SYN, 0, [0; HEAD_LEN]);
    pub(super) const ACCEPT: Self = Self::new(IN | Segment::SYN, 0, [0; HEAD_LEN]);
    pub(super) const FIN: Self = Self::new(Segment::CLOSES, 0, [0; HEAD_LEN]);
    pub(super) const RESET: Self = Self::new(IN | Segment::CLOSES, 0, [0; HEAD_LEN]);

    const fn new(flags: u32, len: u32, head: [u8; HEAD_LEN]) -> Self {
        Self { flags, len, head }
    }

    const fn record(flags: u32, kind: u8, len: u32, first: u8) -> Self {
        let [.., high, low] = (len - 5).to_be_bytes();
        Self::new(flags, len, [kind, 3, 3, high, low, first, 0, 0, 0, 0, 0, 0])
    }

    /// `sent` holds the bytes of the caller and of the backend so far.
    pub(super) fn segment(self, sent: &mut [u32; 2], now_us: u64) -> Segment {
        let (Self { flags, len, head }, side) = (self, (self.flags & IN) as usize);
        sent[side] += len;
        Segment {
            head,
            len,
            packet_len: 0,
            next_seq: sent[side],
            ack: sent[1 - side],
            now_us: now_us as u32,
            flags,
        }
    }
}

impl Protocol {
    /// The packets from the SYN's answer to the first request and its tickets, each after so many round trips.
    pub(super) fn opening(self) -> Vec<(u64, Packet)> {
        let record = Packet::record;
        let hello = [(0, record(OUT, 22, 517, 1)), (1, record(IN, 22, 1_400, 2))];
        let (request, ticket) = (self.request(), record(IN, 23, 287, 0));
        let tls13 = [
            (1, record(OUT, 23, 74, 0)),
            (1, request),
            (2, ticket),
            (2, ticket),
        ];
        match self {
            Self::Http | Self::Binary => vec![(0, request)],
            Self::Greeting => vec![(1, self.response(200)), (1, request)],
            Self::Tls12 => [
                &hello[..],
                &[
                    (1, record(OUT, 22, 93, 16)),
                    (2, record(IN, 22, 258, 4)),
                    (2, request),
                ],
            ]
            .concat(),
            Self::Tls13 => [&hello[..], &tls13].concat(),
            Self::Http2 => [
                &hello[..],
                &tls13[..1],
                &[(1, record(OUT, 23, 86, 0))],
                &tls13[1..],
                &[(2, record(IN, 23, 71, 0)), (2, record(OUT, 23, 31, 0))],
            ]
            .concat(),
        }
    }

    /// The round trips between the SYN's answer and the first request.
    pub(super) const fn handshake_trips(self) -> u64 {
        match self {
            Self::Http | Self::Binary => 0,
            Self::Greeting | Self::Tls13 | Self::Http2 => 1,
            Self::Tls12 => 2,
        }
    }

    pub(super) const fn request(self) -> Packet {
        match self {
            Self::Http => Packet::new(OUT, 80, *b"GET / HTTP/1"),
            Self::Binary | Self::Greeting => Packet::new(OUT, 80, [7; HEAD_LEN]),
            _ => Packet::record(OUT, 23, 107, 0),
        }
    }

    pub(super) const fn response(self, status: u16) -> Packet {
        match (self, status) {
            (Self::Http, 200) => Packet::new(IN, 150, *b"HTTP/1.1 200"),
            (Self::Http, _) => Packet::new(IN, 150, *b"HTTP/1.1 500"),
            (Self::Binary | Self::Greeting, _) => Packet::new(IN, 150, [8; HEAD_LEN]),
            _ => Packet::record(IN, 23, 171, 0),
        }
    }
}
