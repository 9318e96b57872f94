//! The log reader of a replication stream, which first probes for the point where the follower's log matches.
//!
//! A new leader does not know its followers' logs, and openraft 0.9 starts at the oldest entry that it retains, so the
//! first change may wait behind tens of megabytes that they already have. The probing of openraft 0.10.2 can replace
//! this module and the link's comparison, provided that conflict hints are added to the wire format.
//!
//! A stream's first read returns only a few entries, the rungs: sparse at the start and dense at the end. The
//! [link](crate::net::link) asks the follower which of them it has:
//!
//! ```text
//!  start ............ rung ..... rung .. rung rung rung | end
//!                                  '-- the last that is there: what follows is sent
//! ```

use std::{fmt::Debug, iter, ops::RangeBounds};

use openraft::{OptionalSend, RaftLogReader, StorageError};

use crate::{
    log::LogStore,
    type_config::{Entry, Types},
};

#[derive(Debug)]
pub(crate) struct ProbingReader {
    log: LogStore,
    /// Start index of the first read. Reads from there return rungs, and openraft moves on once the follower has that
    /// entry.
    first: Option<u64>,
}

impl ProbingReader {
    pub(crate) fn new(log: LogStore) -> Self {
        Self { log, first: None }
    }
}

/// The indexes in `start..end` at which the logs are compared.
fn rungs(start: u64, end: u64) -> Vec<u64> {
    let back = iter::successors(Some(1_u64), |back| back.checked_mul(2));
    let before = back.map_while(|back| end.checked_sub(back).filter(|at| *at > start));
    let mut rungs: Vec<_> = before.collect();
    rungs.push(start);
    rungs.reverse();
    rungs
}

/// Whether `entries` have gaps, which marks them as [`rungs`].
pub(crate) fn are_rungs(entries: &[Entry]) -> bool {
    let mut pairs = entries.windows(2);
    pairs.any(|pair| pair[0].log_id.index + 1 < pair[1].log_id.index)
}

impl RaftLogReader<Types> for ProbingReader {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, StorageError<u64>> {
        self.log.try_get_log_entries(range).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError<u64>> {
        if *self.first.get_or_insert(start) != start || start >= end {
            return self.log.limited_get_log_entries(start, end).await;
        }
        let mut entries = Vec::new();
        for rung in rungs(start, end) {
            entries.extend(self.log.try_get_log_entries(rung..=rung).await?);
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_are_compared_at_their_end_most_closely() {
        for (start, end, want) in [
            (5, 6, &[5][..]),
            (5, 8, &[5, 6, 7]),
            (0, 10, &[0, 2, 6, 8, 9]),
            (
                900,
                6_000,
                &[
                    900, 1_904, 3_952, 4_976, 5_488, 5_744, 5_872, 5_936, 5_968, 5_984, 5_992,
                    5_996, 5_998, 5_999,
                ],
            ),
        ] {
            assert_eq!(rungs(start, end), want);
        }
    }
}
