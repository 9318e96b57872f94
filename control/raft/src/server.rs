//! Answers the peers' Raft messages. The caller has authenticated the peer.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    codec::{decode, encode},
    election::{Election, PRE_VOTE},
    handover::STAND,
    net::{
        LEASE, TO,
        link::{APPEND, SNAPSHOT, VOTE},
    },
    snapshot::transfer::SnapshotReceiver,
};

type HttpError = (StatusCode, String);

pub struct Server {
    election: Election,
    snapshots: SnapshotReceiver,
}

impl Server {
    /// The paths whose POST requests belong to [`Server::answer`].
    pub const PATHS: [&str; 5] = [APPEND, PRE_VOTE, VOTE, SNAPSHOT, STAND];

    pub(crate) fn new(election: Election) -> Self {
        Self {
            election,
            snapshots: SnapshotReceiver::default(),
        }
    }

    /// Returns the response's body.
    ///
    /// # Errors
    /// The request is malformed or for another member, or the disk has failed.
    pub async fn answer(&self, request: &Request<Bytes>) -> Result<Vec<u8>, HttpError> {
        let Election {
            id, voter, raft, ..
        } = &self.election;
        let to = request
            .uri()
            .query()
            .and_then(|it| it.strip_prefix(TO)?.strip_prefix('='));
        if let Some(to) = to.filter(|to| *to != id.to_string()) {
            return Err((
                StatusCode::MISDIRECTED_REQUEST,
                format!(
                    "this is member {id}, not {to}; a new lead has an earlier member's address: finish weft lead replace, or give each lead its own address"
                ),
            ));
        }
        match request.uri().path() {
            APPEND => {
                let answer = voter.append(read(request)?, lease(request)).await;
                write(&answer.map_err(internal)?)
            }
            PRE_VOTE => write(&self.election.answer(read(request)?).await),
            VOTE => write(&voter.vote(read(request)?).await),
            SNAPSHOT => write(&self.snapshots.take(raft, read(request)?).await),
            STAND => write(&self.election.stand(read(request)?).await),
            _ => Err((StatusCode::NOT_FOUND, String::new())),
        }
    }
}

fn lease(request: &Request<Bytes>) -> Option<Duration> {
    let ms = request.headers().get(LEASE)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_millis(ms))
}

fn read<T: DeserializeOwned>(request: &Request<Bytes>) -> Result<T, HttpError> {
    decode(request.body()).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))
}

fn write(answer: &impl Serialize) -> Result<Vec<u8>, HttpError> {
    encode(answer).map_err(internal)
}

fn internal(error: impl ToString) -> HttpError {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

#[cfg(test)]
mod tests;
