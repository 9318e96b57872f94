//! Resumable transfer of a snapshot to a peer, in chunks.
//!
//! ```text
//!  leader: part at 0 --> has it      follower: parts of this snapshot, by its id, one behind the other
//!          part at n --> lost
//!          ... openraft sends the snapshot again ...
//!          part at n --> has it      or, where it has less: it is to go on at m
//!          the last  --> its hash is right, and it is installed
//! ```
//!
//! A snapshot's id contains the SHA-256 of its bytes, so equal ids mean equal bytes, whichever lead sends them.

use std::{
    cmp::Ordering,
    collections::BTreeMap,
    future::Future,
    io::Cursor,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use openraft::{
    RaftNetwork, Snapshot, SnapshotSegmentId,
    error::{
        Fatal, InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError,
        ReplicationClosed, SnapshotMismatch, StreamingError,
    },
    network::RPCOption,
    raft::{InstallSnapshotRequest, InstallSnapshotResponse, SnapshotResponse},
};
use tokio::time::sleep;

use super::packed::sha256;
use crate::type_config::{Raft, SnapshotMeta, Types, Vote};

/// Chunk size in bytes. An encoded chunk meets its timeout on any link on which entries meet theirs
/// ([`crate::net::link`]).
pub(crate) const CHUNK: u64 = 96 << 10;
/// Attempts per chunk before the error goes to openraft, which retries the snapshot shortly afterwards.
const TRIES: u32 = 5;
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Precedes the hash in a snapshot id.
const HASH: &str = " sha256 ";

/// Builds a snapshot id from the name of its last entry and the hash of its bytes.
pub(crate) fn id(of: &str, hash: &str) -> String {
    format!("{of}{HASH}{hash}")
}

/// Whether `data` match the hash in `id`. An id without a hash always passes.
fn is_whole(id: &str, data: &[u8]) -> bool {
    id.rsplit_once(HASH)
        .is_none_or(|(_, hash)| hash == sha256(data))
}

/// The id and resume offset of the last snapshot sent to each member.
#[derive(Clone, Debug, Default)]
pub(crate) struct SentOffsets(Arc<Mutex<BTreeMap<u64, (String, u64)>>>);

impl SentOffsets {
    fn at(&self, to: u64, id: &str) -> u64 {
        let sent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = sent.get(&to).filter(|(known, _)| known == id);
        known.map_or(0, |(_, offset)| *offset)
    }

    fn note(&self, to: u64, id: &str, offset: u64) {
        let mut sent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        sent.insert(to, (id.to_owned(), offset));
    }
}

pub(crate) struct SnapshotSender<'a, N> {
    pub(crate) network: &'a mut N,
    pub(crate) to: u64,
    pub(crate) sent: SentOffsets,
    pub(crate) option: RPCOption,
}

type Streamed = Result<SnapshotResponse<u64>, StreamingError<Types, Fatal<u64>>>;

