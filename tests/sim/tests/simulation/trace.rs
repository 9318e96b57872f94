//! The event trace and its hash, which must be equal for two runs of a seed.

use std::{
    fmt::Arguments,
    hash::{DefaultHasher, Hasher},
    sync::{Arc, Mutex, PoisonError},
};

#[derive(Clone, Debug, Default)]
pub(crate) struct Trace {
    hash: Arc<Mutex<DefaultHasher>>,
    prints: bool,
}

impl Trace {
    /// A trace that is printed too.
    pub(crate) fn printed() -> Self {
        Self {
            prints: true,
            ..Self::default()
        }
    }

    /// A handle on this trace for lines that are only hashed.
    pub(crate) fn without_printing(&self) -> Self {
        Self {
            prints: false,
            ..self.clone()
        }
    }

    /// Adds a line.
    pub(crate) fn note(&self, now: u64, what: Arguments<'_>) {
        let line = format!("{now:>6} {what}");
        self.hash
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .write(line.as_bytes());
        if self.prints {
            println!("{line}");
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .finish()
    }

    /// Hashes bytes.
    pub(crate) fn sum(bytes: &[u8]) -> u64 {
        let mut hash = DefaultHasher::new();
        hash.write(bytes);
        hash.finish()
    }
}
