//! The relay protocol: frames between a node and a relay, over mutual TLS with the ALPN name [`ALPN`].
//!
//! ```text
//!  frame = length (u32, of the rest) | kind (u8) | body         integers are big-endian
//!
//!  relay -> node   Welcome            first
//!  node  -> relay  Peers              registers the node; again whenever its peers change
//!  relay -> node   Present, Absent    a peer that lists this node, and is listed by it, came or left
//!  both            Packet             peer (u32) | payload, which the relay does not read
//!  both            Ping               after PING_INTERVAL without another frame, if one is due (`Pings`)
//! ```
//!
//! The certificate names the node. A relay forwards only between two nodes that list each other, so it needs no table.
//! Each node names its peers by the numbers in its own list. Frames of an unknown kind are skipped.

use std::{collections::BTreeMap, io, net::SocketAddr, time::Duration};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::codec::{Decoder, Encoder};

pub const ALPN: &[u8] = b"weft-relay/1";
/// Each side sends a frame within this time after it has received a packet.
pub const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Each side sends a frame at least this often. NATs keep TCP mappings for minutes.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(45);
/// Largest payload of a packet, bytes: a train of datagrams and its header.
pub const MAX_PAYLOAD: usize = 65_536 + 64;
/// Largest frame, bytes: a list of 10,000 peers with names of 100 characters.
pub const MAX_FRAME: usize = 1_200_000;

