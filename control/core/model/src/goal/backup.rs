//! The schedule and place of a service's backups.

use serde::{Deserialize, Serialize};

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
