//! Messages between two path managers, as the payload of a relay's packets.
//!
//! ```text
//! | 1: kind | 8: sender's key | 8: receiver's key | body |
//!
//!  Datagrams       | 2: segment size | sealed datagrams of that size, the last one maybe shorter |
//!  Offer, Answer   candidates, each | 16: IPv6 or IPv4-mapped address | 2: port |
//!  Seen            one such address
//!  Tally           | 4: nonce | 1: sent | 16: seen | 1: relay losses | 2: detour, ms | 1: relayed for loss |
//! ```
//!
//! The first bytes of the two public keys tell the devices apart during a renewal.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use netmanager_api::conditions::MAX_CANDIDATES;

use crate::key::PublicKey;

const DATAGRAMS: u8 = 1;
const OFFER: u8 = 2;
const ANSWER: u8 = 3;
const SEEN: u8 = 4;
const TALLY: u8 = 5;
const HEADER_BYTES: usize = 19;
const ADDRESS_BYTES: usize = 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyTag(u64);

impl From<PublicKey> for KeyTag {
    fn from(key: PublicKey) -> Self {
        Self((&key.0[..]).get_u64())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub from: KeyTag,
    pub to: KeyTag,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    Datagrams(Train),
    /// The sender has begun a trial, and has these candidates.
    Offer(Vec<SocketAddr>),
    /// The sender joins the trial.
    Answer(Vec<SocketAddr>),
    /// The receiver's direct datagrams reach the sender from this address.
    Seen(SocketAddr),
    Tally(Tally),
}

/// One side's count in a survey.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Marks the direct datagrams for this side.
    pub(super) nonce: u32,
    /// Its rounds so far.
    pub(super) sent: u8,
    /// One bit for each round whose direct datagram it has received.
    pub(super) seen: u128,
    /// The rounds in which its connection to the relay has lost a segment.
    pub(super) relay_losses: u8,
    /// The time by which the relay is slower towards it.
    pub(super) detour_ms: u16,
    /// True if it avoids the direct path for loss.
    pub(super) is_lossy: bool,
}

/// Datagrams back to back, as with UDP segmentation offload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Train {
    /// Size of each datagram but the last; never 0.
    segment: u16,
    bytes: Bytes,
}

impl Train {
    /// `None` if `segment` is 0 or there are no bytes.
    #[must_use]
    pub fn new(segment: u16, bytes: Bytes) -> Option<Self> {
        (segment > 0 && !bytes.is_empty()).then_some(Self { segment, bytes })
    }

    #[must_use]
    pub fn segment(&self) -> u16 {
        self.segment
    }

    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub fn datagrams(&self) -> impl Iterator<Item = &[u8]> {
        self.bytes.chunks(self.segment.into())
    }
}

impl Message {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let (kind, addresses) = match &self.body {
            Body::Datagrams(_) => (DATAGRAMS, &[][..]),
            Body::Offer(candidates) => (OFFER, &candidates[..]),
            Body::Answer(candidates) => (ANSWER, &candidates[..]),
            Body::Seen(address) => (SEEN, std::slice::from_ref(address)),
            Body::Tally(_) => (TALLY, &[][..]),
        };
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES);
        bytes.put_u8(kind);
        bytes.put_u64(self.from.0);
        bytes.put_u64(self.to.0);
        if let Body::Datagrams(train) = &self.body {
            bytes.put_u16(train.segment);
            bytes.put_slice(&train.bytes);
        }
        if let Body::Tally(tally) = &self.body {
            bytes.put_u32(tally.nonce);
            bytes.put_u8(tally.sent);
            bytes.put_u128(tally.seen);
            bytes.put_u8(tally.relay_losses);
            bytes.put_u16(tally.detour_ms);
            bytes.put_u8(tally.is_lossy.into());
        }
        for address in addresses {
            bytes.put_u128(match address.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
                IpAddr::V6(ip) => ip.to_bits(),
            });
            bytes.put_u16(address.port());
        }
        bytes.freeze()
    }

    /// `None` if it is malformed or of a later version's kind.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        let kind = bytes.try_get_u8().ok()?;
        let from = KeyTag(bytes.try_get_u64().ok()?);
        let to = KeyTag(bytes.try_get_u64().ok()?);
        let body = match kind {
            DATAGRAMS => Body::Datagrams(Train::new(bytes.try_get_u16().ok()?, bytes)?),
            OFFER => Body::Offer(addresses(&bytes).collect()),
            ANSWER => Body::Answer(addresses(&bytes).collect()),
            SEEN => Body::Seen(addresses(&bytes).next()?),
            TALLY => Body::Tally(Tally {
                nonce: bytes.try_get_u32().ok()?,
                sent: bytes.try_get_u8().ok()?,
                seen: bytes.try_get_u128().ok()?,
                relay_losses: bytes.try_get_u8().ok()?,
                detour_ms: bytes.try_get_u16().ok()?,
                is_lossy: bytes.try_get_u8().ok()? != 0,
            }),
            _ => return None,
        };
        Some(Self { from, to, body })
    }
}

fn addresses(bytes: &[u8]) -> impl Iterator<Item = SocketAddr> {
    let entries = bytes.chunks_exact(ADDRESS_BYTES).take(MAX_CANDIDATES);
    entries.map(|mut entry| {
        let ip = Ipv6Addr::from_bits(entry.get_u128()).to_canonical();
        SocketAddr::new(ip, entry.get_u16())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_message_reads_back() {
        let candidates = ["192.0.2.1:7", "[2001:db8::1]:8"].map(|it| it.parse().unwrap());
        for body in [
            Body::Datagrams(Train::new(2, Bytes::from_static(b"abcde")).unwrap()),
            Body::Offer(candidates.to_vec()),
            Body::Answer(Vec::new()),
            Body::Seen(candidates[0]),
        ] {
            let (from, to) = (PublicKey([1; 32]).into(), PublicKey([2; 32]).into());
            let message = Message { from, to, body };
            assert_eq!(Message::decode(message.encode()), Some(message));
        }
    }

    proptest! {
        #[test]
        fn foreign_bytes_are_refused_or_read_back(kind in 0..6_u8, rest in prop::collection::vec(0..3_u8, 0..300)) {
            if let Some(message) = Message::decode([&[kind][..], &rest].concat().into()) {
                if let Body::Datagrams(train) = &message.body {
                    prop_assert!(train.datagrams().count() > 0);
                }
                prop_assert_eq!(Message::decode(message.encode()), Some(message));
            }
        }
    }
}
