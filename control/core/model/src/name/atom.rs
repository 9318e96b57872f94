//! String interning.

#![expect(
    clippy::disallowed_types,
    reason = "a text is looked up whenever a name is read, and nothing goes through them in their order"
)]

use std::{
    borrow::Borrow,
    cmp::Ordering,
    collections::HashSet,
    fmt,
    hash::{Hash, Hasher},
    ops::Deref,
    sync::{Arc, LazyLock, Mutex, PoisonError},
};

use serde::{Deserialize, Serialize, Serializer};

/// An interned string: equal atoms share one allocation.
///
/// A mesh names the same few things everywhere, and a lead keeps them by the million.
#[derive(Clone, Deserialize)]
#[serde(from = "String")]
pub struct Atom(Arc<Text>);

struct Text {
    /// The first bytes as a number, padded with zeros. It decides most comparisons.
    rank: u128,
    bytes: Box<str>,
}

impl Text {
    fn new(text: &str) -> Self {
        let mut first = [0; size_of::<u128>()];
        (first.iter_mut().zip(text.bytes())).for_each(|(to, byte)| *to = byte);
        Self {
            rank: u128::from_be_bytes(first),
            bytes: text.into(),
        }
    }
}

/// The intern table.
static TEXTS: LazyLock<Mutex<InternTable>> = LazyLock::new(Mutex::default);

/// The table is not swept below this size.
const FEW: usize = 1_024;

/// Interned strings. Unused ones are dropped when the table has doubled since the last sweep.
#[derive(Default)]
struct InternTable {
    known: HashSet<Atom>,
    room: usize,
}

impl InternTable {
    fn atom(&mut self, text: &str) -> Atom {
        if let Some(known) = self.known.get(text) {
            return known.clone();
        }
        if self.known.len() >= self.room {
            self.known.retain(|atom| Arc::strong_count(&atom.0) > 1);
            self.room = 2 * self.known.len().max(FEW);
        }
        let new = Atom(Arc::new(Text::new(text)));
        self.known.insert(new.clone());
        new
    }
}

impl Atom {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0.bytes
    }
}

impl Default for Atom {
    fn default() -> Self {
        "".into()
    }
}

impl From<&str> for Atom {
    fn from(text: &str) -> Self {
        let mut texts = TEXTS.lock().unwrap_or_else(PoisonError::into_inner);
        texts.atom(text)
    }
}

impl From<String> for Atom {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl PartialEq for Atom {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Atom {}

impl Ord for Atom {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match self == other {
            true => Ordering::Equal,
            false => (self.0.rank.cmp(&other.0.rank)).then_with(|| (**self).cmp(&**other)),
        }
    }
}

impl PartialOrd for Atom {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Deref for Atom {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0.bytes
    }
}

impl Borrow<str> for Atom {
    fn borrow(&self) -> &str {
        self
    }
}

/// Hashes like the string, as [`Borrow`] requires.
impl Hash for Atom {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl fmt::Debug for Atom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

impl fmt::Display for Atom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self)
    }
}

impl Serialize for Atom {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_kept_once_and_for_as_long_as_it_is_said() {
        let (one, two) = (Atom::from("said"), Atom::from("said".to_owned()));
        assert_eq!((&one, &*one), (&two, "said"));
        assert!(Arc::ptr_eq(&one.0, &two.0));
        let long = "sixteen-letters-";
        let starts = ["", "a", "a\0", "ab", "b", "é", &long[..15], long];
        let all = starts.map(|it| ["", "\0", "a", "b"].map(|end| format!("{it}{end}")));
        for a in all.as_flattened() {
            for b in all.as_flattened() {
                assert_eq!(Atom::from(&**a).cmp(&Atom::from(&**b)), a.cmp(b));
            }
        }

        let mut texts = InternTable::default();
        let atoms: Vec<_> = (0..2 * FEW).map(|it| texts.atom(&it.to_string())).collect();
        for number in 0..20 * FEW {
            texts.atom(&format!("said once {number}"));
            texts.atom("said again and again");
            assert!(texts.known.len() <= 2 * (atoms.len() + FEW));
        }
        for (number, atom) in atoms.iter().enumerate() {
            assert_eq!(texts.atom(&number.to_string()), *atom);
        }
    }
}
