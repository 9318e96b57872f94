//! What the Knowledge Base is at entries that every lead comes by, so that leads can find out whether it is the same.
//!
//! ```text
//!  entries  0 ......... N-1 | N ......... 2N-1 | 2N ...      N: entries between two snapshots
//!                        '-- a checkpoint   '-- another
//! ```
//!
//! A snapshot is always of a checkpoint, whenever it is asked for, so that the state is copied and encoded as often as before;
//! the state is known by the SHA-256 of it. Applying an entry costs nothing more.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::packed::sha256;
use crate::{LogId, encode};

/// How many checkpoints a lead remembers: another may be so many behind.
const KEPT: usize = 8;

/// The Knowledge Base at one entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The entry, the last that is in it.
    pub index: u64,
    /// SHA-256 of that entry's id and of the state, hexadecimal digits.
    pub hash: String,
}

/// What a lead says of its last checkpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoints {
    /// What the state and its encoding follow from: of leads with other sources nothing is compared (`build.rs`).
    pub shape: String,
    /// The newest last.
    pub last: Vec<Checkpoint>,
}

impl Checkpoints {
    /// The hash at entry `index`.
    pub fn at(&self, index: u64) -> Option<&str> {
        let mut found = self.last.iter().filter(|it| it.index == index);
        found.next().map(|it| it.hash.as_str())
    }
}

/// Where a lead's checkpoints are, and what they are.
#[derive(Clone, Debug)]
pub struct CheckpointLog {
    /// Entries between two.
    every: u64,
    known: watch::Sender<Checkpoints>,
}

impl CheckpointLog {
    /// One after each `every` entries.
    pub fn new(every: u64, shape: &str) -> Self {
        Self {
            every,
            known: watch::Sender::new(Checkpoints {
                shape: shape.to_owned(),
                last: Vec::new(),
            }),
        }
    }

    /// Whether the state with entry `index` is one.
    pub(crate) fn is_at(&self, index: u64) -> bool {
        (index + 1).is_multiple_of(self.every)
    }

    /// Notes the state with entry `last`, by the hash of what this program encodes.
    pub(crate) fn note(&self, last: LogId, hash: &str) {
        let Ok(name) = encode(&last) else {
            return;
        };
        if !self.is_at(last.index) {
            return;
        }
        let hash = sha256(&[&name, hash.as_bytes()].concat());
        tracing::debug!(index = last.index, hash, "the state at a checkpoint");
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

    /// What is known of them.
    pub fn known(&self) -> Checkpoints {
        self.known.borrow().clone()
    }

    /// Sees each new one.
    pub fn watch(&self) -> watch::Receiver<Checkpoints> {
        self.known.subscribe()
    }
}
