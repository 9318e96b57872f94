//! Computations on behalf of callers: off the async threads, a few at a time, and ended when the caller leaves.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use control_raft::{ProposeError, WorkerPool};
use tokio::{sync::Semaphore, time::Instant};
use weft_lead_access::problem::Refusal;
use weft_lead_leader::ask::AskError;

/// A first-come queue for the worker pool, with a limit on running jobs.
#[derive(Clone, Debug)]
pub(crate) struct Jobs {
    workers: WorkerPool,
    permits: Arc<Semaphore>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum JobSize {
    /// It costs about as much as waking a worker and being woken by it.
    Small,
    Unknown,
}

/// Tells a running job whether its caller has left.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cancellation(Arc<AtomicBool>);

impl Cancellation {
    /// Whether the caller has left or `deadline` has passed.
    pub(crate) fn is_due(&self, deadline: Instant) -> bool {
        self.0.load(Ordering::Relaxed) || Instant::now() >= deadline
    }
}

struct CancelOnDrop(Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}

impl Jobs {
    pub(crate) fn new(workers: WorkerPool, at_once: usize) -> Self {
        let permits = Arc::new(Semaphore::new(at_once));
        Self { workers, permits }
    }

    /// Like [`Self::run`], but a small job runs at once on the caller's thread.
    pub(crate) async fn run_sized<R: Send + 'static>(
        &self,
        size: JobSize,
        job: impl FnOnce(Cancellation) -> R + Send + 'static,
    ) -> Result<R, Refusal> {
        match size {
            JobSize::Small => Ok(job(Cancellation::default())),
            JobSize::Unknown => self.run(job).await,
        }
    }

    /// Runs `job` when its turn comes. Dropping the future takes it out of the queue, or cancels it.
    pub(crate) async fn run<R: Send + 'static>(
        &self,
        job: impl FnOnce(Cancellation) -> R + Send + 'static,
    ) -> Result<R, Refusal> {
        let permit = self.permits.clone().acquire_owned().await;
        let cancellation = Cancellation::default();
        let _guard = CancelOnDrop(cancellation.clone());
        let result = self.workers.work(move || {
            // The job holds the permit, since it may outlive its caller.
            let _permit = permit;
            job(cancellation)
        });
        let stopped = || AskError::Propose(ProposeError::Stopped).into();
        result.await.ok_or_else(stopped)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use futures::poll;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_job_learns_that_its_caller_left_and_counts_until_it_has_ended() {
        let jobs = Jobs::new(WorkerPool::default(), 1);
        let (go_on, gate) = mpsc::channel();
        let (sender, receiver) = oneshot::channel();
        let mut first = Box::pin(jobs.run(move |cancellation| {
            gate.recv().unwrap();
            sender.send(cancellation.is_due(Instant::now() + Duration::from_secs(3600)))
        }));
        assert!(poll!(&mut first).is_pending());
        drop(first);
        assert_eq!(jobs.permits.available_permits(), 0);
        go_on.send(()).unwrap();
        assert_eq!(receiver.await, Ok(true));
        assert_eq!(jobs.run(|_| 7).await, Ok(7));
    }
}
