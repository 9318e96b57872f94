//! Free space on a lead's disk, and the reserve that keeps Raft's own writes possible.

use std::fmt;

use control_core::goal::Bytes;
use serde::{Deserialize, Serialize};

/// The reserve where nobody says another, bytes: hours of a busy mesh's log, and a snapshot.
const USUAL: u64 = 256 << 20;
/// On a small file system the reserve is one part in so many.
const PART: u64 = 20;

/// A file system, as far as a lead may use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that can still be written.
    pub free: u64,
    /// Bytes that it holds.
    pub total: u64,
}

/// How much room a lead has on its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReserve {
    /// Bytes that can still be written.
    pub free: u64,
    /// Bytes that are not for changes.
    pub reserve: u64,
    /// Whether there is too little.
    pub is_short: bool,
}

impl DiskReserve {
    /// Looks at `space`, after `before`; `wanted` is the operator's reserve.
    pub fn look(before: Option<Self>, space: Space, wanted: Option<u64>) -> Self {
        let Space { free, total } = space;
        let reserve = wanted.unwrap_or_else(|| USUAL.min(total / PART));
        // What frees a little from time to time must not open and close the door each time.
        let enough = match before.is_some_and(|it| it.is_short) {
            true => reserve.saturating_add(reserve / 4),
            false => reserve,
        };
        Self {
            free,
            reserve,
            is_short: free < enough,
        }
    }

    /// Whether a lead can start: what it writes while it does finds room. One that ended because a write did not would
    /// otherwise end again and again.
    pub fn can_start(self) -> bool {
        self.free >= self.least()
    }

    /// The least to start with, bytes.
    pub fn least(self) -> u64 {
        self.reserve / 8
    }
}

/// As in "12Mi free of a reserve of 256Mi".
impl fmt::Display for DiskReserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (free, reserve) = (rounded(self.free), rounded(self.reserve));
        write!(f, "{free} free of a reserve of {reserve}")
    }
}

/// An amount that a person can read.
pub fn rounded(bytes: u64) -> Bytes {
    Bytes::new(bytes).rounded()
}