impl<N: RaftNetwork<Types>> SnapshotSender<'_, N> {
    /// Sends a snapshot, resuming an interrupted transfer. `cancel` aborts the chunk in flight.
    pub(crate) async fn send(
        self,
        vote: Vote,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed>,
    ) -> Streamed {
        tokio::select! {
            sent = self.parts(vote, snapshot) => sent,
            closed = cancel => Err(closed.into()),
        }
    }

    async fn parts(self, vote: Vote, snapshot: Snapshot<Types>) -> Streamed {
        let Snapshot { meta, snapshot } = snapshot;
        let data = snapshot.into_inner();
        let length = data.len() as u64;
        let mut offset = self.sent.at(self.to, &meta.snapshot_id).min(length);
        let mut failures = 0;
        loop {
            let end = offset.saturating_add(CHUNK).min(length);
            let part = usize::try_from(offset).unwrap_or(usize::MAX)
                ..usize::try_from(end).unwrap_or(usize::MAX);
            let message = InstallSnapshotRequest {
                vote,
                meta: meta.clone(),
                offset,
                data: data[part].to_vec(),
                done: end == length,
            };
            let answer = self.network.install_snapshot(message, self.option.clone());
            match answer.await {
                Ok(answer) if answer.vote > vote || end == length => {
                    self.sent.note(self.to, &meta.snapshot_id, 0);
                    return Ok(SnapshotResponse::new(answer.vote));
                }
                Ok(_) => {
                    failures = 0;
                    offset = end;
                }
                Err(RPCError::RemoteError(remote)) => match remote.source {
                    RaftError::APIError(InstallSnapshotError::SnapshotMismatch(it)) => {
                        failures += 1;
                        if failures >= TRIES {
                            return Err(NetworkError::new(&it).into());
                        }
                        offset = it.expect.offset.min(length);
                    }
                    RaftError::Fatal(source) => {
                        return Err(RemoteError::new(self.to, source).into());
                    }
                },
                Err(error) => {
                    failures += 1;
                    if failures >= TRIES {
                        return Err(match error {
                            RPCError::Timeout(error) => error.into(),
                            RPCError::Unreachable(error) => error.into(),
                            RPCError::Network(error) => error.into(),
                            other => NetworkError::new(&other).into(),
                        });
                    }
                }
            }
            self.sent.note(self.to, &meta.snapshot_id, offset);
            if failures > 0 {
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Reassembles a snapshot from a peer's chunks.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReceiver(tokio::sync::Mutex<PartialSnapshot>);

#[derive(Debug, Default)]
struct PartialSnapshot {
    id: String,
    data: Vec<u8>,
}

/// The receiver's decision on a chunk.
#[derive(Debug, PartialEq, Eq)]
enum ChunkAction {
    /// The chunk continues the current snapshot.
    Takes,
    /// The chunk starts another snapshot.
    Begins,
    /// The chunk does not fit. The sender must resume at this offset.
    Expects(u64),
}

impl PartialSnapshot {
    fn step(&self, id: &str, offset: u64) -> ChunkAction {
        let here = self.data.len() as u64;
        match self.id == id {
            true if offset <= here => ChunkAction::Takes,
            true => ChunkAction::Expects(here),
            false if offset == 0 => ChunkAction::Begins,
            false => ChunkAction::Expects(0),
        }
    }

    /// Stores a chunk at `offset`. A duplicate overwrites its first copy.
    fn take(&mut self, offset: u64, part: &[u8]) {
        self.data
            .truncate(usize::try_from(offset).unwrap_or(usize::MAX));
        self.data.extend_from_slice(part);
    }
}

pub(crate) type Answer = Result<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>>;

fn mismatch(
    meta: &SnapshotMeta,
    offset: u64,
    expected: u64,
) -> RaftError<u64, InstallSnapshotError> {
    let segment = |offset| SnapshotSegmentId {
        id: meta.snapshot_id.clone(),
        offset,
    };
    RaftError::APIError(InstallSnapshotError::SnapshotMismatch(SnapshotMismatch {
        expect: segment(expected),
        got: segment(offset),
    }))
}

impl SnapshotReceiver {
    /// Accepts a chunk, and installs the snapshot after the last one.
    pub(crate) async fn take(&self, raft: &Raft, message: InstallSnapshotRequest<Types>) -> Answer {
        let InstallSnapshotRequest {
            vote,
            meta,
            offset,
            data,
            done,
        } = message;
        let mut parts = self.0.lock().await;
        let own = raft.with_raft_state(|state| *state.vote_ref()).await;
        let own = own.map_err(RaftError::Fatal)?;
        if vote.partial_cmp(&own).is_none_or(Ordering::is_lt) {
            return Ok(InstallSnapshotResponse { vote: own });
        }
        match parts.step(&meta.snapshot_id, offset) {
            ChunkAction::Takes => {}
            ChunkAction::Begins => {
                *parts = PartialSnapshot {
                    id: meta.snapshot_id.clone(),
                    data: Vec::new(),
                };
                // From now on, a purge of the log waits until its snapshot is on disk.
                let begun = raft.begin_receiving_snapshot().await;
                begun.map_err(fatal)?;
            }
            ChunkAction::Expects(expected) => return Err(mismatch(&meta, offset, expected)),
        }
        parts.take(offset, &data);
        if !done {
            return Ok(InstallSnapshotResponse { vote: own });
        }
        let PartialSnapshot { id, data } = std::mem::take(&mut *parts);
        if !is_whole(&id, &data) {
            tracing::warn!(
                id,
                bytes = data.len(),
                help = "if it repeats, check the memory and disks of both leads",
                "received a corrupt Raft snapshot from the leader; requesting it again"
            );
            return Err(mismatch(&meta, offset, 0));
        }
        let snapshot = Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(data)),
        };
        let installed = raft.install_full_snapshot(vote, snapshot).await;
        let installed = installed.map_err(RaftError::Fatal)?;
        Ok(InstallSnapshotResponse {
            vote: installed.vote,
        })
    }
}

fn fatal<E: std::error::Error>(error: RaftError<u64, E>) -> RaftError<u64, InstallSnapshotError> {
    match error.into_fatal() {
        Some(fatal) => RaftError::Fatal(fatal),
        None => RaftError::Fatal(Fatal::Stopped),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_come_one_behind_the_other_and_what_does_not_fit_is_told_where_to_go_on() {
        let mut parts = PartialSnapshot::default();
        assert_eq!(parts.step("a", 3), ChunkAction::Expects(0));
        assert_eq!(parts.step("a", 0), ChunkAction::Begins);
        parts.id = "a".to_owned();
        parts.take(0, b"abc");
        assert_eq!(parts.step("a", 4), ChunkAction::Expects(3));
        assert_eq!(parts.step("a", 3), ChunkAction::Takes);
        parts.take(3, b"def");
        // The response was lost, so the chunk arrives again.
        assert_eq!(parts.step("a", 3), ChunkAction::Takes);
        parts.take(3, b"def");
        assert_eq!(parts.data, b"abcdef");
        assert_eq!(parts.step("b", 6), ChunkAction::Expects(0));
        assert_eq!(parts.step("b", 0), ChunkAction::Begins);
    }

    #[test]
    fn a_snapshot_is_whole_where_it_is_what_its_id_says() {
        let id = id("1-1-7", &sha256(b"data"));
        assert!(is_whole(&id, b"data"));
        assert!(!is_whole(&id, b"date"));
        assert!(is_whole("1-1-7", b"date"), "it names no hash");
    }

    #[test]
    fn a_member_gets_on_with_the_same_snapshot_and_begins_another() {
        let sent = SentOffsets::default();
        sent.note(2, "a", 100);
        for (to, id, want) in [(2, "a", 100), (2, "b", 0), (3, "a", 0)] {
            assert_eq!(sent.at(to, id), want);
        }
    }
}
