//! An in-memory cache of the log's tail, including unflushed entries. Each entry is sent to every peer and applied
//! within milliseconds of its append, and the cache saves a read and a decode each time.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeBounds},
};

use crate::{disk::ByteBudget, type_config::Entry};

/// Cache capacity in bytes of encoded entries.
const LIMIT: usize = 8 << 20;
/// The capacity for more than [`IN_FLIGHT`] entries. Decoded, small goals take 30 times their encoded size.
const SOFT_LIMIT: usize = 128 << 10;
/// Entries that a peer which keeps up may still need.
const IN_FLIGHT: usize = 8;

/// The newest entries of the log, without gaps.
#[derive(Debug, Default)]
pub(crate) struct EntryCache {
    /// Each entry with its encoded size, by index.
    entries: BTreeMap<u64, (Entry, usize)>,
    size: usize,
}

impl EntryCache {
    /// Adds `entry` as the new end of the log.
    pub(crate) fn push(&mut self, entry: Entry, size: usize) {
        let index = entry.log_id.index;
        // Entries before a gap no longer belong to the tail.
        if index == 0 || !self.entries.contains_key(&(index - 1)) {
            self.truncate_from(0);
        }
        self.truncate_from(index);
        self.size += size;
        self.entries.insert(index, (entry, size));
    }

    /// Evicts the oldest entries down to the limit. Keeps those from `unwritten` on, which are not on disk yet.
    pub(crate) fn shrink(&mut self, unwritten: Option<u64>) {
        while (self.size > LIMIT || self.size > SOFT_LIMIT && self.entries.len() > IN_FLIGHT)
            && let Some(oldest) = self.entries.first_entry()
            && unwritten.is_none_or(|unwritten| *oldest.key() < unwritten)
        {
            let (_, size) = oldest.remove();
            self.size -= size;
        }
    }

    /// Removes entry `index` and all after it.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        let gone = self.entries.split_off(&index);
        self.size -= gone.values().map(|(_, size)| size).sum::<usize>();
    }

    /// Removes entry `index` and all before it.
    pub(crate) fn purge_to(&mut self, index: u64) {
        let kept = self.entries.split_off(&index.saturating_add(1));
        self.size = kept.values().map(|(_, size)| size).sum();
        self.entries = kept;
    }

    /// Returns the longest prefix of `range` that the budget admits, or `None` unless the whole range is cached.
    pub(crate) fn range(
        &self,
        range: &impl RangeBounds<u64>,
        mut room: ByteBudget,
    ) -> Option<Vec<Entry>> {
        let first = match range.start_bound() {
            Bound::Included(first) => *first,
            Bound::Excluded(before) => before.checked_add(1)?,
            Bound::Unbounded => return None,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.checked_add(1)?,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => return None,
        };
        if first >= end {
            return Some(Vec::new());
        }
        // The cache has no gaps, so checking both ends is enough.
        let (first, last) = (first, end - 1);
        if !self.entries.contains_key(&first) || !self.entries.contains_key(&last) {
            return None;
        }
        let found = self.entries.range(first..=last);
        let found = found.take_while(|(_, (_, size))| room.takes(*size));
        Some(found.map(|(_, (entry, _))| entry.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::tests::log_id;

    fn entry(term: u64, index: u64) -> Entry {
        Entry {
            log_id: log_id(term, 1, index),
            payload: EntryPayload::Blank,
        }
    }

    fn recent(indexes: impl IntoIterator<Item = u64>) -> EntryCache {
        let mut recent = EntryCache::default();
        for index in indexes {
            recent.push(entry(1, index), 10);
        }
        recent
    }

    fn found(recent: &EntryCache, range: impl RangeBounds<u64>) -> Option<Vec<u64>> {
        let entries = recent.range(&range, ByteBudget::unlimited())?;
        Some(entries.iter().map(|it| it.log_id.index).collect())
    }

    #[test]
    fn only_a_range_that_is_here_as_a_whole_is_answered() {
        let recent = recent(5..10);
        for (range, want) in [
            (5..10, Some(vec![5, 6, 7, 8, 9])),
            (6..8, Some(vec![6, 7])),
            (4..7, None),
            (8..11, None),
            (20..22, None),
        ] {
            assert_eq!(found(&recent, range.clone()), want, "{range:?}");
        }
        assert_eq!(found(&recent, 7..=9), Some(vec![7, 8, 9]));
        assert_eq!(found(&recent, 7..), None);
        assert_eq!(found(&recent, ..7), None);
    }

    #[test]
    fn entries_beyond_the_budget_wait_and_the_first_always_goes() {
        let recent = recent(5..10);
        for (bytes, want) in [(0, 1), (9, 1), (10, 1), (29, 2), (30, 3), (1000, 5)] {
            let entries = recent.range(&(5..10), ByteBudget::new(bytes)).unwrap();
            assert_eq!(entries.len(), want, "{bytes}");
        }
        let mut large = EntryCache::default();
        for (index, size) in [(1, 10), (2, 100), (3, 10)] {
            large.push(entry(1, index), size);
        }
        let entries = large.range(&(1..4), ByteBudget::new(50)).unwrap();
        assert_eq!(entries, [entry(1, 1)], "no gap");
    }

    #[test]
    fn entries_cut_off_at_either_end_are_not_found_any_more() {
        let mut recent = recent(1..10);
        recent.truncate_from(8);
        recent.purge_to(2);
        assert_eq!(found(&recent, 3..8), Some(vec![3, 4, 5, 6, 7]));
        assert_eq!(found(&recent, 2..4), None);
        assert_eq!(found(&recent, 7..9), None);
        assert_eq!(recent.size, 50);
        recent.push(entry(2, 8), 10);
        assert_eq!(
            recent.range(&(8..9), ByteBudget::unlimited()),
            Some(vec![entry(2, 8)])
        );
    }

    #[test]
    fn an_entry_behind_a_gap_begins_anew() {
        let mut recent = recent(1..5);
        recent.push(entry(1, 9), 10);
        assert_eq!(found(&recent, 1..5), None);
        assert_eq!(found(&recent, 9..10), Some(vec![9]));
        assert_eq!(recent.size, 10);
    }

    #[test]
    fn beyond_the_soft_limit_only_the_entries_in_flight_stay() {
        let mut recent = recent(1..20);
        recent.shrink(None);
        assert_eq!(recent.entries.len(), 19);
        recent.push(entry(1, 20), SOFT_LIMIT);
        recent.shrink(None);
        assert_eq!(recent.entries.len(), IN_FLIGHT);
    }

    #[test]
    fn the_oldest_leave_for_the_newest() {
        let mut recent = recent(1..4);
        recent.push(entry(1, 4), LIMIT - 10);
        recent.shrink(Some(2));
        assert_eq!(found(&recent, 2..5), Some(vec![2, 3, 4]), "nowhere else");
        recent.shrink(None);
        assert_eq!(found(&recent, 3..5), Some(vec![3, 4]));
        assert_eq!(found(&recent, 2..5), None);
    }
}
