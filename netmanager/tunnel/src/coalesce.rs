//! Joins consecutive segments of a TCP or UDP flow into one write to the TUN device (GRO), without copying them.
//!
//! Transport checksums are not verified, as in the kernel's WireGuard: every segment has been authenticated.
//! PSH does not end a train: a sender sets it on each of its own, and the caller flushes before it waits.

use std::{io::IoSlice, ops::Range};

use ebpf_common::layout::{PROTO_TCP, PROTO_UDP};

use super::packet::{
    self, ACK, IPV4_HEADER, IPV6_HEADER, IpHeader, Offload, PSH, TCP_CHECKSUM, TCP_FLAGS,
    UDP_CHECKSUM, UDP_LENGTH, is_ipv4, word,
};

/// Segments in one write: what every kernel takes of UDP (`UDP_MAX_SEGMENTS`).
const MAX_SEGMENTS: usize = 64;
/// Bytes of the longest IP and TCP headers that are joined.
const MAX_HEADERS: usize = IPV6_HEADER + 60;
const DONT_FRAGMENT: u16 = 0x4000;

/// The destination of joined packets.
pub(super) trait PacketSink {
    fn takes_trains(&self, protocol: u8) -> bool;

    /// Writes an [`Offload`] header, which is the first part, and one packet. Returns whether it was accepted.
    fn write(&self, parts: &[IoSlice<'_>]) -> bool;
}

/// The layout of a packet that can be a segment of a train.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Layout {
    protocol: u8,
    /// Offset of the transport header.
    start: usize,
    header_len: usize,
}

impl Layout {
    fn of(packet: &[u8], ip: &IpHeader) -> Option<Self> {
        if is_ipv4(packet) && (ip.len != IPV4_HEADER || word(packet, 6) & !DONT_FRAGMENT != 0) {
            return None;
        }
        let transport = &packet[ip.len..];
        let len = packet::transport_header_len(ip.protocol, transport)?;
        let is_plain = if ip.protocol == PROTO_TCP {
            transport[TCP_FLAGS] & !PSH == ACK
        } else {
            usize::from(word(transport, UDP_LENGTH)) == transport.len()
                && word(transport, UDP_CHECKSUM) != 0
        };
        (is_plain && len < transport.len()).then_some(Self {
            protocol: ip.protocol,
            start: ip.len,
            header_len: ip.len + len,
        })
    }
}

/// The train that is being joined. Packets leave in the order in which they came.
pub(super) struct Coalescer<P> {
    segments: Vec<P>,
    /// `Some` while `segments` has any.
    layout: Option<Layout>,
    /// Payload bytes of all segments.
    payload: usize,
}

impl<P: AsRef<[u8]>> Coalescer<P> {
    pub(super) fn new() -> Self {
        Self {
            segments: Vec::with_capacity(MAX_SEGMENTS),
            layout: None,
            payload: 0,
        }
    }

    /// Takes a packet without padding, and writes the train once it cannot grow.
    pub(super) fn push(&mut self, packet: P, ip: &IpHeader, sink: &impl PacketSink) {
        let bytes = packet.as_ref();
        let layout = Layout::of(bytes, ip).filter(|it| sink.takes_trains(it.protocol));
        let Some(layout) = layout else {
            self.flush(sink);
            return write_one(bytes, sink);
        };
        if self.layout != Some(layout) || !self.is_continued_by(bytes, layout) {
            self.flush(sink);
        }
        let first = self.segments.first().map_or(bytes, P::as_ref);
        let is_last = bytes.len() < first.len() || self.segments.len() + 1 == MAX_SEGMENTS;
        self.layout = Some(layout);
        self.payload += bytes.len() - layout.header_len;
        self.segments.push(packet);
        if is_last {
            self.flush(sink);
        }
    }

    /// True if segmenting the longer train would give `next` back, but for PSH and an IPv4 identification under DF.
    fn is_continued_by(&self, next: &[u8], layout: Layout) -> bool {
        let (first, start) = (self.segments[0].as_ref(), layout.start);
        let same = |range: Range<usize>| first[range.clone()] == next[range];
        let is_same_ip = if is_ipv4(first) {
            let id = word(first, 4).wrapping_add(self.segments.len() as u16);
            same(0..2)
                && same(6..10)
                && same(12..start + 4)
                && (word(first, 6) == DONT_FRAGMENT || word(next, 4) == id)
        } else {
            same(0..4) && same(6..start + 4)
        };
        let is_next_tcp = || {
            let sequence = |packet: &[u8]| packet::sequence_number(&packet[start..]);
            sequence(next) == sequence(first).wrapping_add(self.payload as u32)
                && same(start + 8..start + TCP_FLAGS)
                && same(start + TCP_FLAGS + 1..start + TCP_CHECKSUM)
                && same(start + TCP_CHECKSUM + 2..layout.header_len)
        };
        is_same_ip
            && next.len() <= first.len()
            && self.payload + next.len() <= usize::from(u16::MAX)
            && (layout.protocol == PROTO_UDP || is_next_tcp())
    }

    /// Writes the train as it is. If the kernel refuses it, its segments go one by one.
    pub(super) fn flush(&mut self, sink: &impl PacketSink) {
        let Some(layout) = self.layout.take() else {
            return;
        };
        if self.segments.len() == 1 || !self.write_train(layout, sink) {
            for segment in &self.segments {
                write_one(segment.as_ref(), sink);
            }
        }
        self.segments.clear();
        self.payload = 0;
    }

