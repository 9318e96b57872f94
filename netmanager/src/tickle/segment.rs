//! Builds the TCP segment that provokes an acknowledgement from a pod.

use ebpf_common::layout::{Endpoint, Flow, FlowKey, PROTO_TCP};

use super::frame::{frame, pseudo_header, put_checksum};

/// A TCP header without options, and the one octet after it.
const TCP_LEN: u16 = 20;
const PAYLOAD: u16 = 1;
const ACK: u8 = 0x10;
const SYN: u8 = 0x02;

/// One octet from the VIP of a forward entry to its client, at a sequence number that is not the next.
///
/// It is the client's own first sequence number: any but the one in 2^32 that is expected does, because a segment
/// outside the window is answered, and one inside of it, too, for the octets that are missing before it.
#[must_use]
pub fn segment(key: &FlowKey, flow: &Flow, endpoint: &Endpoint) -> Vec<u8> {
    with_flags(key, flow, endpoint, ACK)
}

/// A late SYN-ACK, which an open connection answers with an acknowledgement (RFC 5961, 4.2) and survives.
///
/// Netfilter lets it pass whatever its numbers. Another segment would skip a NAT as invalid, and draw a reset from the NAT's host.
pub(crate) fn challenge(key: &FlowKey, flow: &Flow, endpoint: &Endpoint) -> Vec<u8> {
    with_flags(key, flow, endpoint, SYN | ACK)
}

fn with_flags(key: &FlowKey, flow: &Flow, endpoint: &Endpoint, flags: u8) -> Vec<u8> {
    let mut tcp = Vec::with_capacity(usize::from(TCP_LEN + PAYLOAD));
    tcp.extend(key.dport_be.to_ne_bytes());
    tcp.extend(key.sport_be.to_ne_bytes());
    tcp.extend(flow.isn_be.to_ne_bytes());
    tcp.extend((u32::from_be(flow.isn_be).wrapping_add(1)).to_be_bytes());
    tcp.extend([(TCP_LEN as u8 / 4) << 4, flags]);
    tcp.extend(1_u16.to_be_bytes());
    tcp.extend([0; 4]); // Checksum, urgent pointer.
    tcp.push(0);
    let pseudo = pseudo_header(key, PROTO_TCP, &tcp);
    put_checksum(&mut tcp, 16, pseudo);
    frame(key, endpoint, PROTO_TCP, &tcp)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tickle::frame::{flows_to, fold, octets, sum};

    #[test]
    fn it_is_a_right_segment_from_the_vip_to_the_client() {
        for (key, header, addresses) in flows_to(80) {
            let flow = Flow {
                isn_be: 0x0102_0304_u32.to_be(),
                ..Flow::default()
            };
            let endpoint = Endpoint {
                mac: [2, 0, 0, 0, 0, 1],
                host_mac: [2, 0, 0, 0, 0, 2],
                ..Endpoint::default()
            };
            let frame = segment(&key, &flow, &endpoint);
            assert_eq!(frame[..12], [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2]);
            let (ip, tcp) = frame[14..].split_at(header);
            assert_eq!(tcp.len(), 21);
            if header == 20 {
                assert_eq!(fold(sum(ip)), 0xffff);
                assert_eq!(u16::from_be_bytes([ip[2], ip[3]]), 41);
            }
            assert_eq!(
                ip[addresses.clone()],
                [octets(&key.dst), octets(&key.src)].concat()
            );
            assert_eq!(tcp[..8], [0, 80, 0x9c, 0x40, 1, 2, 3, 4]);
            let pseudo = sum(&ip[addresses]) + 6 + 21;
            assert_eq!(fold(pseudo + sum(tcp)), 0xffff, "the checksum");
        }
    }
}
