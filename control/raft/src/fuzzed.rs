//! What openraft's messages become of others' bytes.

use openraft::{
    error::RaftError,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest,
        VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Pulse, Types, decode, encode,
    lease::{election::PreVote, handover::Stand},
    members::About,
    snapshot::transfer::Answer,
};

/// Reads `bytes` as each message of a lead to another, and each answer; whether it is one.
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

/// Whether `bytes` are written so here; what can be read is written as what reads the same.
pub fn survives<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Ok(value) = decode::<T>(bytes) else {
        return false;
    };
    let written = encode(&value).expect("what was read can be written");
    let again: T = decode(&written).expect("what was written can be read");
    assert_eq!(encode(&again).ok().as_ref(), Some(&written));
    written == bytes
}
