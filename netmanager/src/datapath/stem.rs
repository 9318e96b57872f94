//! The pins that outlive program versions: links, dispatchers and tail-call slots.
//!
//! ```text
//!  <bpffs>/links/IFINDEX                     a TCX link per device
//!         /programs/weft_dispatch_...        the dispatchers, loaded once and then kept
//!         /programs/PROGRAMS                 one tail-call slot per program: one update switches every link
//! ```

use std::path::{Path, PathBuf};

use super::{DatapathError, bpffs};

/// Name of the array of programs, as a map and as a pin.
pub(super) const PROGRAMS: &str = "PROGRAMS";

/// The folder of the links.
pub(super) fn links(bpffs: &Path) -> PathBuf {
    bpffs.join("links")
}

/// The pin of a dispatcher.
pub(super) fn dispatcher(bpffs: &Path, name: &str) -> PathBuf {
    bpffs.join("programs").join(name)
}

/// The pin of the array of programs.
pub(super) fn programs(bpffs: &Path) -> PathBuf {
    dispatcher(bpffs, PROGRAMS)
}

/// Makes the folders.
pub(super) fn ensure(bpffs: &Path) -> Result<(), DatapathError> {
    bpffs::directory(&links(bpffs))?;
    bpffs::directory(&bpffs.join("programs"))
}
