//! The proposer: batches waiting commands into one entry, and gives each caller its own outcomes.
//!
//! Commands that arrive while an entry is in flight form the next one, so a slower disk makes larger entries, up to the
//! batch limit. Two entries may be in flight, so that one is written here while the other is replicated. The second
//! waits until it is full or has as many callers as the first: a smaller one would cost as much, and the next would be
//! smaller still.

use std::{mem, sync::Arc, time::Duration};

use control_state::{
    command::{Batch, Command},
    outcome::Outcome,
};
use futures::{StreamExt, stream::FuturesUnordered};
use openraft::error::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    gather::{BatchSize, Done, GATHER, QUEUE, share},
    group::Group,
};

/// The commit timeout, after which callers get [`ProposeError::Unknown`].
const COMMIT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProposeError {
    /// Another lead leads; nothing was proposed.
    #[error("this lead is not the leader")]
    NotLeader,
    /// The leader does not hear from a majority; nothing was proposed.
    #[error("the leader cannot reach a majority of the leads")]
    NoMajority,
    /// Too few leads have room on their disks; nothing was proposed.
    #[error("changes are refused while too few leads have enough disk space: {0}")]
    NoRoom(String),
    /// The entry may or may not be committed later.
    #[error("no majority of the leads confirmed the change in time: it may still be applied")]
    Unknown,
    #[error("the lead is stopping")]
    Stopped,
}

struct ProposalJob {
    commands: Vec<Command>,
    size: BatchSize,
    reply: oneshot::Sender<Result<Done, ProposeError>>,
}

/// The queue in front of the log.
#[derive(Clone, Debug)]
pub struct Proposer {
    jobs: mpsc::Sender<ProposalJob>,
}

/// Commits batches: Raft, or a fake in tests.
pub trait Log: Send + Sync + 'static {
    /// Commits one entry, and returns its index and outcomes.
    fn commit(
        &self,
        batch: Batch,
    ) -> impl Future<Output = Result<(u64, Vec<Outcome>), ProposeError>> + Send;
}

impl Log for Group {
    async fn commit(&self, batch: Batch) -> Result<(u64, Vec<Outcome>), ProposeError> {
        match self.raft.client_write(batch.into()).await {
            Ok(written) => Ok((written.log_id.index, written.data)),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(ProposeError::NotLeader)
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    help = "unless the lead is stopping, check its disk and the lines before this one, and restart it",
                    "failed to append a change to the Raft log"
                );
                Err(ProposeError::Stopped)
            }
        }
    }
}

impl Proposer {
    /// Returns the proposer and the task to spawn for it.
    ///
    /// `stamp` returns an entry's timestamp. Its argument is whether all earlier proposals are applied on this lead.
    pub fn new(
        log: Arc<impl Log>,
        stamp: impl Fn(bool) -> u64 + Send + Sync,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (jobs, queue) = mpsc::channel(QUEUE);
        (Self { jobs }, run(log, stamp, queue))
    }

    /// Proposes `commands`, in one entry, in order.
    pub async fn propose(&self, commands: Vec<Command>) -> Result<Done, ProposeError> {
        let (reply, answer) = oneshot::channel();
        let job = ProposalJob {
            size: BatchSize::of(&commands),
            commands,
            reply,
        };
        let sent = self.jobs.send(job).await;
        sent.map_err(|_| ProposeError::Stopped)?;
        answer.await.map_err(|_| ProposeError::Stopped)?
    }
}

/// The jobs for the next entry.
#[derive(Default)]
struct PendingBatch {
    jobs: Vec<ProposalJob>,
    size: BatchSize,
    /// Arrival time of the first job.
    since: Option<Instant>,
}

impl PendingBatch {
    fn push(&mut self, job: ProposalJob) {
        self.since.get_or_insert_with(Instant::now);
        self.size += job.size;
        self.jobs.push(job);
    }

