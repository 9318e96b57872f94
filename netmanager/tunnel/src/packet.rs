//! The headers of inner packets: IP, and the TUN device's `virtio_net_hdr` in front of it.

use std::net::IpAddr;

use ebpf_common::layout::{PROTO_TCP, PROTO_UDP};

pub(super) const IPV4_HEADER: usize = 20;
pub(super) const IPV6_HEADER: usize = 40;
pub(super) const UDP_HEADER: usize = 8;
const TCP_HEADER: usize = 20;

/// Offsets in a transport header.
pub(super) const TCP_SEQUENCE: usize = 4;
pub(super) const TCP_FLAGS: usize = 13;
pub(super) const TCP_CHECKSUM: usize = 16;
pub(super) const UDP_LENGTH: usize = 4;
pub(super) const UDP_CHECKSUM: usize = 6;

pub(super) const FIN: u8 = 0x01;
pub(super) const PSH: u8 = 0x08;
pub(super) const ACK: u8 = 0x10;
pub(super) const CWR: u8 = 0x80;

/// A `virtio_net_hdr` (virtio 1.2, 5.1.6), in the host's byte order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Offload {
    /// The checksum field holds only the sum of the pseudo header.
    pub(super) needs_checksum: bool,
    pub(super) gso_type: u8,
    pub(super) header_len: u16,
    /// Payload bytes of each segment but the last.
    pub(super) segment_size: u16,
    pub(super) checksum_start: u16,
    pub(super) checksum_offset: u16,
}

impl Offload {
    pub(super) const LEN: usize = 10;
    pub(super) const NONE: u8 = 0;
    pub(super) const TCP4: u8 = 1;
    pub(super) const TCP6: u8 = 4;
    pub(super) const UDP: u8 = 5;

    pub(super) fn decode(bytes: &[u8; Self::LEN]) -> Self {
        let word = |at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);
        Self {
            needs_checksum: bytes[0] & 1 != 0,
            gso_type: bytes[1],
            header_len: word(2),
            segment_size: word(4),
            checksum_start: word(6),
            checksum_offset: word(8),
        }
    }

    pub(super) fn encode(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[0] = u8::from(self.needs_checksum);
        bytes[1] = self.gso_type;
        bytes[2..4].copy_from_slice(&self.header_len.to_ne_bytes());
        bytes[4..6].copy_from_slice(&self.segment_size.to_ne_bytes());
        bytes[6..8].copy_from_slice(&self.checksum_start.to_ne_bytes());
        bytes[8..10].copy_from_slice(&self.checksum_offset.to_ne_bytes());
        bytes
    }
}

/// The fixed header of an IP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IpHeader {
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    /// The first next header: extension headers are not followed.
    pub(super) protocol: u8,
    /// Bytes of this header, with IPv4's options.
    pub(super) len: usize,
    /// Bytes of the packet, without WireGuard's padding.
    pub(super) total_len: usize,
    /// An IPv4 fragment other than the first.
    is_continuation: bool,
}

impl IpHeader {
    /// `None` unless `packet` holds a whole IP packet.
    pub(super) fn parse(packet: &[u8]) -> Option<Self> {
        let header = match packet.first()? >> 4 {
            4 if packet.len() >= IPV4_HEADER => Self {
                source: IpAddr::from(*packet[12..].first_chunk::<4>()?),
                destination: IpAddr::from(*packet[16..].first_chunk::<4>()?),
                protocol: packet[9],
                len: usize::from(packet[0] & 0xf) * 4,
                total_len: word(packet, 2).into(),
                is_continuation: word(packet, 6) & 0x1fff != 0,
            },
            6 if packet.len() >= IPV6_HEADER => Self {
                source: IpAddr::from(*packet[8..].first_chunk::<16>()?),
                destination: IpAddr::from(*packet[24..].first_chunk::<16>()?),
                protocol: packet[6],
                len: IPV6_HEADER,
                total_len: IPV6_HEADER + usize::from(word(packet, 4)),
                is_continuation: false,
            },
            _ => return None,
        };
        let is_whole =
            header.len >= IPV4_HEADER && (header.len..=packet.len()).contains(&header.total_len);
        is_whole.then_some(header)
    }

    /// A hash of the addresses and, for TCP and UDP, the ports; its high bits are the best mixed.
    pub(super) fn flow_hash(&self, packet: &[u8]) -> u64 {
        let has_ports = matches!(self.protocol, PROTO_TCP | PROTO_UDP) && !self.is_continuation;
        let ports = packet.get(self.len..self.len + 4).filter(|_| has_ports);
        let (addresses, _) = addresses(packet).as_chunks::<4>();
        let (ports, _) = ports.unwrap_or_default().as_chunks::<4>();
        // Fibonacci hashing: the factor is 2^64 divided by the golden ratio.
        addresses.iter().chain(ports).fold(0, |hash: u64, word| {
            (hash.rotate_left(23) ^ u64::from(u32::from_be_bytes(*word)))
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        })
    }
}

pub(super) fn is_ipv4(packet: &[u8]) -> bool {
    packet[0] >> 4 == 4
}

/// Source and destination address.
fn addresses(packet: &[u8]) -> &[u8] {
    if is_ipv4(packet) {
        &packet[12..IPV4_HEADER]
    } else {
        &packet[8..IPV6_HEADER]
    }
}