    fn write_train(&self, layout: Layout, sink: &impl PacketSink) -> bool {
        let count = self.segments.len();
        let first = self.segments[0].as_ref();
        let mut headers = [0; MAX_HEADERS];
        let headers = &mut headers[..layout.header_len];
        headers.copy_from_slice(&first[..layout.header_len]);
        if layout.protocol == PROTO_TCP {
            let at = layout.start + TCP_FLAGS;
            headers[at] = self
                .segments
                .iter()
                .fold(0, |all, it| all | it.as_ref()[at]);
        }
        packet::set_lengths(headers, layout.protocol, layout.start, self.payload);
        let offload = Offload {
            needs_checksum: true,
            gso_type: match layout.protocol {
                PROTO_UDP => Offload::UDP,
                _ if is_ipv4(first) => Offload::TCP4,
                _ => Offload::TCP6,
            },
            header_len: layout.header_len as u16,
            segment_size: (first.len() - layout.header_len) as u16,
            checksum_start: layout.start as u16,
            checksum_offset: packet::checksum_offset(layout.protocol) as u16,
        }
        .encode();
        let mut parts = [IoSlice::new(&offload); 2 + MAX_SEGMENTS];
        parts[1] = IoSlice::new(headers);
        for (part, segment) in parts[2..].iter_mut().zip(&self.segments) {
            *part = IoSlice::new(&segment.as_ref()[layout.header_len..]);
        }
        sink.write(&parts[..2 + count])
    }
}

fn write_one(packet: &[u8], sink: &impl PacketSink) {
    sink.write(&[IoSlice::new(&[0; Offload::LEN]), IoSlice::new(packet)]);
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use proptest::prelude::*;

    use super::*;
    use crate::segment::tests::{emitted, segments};

    /// Segments each write again, as a kernel that forwards it would.
    #[derive(Default)]
    struct FakeSink {
        refuses_trains: bool,
        writes: RefCell<Vec<Vec<Vec<u8>>>>,
    }

    impl PacketSink for FakeSink {
        fn takes_trains(&self, _: u8) -> bool {
            true
        }

        fn write(&self, parts: &[IoSlice<'_>]) -> bool {
            let offload = Offload::decode(parts[0].first_chunk().unwrap());
            if self.refuses_trains && offload.gso_type != Offload::NONE {
                return false;
            }
            let train = parts[1..].iter().flat_map(|part| part.to_vec()).collect();
            let packets = emitted(offload, train).unwrap();
            self.writes.borrow_mut().push(packets);
            true
        }
    }

    impl FakeSink {
        fn written(self, packets: &[Vec<u8>]) -> Vec<Vec<Vec<u8>>> {
            let mut coalescer = Coalescer::new();
            for packet in packets {
                if let Some(ip) = IpHeader::parse(packet) {
                    coalescer.push(&packet[..ip.total_len], &ip, &self);
                }
            }
            coalescer.flush(&self);
            self.writes.into_inner()
        }
    }

    fn train_lengths(packets: &[Vec<u8>]) -> Vec<usize> {
        let writes = FakeSink::default().written(packets);
        writes.iter().map(Vec::len).collect()
    }

    #[test]
    fn segments_are_joined_into_trains_that_split_into_the_same_segments() {
        for (version, protocol) in [4, 6].into_iter().flat_map(|it| [(it, 6), (it, 17)]) {
            let packets = segments(version, protocol, &[3; 7_001], 100);
            assert_eq!(train_lengths(&packets), [MAX_SEGMENTS, 7]);
            assert_eq!(FakeSink::default().written(&packets).concat(), packets);
        }
    }

    #[test]
    fn a_train_ends_before_it_exceeds_an_ip_packet() {
        let packets = vec![segments(6, PROTO_UDP, &[3; 8_000], 8_000).remove(0); 10];
        assert_eq!(train_lengths(&packets), [8, 2]);
    }

    #[test]
    fn a_segment_that_differs_is_written_alone() {
        let cases = [
            ("congestion mark", 1),
            ("TTL", 8),
            ("source", 15),
            ("port", 21),
            ("sequence number", 27),
            ("acknowledgement", 31),
            ("FIN", 33),
            ("window", 35),
            ("option", 43),
        ];
        for (name, at) in cases {
            let mut packets = segments(4, PROTO_TCP, &[3; 500], 100);
            packets[2][at] ^= 1;
            assert_eq!(train_lengths(&packets), [2, 1, 2], "{name}");
        }
    }

    #[test]
    fn a_refused_train_is_written_packet_by_packet() {
        let packets = segments(4, PROTO_TCP, &[3; 500], 100);
        let sink = FakeSink {
            refuses_trains: true,
            ..FakeSink::default()
        };
        assert_eq!(sink.written(&packets).concat(), packets);
    }

    proptest! {
        #[test]
        fn no_damaged_header_loses_a_packet(
            version in prop::sample::select(vec![4, 6]),
            protocol in prop::sample::select(vec![PROTO_TCP, PROTO_UDP]),
            damage in prop::collection::vec((0..5_usize, 0..64_usize, any::<u8>()), 0..6),
        ) {
            let mut packets = segments(version, protocol, &[3; 500], 100);
            for (packet, at, value) in damage {
                packets[packet][at] = value;
            }
            let whole = packets.iter().filter_map(|it| IpHeader::parse(it)).count();
            prop_assert_eq!(train_lengths(&packets).iter().sum::<usize>(), whole);
        }
    }
}