    /// The time to propose this batch, or `None` if it must wait. `in_flight` has the caller count of each entry in
    /// flight.
    fn due(&self, in_flight: &[usize]) -> Option<Instant> {
        let is_full = self.size.is_full();
        let is_due = match in_flight {
            [] => true,
            [one] => is_full || self.jobs.len() >= *one,
            _ => false,
        };
        let since = self.since.filter(|_| is_due)?;
        Some(if is_full { since } else { since + GATHER })
    }
}

async fn run(
    log: Arc<impl Log>,
    stamp: impl Fn(bool) -> u64 + Send + Sync,
    mut queue: mpsc::Receiver<ProposalJob>,
) {
    let mut waiting = PendingBatch::default();
    let mut in_flight = FuturesUnordered::new();
    let mut callers: Vec<usize> = Vec::new();
    // Whether the entry that finished last is applied, and with it all earlier ones.
    let mut is_applied = true;
    loop {
        let due = waiting.due(&callers);
        tokio::select! {
            biased;
            Some((count, committed)) = in_flight.next() => {
                is_applied = committed;
                let at = callers.iter().position(|it| *it == count);
                at.map(|at| callers.swap_remove(at));
            }
            job = queue.recv(), if !waiting.size.is_full() => match job {
                Some(job) => waiting.push(job),
                None => return,
            },
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                let jobs = mem::take(&mut waiting).jobs;
                let log_time_ms = stamp(is_applied && callers.is_empty());
                callers.push(jobs.len());
                in_flight.push(carry(&*log, log_time_ms, jobs));
            }
        }
    }
}

