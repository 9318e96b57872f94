//! Messages, and the frames that carry them.
//!
//! ```text
//!  frame    length (4, big-endian) | MAC (32) | LZ4 block of whole messages
//!  message  (Message, payload length) in MessagePack | payload
//! ```
//!
//! The MAC is the keyed BLAKE3 of the previous frame's MAC and this frame's messages. So a peer that acknowledges a `Sync` has
//! received all before it, unchanged and in order.

use std::{
    io::{self, Read, Write},
    num::NonZeroU64,
    thread::sleep,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

use crate::{error::CopyError, metadata::Metadata};

/// A frame is sent once its messages have this many bytes.
const BATCH_BYTES: usize = 128 << 10;
const MAX_FRAME_BYTES: usize = 4 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Directory,
    File,
    Fifo,
    Symlink(Vec<u8>),
    /// A further name of the file at this path of the same root.
    Link(Vec<u8>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// Space on disk.
    pub bytes: u64,
    pub files: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    Hello {
        size: Size,
        platform: String,
    },
    /// Selects the entry that the next messages are about. The payload is its path, which is empty for the root itself.
    Select {
        root: usize,
    },
    Remove,
    /// Replaces the entry by an empty one.
    Create(Kind),
    Resize(u64),
    Write {
        offset: u64,
    },
    Zero {
        offset: u64,
        length: u64,
    },
    Metadata(Metadata),
    /// The payload is the hashes of the extent's blocks.
    Hashes {
        offset: u64,
    },
    Sync {
        is_final: bool,
    },
    Failed(String),
}

/// Takes the first message and its payload off `bytes`.
pub(crate) fn decode<'a>(bytes: &mut &'a [u8]) -> Result<(Message, &'a [u8]), CopyError> {
    let (message, length): (Message, usize) =
        rmp_serde::from_read(&mut *bytes).map_err(|_| CopyError::unexpected())?;
    Ok((
        message,
        bytes
            .split_off(..length)
            .ok_or_else(CopyError::unexpected)?,
    ))
}

pub(crate) fn encode(to: &mut Vec<u8>, message: &Message, payload: &[u8]) {
    rmp_serde::encode::write(to, &(message, payload.len())).expect("a vector takes any message");
    to.extend_from_slice(payload);
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// An authenticated connection. It does not encrypt: WireGuard does.
pub struct Channel {
    stream: Box<dyn Stream>,
    key: [u8; 32],
    /// The ends take turns, so one chain covers both directions.
    last_mac: [u8; 32],
    outgoing: Vec<u8>,
    incoming: Vec<u8>,
    unread: std::ops::Range<usize>,
    limit_bps: Option<NonZeroU64>,
    next_frame: Instant,
    pub(crate) sent_bytes: u64,
}

impl Channel {
    pub fn new(stream: impl Read + Write + Send + 'static, key: &[u8]) -> Self {
        Self {
            stream: Box::new(stream),
            key: blake3::derive_key("weft volume copy 1", key),
            last_mac: [0; 32],
            outgoing: Vec::new(),
            incoming: vec![0; MAX_FRAME_BYTES],
            unread: 0..0,
            limit_bps: None,
            next_frame: Instant::now(),
            sent_bytes: 0,
        }
    }

    /// Limits the bits per second that it sends; 0 is no limit.
    #[must_use]
    pub fn limited(self, bps: u64) -> Self {
        Self {
            limit_bps: NonZeroU64::new(bps),
            ..self
        }
    }

    fn mac(&self, messages: &[u8]) -> blake3::Hash {
        blake3::keyed_hash(
            blake3::keyed_hash(&self.key, &self.last_mac).as_bytes(),
            messages,
        )
    }

    pub(crate) fn queue(&mut self, message: &Message, payload: &[u8]) -> Result<(), CopyError> {
        encode(&mut self.outgoing, message, payload);
        if self.outgoing.len() >= BATCH_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    pub(crate) fn send(&mut self, message: &Message) -> Result<(), CopyError> {
        encode(&mut self.outgoing, message, &[]);
        self.flush()
    }

    fn flush(&mut self) -> Result<(), CopyError> {
        let packed = lz4_flex::block::compress(&self.outgoing);
        self.last_mac = self.mac(&self.outgoing).into();
        self.outgoing.clear();
        let frame = [
            &(packed.len() as u32).to_be_bytes()[..],
            &self.last_mac,
            &packed,
        ]
        .concat();
        if let Some(bps) = self.limit_bps {
            let now = Instant::now();
            sleep(self.next_frame.saturating_duration_since(now));
            self.next_frame = self.next_frame.max(now)
                + Duration::from_micros(frame.len() as u64 * 8_000_000 / bps);
        }
        self.sent_bytes += frame.len() as u64;
        self.stream.write_all(&frame).map_err(CopyError::Connection)
    }

    pub(crate) fn receive(&mut self) -> Result<(Message, &[u8]), CopyError> {
        if self.unread.is_empty() {
            self.read_frame().map_err(CopyError::Connection)?;
        }
        let mut rest = &self.incoming[self.unread.clone()];
        let decoded = decode(&mut rest)?;
        self.unread.start = self.unread.end - rest.len();
        match decoded {
            (Message::Failed(reason), _) => {
                Err(CopyError::Refused(format!("at the target: {reason}")))
            }
            decoded => Ok(decoded),
        }
    }

    fn read_frame(&mut self) -> io::Result<()> {
        let damaged = || {
            io::Error::other(
                "a frame is damaged, or has another key; if that repeats, cancel the move and start it anew",
            )
        };
        let (mut length, mut mac) = ([0; 4], [0; 32]);
        self.stream.read_exact(&mut length)?;
        self.stream.read_exact(&mut mac)?;
        let length = Some(u32::from_be_bytes(length) as usize).filter(|it| *it <= MAX_FRAME_BYTES);
        let mut packed = vec![0; length.ok_or_else(damaged)?];
        self.stream.read_exact(&mut packed)?;
        let length =
            lz4_flex::block::decompress_into(&packed, &mut self.incoming).map_err(|_| damaged())?;
        if self.mac(&self.incoming[..length]) != mac {
            return Err(damaged());
        }
        (self.last_mac, self.unread) = (mac, 0..length);
        Ok(())
    }
}
