//! Reduces root's rights for work on a deployer's data (capabilities(7)).

use std::io;

pub(crate) use rustix::thread::CapabilitySet;
use rustix::thread::{CapabilitySets, capabilities, set_capabilities, set_no_new_privs};

/// Opens files of any owner. `DAC_READ_SEARCH` would also open those outside the root directory, by their handles.
pub(crate) const ACCESS_FILES: CapabilitySet = CapabilitySet::DAC_OVERRIDE;
/// Also sets their owners and modes.
pub(crate) const OWN_FILES: CapabilitySet = ACCESS_FILES
    .union(CapabilitySet::CHOWN)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID);

/// Drops all other capabilities for good, for the calling thread and the programs that it starts.
pub(crate) fn keep_only(kept: CapabilitySet) -> io::Result<()> {
    // Root would otherwise regain them at exec.
    set_no_new_privs(true)?;
    let kept = kept & capabilities(None)?.permitted;
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: CapabilitySet::empty(),
    };
    Ok(set_capabilities(None, sets)?)
}
