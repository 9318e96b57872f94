//! The log as it is read for one of the other leads.
//!
//! A new leader does not know what the others have, and openraft 0.9 begins with the oldest entry that is still in the log: that
//! may be tens of megabytes that they have, in front of the first change. So a stream begins with a few entries, far apart at the
//! beginning and close together at the end, and the [link](crate::net::link) asks behind which of them the other's log agrees:
//!
//! ```text
//!  start ............ rung ..... rung .. rung rung rung | end
//!                                  '-- the last that is there: what follows is sent
//! ```

use std::{fmt::Debug, iter, ops::RangeBounds};

use openraft::{OptionalSend, RaftLogReader, StorageError};

use crate::{Entry, Types, log::LogStore};

/// See the module.
#[derive(Debug)]
pub(crate) struct ProbingReader {
    log: LogStore,
    /// The first entry that was asked for: what follows is asked for once it is there.
    first: Option<u64>,
}

impl ProbingReader {
    pub(crate) fn new(log: LogStore) -> Self {
        Self { log, first: None }
    }
}

/// The entries of `start..end` behind which logs are compared.
fn rungs(start: u64, end: u64) -> Vec<u64> {
    let back = iter::successors(Some(1_u64), |back| back.checked_mul(2));
    let before = back.map_while(|back| end.checked_sub(back).filter(|at| *at > start));
    let mut rungs: Vec<_> = before.collect();
    rungs.push(start);
    rungs.reverse();
    rungs
}

/// Whether these are [`rungs`] with others between them.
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
