//! Batches the commands of several callers, and splits the outcomes among them.

use std::{ops::AddAssign, time::Duration};

use control_state::{command::Command, outcome::Outcome};
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time::timeout};

use crate::codec::size;

/// Maximum number of queued callers.
pub const QUEUE: usize = 4096;
/// Time that the first job waits for others to join it.
pub(crate) const GATHER: Duration = Duration::from_millis(1);
/// The size of a full batch. The last caller's commands may exceed it.
const BATCH: BatchSize = BatchSize {
    commands: 256,
    bytes: 256 << 10,
};

/// The result of committed commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    /// The entry's index.
    pub index: u64,
    /// One per command, in order.
    pub outcomes: Vec<Outcome>,
}

/// The size of a batch. It is limited because a lead does nothing else while it writes or reads one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchSize {
    commands: usize,
    bytes: usize,
}

impl BatchSize {
    pub fn of(commands: &[Command]) -> Self {
        Self {
            commands: commands.len(),
            // A command that cannot be encoded fails later, when it is written.
            bytes: commands.iter().filter_map(|it| size(it).ok()).sum(),
        }
    }

    /// Extra time allowed for sending the batch to a peer, on top of a small batch's timeout.
    pub fn transfer_time(self) -> Duration {
        control_model::line::transfer_time(self.bytes.saturating_sub(32 << 10))
    }

    pub fn is_full(self) -> bool {
        self.commands >= BATCH.commands || self.bytes >= BATCH.bytes
    }
}

impl AddAssign for BatchSize {
    fn add_assign(&mut self, other: Self) {
        self.commands += other.commands;
        self.bytes += other.bytes;
    }
}

/// Splits `commands` into batches, to be proposed in order.
pub fn pieces(commands: Vec<Command>) -> Vec<Vec<Command>> {
    let mut pieces: Vec<Vec<Command>> = Vec::new();
    let mut size = BatchSize::default();
    for command in commands {
        let own = BatchSize::of(std::slice::from_ref(&command));
        match pieces.last_mut().filter(|_| !size.is_full()) {
            Some(piece) => piece.push(command),
            None => {
                pieces.push(vec![command]);
                size = BatchSize::default();
            }
        }
        size += own;
    }
    pieces
}

/// Collects the jobs that share a batch with `first`. `size` measures one job.
pub async fn gather<J>(
    first: J,
    queue: &mut mpsc::Receiver<J>,
    size: impl Fn(&J) -> BatchSize,
) -> Vec<J> {
    let mut whole = size(&first);
    let mut jobs = vec![first];
    let more = async {
        while !whole.is_full() {
            let Some(job) = queue.recv().await else { break };
            whole += size(&job);
            jobs.push(job);
        }
    };
    // A job that `recv` has taken is pushed before the next await, so a passing deadline loses none.
    let _ = timeout(GATHER, more).await;
    jobs
}

/// Splits a batch's outcomes among its callers. `waiting` lists them in order, each with its number of commands.
pub fn share<T, E: Clone>(
    waiting: Vec<(usize, T)>,
    committed: Result<Done, E>,
) -> impl Iterator<Item = (T, Result<Done, E>)> {
    let mut left = committed.map(|Done { index, outcomes }| (index, outcomes.into_iter()));
    waiting.into_iter().map(move |(count, caller)| {
        let part = match &mut left {
            Ok((index, outcomes)) => Ok(Done {
                index: *index,
                outcomes: outcomes.by_ref().take(count).collect(),
            }),
            Err(error) => Err(error.clone()),
        };
        (caller, part)
    })
}

#[cfg(test)]
mod tests {
    use control_state::outcome::{Applied, Refusal};

    use super::*;
    use crate::propose::ProposeError;

    fn report_like(bytes: usize) -> Command {
        Command::RevokeCertificate {
            holder: "x".repeat(bytes),
            certificate: None,
        }
    }

    #[test]
    fn an_oversized_batch_goes_in_pieces_and_in_order() {
        let large = BATCH.bytes / 2;
        for (sizes, want) in [
            (vec![], vec![]),
            (vec![1; 600], vec![256, 256, 88]),
            (vec![large, large, 1, 1], vec![2, 2]),
            (vec![4 * large, 1, 4 * large, 1], vec![1, 2, 1]),
        ] {
            let commands: Vec<_> = sizes.iter().map(|bytes| report_like(*bytes)).collect();
            let pieces = pieces(commands.clone());
            let lengths: Vec<_> = pieces.iter().map(Vec::len).collect();
            assert_eq!(lengths, want);
            assert_eq!(pieces.concat(), commands);
        }
    }

    #[tokio::test]
    async fn nobody_joins_a_batch_that_is_large_enough() {
        let (jobs, mut queue) = mpsc::channel(8);
        for _ in 0..3 {
            jobs.send(vec![report_like(BATCH.bytes / 2)]).await.unwrap();
        }
        let size = |job: &Vec<Command>| BatchSize::of(job);
        let first = queue.recv().await.unwrap();
        assert_eq!(gather(first, &mut queue, size).await.len(), 2);
        let large = vec![report_like(BATCH.bytes)];
        assert_eq!(gather(large, &mut queue, size).await.len(), 1);
    }

    #[test]
    fn each_asker_gets_its_own_outcomes() {
        let refused = Refusal::UnknownCluster("edge".parse().unwrap());
        let outcomes = vec![
            Ok(Applied::Changed),
            Err(refused.clone()),
            Ok(Applied::Unchanged),
        ];
        let done: Result<_, ProposeError> = Ok(Done { index: 7, outcomes });
        let shared: Vec<_> = share(vec![(1, 'a'), (2, 'b')], done).collect();
        let part = |outcomes| Ok(Done { index: 7, outcomes });
        assert_eq!(shared[0], ('a', part(vec![Ok(Applied::Changed)])));
        let rest = vec![Err(refused), Ok(Applied::Unchanged)];
        assert_eq!(shared[1], ('b', part(rest)));
    }

    #[test]
    fn a_failure_is_every_askers() {
        let shared = share(vec![(1, 'a'), (1, 'b')], Err(ProposeError::NotLeader));
        let shared: Vec<_> = shared.collect();
        let failed = Err(ProposeError::NotLeader);
        assert_eq!(shared, [('a', failed.clone()), ('b', failed)]);
    }
}
