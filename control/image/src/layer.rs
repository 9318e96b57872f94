//! Layers: compressed tar streams that become lower directories of overlayfs.

mod compression;
mod tar_reader;
mod unpack;

pub(crate) use self::{
    compression::decompress,
    tar_reader::{EntryKind, MAX_TRAILER_BYTES, TarReader},
    unpack::{LayerInfo, unpack},
};

#[cfg(test)]
mod tests;
