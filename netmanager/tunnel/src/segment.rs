//! Does for a packet from the TUN device what the kernel left to the device: segmentation (TSO, USO) and checksums.

use ebpf_common::layout::{PROTO_TCP, PROTO_UDP};

use super::packet::{
    self, CWR, FIN, IpHeader, Offload, PSH, TCP_FLAGS, TCP_SEQUENCE, set_word, word,
};

/// Calls `emit` with the headers and the payload of each finished packet. Returns `None`, having emitted nothing, if
/// `offload` does not describe `train`: a pod can send such a packet.
pub(super) fn split(
    offload: Offload,
    train: &mut [u8],
    mut emit: impl FnMut(&[u8], &[u8]),
) -> Option<()> {
    let start = usize::from(offload.checksum_start);
    let protocol = match offload.gso_type {
        Offload::NONE => {
            if offload.needs_checksum {
                let at = start + usize::from(offload.checksum_offset);
                train.get(at..at + 2)?;
                let sum = tun_rs::checksum(&train[start..], 0);
                set_checksum(train, at, sum);
            }
            emit(train, &[]);
            return Some(());
        }
        Offload::TCP4 | Offload::TCP6 => PROTO_TCP,
        Offload::UDP => PROTO_UDP,
        _ => return None,
    };
    let ip = IpHeader::parse(train)?;
    let size = usize::from(offload.segment_size);
    // Only IPv6 has extension headers.
    if size == 0 || start < ip.len || (ip.source.is_ipv4() && start != ip.len) {
        return None;
    }
    // `Offload::header_len` is only a hint: of a forwarded packet it may cover payload.
    let header_len = start + packet::transport_header_len(protocol, train.get(start..)?)?;
    let (headers, payload) = train.split_at_mut(header_len);
    let count = payload.len().div_ceil(size);
    let id = word(headers, 4);
    let tcp = (protocol == PROTO_TCP).then(|| {
        let tcp = &headers[start..];
        (packet::sequence_number(tcp), tcp[TCP_FLAGS])
    });
    for (index, part) in payload.chunks(size).enumerate() {
        if ip.source.is_ipv4() {
            set_word(headers, 4, id.wrapping_add(index as u16));
        }
        if let Some((sequence, mut flags)) = tcp {
            if index > 0 {
                flags &= !CWR;
            }
            if index + 1 < count {
                flags &= !(FIN | PSH);
            }
            let sequence = sequence.wrapping_add((index * size) as u32);
            headers[start + TCP_SEQUENCE..][..4].copy_from_slice(&sequence.to_be_bytes());
            headers[start + TCP_FLAGS] = flags;
        }
        packet::set_lengths(headers, protocol, start, part.len());
        let sum = tun_rs::checksum(part, tun_rs::checksum_no_fold(&headers[start..], 0));
        set_checksum(headers, start + packet::checksum_offset(protocol), sum);
        emit(headers, part);
    }
    Some(())
}

/// A checksum of zero is sent as all ones, because IPv6 receivers discard a zero (RFC 8200, 8.1).
fn set_checksum(packet: &mut [u8], at: usize, sum: u16) {
    set_word(packet, at, if sum == 0xffff { sum } else { !sum });
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::packet::{
        ACK,
        samples::{has_valid_checksums, packet},
    };

    /// The segments of a train with `payload`.
    pub(crate) fn segments(version: u8, protocol: u8, payload: &[u8], size: u16) -> Vec<Vec<u8>> {
        let offload = Offload {
            gso_type: match (protocol, version) {
                (PROTO_UDP, _) => Offload::UDP,
                (_, 4) => Offload::TCP4,
                _ => Offload::TCP6,
            },
            segment_size: size,
            checksum_start: if version == 4 { 20 } else { 40 },
            ..Offload::default()
        };
        emitted(offload, packet(version, protocol, payload)).unwrap()
    }

    pub(crate) fn emitted(offload: Offload, mut train: Vec<u8>) -> Option<Vec<Vec<u8>>> {
        let mut packets = Vec::new();
        split(offload, &mut train, |headers, payload| {
            packets.push([headers, payload].concat());
        })?;
        Some(packets)
    }

    #[test]
    fn tcp_segments_count_on_and_only_the_last_is_pushed() {
        let fields: Vec<_> = segments(4, PROTO_TCP, &[7; 501], 200)
            .iter()
            .map(|it| {
                let sequence = packet::sequence_number(&it[20..]);
                (it.len(), word(it, 4), sequence, it[20 + TCP_FLAGS])
            })
            .collect();
        let expected = [
            (244, 0xfffe, 0xffff_ff00, ACK),
            (244, 0xffff, 0xffff_ffc8, ACK),
            (145, 0, 0x90, ACK | PSH),
        ];
        assert_eq!(fields, expected);
    }

    #[test]
    fn a_train_of_tiny_segments_is_split_whole_with_valid_checksums() {
        let payload: Vec<u8> = (0..9_001_u32).map(|it| (it * 7) as u8).collect();
        for (version, protocol) in [4, 6].into_iter().flat_map(|it| [(it, 6), (it, 17)]) {
            let segments = segments(version, protocol, &payload, 49);
            assert!(segments.iter().all(|it| has_valid_checksums(it)));
            let headers = packet(version, protocol, &[]).len();
            let parts: Vec<_> = segments.iter().map(|it| &it[headers..]).collect();
            assert_eq!(parts.concat(), payload);
        }
    }

    #[test]
    fn a_checksum_of_zero_becomes_all_ones() {
        // A payload that equals the checksum of the packet with a zero payload completes the sum to all ones.
        let payload = word(&packet(6, PROTO_UDP, &[0, 0]), 46).to_be_bytes();
        assert_eq!(word(&packet(6, PROTO_UDP, &payload), 46), 0);
        assert_eq!(word(&segments(6, PROTO_UDP, &payload, 2)[0], 46), 0xffff);
    }

    proptest! {
        #[test]
        fn no_offload_header_causes_a_panic(
            version in prop::sample::select(vec![4, 6]),
            gso_type in 0..7_u8,
            [segment_size, checksum_start, checksum_offset] in [0..90_u16, 0..90, 0..90],
            payload in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let offload = Offload {
                needs_checksum: true, gso_type, header_len: 0, segment_size, checksum_start, checksum_offset,
            };
            emitted(offload, packet(version, PROTO_TCP, &payload));
        }
    }
}
