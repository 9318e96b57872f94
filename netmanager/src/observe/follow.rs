//! Reads the flow log from the kernel's ring buffer, resolves names, and broadcasts the events to followers.
//!
//! The ring is always read, so probes are seen even without followers. The programs sample flows only while there is a
//! follower. The reader never blocks: a follower that lags by [`BEHIND`] messages has lost some and is disconnected.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use netmanager_api::{
    causes::chain,
    observe::{FlowsRequest, ObserveReply},
};
use tokio::{
    io::unix::AsyncFd,
    sync::{broadcast, mpsc, oneshot},
    time::{MissedTickBehavior, interval},
};

use super::{DaemonQuery, Names, event::flow_event};
use crate::{
    clock::monotonic,
    datapath::{DatapathError, FlowLog, LogCounters, LogCounts},
};

/// Maximum lag of a follower, messages.
const BEHIND: usize = 1_024;
/// Limit of concurrent followers.
const MAX_FOLLOWERS: usize = 8;
/// Events read before yielding to other tasks.
const BATCH: usize = 256;
/// Interval of loss reports.
const LOST_EVERY: Duration = Duration::from_secs(1);

/// A command from the server to the reader.
#[derive(Debug)]
pub(super) enum ReaderCommand {
    /// Subscribes and enables sampling.
    Join(
        FlowsRequest,
        oneshot::Sender<Result<FlowSubscription, String>>,
    ),
    /// Subscribes without sampling, for probe events.
    Listen(oneshot::Sender<broadcast::Receiver<Arc<ObserveReply>>>),
    /// Unsubscribes.
    Leave(u64),
}

/// Unsubscribes on drop.
#[derive(Debug)]
pub(super) struct FlowSubscription {
    pub(super) messages: broadcast::Receiver<Arc<ObserveReply>>,
    /// The effective sampling.
    pub(super) following: ObserveReply,
    number: u64,
    orders: mpsc::UnboundedSender<ReaderCommand>,
}

impl Drop for FlowSubscription {
    fn drop(&mut self) {
        // Fails only where the reader is gone, and its sample with it.
        let _ = self.orders.send(ReaderCommand::Leave(self.number));
    }
}

pub(super) struct Reader {
    log: AsyncFd<FlowLog>,
    counters: LogCounters,
    asks: mpsc::Sender<DaemonQuery>,
    replies: broadcast::Sender<Arc<ObserveReply>>,
    orders: mpsc::UnboundedSender<ReaderCommand>,
    followers: BTreeMap<u64, FlowsRequest>,
    next: u64,
    lost: LogCounts,
}

impl Reader {
    /// A reader that samples nothing yet.
    ///
    /// # Errors
    /// When the ring cannot be waited for or its maps cannot be used.
    pub(super) fn new(
        log: FlowLog,
        counters: LogCounters,
        asks: mpsc::Sender<DaemonQuery>,
        orders: mpsc::UnboundedSender<ReaderCommand>,
    ) -> io::Result<Self> {
        let lost = counters.read().unwrap_or_default();
        let mut reader = Self {
            log: log.watched()?,
            counters,
            asks,
            replies: broadcast::Sender::new(BEHIND),
            orders,
            followers: BTreeMap::new(),
            next: 0,
            lost,
        };
        // A predecessor may have been killed while somebody followed.
        if let Err(error) = reader.sample() {
            tracing::warn!(
                error = chain(&error),
                "failed to set the flow log's sampling rate"
            );
        }
        Ok(reader)
    }

