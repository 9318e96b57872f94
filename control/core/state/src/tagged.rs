//! A map whose few remarkable entries are found without reading the others.
//!
//! Unlike the [index](crate::base::Index), it answers at any moment of a log entry, so using it never changes a replay.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::{Deref, DerefMut, RangeBounds},
};

use crate::log_time::{LogTimes, Rewind};

/// A value that can be found by some of its properties.
pub trait Tagged {
    type Tag: Copy + Ord;

    fn tags(&self) -> Vec<Self::Tag>;
}

/// It reads like its map. Writes other than its own methods make it read all entries until the next `retag`.
pub struct TaggedMap<K, V: Tagged> {
    map: BTreeMap<K, V>,
    keys: BTreeMap<V::Tag, BTreeSet<K>>,
    /// The inverse of `keys`, sorted.
    tags: BTreeMap<K, Vec<V::Tag>>,
    /// The keys whose tags may have changed since; `None` stands for all.
    stale: Option<BTreeSet<K>>,
}

impl<K: Clone + Ord, V: Tagged> TaggedMap<K, V> {
    /// The entries with a tag, in order. Others may be among them, so the caller must check each.
    pub fn tagged(&self, tag: V::Tag) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V> {
        self.candidates(self.keys.get(&tag))
    }

    /// As [`Self::tagged`], for the highest tag in a range.
    pub fn with_highest(&self, tags: impl RangeBounds<V::Tag>) -> Vec<(&K, &V)> {
        match self.stale.as_ref().is_some_and(BTreeSet::is_empty) {
            true => (self.candidates(self.keys.range(tags).next_back().map(|it| it.1))).collect(),
            false => self.map.iter().collect(),
        }
    }

    /// An upper bound on the entries with a tag.
    pub fn most_tagged(&self, tag: V::Tag) -> usize {
        let known = self.keys.get(&tag).map_or(0, BTreeSet::len);
        (self.stale.as_ref()).map_or(self.map.len(), |it| known + it.len())
    }

    /// The exact number of tags in a range, over all entries.
    pub(crate) fn count_tags(&mut self, tags: impl RangeBounds<V::Tag>) -> usize {
        self.retag();
        self.keys.range(tags).map(|it| it.1.len()).sum()
    }

    fn candidates<'a>(
        &'a self,
        known: Option<&'a BTreeSet<K>>,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V> {
        let some = (self.stale.iter()).flat_map(move |stale| known.unwrap_or(stale).union(stale));
        let all = self.stale.is_none().then(|| self.map.iter());
        (some.filter_map(|key| self.map.get_key_value(key))).chain(all.into_iter().flatten())
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.outdate(key);
        self.map.get_mut(key)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.outdate(&key);
        self.map.insert(key, value)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.outdate(key);
        self.map.remove(key)
    }

    fn outdate(&mut self, key: &K) {
        if let Some(stale) = &mut self.stale {
            stale.insert(key.clone());
        }
    }

    /// Reads the tags of the entries that may have changed.
    pub(crate) fn retag(&mut self) {
        let stale = self.stale.replace(BTreeSet::new()).unwrap_or_else(|| {
            (self.keys, self.tags) = Default::default();
            self.map.keys().cloned().collect()
        });
        for key in stale {
            let mut tags = self.map.get(&key).map(V::tags).unwrap_or_default();
            tags.sort_unstable();
            if self.tags.get(&key).map_or(&[][..], |it| it) == tags {
                continue;
            }
            for tag in self.tags.remove(&key).unwrap_or_default() {
                let keys = self.keys.entry(tag).or_default();
                keys.remove(&key);
                if keys.is_empty() {
                    self.keys.remove(&tag);
                }
            }
            for tag in &tags {
                self.keys.entry(*tag).or_default().insert(key.clone());
            }
            if !tags.is_empty() {
                self.tags.insert(key, tags);
            }
        }
    }
}

impl<K, V: Tagged> From<BTreeMap<K, V>> for TaggedMap<K, V> {
    fn from(map: BTreeMap<K, V>) -> Self {
        Self {
            map,
            keys: BTreeMap::new(),
            tags: BTreeMap::new(),
            stale: None,
        }
    }
}

impl<K, V: Tagged> Deref for TaggedMap<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.map
    }
}

impl<K, V: Tagged> DerefMut for TaggedMap<K, V> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.stale = None;
        &mut self.map
    }
}

impl<K, V: Tagged> Default for TaggedMap<K, V> {
    fn default() -> Self {
        BTreeMap::new().into()
    }
}

impl<K: Clone, V: Clone + Tagged> Clone for TaggedMap<K, V> {
    fn clone(&self) -> Self {
        self.map.clone().into()
    }
}

impl<K: PartialEq, V: PartialEq + Tagged> PartialEq for TaggedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.map == other.map
    }
}

impl<K: Eq, V: Eq + Tagged> Eq for TaggedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug + Tagged> fmt::Debug for TaggedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.map.fmt(f)
    }
}

impl<K, V: LogTimes + Tagged> LogTimes for TaggedMap<K, V> {
    fn shift(&mut self, by: Rewind) {
        (**self).shift(by);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl Tagged for u8 {
        type Tag = u8;

        fn tags(&self) -> Vec<u8> {
            (0..3).filter(|bit| self >> bit & 1 == 1).collect()
        }
    }

    proptest! {
        #[test]
        fn no_tagged_entry_is_missed_after_any_writes(steps in prop::collection::vec((0..6, 0..6_u8, 0..8_u8), 0..40)) {
            let mut map = TaggedMap::<u8, u8>::default();
            for (step, key, value) in steps {
                match step {
                    0 => _ = map.insert(key, value),
                    1 => _ = map.remove(&key),
                    2 => _ = map.get_mut(&key).map(|it| *it = value),
                    3 => map.values_mut().for_each(|it| *it ^= value),
                    _ => map.retag(),
                }
                for tag in 0..3 {
                    let has_tag = |it: &(&u8, &u8)| it.1.tags().contains(&tag);
                    let wanted = Vec::from_iter(map.iter().filter(has_tag));
                    let found = map.tagged(tag).filter(|it| step > 3 || has_tag(it));
                    prop_assert_eq!(&Vec::from_iter(found), &wanted);
                    prop_assert!(map.most_tagged(tag) >= wanted.len());
                }
            }
        }
    }
}
