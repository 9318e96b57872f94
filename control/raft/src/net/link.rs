//! openraft's connection to one peer.
//!
//! An AppendEntries call times out after one heartbeat interval. openraft then sends it again, with no heartbeat in
//! between. A slower transfer would never be acknowledged: followers that receive it and respond too late keep
//! following its sender forever, and any other leader would fare the same. So a separate task sends the entries and
//! outlives the call:
//!
//! ```text
//!  openraft: append(prev, entries) --> on their way, once
//!            <-- PartialSuccess(prev) ---- meanwhile a heartbeat was answered
//!            append(prev, entries) --> the same ones are waited for --> answered --> a heartbeat behind them
//!            <-- Success
//! ```
//!
//! A stream starts with entries that have gaps ([`crate::log::reader`]). The link uses them to compare logs instead of
//! sending them.
//!
//! openraft assumes that a response belongs to its latest request and was given after that request. A response to an
//! earlier call therefore counts only once a fresh heartbeat at the same log position confirms it.

use std::{future::pending, time::Duration};

use control_model::line::transfer_time;
use futures::future::join_all;
use openraft::{
    OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot,
    error::{
        Fatal, Infallible, InstallSnapshotError, NetworkError, RPCError, ReplicationClosed,
        StreamingError,
    },
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, SnapshotResponse, VoteRequest, VoteResponse,
    },
};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    codec::encode,
    log::reader::are_rungs,
    net::{Failure, Network, Peer},
    snapshot::transfer::SnapshotSender,
    type_config::{Entry, LogId, Member, Types, Vote},
};

/// Path of entries and heartbeats.
pub const APPEND: &str = "/raft/v1/append";
pub(crate) const VOTE: &str = "/raft/v1/vote";
pub(crate) const SNAPSHOT: &str = "/raft/v1/snapshot";

/// Back-off before retrying an unreachable peer.
const RETRY: Duration = Duration::from_millis(250);

/// Timeout of a snapshot chunk, before adding its transfer time: several writes of a slow disk.
const PART: Duration = Duration::from_secs(2);

type Message = AppendEntriesRequest<Types>;
type Answer = Result<AppendEntriesResponse<u64>, Failure<Infallible>>;

/// Entries that were sent, and whose result openraft has not seen yet.
#[derive(Debug)]
struct InFlightAppend {
    vote: Vote,
    prev: Option<LogId>,
    last: LogId,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    UnderWay(AbortOnDropHandle<Answer>),
    /// The follower has responded about the log up to `at`. A heartbeat at that position must confirm it.
    Answered {
        at: Option<LogId>,
    },
}

impl InFlightAppend {
    /// Whether this transfer's result also answers `message`. Under one vote, the entries after a given one never
    /// change.
    fn serves(&self, message: &Message) -> bool {
        (self.vote, self.prev) == (message.vote, message.prev_log_id)
    }
}

#[derive(Debug)]
pub struct Link {
    peer: Peer,
    sent: Option<InFlightAppend>,
    /// The last entry that the follower has acknowledged on this link.
    acknowledged: Option<LogId>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, id: u64, member: &Member) -> Link {
        Link {
            peer: self.peer(id, member),
            sent: None,
            acknowledged: None,
        }
    }
}

impl Link {
    /// Notes the answer to the entries after `prev` up to `last`. Returns true if it takes an acknowledgement back.
    fn has_forgotten(
        &mut self,
        (prev, last): (Option<LogId>, Option<LogId>),
        answer: &AppendEntriesResponse<u64>,
    ) -> bool {
        let matching = match answer {
            AppendEntriesResponse::Success => last,
            AppendEntriesResponse::PartialSuccess(matching) => *matching,
            AppendEntriesResponse::Conflict => {
                return self.acknowledged.take_if(|it| prev <= Some(*it)).is_some();
            }
            AppendEntriesResponse::HigherVote(_) => None,
        };
        self.acknowledged = matching.max(self.acknowledged);
        false
    }