    /// Runs until the server is gone.
    pub(super) async fn run(mut self, mut orders: mpsc::UnboundedReceiver<ReaderCommand>) {
        let mut ticks = interval(LOST_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                order = orders.recv() => match order {
                    Some(order) => self.obey(order),
                    None => return,
                },
                ready = self.log.readable_mut() => match ready {
                    Ok(mut guard) => {
                        let mut events = Vec::new();
                        while events.len() < BATCH {
                            match guard.get_inner_mut().next_event() {
                                Some(event) => events.push(event),
                                None => {
                                    guard.clear_ready();
                                    break;
                                }
                            }
                        }
                        self.broadcast_events(&events).await;
                    }
                    Err(error) => {
                        tracing::error!(%error, "the flow log stopped: failed to poll its eBPF ring buffer");
                        return;
                    }
                },
                _ = ticks.tick(), if !self.followers.is_empty() => self.broadcast_lost(),
            }
        }
    }

    async fn broadcast_events(&self, events: &[ebpf_common::layout::Event]) {
        if events.is_empty() || self.replies.receiver_count() == 0 {
            return;
        }
        let names = names(&self.asks).await;
        // Read both clocks together, to convert event times to wall time.
        let (now, wall) = (monotonic(), wall());
        for event in events {
            let ago = now.saturating_sub(Duration::from_nanos(event.time_ns));
            let time_ms = wall.saturating_sub(ago).as_millis() as u64;
            // Fails only if there is no subscriber.
            let _ = self
                .replies
                .send(Arc::new(ObserveReply::Flow(Box::new(flow_event(
                    event, &names, time_ms,
                )))));
        }
    }

    fn broadcast_lost(&mut self) {
        let Ok(now) = self.counters.read() else {
            return;
        };
        let (limited, full) = (
            now.limited.saturating_sub(self.lost.limited),
            now.full.saturating_sub(self.lost.full),
        );
        self.lost = now;
        if limited + full > 0 {
            let _ = self
                .replies
                .send(Arc::new(ObserveReply::Lost { limited, full }));
        }
    }

    fn obey(&mut self, order: ReaderCommand) {
        match order {
            ReaderCommand::Join(request, reply) => {
                let joined = self.join(request);
                // If the client is gone, dropping the subscription ends it.
                let _ = reply.send(joined);
            }
            ReaderCommand::Listen(reply) => {
                let _ = reply.send(self.replies.subscribe());
            }
            ReaderCommand::Leave(number) => {
                self.followers.remove(&number);
                if let Err(error) = self.sample() {
                    tracing::warn!(
                        error = chain(&error),
                        "failed to set the flow log's sampling rate"
                    );
                }
            }
        }
    }

    fn join(&mut self, request: FlowsRequest) -> Result<FlowSubscription, String> {
        if self.followers.len() >= MAX_FOLLOWERS {
            return Err(format!(
                "{MAX_FOLLOWERS} clients follow the flows of this node already: end one of them"
            ));
        }
        if request.sample_every == 0 || request.per_second == 0 {
            return Err("--sample and --per-second must be at least 1".to_owned());
        }
        if self.followers.is_empty() {
            self.lost = self.counters.read().unwrap_or_default();
        }
        self.next += 1;
        self.followers.insert(self.next, request);
        let (sample_every, per_second) = self.sample().map_err(|error| {
            self.followers.remove(&self.next);
            chain(&error)
        })?;
        Ok(FlowSubscription {
            messages: self.replies.subscribe(),
            following: ObserveReply::Following {
                sample_every,
                per_second,
            },
            number: self.next,
            orders: self.orders.clone(),
        })
    }

    /// Configures the highest rates that any follower requests.
    fn sample(&mut self) -> Result<(u32, u32), DatapathError> {
        let requests = self.followers.values();
        let sample_every = requests.clone().map(|request| request.sample_every).min();
        let per_second = requests.map(|request| request.per_second).max();
        let sample = (sample_every.unwrap_or(0), per_second.unwrap_or(0));
        self.log.get_mut().sample(sample.0, sample.1)?;
        Ok(sample)
    }
}

/// Fetches the names from the daemon; empty if it has stopped.
pub(super) async fn names(asks: &mpsc::Sender<DaemonQuery>) -> Arc<Names> {
    let (sender, receiver) = oneshot::channel();
    match asks.send(DaemonQuery::Names(sender)).await {
        Ok(()) => receiver.await.unwrap_or_default(),
        Err(_) => Arc::default(),
    }
}

fn wall() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
