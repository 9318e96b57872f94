//! The names of the local driver's cgroups, worked out without the product's code.

use std::path::Path;

/// The driver names its groups by the FNV-1a hash of its run directory.
pub fn prefix(run_dir: &Path) -> String {
    let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    let bytes = run_dir.as_os_str().as_encoded_bytes();
    format!("weft-{:08x}", bytes.iter().fold(0x811c_9dc5, step))
}
