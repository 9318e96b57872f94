//! Decompression by magic number, since archives have no media types and registries have wrong ones.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::disk::BUFFER_BYTES;

/// The decoder keeps a window in memory. `zstd` has the same limit.
const MAX_WINDOW_BYTES: u64 = 128 << 20;

pub(crate) fn decompress<'a>(mut source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    source.by_ref().take(10).read_to_end(&mut magic)?;
    let whole = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(magic.clone()).chain(source));
    match magic[..] {
        [0x1f, 0x8b, 8, ..] => Ok(Box::new(MultiGzDecoder::new(whole))),
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Ok(Box::new(ZstdReader {
                source: whole,
                frame: None,
            }))
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] | [b'B', b'Z', b'h', _, b'1', b'A', b'Y', ..] => Err(
            io::Error::other("xz and bzip2 are not supported: use gzip, zstd or no compression"),
        ),
        _ => Ok(Box::new(whole)),
    }
}

/// Reads all frames of a stream (RFC 8878, section 3.1). `zstd:chunked` layers have one per file, and skippable ones.
struct ZstdReader<R> {
    source: R,
    frame: Option<FrameDecoder>,
}

impl<R: BufRead> ZstdReader<R> {
    /// Starts the next frame, or passes over a skippable one.
    fn next_frame(&mut self) -> io::Result<Option<FrameDecoder>> {
        let mut head = [0; 6];
        self.source.read_exact(&mut head)?;
        if let [0x50..=0x5f, 0x2a, 0x4d, 0x18, first, second] = head {
            let mut length = [first, second, 0, 0];
            self.source.read_exact(&mut length[2..])?;
            let mut content = self.source.by_ref().take(u32::from_le_bytes(length).into());
            io::copy(&mut content, &mut io::sink())?;
            return Ok(None);
        }
        let mut frame = FrameDecoder::new();
        let header = head.as_slice().chain(&mut self.source);
        frame.init(header).map_err(io::Error::other)?;
        let [.., descriptor, window] = head;
        let is_single_segment = descriptor & 0x20 != 0;
        let window_bytes = match is_single_segment {
            true => frame.content_size(),
            false => (128 << (window >> 3)) * u64::from(8 + (window & 7)),
        };
        if window_bytes > MAX_WINDOW_BYTES {
            return Err(io::Error::other("the zstd window is larger than 128 MiB"));
        }
        Ok(Some(frame))
    }
}

impl<R: BufRead> Read for ZstdReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(frame) = &mut self.frame {
                while frame.can_collect() == 0 && !frame.is_finished() {
                    let one = BlockDecodingStrategy::UptoBlocks(1);
                    let decoded = frame.decode_blocks(&mut self.source, one);
                    decoded.map_err(io::Error::other)?;
                }
                if frame.can_collect() > 0 {
                    return frame.read(buffer);
                }
            }
            if self.source.fill_buf()?.is_empty() {
                return Ok(0);
            }
            self.frame = self.next_frame()?;
        }
    }
}
