//! Fuzzing entry points for the decoders of peer messages.

use openraft::{
    error::RaftError,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest,
        VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Pulse, decode, election::PreVote, encode, handover::Stand, members::About,
    snapshot::transfer::Answer, type_config::Types,
};

/// Decodes `bytes` as each peer request and response. Returns whether they are the canonical encoding of any.
pub fn messages(bytes: &[u8]) -> bool {
    survives::<AppendEntriesRequest<Types>>(bytes)
        | survives::<Result<AppendEntriesResponse<u64>, RaftError<u64>>>(bytes)
        | survives::<VoteRequest<u64>>(bytes)
        | survives::<Result<VoteResponse<u64>, RaftError<u64>>>(bytes)
        | survives::<InstallSnapshotRequest<Types>>(bytes)
        | survives::<Answer>(bytes)
        | survives::<PreVote>(bytes)
        | survives::<Stand>(bytes)
        | survives::<Pulse>(bytes)
        | survives::<About>(bytes)
}

/// Whether `bytes` are the canonical encoding of a `T`. Asserts that any value they decode to survives a round trip.
pub fn survives<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Ok(value) = decode::<T>(bytes) else {
        return false;
    };
    let written = encode(&value).expect("what was read can be written");
    let again: T = decode(&written).expect("what was written can be read");
    assert_eq!(encode(&again).ok().as_ref(), Some(&written));
    written == bytes
}