    /// Probes the follower's log at all of these entries in parallel. Sends the first entry if none matches.
    async fn compare(&mut self, message: Message, limit: Duration) -> Answer {
        let last = message.entries.last().map(|entry| entry.log_id);
        let asked = message.entries.iter().map(|entry| {
            let (peer, at) = (&self.peer, Some(entry.log_id));
            let heartbeat = Message {
                vote: message.vote,
                prev_log_id: at,
                leader_commit: message.leader_commit,
                entries: Vec::new(),
            };
            async move { (at, beat(peer, &heartbeat, limit).await) }
        });
        let mut matching = None;
        let mut failed = None;
        for (at, answer) in join_all(asked).await {
            match answer {
                Ok(AppendEntriesResponse::Success) => matching = matching.max(at),
                Ok(AppendEntriesResponse::HigherVote(vote)) => {
                    return Ok(AppendEntriesResponse::HigherVote(vote));
                }
                Ok(_) => {}
                Err(error) => failed = Some(error),
            }
        }
        match (matching, failed) {
            (Some(_), _) if matching == last => Ok(AppendEntriesResponse::Success),
            (Some(_), _) => Ok(AppendEntriesResponse::PartialSuccess(matching)),
            (None, Some(error)) => Err(error),
            (None, None) => {
                let entries: Vec<_> = message.entries.into_iter().take(1).collect();
                let first = entries.first().map(|entry| entry.log_id);
                let message = Message { entries, ..message };
                match self.append(message, limit).await {
                    Ok(AppendEntriesResponse::Success) => {
                        Ok(AppendEntriesResponse::PartialSuccess(first))
                    }
                    answer => answer,
                }
            }
        }
    }

    /// Sends entries, or waits for those in flight. It is safe to cancel and call again.
    async fn append(&mut self, message: Message, limit: Duration) -> Answer {
        let Some(last) = message.entries.last().map(|entry| entry.log_id) else {
            return beat(&self.peer, &message, limit).await;
        };
        let Message {
            vote,
            prev_log_id: prev,
            leader_commit,
            ..
        } = message;
        let heartbeat = |at| Message {
            vote,
            prev_log_id: at,
            leader_commit,
            entries: Vec::new(),
        };
        let earlier = self.sent.take().filter(|sent| sent.serves(&message));
        let is_resumed = earlier.is_some();
        let sent = self.sent.insert(earlier.unwrap_or_else(|| InFlightAppend {
            vote,
            prev,
            last,
            stage: Stage::UnderWay(send(self.peer.clone(), message, limit)),
        }));
        let at = match &mut sent.stage {
            Stage::Answered { at } => *at,
            Stage::UnderWay(reply) => {
                let answer = tokio::select! {
                    biased;
                    reply = reply => match reply {
                        Ok(answer) => answer,
                        Err(died) => Err(failure(&died)),
                    },
                    beat = meanwhile(&self.peer, heartbeat(prev), limit) => {
                        if !matches!(beat, AppendEntriesResponse::PartialSuccess(_)) {
                            self.sent = None;
                        }
                        return Ok(beat);
                    }
                };
                match answer {
                    Ok(AppendEntriesResponse::Success) if is_resumed => Some(sent.last),
                    Ok(AppendEntriesResponse::Conflict) if is_resumed => prev,
                    answer => {
                        self.sent = None;
                        return answer;
                    }
                }
            }
        };
        // If the call is cancelled from here on, only the heartbeat is repeated.
        sent.stage = Stage::Answered { at };
        let answer = beat(&self.peer, &heartbeat(at), limit).await?;
        self.sent = None;
        match answer {
            AppendEntriesResponse::Success if at < Some(last) => {
                Ok(AppendEntriesResponse::PartialSuccess(at))
            }
            AppendEntriesResponse::Conflict if at != prev => Err(failure(&LostEntriesError)),
            answer => Ok(answer),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("another lead has become the leader")]
struct DeposedError;

#[derive(Debug, thiserror::Error)]
#[error("the follower has lost log entries that it acknowledged")]
struct LostEntriesError;

fn failure(error: &(impl std::error::Error + 'static)) -> Failure<Infallible> {
    RPCError::Network(NetworkError::new(error))
}

/// Sends entries in a separate task.
fn send(peer: Peer, message: Message, limit: Duration) -> AbortOnDropHandle<Answer> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        let body = encode(&message).map_err(|error| failure(&error))?;
        let limit = limit + transfer_time(body.len());
        peer.append(APPEND, body, vote_and_last(&message), limit)
            .await
    }))
}

