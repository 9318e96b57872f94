//! Idempotency: the outcomes of recent changes, by key.
//!
//! ```text
//!  key, body --first--> carried out, remembered     --again--> the same outcome, nothing is done
//!  key, another body --> refused
//! ```
//!
//! The outcomes are replicated, so a retry may go to any lead. Beyond [`KEPT`] keys the oldest is evicted.
#![expect(
    clippy::disallowed_types,
    reason = "a key is looked up for each change; they are written in order, and nothing else goes through them"
)]

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize, Serializer};

use crate::outcome::{Outcome, Refusal};

pub const KEPT: usize = 100_000;
/// The longest key in bytes, including the caller's name.
pub const KEY_LIMIT: usize = 160;
/// Refusals longer than this many bytes are not stored. They changed nothing, so a retry is safe.
const LONGEST: usize = 512;

/// The hash of a request body: 128-bit FNV-1a, as two halves.
pub type Digest = [u64; 2];

/// The digest of `parts`, one after the other.
#[must_use]
pub fn digest(parts: &[&[u8]]) -> Digest {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let bytes = parts.iter().flat_map(|part| {
        // The length tells where one part ends.
        let length = part.len().to_be_bytes();
        part.iter().copied().chain(length)
    });
    let hash = bytes.fold(BASIS, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(PRIME)
    });
    [(hash >> 64) as u64, hash as u64]
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredOutcome {
    body: Digest,
    outcome: Outcome,
}

/// Recent keys and their outcomes. Clones share the entries, because cloning for a snapshot blocks the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    /// At this size, hashing a key is faster than a tree lookup.
    #[serde(serialize_with = "in_order")]
    by_key: HashMap<Arc<str>, Arc<StoredOutcome>>,
    /// The keys, oldest first.
    order: VecDeque<Arc<str>>,
}

/// Serializes in key order, so that every lead writes the same bytes.
fn in_order<S: Serializer>(
    map: &HashMap<Arc<str>, Arc<StoredOutcome>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(map.iter().collect::<BTreeMap<_, _>>())
}

fn whole(key: &str, part: u32) -> String {
    format!("{key}#{part}")
}

impl Memory {
    /// The stored outcome of one command of a request.
    ///
    /// # Errors
    /// When the key was used for something else.
    pub fn recall(&self, key: &str, part: u32, body: Digest) -> Result<Option<&Outcome>, Refusal> {
        // The first command stands for its request: a part more or less is another request.
        let first = self.by_key.get(whole(key, 0).as_str());
        let known = match part {
            0 => first,
            _ => self.by_key.get(whole(key, part).as_str()),
        };
        if first.into_iter().chain(known).any(|it| it.body != body) {
            return Err(Refusal::KeyReused {
                key: key.to_owned(),
            });
        }
        Ok(known.map(|known| &known.outcome))
    }

    /// Stores an outcome, evicting the oldest if full.
    pub(crate) fn keep(&mut self, key: &str, part: u32, body: Digest, outcome: &Outcome) {
        let says = |refusal: &Refusal| refusal.to_string().len() > LONGEST;
        if outcome.as_ref().is_err_and(says) {
            return;
        }
        while self.order.len() >= KEPT {
            if let Some(oldest) = self.order.pop_front() {
                self.by_key.remove(&oldest);
            }
        }
        let key: Arc<str> = whole(key, part).into();
        let remembered = Arc::new(StoredOutcome {
            body,
            outcome: outcome.clone(),
        });
        if self.by_key.insert(key.clone(), remembered).is_none() {
            self.order.push_back(key);
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.order.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outcome::Applied;

    #[test]
    fn only_the_last_keys_are_remembered() {
        let mut memory = Memory::default();
        let done = Ok(Applied::Changed);
        for number in 0..=KEPT {
            memory.keep(&number.to_string(), 0, digest(&[b"x"]), &done);
        }
        assert_eq!((memory.len(), memory.by_key.len()), (KEPT, KEPT));
        let recall = |key: &str| memory.recall(key, 0, digest(&[b"x"])).unwrap().cloned();
        assert_eq!(recall("0"), None);
        assert_eq!(recall("1"), Some(done.clone()));
        assert_eq!(recall(&KEPT.to_string()), Some(done));
    }

    #[test]
    fn another_body_or_one_part_more_is_another_request() {
        let mut memory = Memory::default();
        memory.keep("k", 0, digest(&[b"x"]), &Ok(Applied::Changed));
        let (same, other) = (digest(&[b"x"]), digest(&[b"y"]));
        assert_eq!(memory.recall("k", 0, same), Ok(Some(&Ok(Applied::Changed))));
        assert_eq!(memory.recall("k", 1, same), Ok(None));
        for part in [0, 1] {
            let refused = memory.recall("k", part, other);
            assert!(
                matches!(refused, Err(Refusal::KeyReused { .. })),
                "{refused:?}"
            );
        }
        assert_eq!(memory.recall("l", 0, other), Ok(None));
    }

    #[test]
    fn a_refusal_with_many_words_is_not_remembered() {
        let mut memory = Memory::default();
        let refusal = Err(Refusal::OtherMesh("m".repeat(LONGEST)));
        memory.keep("k", 0, digest(&[b"x"]), &refusal);
        assert!(memory.is_empty());
    }

    #[test]
    fn a_digest_tells_where_a_part_ends() {
        assert_ne!(digest(&[b"ab", b"c"]), digest(&[b"a", b"bc"]));
        assert_eq!(digest(&[b"ab", b"c"]), digest(&[b"ab", b"c"]));
    }
}