/// Commits one entry and replies to its callers. Returns their number, and whether the entry is known to be committed.
async fn carry(log: &impl Log, log_time_ms: u64, jobs: Vec<ProposalJob>) -> (usize, bool) {
    let count = jobs.len();
    let mut commands = Vec::new();
    let mut waiting = Vec::new();
    let mut size = BatchSize::default();
    for job in jobs {
        size += job.size;
        waiting.push((job.commands.len(), job.reply));
        commands.extend(job.commands);
    }
    let batch = Batch {
        log_time_ms,
        commands,
    };
    let committed = timeout(COMMIT + size.transfer_time(), log.commit(batch)).await;
    let committed = committed.unwrap_or(Err(ProposeError::Unknown));
    let is_committed = committed.is_ok();
    let committed = committed.map(|(index, outcomes)| Done { index, outcomes });
    for (reply, own) in share(waiting, committed) {
        // The caller may have stopped waiting.
        let _ = reply.send(own);
    }
    (count, is_committed)
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    };

    use control_state::outcome::{Applied, Refusal};
    use tokio::sync::Semaphore;

    use super::*;

    /// Commits when the test allows it, and refuses every `ForgetCluster`.
    struct FakeLog {
        /// Number of entries proposed.
        asked: AtomicU64,
        let_through: Semaphore,
        sizes: Mutex<Vec<usize>>,
        index: AtomicU64,
    }

    impl Log for FakeLog {
        async fn commit(&self, batch: Batch) -> Result<(u64, Vec<Outcome>), ProposeError> {
            self.asked.fetch_add(1, Ordering::Relaxed);
            self.let_through.acquire().await.unwrap().forget();
            self.sizes.lock().unwrap().push(batch.commands.len());
            let outcome = |command: &Command| match command {
                Command::ForgetCluster { cluster, .. } => {
                    Err(Refusal::UnknownCluster(cluster.clone()))
                }
                _ => Ok(Applied::Changed),
            };
            let index = self.index.fetch_add(1, Ordering::Relaxed);
            Ok((index, batch.commands.iter().map(outcome).collect()))
        }
    }

    fn fake() -> Arc<FakeLog> {
        Arc::new(FakeLog {
            asked: AtomicU64::default(),
            let_through: Semaphore::new(0),
            sizes: Mutex::default(),
            index: AtomicU64::new(1),
        })
    }

    #[tokio::test]
    async fn commands_that_wait_together_are_one_entry_and_each_gets_its_own_outcome() {
        let log = fake();
        let (proposer, task) = Proposer::new(log.clone(), |_| 0);
        let task = tokio::spawn(task);
        let forget = Command::ForgetCluster {
            cluster: "edge".parse().unwrap(),
            abandon: false,
        };
        let all = futures::future::join_all((0..100).map(|number| {
            let commands = if number % 2 == 0 {
                vec![Command::Tick, Command::Tick]
            } else {
                vec![forget.clone()]
            };
            proposer.propose(commands)
        }));
        log.let_through.add_permits(1000);
        for (number, done) in all.await.into_iter().enumerate() {
            let outcomes = done.unwrap().outcomes;
            if number % 2 == 0 {
                assert_eq!(outcomes, [Ok(Applied::Changed), Ok(Applied::Changed)]);
            } else {
                assert!(matches!(outcomes[..], [Err(Refusal::UnknownCluster(_))]));
            }
        }
        let sizes = log.sizes.lock().unwrap().clone();
        assert_eq!(sizes.iter().sum::<usize>(), 150);
        assert!(sizes.len() <= 5, "{sizes:?}");
        task.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_entry_is_in_flight_once_as_many_ask_for_it_and_no_third() {
        let log = fake();
        let (proposer, task) = Proposer::new(log.clone(), |_| 0);
        let task = tokio::spawn(task);
        let mut asking = tokio::task::JoinSet::new();
        let mut ask = |count: usize| {
            for _ in 0..count {
                let proposer = proposer.clone();
                asking.spawn(async move { proposer.propose(vec![Command::Tick]).await });
            }
        };
        let in_flight = || async {
            tokio::time::sleep(10 * GATHER).await;
            log.asked.load(Ordering::Relaxed)
        };
        ask(4);
        assert_eq!(in_flight().await, 1);
        ask(3);
        assert_eq!(in_flight().await, 1);
        ask(1);
        assert_eq!(in_flight().await, 2);
        ask(20);
        assert_eq!(in_flight().await, 2);
        log.let_through.add_permits(1);
        assert_eq!(in_flight().await, 3);
        log.let_through.add_permits(2);
        while let Some(done) = asking.join_next().await {
            assert!(done.unwrap().is_ok());
        }
        assert_eq!(*log.sizes.lock().unwrap(), [4, 4, 20]);
        task.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn an_entry_that_nobody_confirms_is_said_to_be_unknown() {
        let (proposer, task) = Proposer::new(fake(), |_| 0);
        let task = tokio::spawn(task);
        let answer = proposer.propose(vec![Command::Tick]).await;
        assert_eq!(answer, Err(ProposeError::Unknown));
        task.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn an_entry_s_time_is_told_whether_all_before_it_are_applied() {
        let log = fake();
        let observed = Arc::new(Mutex::new(Vec::new()));
        let recorder = observed.clone();
        let stamp = move |knows_all| {
            recorder.lock().unwrap().push(knows_all);
            0
        };
        let (proposer, task) = Proposer::new(log.clone(), stamp);
        let task = tokio::spawn(task);
        let propose = || proposer.propose(vec![Command::Tick]);
        let (first, second) = tokio::join!(propose(), async {
            tokio::time::sleep(10 * GATHER).await;
            let second = tokio::join!(propose(), async {
                tokio::time::sleep(10 * GATHER).await;
                log.let_through.add_permits(2);
            });
            second.0
        });
        assert!(first.is_ok() && second.is_ok());
        assert_eq!(*observed.lock().unwrap(), [true, false]);
        // The third is applied late, if at all.
        assert_eq!(propose().await, Err(ProposeError::Unknown));
        log.let_through.add_permits(2);
        for _ in 0..2 {
            assert!(propose().await.is_ok());
        }
        assert_eq!(*observed.lock().unwrap(), [true, false, true, false, true]);
        task.abort();
    }
}
