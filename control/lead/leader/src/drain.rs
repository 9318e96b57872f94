//! Leadership transfer. It runs in its own task, so that a cancelled request leaves nothing half done.
//!
//! ```text
//!  asker --oneshot--> queue --> wait until an heir could win --> take no more changes --> hand over --> all askers
//! ```
//!
//! During a transfer the leader refuses changes and sends no heartbeats. A request refers to the lead that led when it
//! was made, so concurrent requests move the leadership once and share the result. [`HandOver`] picks and notifies the
//! successor.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use control_raft::{HandOver, MemberError, ProposeError, Roster};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    ask::{Answer, Ask, AskError},
    lead::{Lead, TransferWaiter},
};

/// The new leader's name.
type Outcome = Result<String, AskError>;

pub struct TransferRequest {
    /// The lead that should step down; `None` if no leader was known.
    name: Option<String>,
    /// The result of a transfer that was already running.
    joined: Option<oneshot::Receiver<Outcome>>,
}

/// Marks a transfer as running until it is dropped.
struct TransferGuard<'a>(&'a AtomicBool);

impl<'a> TransferGuard<'a> {
    fn new(gives_way: &'a AtomicBool) -> Self {
        gives_way.store(true, Ordering::Relaxed);
        Self(gives_way)
    }
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

impl Lead {
    /// Fixes the lead that should step down: `name`, or the current leader. Joins a running transfer of this lead.
    pub fn transfer_request(&self, name: Option<String>) -> TransferRequest {
        let gives_way = self.gives_way.load(Ordering::Relaxed);
        let leader = || match gives_way {
            // It may know of no leader at the moment.
            true => Some(self.name.clone()),
            false => self.leader().map(|(_, leader)| leader.name),
        };
        let name = name.or_else(leader);
        let is_meant = name.as_ref() == Some(&self.name);
        let joined = (gives_way && is_meant).then(|| {
            let (asker, outcome) = oneshot::channel();
            // If the queue is full, the request is sent normally.
            self.drain.try_send(asker).map(|()| outcome).ok()
        });
        let joined = joined.flatten();
        TransferRequest { name, joined }
    }

    /// Has the leader transfer its leadership, and returns the new leader.
    pub async fn transfer(&self, request: TransferRequest) -> Result<Answer, AskError> {
        if let Some(joined) = request.joined {
            match joined.await {
                Ok(Err(AskError::Propose(_))) | Err(_) => {}
                Ok(outcome) => return outcome.map(Answer::Leader),
            }
        }
        self.ask(Ask::HandOver { name: request.name }).await
    }

    /// Transfers the leadership if this lead is meant. The transfer continues if the caller is cancelled.
    pub async fn hand_over(&self, name: Option<String>) -> Outcome {
        match name {
            Some(name) if Roster::of(&self.group).named(&name).is_none() => {
                return Err(MemberError::Unknown(name).into());
            }
            Some(name) if name != self.name => return Ok(self.name.clone()),
            _ => {}
        }
        let stopped = || AskError::from(ProposeError::Stopped);
        let (asker, outcome) = oneshot::channel();
        self.drain.send(asker).await.map_err(|_| stopped())?;
        outcome.await.map_err(|_| stopped())?
    }

    async fn give_way(&self) -> Outcome {
        let Ok(_changing) = self.changing.try_lock() else {
            return Err(
                MemberError::Busy("another membership change is in progress".to_owned()).into(),
            );
        };
        let roll = Roster::of(&self.group);
        // Wait before blocking changes: a successor needs this lead's vote to be free.
        let freed = async { sleep(self.election.is_bound_for().await).await };
        let (alive, ()) = tokio::join!(self.heirs(&roll), freed);
        let term = self.group.see(|standing| standing.term());
        if !self.leads() {
            // The next leader is asked next.
            return Err(ProposeError::NotLeader.into());
        }
        let hand_over = HandOver {
            group: &self.group,
            network: &self.network,
            pace: &self.pace,
            id: self.id,
            term,
            alive,
        };
        let _gives_way = TransferGuard::new(&self.gives_way);
        // Flush pending proposals first: a successor without them could not win.
        let written = timeout(self.pace.lease(), self.proposing.write()).await;
        let heir = match written.map(drop) {
            Ok(()) => hand_over.run().await,
            Err(_) => None,
        };
        if let Some(heir) = heir {
            return Ok(heir);
        }
        // After a failed transfer the leader gets one lease to hear a majority again.
        let _ = timeout(self.pace.lease(), self.hear_majority()).await;
        Err(MemberError::NoHeir(self.name.clone()).into())
    }
}

pub(crate) async fn run(lead: Arc<Lead>, mut queue: mpsc::Receiver<TransferWaiter>) {
    while let Some(first) = queue.recv().await {
        let outcome = lead.give_way().await;
        let mut next = Some(first);
        while let Some(asker) = next {
            // An asker that went away needs no answer.
            let _ = asker.send(outcome.clone());
            next = queue.try_recv().ok();
        }
    }
}
