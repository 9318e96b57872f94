//! Fragmentation of inner IPv4 packets without DF (RFC 791, 3.2).
//!
//! Their senders, DNS servers for one, ignore "fragmentation needed", so the programs pass them although the path is too narrow.
//! This process does not know the paths: it cuts to the size that all carry.

use ebpf_common::layout::{PATH_FLOOR, PROTO_TCP};

const HEADER: usize = 20;
/// Version 4, no options.
const PLAIN: u8 = 0x45;
const DONT_FRAGMENT: u16 = 0x4000;
const MORE_FRAGMENTS: u16 = 0x2000;
const OFFSET: u16 = 0x1fff;
/// Payload bytes of a fragment: offsets count in eights.
const PAYLOAD: usize = (PATH_FLOOR as usize - HEADER) / 8 * 8;

/// Header and payload of each fragment; `None` where the packet stays whole.
pub(super) fn split(packet: &[u8]) -> Option<impl Iterator<Item = ([u8; HEADER], &[u8])>> {
    let (&header, rest) = packet.split_first_chunk::<HEADER>()?;
    let word = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
    let (total, flags) = (usize::from(word(2)), word(6));
    if header[0] != PLAIN
        || header[9] == PROTO_TCP
        || flags & DONT_FRAGMENT != 0
        || total <= PATH_FLOOR as usize
        || usize::from(flags & OFFSET) * 8 + total > usize::from(u16::MAX)
    {
        return None;
    }
    let parts = rest.get(..total - HEADER)?.chunks(PAYLOAD);
    let last = parts.len() - 1;
    Some(parts.enumerate().map(move |(index, part)| {
        let more = if index == last { 0 } else { MORE_FRAGMENTS };
        let flags = (flags + (index * PAYLOAD / 8) as u16) | more;
        let mut header = header;
        header[2..4].copy_from_slice(&((HEADER + part.len()) as u16).to_be_bytes());
        header[6..8].copy_from_slice(&flags.to_be_bytes());
        header[10..12].fill(0);
        let check = !tun_rs::checksum(&header, 0);
        header[10..12].copy_from_slice(&check.to_be_bytes());
        (header, part)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Length and flags of the fragments of a packet.
    fn cut(total: u16, flags: u16, proto: u8) -> Vec<(u16, u16)> {
        let mut packet = vec![PLAIN; total.into()];
        packet[2..4].copy_from_slice(&total.to_be_bytes());
        packet[6..8].copy_from_slice(&flags.to_be_bytes());
        packet[9] = proto;
        let headers = split(&packet)
            .into_iter()
            .flatten()
            .map(|(header, _)| header);
        headers
            .map(|it| {
                (
                    u16::from_be_bytes([it[2], it[3]]),
                    u16::from_be_bytes([it[6], it[7]]),
                )
            })
            .collect()
    }

    #[test]
    fn a_fragment_is_cut_within_its_own_place() {
        assert_eq!(cut(1_281, 0, 17), [(1_276, 0x2000), (25, 157)]);
        assert_eq!(
            cut(1_420, 0x2000 + 175, 17),
            [(1_276, 0x2000 + 175), (164, 0x2000 + 332)]
        );
    }

    #[test]
    fn other_packets_stay_whole() {
        for (total, flags, proto) in [
            (1_280, 0, 17),
            (1_420, DONT_FRAGMENT, 17),
            (1_420, 0, 6),
            (1_420, OFFSET, 17),
        ] {
            assert_eq!(cut(total, flags, proto), []);
        }
    }
}
