//! The hashes of a file's blocks, in extents. A hole takes no memory, and data 2 MB for each GB.

use std::{fs::File, io, os::unix::fs::FileExt};

use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

/// PostgreSQL's page. With 64 KiB, its final pass sends seven times as much.
pub(crate) const BLOCK_BYTES: usize = 8 << 10;
pub(crate) const EXTENT_BYTES: usize = 512 << 10;

/// The first half of a block's BLAKE3.
pub(crate) type Hash = [u8; 16];
/// Stands for a block of zeros, of any length.
pub(crate) const ZEROS: Hash = [0; 16];

#[derive(Debug)]
pub(crate) struct Extent {
    pub(crate) offset: u64,
    pub(crate) hashes: Box<[Hash]>,
}

pub(crate) fn hash(block: &[u8]) -> Hash {
    let mut hash = ZEROS;
    if *block != [0; BLOCK_BYTES][..block.len()] {
        hash.copy_from_slice(&blake3::hash(block).as_bytes()[..ZEROS.len()]);
    }
    hash
}

/// The first extent from `offset` on that is not a hole.
pub(crate) fn next_data(file: &File, offset: u64) -> Option<u64> {
    match seek(file, SeekFrom::Data(offset)) {
        Ok(found) => Some(found - found % EXTENT_BYTES as u64),
        Err(Errno::NXIO) => None,
        Err(_) => Some(offset),
    }
}

/// Fills `buffer`, with zeros if the file has shrunk meanwhile.
pub(crate) fn read(file: &File, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
    while !buffer.is_empty() {
        match file.read_at(buffer, offset)? {
            0 => break,
            count => (offset, buffer) = (offset + count as u64, &mut buffer[count..]),
        }
    }
    buffer.fill(0);
    Ok(())
}
