//! Removes the pins of the previous release that this one has no use for.

use std::path::Path;

use super::{DatapathError, batch::Batch, bpffs};

const OFFSETS: &str = "SPLICE_OFFSETS";

/// Detaches the programs that spliced connections, and unpins their maps.
///
/// Open connections continue over TCP and keep their unread bytes: each socket holds the message program, which holds the
/// socket map, so the kernel frees both only when the last of these sockets closes.
pub(super) fn remove_splice(bpffs: &Path) -> Result<(), DatapathError> {
    bpffs::unpin(&bpffs.join("links/splice"))?;
    for maps in [bpffs.join("v2/maps"), bpffs.join("v2/next")] {
        let offsets = maps.join(OFFSETS);
        if offsets.exists() {
            // With zero offsets the message program leaves every message to TCP.
            Batch::<u32, [u8; 16]>::open(OFFSETS, &offsets)?.put(&[0], &[[0; 16]])?;
        }
        for name in [OFFSETS, "SPLICES", "SPLICE_HALVES", "SPLICE_SOCKETS"] {
            bpffs::unpin(&maps.join(name))?;
        }
    }
    Ok(())
}

/// Removes the directory of symbolic links to `links` and `programs`.
pub(super) fn remove_aliases(bpffs: &Path) -> Result<(), DatapathError> {
    bpffs::remove(&bpffs.join("v1"))
}
