//! Running iproute2.

use crate::{error::LabError, tool::Tool};

/// Runs `ip` with these arguments to its successful end.
pub(crate) fn ip(args: &[&str]) -> Result<(), LabError> {
    Tool::IP.run(args, "")
}

/// Runs the lines by one `ip` inside the namespace `netns`.
pub(crate) fn inside(netns: &str, lines: &[String]) -> Result<(), LabError> {
    Tool::IP.run(&["-n", netns, "-batch", "-"], &lines.join("\n"))
}

/// Runs the lines by one `ip -6` inside `netns`, for lines that have no address that implies IPv6.
pub(crate) fn inside_ipv6(netns: &str, lines: &[String]) -> Result<(), LabError> {
    Tool::IP.run(&["-6", "-n", netns, "-batch", "-"], &lines.join("\n"))
}
