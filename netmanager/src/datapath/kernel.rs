//! The running kernel's version, and its limit on maps.

use std::fs;

use rustix::process::{Resource, Rlimit, setrlimit};

use super::DatapathError;

/// Major and minor.
pub(super) type Version = (u32, u32);

/// The first kernel that charges maps to the cgroup instead of `RLIMIT_MEMLOCK`.
const MEMCG_SINCE: Version = (5, 11);

/// As `uname -r` prints it; empty without `/proc`.
pub(super) fn release() -> String {
    let text = fs::read_to_string("/proc/sys/kernel/osrelease");
    text.unwrap_or_default().trim().to_owned()
}

/// The version of a release such as `6.1.0-28-amd64`; (0, 0) where it is none.
pub(super) fn version(release: &str) -> Version {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(str::parse::<u32>);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) => (major, minor),
        _ => (0, 0),
    }
}

/// Lifts this process's limit on locked memory, if maps count against it.
///
/// # Errors
/// When the hard limit is finite, and the process may not raise it.
pub fn lift_memlock() -> Result<(), DatapathError> {
    if version(&release()) >= MEMCG_SINCE {
        return Ok(());
    }
    let (current, maximum) = (None, None);
    setrlimit(Resource::Memlock, Rlimit { current, maximum })
        .map_err(|_| DatapathError::Capability("CAP_SYS_RESOURCE"))
}