pub(super) fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

pub(super) fn set_word(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

pub(super) fn sequence_number(tcp: &[u8]) -> u32 {
    u32::from(word(tcp, TCP_SEQUENCE)) << 16 | u32::from(word(tcp, TCP_SEQUENCE + 2))
}

/// Bytes of the TCP or UDP header with which `transport` begins; `None` if it is cut short or of another protocol.
pub(super) fn transport_header_len(protocol: u8, transport: &[u8]) -> Option<usize> {
    let len = match protocol {
        PROTO_TCP => {
            Some(usize::from(transport.get(12)? >> 4) * 4).filter(|len| *len >= TCP_HEADER)
        }
        PROTO_UDP => Some(UDP_HEADER),
        _ => None,
    };
    len.filter(|len| *len <= transport.len())
}

/// The offset of the checksum in a TCP or UDP header.
pub(super) fn checksum_offset(protocol: u8) -> usize {
    if protocol == PROTO_TCP {
        TCP_CHECKSUM
    } else {
        UDP_CHECKSUM
    }
}

/// Makes `headers` those of a packet with `payload` more bytes: all lengths, IPv4's checksum, and the pseudo header's
/// sum in the checksum field of the transport header at `start`.
pub(super) fn set_lengths(headers: &mut [u8], protocol: u8, start: usize, payload: usize) {
    let total = headers.len() + payload;
    if is_ipv4(headers) {
        set_word(headers, 2, total as u16);
        set_word(headers, 10, 0);
        let sum = tun_rs::checksum(&headers[..start], 0);
        set_word(headers, 10, !sum);
    } else {
        set_word(headers, 4, (total - IPV6_HEADER) as u16);
    }
    let transport = total - start;
    if protocol == PROTO_UDP {
        set_word(headers, start + UDP_LENGTH, transport as u16);
    }
    let pseudo = tun_rs::checksum(addresses(headers), transport as u64 + u64::from(protocol));
    set_word(headers, start + checksum_offset(protocol), pseudo);
}

/// Packets for the tests of this module's users.
#[cfg(test)]
pub(super) mod samples {
    use super::*;

    /// A packet with valid checksums from 10.0.0.1 or fd00::1, port 1000, to host 2, port 2000.
    pub(crate) fn packet(version: u8, protocol: u8, payload: &[u8]) -> Vec<u8> {
        let mut packet = match version {
            4 => vec![0x45, 0, 0, 0, 0xff, 0xfe, 0x40, 0, 64, protocol, 0, 0],
            _ => vec![0x60, 0, 0, 0, 0, 0, protocol, 64],
        };
        for host in [1, 2] {
            match version {
                4 => packet.extend([10, 0, 0, host]),
                _ => packet.extend((0xfd << 120 | u128::from(host)).to_be_bytes()),
            }
        }
        packet.extend([1000_u16, 2000].map(u16::to_be_bytes).concat());
        if protocol == PROTO_TCP {
            // The sequence number is about to wrap; four bytes of options follow the fixed header.
            packet.extend([0xff, 0xff, 0xff, 0, 0, 0, 0, 9, 0x60, ACK | PSH, 1, 0]);
            packet.extend([0, 0, 0, 0, 1, 1, 1, 1]);
        } else {
            packet.extend([0; 4]);
        }
        let start = if version == 4 { 20 } else { 40 };
        set_lengths(&mut packet, protocol, start, payload.len());
        packet.extend(payload);
        let sum = tun_rs::checksum(&packet[start..], 0);
        set_word(&mut packet, start + checksum_offset(protocol), !sum);
        packet
    }

    /// Checks as a receiver does.
    pub(crate) fn has_valid_checksums(packet: &[u8]) -> bool {
        let ip = IpHeader::parse(packet).unwrap();
        let pseudo = (packet.len() - ip.len) as u64 + u64::from(ip.protocol);
        let covered = [addresses(packet), &packet[ip.len..]].concat();
        ip.total_len == packet.len()
            && tun_rs::checksum(&covered, pseudo) == 0xffff
            && (!is_ipv4(packet) || tun_rs::checksum(&packet[..ip.len], 0) == 0xffff)
    }
}

#[cfg(test)]
mod tests {
    use super::{samples::packet, *};

    #[test]
    fn a_packet_may_be_padded_but_not_cut_short() {
        for version in [4, 6] {
            let whole = packet(version, PROTO_UDP, b"payload");
            let padded = [&whole[..], &[0; 9]].concat();
            assert_eq!(IpHeader::parse(&padded).unwrap().total_len, whole.len());
            for len in 0..whole.len() {
                assert_eq!(IpHeader::parse(&whole[..len]), None, "{len}");
            }
        }
    }

    #[test]
    fn the_flow_hash_follows_the_ports_and_not_the_payload() {
        let hash = |packet: &[u8]| IpHeader::parse(packet).unwrap().flow_hash(packet) >> 54;
        let mut other = packet(4, PROTO_TCP, b"other");
        assert_eq!(hash(&packet(4, PROTO_TCP, b"one")), hash(&other));
        other[IPV4_HEADER + 1] ^= 1;
        assert_ne!(hash(&packet(4, PROTO_TCP, b"one")), hash(&other));
    }
}
