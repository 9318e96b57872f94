//! The client side of the peer protocol: one POST per message.
//!
//! ```text
//!  POST /raft/v1/append | vote | snapshot     openraft's own messages; ?to= says for which member
//!  POST /raft/v1/ask                          what any lead asks of the leader
//! ```
//!
//! Bodies are [`encode`]d. Raft's response, including an error, always has status 200. Any other status means that the
//! peer's HTTP server refused or failed the request.

pub(crate) mod link;
pub(crate) mod moves;

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use openraft::{
    error::{Infallible, NetworkError, RPCError, RaftError, RemoteError, Unreachable},
    raft::AppendEntriesResponse,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::{
    codec::{decode, encode},
    lease::{Grants, pace::Pace},
    log::writer::{DiskStallError, UnflushedLog},
    net::moves::{Hosts, Moves},
    snapshot::transfer::SentOffsets,
    type_config::{LogId, Member, Vote},
    world::{DialError, Wire},
};

/// Query parameter with the id of the member that a Raft message is for.
pub(crate) const TO: &str = "to";
/// Header with the lease that the leader asks for, in milliseconds. The receiver votes for no other lead for that long.
pub(crate) const LEASE: &str = "weft-lease-ms";

/// Restricts `path` to member `id`. After a replacement, a different member may listen at the same address.
pub(crate) fn addressed(path: &str, id: u64) -> String {
    format!("{path}?{TO}={id}")
}

/// The failure of a request to a peer.
#[derive(Debug, thiserror::Error)]
pub enum PostError {
    /// The request or its response was lost.
    #[error("failed to reach lead {name} at {address}")]
    Unreachable {
        name: String,
        address: String,
        #[source]
        source: DialError,
    },
    #[error("lead {name} did not answer within {limit:?}")]
    Slow { name: String, limit: Duration },
    /// The peer's server returned a status other than 200.
    #[error("lead {name} answered with HTTP status {status}")]
    Refused { name: String, status: StatusCode },
    #[error("failed to encode a message to another lead")]
    Encode(#[from] rmp_serde::encode::Error),
    #[error("failed to decode another lead's response")]
    Decode(#[from] rmp_serde::decode::Error),
}

impl PostError {
    /// Whether the request certainly had no effect, because it was never delivered.
    pub fn never_arrived(&self) -> bool {
        match self {
            Self::Encode(_) => true,
            Self::Unreachable { source, .. } => refused(source.as_ref()),
            Self::Slow { .. } | Self::Refused { .. } | Self::Decode(_) => false,
        }
    }
}

/// Whether the connection was refused, as opposed to broken later.
fn refused(error: &(dyn std::error::Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// The client for requests to the other leads.
#[derive(Clone, Debug)]
pub struct Network {
    wire: Arc<dyn Wire>,
    away: Arc<Mutex<BTreeSet<String>>>,
    /// Progress of snapshot transfers.
    sent: SentOffsets,
    pub(crate) pace: Pace,
    /// The leases that voters have granted to this lead as the leader.
    pub grants: Grants,
    /// Entries that may have been sent but are not yet on this disk.
    pub(crate) unflushed: UnflushedLog,
    /// Peers whose address differs from the one in the membership.
    pub moves: Moves,
    /// The hosts that the leads advertise, this one among them.
    pub hosts: Hosts,
}

impl Network {
    pub fn new(wire: Arc<dyn Wire>, pace: Pace) -> Self {
        Self {
            wire,
            away: Arc::default(),
            sent: SentOffsets::default(),
            pace,
            grants: Grants::default(),
            unflushed: UnflushedLog::default(),
            moves: Moves::default(),
            hosts: Hosts::default(),
        }
    }

    /// Returns when a background write of the log has failed, which openraft does not learn of.
    pub async fn log_failure(&self) -> String {
        self.unflushed.fail().await.to_string()
    }

    /// Logs once when a peer becomes unreachable, and once when it is back.
    fn note(&self, member: &Member, failure: Option<&PostError>) {
        let mut away = self.away.lock().unwrap_or_else(PoisonError::into_inner);
        match failure {
            Some(error @ PostError::Unreachable { .. }) => {
                if away.insert(member.name.clone()) {
                    tracing::warn!(
                        lead = member.name,
                        %error,
                        help = "start it, and let the leads connect to each other in both directions",
                        "a lead is unreachable"
                    );
                }
            }
            Some(_) => {}
            None => {
                if away.remove(&member.name) {
                    tracing::info!(lead = member.name, "a lead is reachable again");
                }
            }
        }
    }

    pub(crate) fn peer(&self, id: u64, member: &Member) -> Peer {
        Peer {
            id,
            member: member.clone(),
            network: self.clone(),
        }
    }

    /// Sends `message` to a lead and reads its answer.
    pub async fn post<Q: Serialize, A: DeserializeOwned>(
        &self,
        member: &Member,
        path: &str,
        message: &Q,
        limit: Duration,
    ) -> Result<A, PostError> {
        let body = encode(message)?;
        self.send(member, path, body, limit, None).await
    }

    /// Sends `message` to lead `name` at exactly this address, ignoring [`Moves`].
    pub async fn knock<Q: Serialize, A: DeserializeOwned>(
        &self,
        name: &str,
        address: SocketAddr,
        path: &str,
        message: &Q,
        limit: Duration,
    ) -> Result<A, DialError> {
        let request = Request::post(format!("https://{address}{path}"));
        let request = request.body(Bytes::from(encode(message)?))?;
        let answer = self.wire.exchange(name, address, request);
        match tokio::time::timeout(limit, answer).await?? {
            (StatusCode::OK, body) => Ok(decode(&body)?),
            (status, _) => Err(status.to_string().into()),
        }
    }

    /// Sends an encoded body, and asks for `lease` if given.
    async fn send<A: DeserializeOwned>(
        &self,
        member: &Member,
        path: &str,
        body: Vec<u8>,
        limit: Duration,
        lease: Option<Duration>,
    ) -> Result<A, PostError> {
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(format!("https://{}{path}", member.address));
        if let Some(lease) = lease {
            request = request.header(LEASE, lease.as_millis().to_string());
        }
        let request = request.body(Bytes::from(body));
        let request = request.expect("the parts are valid");
        let answer = tokio::time::timeout(limit, self.exchange(member, request));
        let bytes = answer.await.map_err(|_| PostError::Slow {
            name: member.name.clone(),
            limit,
        })??;
        Ok(decode(&bytes)?)
    }

    async fn exchange(&self, member: &Member, request: Request<Bytes>) -> Result<Bytes, PostError> {
        let address = self.moves.now(&member.name, member.address);
        let answer = self.wire.exchange(&member.name, address, request);
        let answer = match answer.await {
            Ok((StatusCode::OK, body)) => Ok(body),
            Ok((status, _)) => Err(PostError::Refused {
                name: member.name.clone(),
                status,
            }),
            Err(source) => Err(PostError::Unreachable {
                name: member.name.clone(),
                address: member.address.to_string(),
                source,
            }),
        };
        self.note(member, answer.as_ref().err());
        answer
    }
}

/// The client for openraft's messages to one peer.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    id: u64,
    member: Member,
    network: Network,
}

pub(crate) type Failure<E> = RPCError<u64, Member, RaftError<u64, E>>;

impl Peer {
    /// The peer's id, and the offsets at which snapshot transfers resume.
    pub(crate) fn progress(&self) -> (u64, SentOffsets) {
        (self.id, self.network.sent.clone())
    }

    pub(crate) fn name(&self) -> &str {
        &self.member.name
    }

    /// The timeout of a message without entries.
    pub(crate) fn heartbeat(&self) -> Duration {
        self.network.pace.heartbeat()
    }

    pub(crate) async fn ask<Q, A, E>(
        &self,
        path: &str,
        message: &Q,
        limit: Duration,
    ) -> Result<A, Failure<E>>
    where
        Q: Serialize,
        A: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        let body = encode(message).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        self.send(path, body, limit, None).await
    }

    /// Sends encoded entries or a heartbeat, and records the lease that the response grants. Returns a success only
    /// once the acknowledged entries are on this lead's disk too.
    pub(crate) async fn append(
        &self,
        path: &str,
        body: Vec<u8>,
        (vote, last): (Vote, Option<LogId>),
        limit: Duration,
    ) -> Result<AppendEntriesResponse<u64>, Failure<Infallible>> {
        let (sent, lease) = (Instant::now(), self.network.pace.lease());
        if self.network.unflushed.is_late(lease) {
            return Err(RPCError::Unreachable(Unreachable::new(&DiskStallError)));
        }
        let answer = self.send(path, body, limit, Some(lease)).await?;
        if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            self.network.grants.note(vote, self.id, sent + lease);
        }
        if let Some(last) = last
            && answer.is_success()
        {
            let written = self.network.unflushed.reach(last.index).await;
            written.map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        }
        Ok(answer)
    }

    /// Like [`Peer::ask`], for an encoded body.
    async fn send<A, E>(
        &self,
        path: &str,
        body: Vec<u8>,
        limit: Duration,
        lease: Option<Duration>,
    ) -> Result<A, Failure<E>>
    where
        A: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        let path = addressed(path, self.id);
        let answer: Result<Result<A, RaftError<u64, E>>, PostError> = self
            .network
            .send(&self.member, &path, body, limit, lease)
            .await;
        match answer {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(RPCError::RemoteError(RemoteError::new(self.id, error))),
            // openraft retries at once unless the error is `Unreachable`. That is also futile if a different member has
            // the address.
            Err(
                error @ (PostError::Unreachable { .. }
                | PostError::Refused {
                    status: StatusCode::MISDIRECTED_REQUEST,
                    ..
                }),
            ) => Err(RPCError::Unreachable(Unreachable::new(&error))),
            Err(error) => Err(RPCError::Network(NetworkError::new(&error))),
        }
    }
}
