//! A snapshot's format on disk: an LZ4 frame, about a tenth of the encoded size.
//!
//! Compression runs during encoding, to avoid holding the whole encoding, which is as large as the Knowledge Base.

use std::io::{self, BufWriter, Read, Write};

use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use ring::digest::{Context, SHA256, digest};
use serde::Serialize;

use crate::{codec, disk::DiskError};

/// Bytes buffered for hashing and compression, because the encoder writes only a few at a time.
const BUFFER_SIZE: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct PackedSnapshot {
    /// The LZ4 frame.
    pub(crate) bytes: Vec<u8>,
    /// SHA-256 of the uncompressed bytes, in hex.
    pub(crate) hash: String,
}

impl PackedSnapshot {
    /// Encodes and compresses `value`.
    pub(crate) fn of<T: Serialize>(value: &T) -> Result<Self, DiskError> {
        Self::written(|out| Ok(codec::write(out, value)?))
    }

    /// Compresses bytes that are already encoded.
    pub(crate) fn of_bytes(bytes: &[u8]) -> Result<Self, DiskError> {
        Self::written(|out| out.write_all(bytes).map_err(DiskError::Pack))
    }

    fn written(
        write: impl FnOnce(&mut BufWriter<Packer>) -> Result<(), DiskError>,
    ) -> Result<Self, DiskError> {
        // By default the block size would depend on the size of the first write.
        let info = FrameInfo::new()
            .block_mode(BlockMode::Linked)
            .block_size(BlockSize::Max256KB);
        let packer = Packer {
            hash: Context::new(&SHA256),
            frame: FrameEncoder::with_frame_info(info, Vec::new()),
        };
        let mut out = BufWriter::with_capacity(BUFFER_SIZE, packer);
        write(&mut out)?;
        let whole = out.into_inner().map_err(|error| error.into_error());
        let Packer { hash, frame } = whole.map_err(DiskError::Pack)?;
        let bytes = frame
            .finish()
            .map_err(|error| DiskError::Pack(error.into()))?;
        Ok(Self {
            bytes,
            hash: hex::encode(hash.finish()),
        })
    }
}

struct Packer {
    hash: Context,
    frame: FrameEncoder<Vec<u8>>,
}

impl Write for Packer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hash.update(bytes);
        self.frame.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.frame.flush()
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

/// Decompresses an LZ4 frame.
pub(crate) fn unpack(frame: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    FrameDecoder::new(frame).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
pub(crate) mod tests {

    use super::*;
    use crate::encode;

    /// Incompressible bytes.
    pub(crate) fn noise(seed: u64, size: usize) -> Vec<u8> {
        let mut state = seed;
        let mut next = || {
            // Knuth's MMIX.
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            state.to_be_bytes()[0]
        };
        (0..size).map(|_| next()).collect()
    }

    #[test]
    fn a_snapshot_packed_while_it_is_encoded_unpacks_to_its_encoding() {
        for length in [0, 1, 100_000_u32] {
            let value: Vec<u32> = (0..length).map(|it| it / 100).collect();
            let encoded = encode(&value).unwrap();
            let packed = PackedSnapshot::of(&value).unwrap();
            assert!(unpack(&packed.bytes).unwrap() == encoded);
            assert_eq!(packed.hash, sha256(&encoded));
            assert!(packed.bytes.len() < 100 + encoded.len() / 4);
            assert!(PackedSnapshot::of_bytes(&encoded).unwrap().bytes == packed.bytes);
        }
    }

    #[test]
    fn a_malformed_frame_is_an_error() {
        let packed = PackedSnapshot::of_bytes(b"data").unwrap().bytes;
        let mut other = packed.clone();
        other[0] ^= 1;
        for other in [
            &b"what was never packed"[..],
            &other,
            &packed[..packed.len() - 5],
        ] {
            unpack(other).unwrap_err();
        }
    }
}
