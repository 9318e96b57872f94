//! Hashes of the Knowledge Base at fixed log indexes, which leads compare to detect divergence.
//!
//! ```text
//!  entries  0 ......... N-1 | N ......... 2N-1 | 2N ...      N: entries between two snapshots
//!                        '-- a checkpoint   '-- another
//! ```
//!
//! A snapshot captures the checkpoint passed last, even if it is requested later. The SHA-256 of its encoding
//! identifies the state, so checkpoints need no copy or encoding of their own and add no cost per entry.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::packed::sha256;
use crate::{codec::encode, type_config::LogId};

/// Number of checkpoints kept, which limits how far a peer may lag and still be compared.
const KEPT: usize = 8;

/// The hash of the Knowledge Base at one entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The last entry included.
    pub index: u64,
    /// SHA-256 of that entry's id and the state's hash, in hex.
    pub hash: String,
}

/// A lead's recent checkpoints, as reported to its peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoints {
    /// Identifies the source code that determines the state and its encoding (the lead's `build.rs`). Leads with
    /// different shapes are not compared.
    pub shape: String,
    /// Oldest first.
    pub last: Vec<Checkpoint>,
}

impl Checkpoints {
    /// The hash at entry `index`.
    pub fn at(&self, index: u64) -> Option<&str> {
        let mut found = self.last.iter().filter(|it| it.index == index);
        found.next().map(|it| it.hash.as_str())
    }
}

/// Schedules and records this lead's checkpoints.
#[derive(Clone, Debug)]
pub struct CheckpointLog {
    /// Entries between two checkpoints.
    every: u64,
    known: watch::Sender<Checkpoints>,
}

impl CheckpointLog {
    pub fn new(every: u64, shape: &str) -> Self {
        Self {
            every,
            known: watch::Sender::new(Checkpoints {
                shape: shape.to_owned(),
                last: Vec::new(),
            }),
        }
    }

    /// Whether the state after entry `index` is a checkpoint.
    pub(crate) fn is_at(&self, index: u64) -> bool {
        (index + 1).is_multiple_of(self.every)
    }

    /// Records the state after entry `last`, if that is a checkpoint. `hash` must be of this program's own encoding.
    pub(crate) fn note(&self, last: LogId, hash: &str) {
        let Ok(name) = encode(&last) else {
            return;
        };
        if !self.is_at(last.index) {
            return;
        }
        let hash = sha256(&[&name, hash.as_bytes()].concat());
        tracing::debug!(
            index = last.index,
            hash,
            "computed the state hash at a checkpoint"
        );
        self.known.send_modify(|known| {
            known.last.retain(|it| it.index < last.index);
            known.last.push(Checkpoint {
                index: last.index,
                hash,
            });
            let old = known.last.len().saturating_sub(KEPT);
            known.last.drain(..old);
        });
    }

    pub fn known(&self) -> Checkpoints {
        self.known.borrow().clone()
    }

    pub fn watch(&self) -> watch::Receiver<Checkpoints> {
        self.known.subscribe()
    }
}