const LENGTH_BYTES: usize = 4;
const PING: u8 = 0;
const PACKET: u8 = 1;
const WELCOME: u8 = 2;
const PEERS: u8 = 3;
const PRESENT: u8 = 4;
const ABSENT: u8 = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    Ping,
    /// `peer` is the receiver on the way to the relay, and the sender on the way from it.
    Packet {
        peer: u32,
        payload: Bytes,
    },
    Welcome(Welcome),
    Peers(Peers),
    /// `rtt_us` is the peer's [`Peers::rtt_us`].
    Present {
        peer: u32,
        rtt_us: u32,
    },
    Absent {
        peer: u32,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The source address of the node's connection.
    pub observed: SocketAddr,
    /// Number of relays that may answer at this address: all leads, since they may share a load balancer.
    pub group_size: u32,
    /// True if the relay pings rarely while no packets flow, and expects no more.
    #[serde(default)]
    pub rests: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peers {
    /// The node's round trip to this relay. Both ends of a pair choose the relay with the smallest sum.
    pub rtt_us: u32,
    /// `cluster/node`, by node number.
    pub names: BTreeMap<u32, String>,
    /// As [`Welcome::rests`].
    #[serde(default)]
    pub rests: bool,
}

/// Decides on one end's pings, and judges the other end's silence.
#[derive(Clone, Copy, Debug)]
pub struct Pings {
    /// False if the other end is of a release that sends and expects a frame every [`PING_INTERVAL`].
    pub rests: bool,
    sent: Instant,
    heard: Instant,
    owes_answer: bool,
    /// The first packet that was sent since the last frame arrived.
    unanswered: Option<Instant>,
}

impl Pings {
    #[must_use]
    pub fn new(rests: bool, now: Instant) -> Self {
        Self {
            rests,
            sent: now,
            heard: now,
            owes_answer: false,
            unanswered: None,
        }
    }

    pub fn sent(&mut self, frame: &Frame, now: Instant) {
        (self.sent, self.owes_answer) = (now, false);
        if matches!(frame, Frame::Packet { .. }) {
            self.unanswered.get_or_insert(now);
        }
    }

    /// `None` is a part of a frame.
    pub fn heard(&mut self, frame: Option<&Frame>, now: Instant) {
        (self.heard, self.unanswered) = (now, None);
        self.owes_answer |= matches!(frame, Some(Frame::Packet { .. }));
    }

    /// Asked after [`PING_INTERVAL`] without a frame to send.
    #[must_use]
    pub fn is_due(&self, now: Instant) -> bool {
        !self.rests || self.owes_answer || now >= self.sent + IDLE_PING_INTERVAL
    }

    /// The time for which the other end has owed a frame.
    #[must_use]
    pub fn silence(&self, now: Instant) -> Duration {
        let idle = self.heard + 2 * IDLE_PING_INTERVAL * u32::from(self.rests);
        now.saturating_duration_since(self.unanswered.map_or(idle, |it| it.min(idle)))
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct FrameCodec;

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

impl Frame {
    /// `None` for an unknown kind.
    fn parse(mut body: Bytes) -> io::Result<Option<Self>> {
        let short = |_| invalid("a relay frame is too short");
        Ok(Some(match body.try_get_u8().map_err(short)? {
            PING => Self::Ping,
            PACKET => {
                let peer = body.try_get_u32().map_err(short)?;
                if body.len() > MAX_PAYLOAD {
                    let size = body.len();
                    return Err(invalid(format!(
                        "a packet has {size} bytes, the limit is {MAX_PAYLOAD}"
                    )));
                }
                Self::Packet {
                    peer,
                    payload: body,
                }
            }
            WELCOME => Self::Welcome(serde_json::from_slice(&body)?),
            PEERS => Self::Peers(serde_json::from_slice(&body)?),
            PRESENT => Self::Present {
                peer: body.try_get_u32().map_err(short)?,
                rtt_us: body.try_get_u32().map_err(short)?,
            },
            ABSENT => Self::Absent {
                peer: body.try_get_u32().map_err(short)?,
            },
            _ => return Ok(None),
        }))
    }
}

impl Decoder for FrameCodec {
    type Item = Frame;
    type Error = io::Error;

    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Frame>> {
        while let Some(length) = input.first_chunk::<LENGTH_BYTES>() {
            let length = u32::from_be_bytes(*length) as usize;
            if length > MAX_FRAME {
                return Err(invalid(format!(
                    "a relay frame has {length} bytes, the limit is {MAX_FRAME}"
                )));
            }
            let missing = (LENGTH_BYTES + length).saturating_sub(input.len());
            if missing > 0 {
                input.reserve(missing.min(MAX_PAYLOAD));
                break;
            }
            input.advance(LENGTH_BYTES);
            if let Some(frame) = Frame::parse(input.split_to(length).freeze())? {
                return Ok(Some(frame));
            }
        }
        Ok(None)
    }
}

impl Encoder<Frame> for FrameCodec {
    type Error = io::Error;

    fn encode(&mut self, frame: Frame, output: &mut BytesMut) -> io::Result<()> {
        let start = output.len();
        output.put_u32(0);
        match frame {
            Frame::Ping => output.put_u8(PING),
            Frame::Packet { peer, payload } => {
                output.put_u8(PACKET);
                output.put_u32(peer);
                output.put_slice(&payload);
            }
            Frame::Welcome(welcome) => {
                output.put_u8(WELCOME);
                serde_json::to_writer(output.writer(), &welcome)?;
            }
            Frame::Peers(peers) => {
                output.put_u8(PEERS);
                serde_json::to_writer(output.writer(), &peers)?;
            }
            Frame::Present { peer, rtt_us } => {
                output.put_u8(PRESENT);
                output.put_u32(peer);
                output.put_u32(rtt_us);
            }
            Frame::Absent { peer } => {
                output.put_u8(ABSENT);
                output.put_u32(peer);
            }
        }
        let length = (output.len() - start - LENGTH_BYTES) as u32;
        output[start..start + LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_connection_is_pinged_rarely_and_a_packet_is_answered_at_once() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let packet = Frame::Packet {
            peer: 1,
            payload: Bytes::new(),
        };
        let mut pings = Pings::new(true, start);
        assert!(!pings.is_due(at(44)) && pings.is_due(at(45)));
        assert_eq!(
            [pings.silence(at(90)), pings.silence(at(95))].map(|it| it.as_secs()),
            [0, 5]
        );
        pings.sent(&packet, at(10));
        pings.sent(&packet, at(12));
        assert_eq!(pings.silence(at(13)).as_secs(), 3);
        pings.heard(Some(&packet), at(13));
        assert!(pings.is_due(at(14)) && pings.silence(at(20)).is_zero());

        let with_older_end = Pings::new(false, start);
        assert!(with_older_end.is_due(at(1)));
        assert_eq!(with_older_end.silence(at(3)).as_secs(), 3);
    }

    fn frames() -> Vec<Frame> {
        vec![
            Frame::Ping,
            Frame::Packet {
                peer: 7,
                payload: Bytes::from_static(b"sealed"),
            },
            Frame::Welcome(Welcome {
                observed: "192.0.2.1:4000".parse().unwrap(),
                group_size: 3,
                rests: false,
            }),
            Frame::Peers(Peers {
                rtt_us: 900,
                names: [(7, "edge/n1".to_owned())].into(),
                rests: false,
            }),
            Frame::Present {
                peer: 7,
                rtt_us: 300,
            },
            Frame::Absent { peer: 7 },
        ]
    }

    #[test]
    fn frames_read_back_byte_by_byte_and_unknown_kinds_are_skipped() {
        let mut wire = BytesMut::from(&[0, 0, 0, 2, 99, 1][..]);
        for frame in frames() {
            FrameCodec.encode(frame, &mut wire).unwrap();
        }
        let (mut input, mut read) = (BytesMut::new(), Vec::new());
        for byte in wire {
            input.put_u8(byte);
            read.extend(FrameCodec.decode(&mut input).unwrap());
        }
        assert_eq!(read, frames());
    }

    #[test]
    fn a_packet_has_a_fixed_layout() {
        let mut wire = BytesMut::new();
        FrameCodec.encode(frames()[1].clone(), &mut wire).unwrap();
        assert_eq!(&wire[..], b"\0\0\0\x0b\x01\0\0\0\x07sealed");
    }

    #[test]
    fn empty_short_and_oversized_frames_are_refused() {
        for wire in [&[0, 0, 0, 0][..], &[0, 0, 0, 2, PACKET, 1], &[1, 0, 0, 0]] {
            assert!(FrameCodec.decode(&mut wire.into()).is_err(), "{wire:?}");
        }
    }
}
