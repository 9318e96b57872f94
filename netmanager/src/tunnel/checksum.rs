//! Corrects the UDP checksum of zero that tun-rs 2.8 computes for one inner datagram in 65,536.
//!
//! Such a checksum is sent as all ones, because IPv6 receivers discard a zero (RFC 8200, 8.1).

use ebpf_common::layout::PROTO_UDP;

/// Offsets in an IPv6 packet without extension headers.
const NEXT_HEADER: usize = 6;
const ADDRESSES: usize = 8;
const UDP: usize = 40;
const CHECKSUM: std::ops::Range<usize> = 46..48;

/// A datagram whose sender turned checksums off (RFC 6936) keeps its zero, unless that is its checksum too.
pub(super) fn replace_zero(packet: &mut [u8]) {
    if packet.get(CHECKSUM) != Some(&[0, 0])
        || packet[0] >> 4 != 6
        || packet[NEXT_HEADER] != PROTO_UDP
    {
        return;
    }
    let pseudo_header = (packet.len() - UDP) as u64 + u64::from(PROTO_UDP);
    if tun_rs::checksum(&packet[ADDRESSES..], pseudo_header) == u16::MAX {
        packet[CHECKSUM].fill(0xff);
    }
}
