//! Settings of the host's network (`/proc/sys/net`).
//!
//! In a container that directory is read-only; a DaemonSet mounts the host's at [`BESIDE`].

use std::{fs, io, path::Path};

const OWN: &str = "/proc/sys/net";
/// The mount point in a container.
const BESIDE: &str = "/host/sys/net";

/// A setting such as `ipv4/conf/eth0/rp_filter`; `None` where there is none.
pub(crate) fn get(key: &str) -> Option<String> {
    let text = fs::read_to_string(Path::new(OWN).join(key)).ok()?;
    Some(text.trim().to_owned())
}

/// Changes a setting, unless it has the value already.
pub(crate) fn set(key: &str, value: &str) -> io::Result<()> {
    if get(key).as_deref() == Some(value) {
        return Ok(());
    }
    let written = fs::write(Path::new(OWN).join(key), value);
    written.or_else(|error| fs::write(Path::new(BESIDE).join(key), value).map_err(|_| error))
}
