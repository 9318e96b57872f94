//! Compacts the log by size in bytes. openraft compacts only by the number of entries.
//!
//! ```text
//!  log        | 1 MB | 9 MB | 40 MB | 200 MB | 9 MB |      more than `most`, 256 MB
//!  snapshot   ------------------------------>              made now, where none goes so far
//!  goes       ------------------------------>              what is left is half of `most`, or the last entry
//! ```

use std::{collections::VecDeque, time::Duration};

use tokio::{sync::watch, time::timeout};

use crate::type_config::{LogId, Raft};

/// Time to wait for a snapshot or a purge before requesting it again.
const RETRY_AFTER: Duration = Duration::from_secs(300);

/// The encoded size of the log's entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogSize {
    /// Index and bytes of each entry, in log order.
    entries: VecDeque<(u64, u64)>,
    bytes: u64,
}

impl LogSize {
    pub(crate) fn push(&mut self, index: u64, size: usize) {
        self.entries.push_back((index, size as u64));
        self.bytes += size as u64;
    }

    /// Removes entry `index` and all after it.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        while let Some((_, size)) = self.entries.pop_back_if(|(at, _)| *at >= index) {
            self.bytes -= size;
        }
    }

    /// Removes entry `index` and all before it.
    pub(crate) fn purge_to(&mut self, index: u64) {
        while let Some((_, size)) = self.entries.pop_front_if(|(at, _)| *at <= index) {
            self.bytes -= size;
        }
    }

    /// If the log exceeds `most` bytes, returns the last entry to purge so that at most half of `most` remains. The
    /// newest entry always stays.
    fn excess(&self, most: u64) -> Option<u64> {
        if self.bytes <= most {
            return None;
        }
        let mut newest_first = self.entries.iter().rev();
        let mut left = newest_first.next()?.1;
        let last = newest_first.find(|(_, size)| {
            left += size;
            left > most / 2
        });
        last.map(|(index, _)| *index)
    }
}

fn index(id: Option<LogId>) -> Option<u64> {
    id.map(|id| id.index)
}

/// Compacts the log whenever it exceeds `most` bytes. Returns when the log closes or Raft stops.
pub(crate) async fn keep_small(raft: Raft, mut weight: watch::Receiver<LogSize>, most: u64) {
    let mut metrics = raft.metrics();
    loop {
        let grown = weight.wait_for(|weight| weight.excess(most).is_some());
        let Ok(last) = grown.await.map(|weight| weight.excess(most)) else {
            return;
        };
        let (snapshot, purged) = {
            let metrics = metrics.borrow();
            (index(metrics.snapshot), index(metrics.purged))
        };
        let is_in_snapshot = snapshot >= last;
        tracing::info!(
            last,
            is_in_snapshot,
            "compacting the Raft log: size limit reached"
        );
        let asked = match last.filter(|_| is_in_snapshot) {
            Some(last) => raft.trigger().purge_log(last).await,
            None => raft.trigger().snapshot().await,
        };
        if asked.is_err() {
            return;
        }
        let goes_on =
            metrics.wait_for(|it| index(it.snapshot) > snapshot || index(it.purged) > purged);
        if let Ok(Err(_)) = timeout(RETRY_AFTER, goes_on).await {
            return;
        }
    }
}

/// Makes a snapshot after each rise of the feature level, so that a restart replays no entry of a lower one.
pub(crate) async fn follow_rises(raft: Raft, mut rises: watch::Receiver<Option<u64>>) {
    let mut metrics = raft.metrics();
    loop {
        let snapshot = index(metrics.borrow().snapshot);
        // The first snapshot may be of an earlier checkpoint.
        if rises.wait_for(|rise| *rise > snapshot).await.is_err() {
            return;
        }
        let is_behind = index(metrics.borrow().snapshot) < *rises.borrow();
        if !is_behind {
            continue;
        }
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
        let goes_on = metrics.wait_for(|it| index(it.snapshot) > snapshot);
        if let Ok(Err(_)) = timeout(RETRY_AFTER, goes_on).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_log_is_cut_to_half_or_to_the_last_entry() {
        let of = |sizes: &[usize]| {
            let mut weight = LogSize::default();
            for (index, size) in (10..).zip(sizes) {
                weight.push(index, *size);
            }
            weight
        };
        for (sizes, last) in [
            (&[50, 50][..], None),
            (&[40, 40, 10, 10, 10], Some(11)),
            (&[10, 10, 10, 90], Some(12)),
            (&[10, 200], Some(10)),
            (&[200], None),
        ] {
            assert_eq!(of(sizes).excess(100), last, "{sizes:?}");
        }
        let mut weight = of(&[1, 2, 3, 4, 5]);
        weight.truncate_from(14);
        weight.purge_to(11);
        assert_eq!((weight.bytes, weight.entries.len()), (7, 2));
    }
}