/// Sends a message without entries.
async fn beat(peer: &Peer, heartbeat: &Message, limit: Duration) -> Answer {
    let body = encode(heartbeat).map_err(|error| failure(&error))?;
    peer.append(APPEND, body, vote_and_last(heartbeat), limit)
        .await
}

/// The sender's vote, and the last entry that a successful response acknowledges.
fn vote_and_last(message: &Message) -> (Vote, Option<LogId>) {
    let last = message.entries.last().map(|entry| entry.log_id);
    (message.vote, last.or(message.prev_log_id))
}

/// Sends a heartbeat after half of `limit`, while entries are in flight. Returns the response for openraft, or stays
/// pending if there is none to give.
async fn meanwhile(peer: &Peer, heartbeat: Message, limit: Duration) -> AppendEntriesResponse<u64> {
    sleep(limit / 2).await;
    match beat(peer, &heartbeat, limit).await {
        Ok(AppendEntriesResponse::Success) if heartbeat.prev_log_id.is_some() => {
            AppendEntriesResponse::PartialSuccess(heartbeat.prev_log_id)
        }
        // openraft accepts no partial success without an entry. It retries after the timeout.
        Ok(AppendEntriesResponse::Success) | Err(_) => pending().await,
        Ok(answer) => answer,
    }
}

impl RaftNetwork<Types> for Link {
    async fn append_entries(&mut self, message: Message, option: RPCOption) -> Answer {
        let limit = self.peer.heartbeat().min(option.hard_ttl());
        // openraft keeps a stream running even after a later leader's entries have entered the local log.
        let later = |entry: &Entry| entry.log_id.leader_id > *message.vote.leader_id();
        if message.entries.iter().any(later) {
            return Err(failure(&DeposedError));
        }
        let range = (message.prev_log_id, vote_and_last(&message).1);
        let answer = async {
            match are_rungs(&message.entries) {
                true => self.compare(message, limit).await,
                false => self.append(message, limit).await,
            }
        };
        let answer = timeout(limit, answer)
            .await
            .map_err(|late| failure(&late))??;
        if self.has_forgotten(range, &answer) {
            tracing::warn!(
                lead = self.peer.name(),
                "a lead has lost log entries that it acknowledged, as after a restore of its disk: keep the other leads running until it has caught up"
            );
        }
        Ok(answer)
    }

    async fn install_snapshot(
        &mut self,
        message: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, Failure<InstallSnapshotError>> {
        // The last chunk also waits for the installation of the whole snapshot.
        let size = match message.done {
            true => usize::try_from(message.offset).unwrap_or(usize::MAX),
            false => 0,
        };
        let limit = PART + transfer_time(size.saturating_add(message.data.len()));
        let limit = limit.min(option.hard_ttl());
        self.peer.ask(SNAPSHOT, &message, limit).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, Fatal<u64>>> {
        let (to, sent) = self.peer.progress();
        let sender = SnapshotSender {
            network: self,
            to,
            sent,
            option,
        };
        sender.send(vote, snapshot, cancel).await
    }

    async fn vote(
        &mut self,
        message: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, Failure<Infallible>> {
        let limit = option.hard_ttl();
        self.peer.ask(VOTE, &message, limit).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY))
    }
}

#[cfg(test)]
mod tests;
