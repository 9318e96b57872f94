//! Runs the clients during faults and checks their history.

use std::{
    fmt, fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use tokio::task::JoinSet;
use weft_rig::{leads::NAMES, random::Random};

use super::{client::Client, registers::Registers};
use crate::leads::Leads;

pub(crate) const CLIENTS: usize = 50;

pub(crate) struct ClientPool {
    registers: Arc<Registers>,
    stop: Arc<AtomicBool>,
    clients: JoinSet<Result<()>>,
    /// Does the final reads after the others have stopped.
    last: Client,
}

/// Client statistics of a successful run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientStats {
    /// Registers that were judged.
    pub registers: usize,
    /// Operations that were answered.
    pub answered: usize,
    /// Operations without a response; they may have taken effect.
    pub unanswered: usize,
    /// The longest time in which no write was acknowledged.
    pub longest_pause: Duration,
}

impl fmt::Display for ClientStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            registers,
            answered,
            unanswered,
            longest_pause,
        } = self;
        write!(
            f,
            "{answered} operations answered, {unanswered} not, {registers} registers linearizable, no write for at most {longest_pause:.1?}"
        )
    }
}

/// The record to save if a run fails.
pub(crate) struct Record<'a> {
    pub(crate) leads: &'a Path,
    /// Output directory.
    pub(crate) kept: &'a Path,
    /// Prefix of the file names.
    pub(crate) name: String,
    /// Log of the events at the leads.
    pub(crate) event_log: String,
}

impl ClientPool {
    /// Starts the clients against all leads.
    pub(crate) fn gather(leads: &Leads, random: &mut Random) -> Self {
        let registers = Arc::new(Registers::default());
        let stop = Arc::new(AtomicBool::new(false));
        let mut client = |number| Client {
            number,
            endpoints: leads.endpoints().to_vec(),
            registers: registers.clone(),
            random: random.fork(),
            stop: stop.clone(),
        };
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            clients.spawn(client(number).run());
        }
        let last = client(CLIENTS);
        Self {
            registers,
            stop,
            clients,
            last,
        }
    }

    /// Checks the retired registers that have no operation in flight.
    ///
    /// # Errors
    /// A check fails, or a client has exited.
    pub(crate) fn look(&mut self) -> Result<()> {
        self.registers.judge_retired()?;
        if let Some(ended) = self.clients.try_join_next() {
            ended.context("a client panicked")??;
            bail!("a client ended before it was told to");
        }
        Ok(())
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.registers.acknowledged()
    }

    /// Stops the clients and, if the run completed, checks the whole history.
    ///
    /// # Errors
    /// A check fails; the error names the file with the record.
    pub(crate) async fn end(self, outcome: Result<()>, record: Record<'_>) -> Result<ClientStats> {
        self.stop.store(true, Ordering::Relaxed);
        let ended: Result<Vec<()>> = self.clients.join_all().await.into_iter().collect();
        let outcome = match outcome.and(ended.map(drop)) {
            Ok(()) => self
                .last
                .look()
                .await
                .and_then(|()| self.registers.judge_all()),
            Err(error) => Err(error),
        };
        match outcome {
            Ok(()) => Ok(self.registers.seen()),
            Err(error) => record.keep(&format!("{error:#}"), &self.registers.failed_histories()),
        }
    }
}

impl Record<'_> {
    /// Saves the record and returns the failure.
    fn keep(&self, error: &str, seen: &str) -> Result<ClientStats> {
        let kept = self.kept.join(format!("{}.txt", self.name));
        let text = format!("{error}\n\n{}\n{seen}", self.event_log);
        fs::write(&kept, text).with_context(|| format!("failed to write {}", kept.display()))?;
        for lead in NAMES {
            let log = self.leads.join(format!("weft/{lead}.log"));
            // The leads' logs are best effort; the history matters.
            let _ = fs::copy(log, self.kept.join(format!("{}-{lead}.log", self.name)));
        }
        bail!("{error}\nwhat happened is in {}", kept.display())
    }
}
