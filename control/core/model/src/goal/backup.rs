//! The schedule and place of a service's backups.

use serde::{Deserialize, Serialize};

use super::size::MAX_PATH_BYTES;
use crate::name::{Name, Slot};

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Backup {
    pub every_s: u32,
    /// The number of snapshots that stay.
    pub keep: u32,
    /// `s3:URL`, or a directory of the host.
    pub repository: String,
    pub secret: Name,
}

/// The reason why backups cannot go there, with the way out.
pub(super) fn repository_problem(repository: &str) -> Option<String> {
    let place = repository
        .strip_prefix("s3:")
        .or(repository.strip_prefix('/'));
    let is_malformed = place.is_none_or(|it| {
        it.is_empty()
            || it.starts_with("//")
            || it.len() > MAX_PATH_BYTES
            || it.contains(char::is_control)
    });
    let is_loopback = ["s3:", "//"].iter().any(|start| {
        ["localhost", "127.", "[::1]"]
            .iter()
            .any(|host| repository.contains(&format!("{start}{host}")))
    });
    let problem = match (is_malformed, is_loopback) {
        (true, _) if repository.starts_with("${") => {
            "must itself begin with s3: or /, as in s3:${values.store}"
        }
        (true, _) => "is no place for backups: write s3:https://HOST/BUCKET, or an absolute path",
        (_, true) => {
            "is on the loopback, which no other host reaches: use an address that all hosts reach"
        }
        _ => return None,
    };
    Some(format!("{repository:?} {problem}"))
}

impl Backup {
    pub const DEFAULT_KEEP: u32 = 7;
    pub const MAX_KEEP: u32 = 10_000;

    /// The restic repository of one slot.
    #[must_use]
    pub fn repository_of(&self, slot: &Slot) -> String {
        format!(
            "{}/{}/{}",
            self.repository.trim_end_matches('/'),
            slot.service,
            slot.instance
        )
    }
}
