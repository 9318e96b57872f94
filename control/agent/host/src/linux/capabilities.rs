//! Reduces root's rights for a deployer's programs and data (capabilities(7)).

use std::{fs, io};

pub(crate) use rustix::thread::CapabilitySet;
use rustix::thread::{
    CapabilitySets, capabilities, capability_is_in_bounding_set,
    remove_capability_from_bounding_set, set_capabilities, set_no_new_privs,
};

/// Opens files of any owner. `DAC_READ_SEARCH` would also open those outside the root directory, by their handles.
pub(crate) const ACCESS_FILES: CapabilitySet = CapabilitySet::DAC_OVERRIDE;
/// Also sets their owners and modes.
pub(crate) const OWN_FILES: CapabilitySet = ACCESS_FILES
    .union(CapabilitySet::CHOWN)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID);

/// These change the kernel, the hardware or the clock. Only a container gets them, once an admin allows it.
const DENIED_TO_HOST_PROGRAMS: CapabilitySet = CapabilitySet::MAC_OVERRIDE
    .union(CapabilitySet::SYS_BOOT)
    .union(CapabilitySet::SYS_MODULE)
    .union(CapabilitySet::SYS_PACCT)
    .union(CapabilitySet::SYS_RAWIO)
    .union(CapabilitySet::SYS_TIME);

/// The capabilities that the calling thread can pass on, one bit each.
pub(crate) fn bounding_set() -> io::Result<u64> {
    let status = fs::read_to_string("/proc/thread-self/status")?;
    let line = status.lines().find_map(|it| it.strip_prefix("CapBnd:"));
    u64::from_str_radix(line.unwrap_or_default().trim(), 16).map_err(io::Error::other)
}

/// Takes [`DENIED_TO_HOST_PROGRAMS`] from the programs that the calling thread starts, setuid ones included.
pub(crate) fn restrict_host_program() -> io::Result<()> {
    // A command that enters an instance may not see itself in /proc.
    for capability in DENIED_TO_HOST_PROGRAMS {
        if capability_is_in_bounding_set(capability)? {
            remove_capability_from_bounding_set(capability)?;
        }
    }
    // The bounding set does not limit the inheritable one.
    let mut sets = capabilities(None)?;
    sets.inheritable -= DENIED_TO_HOST_PROGRAMS;
    Ok(set_capabilities(None, sets)?)
}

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

#[cfg(test)]
mod tests {
    #[test]
    fn the_packaged_units_take_nothing_that_a_container_may_be_given() {
        for unit in [
            include_str!("../../../../../packaging/systemd/weft-agent.service"),
            include_str!("../../../../../packaging/systemd/weft-worker.service"),
        ] {
            let keys = ["Capability", "SystemCallFilter", "Protect", "Restrict"];
            let limits = unit
                .lines()
                .filter(|line| keys.iter().any(|it| line.starts_with(it)));
            // Swapping takes CAP_SYS_ADMIN, which host programs keep.
            assert_eq!(Vec::from_iter(limits), ["SystemCallFilter=~@swap"]);
        }
    }
}
