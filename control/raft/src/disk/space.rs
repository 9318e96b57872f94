//! Free space on a lead's disk, and the reserve that keeps Raft's own writes possible.

use std::fmt;

use control_model::goal::Bytes;
use serde::{Deserialize, Serialize};

/// The default reserve in bytes: hours of a busy mesh's log, plus a snapshot.
const DEFAULT_RESERVE: u64 = 256 << 20;
/// The default reserve is at most the file system's size divided by this.
const PART: u64 = 20;

/// Size and free space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Counts only space that the lead may use.
    pub free: u64,
    pub total: u64,
}

/// Free space on a lead's disk, compared with its reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReserve {
    /// Bytes that can still be written.
    pub free: u64,
    /// Bytes that changes may not use.
    pub reserve: u64,
    pub is_short: bool,
}

impl DiskReserve {
    /// Evaluates `space`. `before` is the previous result, and `wanted` the reserve that the operator set.
    pub fn look(before: Option<Self>, space: Space, wanted: Option<u64>) -> Self {
        let Space { free, total } = space;
        let reserve = wanted.unwrap_or_else(|| DEFAULT_RESERVE.min(total / PART));
        // Hysteresis: freeing a little space now and then must not make the state flap.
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

    /// Whether there is space for the writes at startup. Without this check, a lead that stopped on a full disk would
    /// crash in a loop.
    pub fn can_start(self) -> bool {
        self.free >= self.least()
    }

    /// Free bytes needed to start.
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

/// Rounds a byte count for display.
pub fn rounded(bytes: u64) -> Bytes {
    Bytes::new(bytes).rounded()
}
