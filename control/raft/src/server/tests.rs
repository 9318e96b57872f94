//! Tests of one follower with literal peer messages, whose format leads of other versions rely on.

use control_state::base::KnowledgeBase;
use serde_json::{Value, json};
use tokio::time::advance;

use super::*;
use crate::{snapshot::packed::sha256, tests::follower};

fn vote(term: u64, node: u64, committed: Value) -> Value {
    json!({ "leader_id": { "term": term, "node_id": node }, "committed": committed })
}

fn leader() -> Value {
    vote(4, 1, json!(true))
}

fn entry_id(index: u64) -> Value {
    json!({ "leader_id": { "term": 4, "node_id": 1 }, "index": index })
}

impl Server {
    async fn post(&self, path: &str, headers: &[(&str, &str)], body: Value) -> Value {
        let request = headers
            .iter()
            .fold(Request::post(path), |it, (name, value)| {
                it.header(*name, *value)
            });
        let request = request.body(encode(&body).unwrap().into()).unwrap();
        decode(&self.answer(&request).await.unwrap()).unwrap()
    }

    /// Sends entries 0 and 1, and asks for a lease of 3 s: longer than the default.
    async fn follow(&self) {
        let entries = [0, 1].map(|index| json!({ "log_id": entry_id(index), "payload": "Blank" }));
        let append = json!({ "vote": leader(), "prev_log_id": null, "entries": entries, "leader_commit": null });
        assert_eq!(
            self.post(APPEND, &[(LEASE, "3000")], append).await,
            json!({ "Ok": "Success" })
        );
    }
}

fn candidacy(last: u64) -> Value {
    json!({ "vote": vote(5, 2, json!(false)), "last_log_id": entry_id(last) })
}

#[tokio::test(start_paused = true)]
async fn a_voter_waits_as_long_as_its_leader_asked_and_wants_a_log_as_long_as_its_own() {
    let (_dir, lead) = follower().await;
    lead.server.follow().await;
    for (wait_ms, last, want) in [
        (0, 1, false),
        (2_900, 1, false),
        (200, 0, false),
        (0, 1, true),
    ] {
        advance(Duration::from_millis(wait_ms)).await;
        assert_eq!(
            lead.server
                .post(PRE_VOTE, &[], json!({ "last": entry_id(last) }))
                .await,
            want
        );
        assert_eq!(
            lead.server.post(VOTE, &[], candidacy(last)).await["Ok"]["vote_granted"],
            want
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_whose_log_went_back_elects_nobody_who_lacks_a_committed_entry() {
    let (_dir, lead) = follower().await;
    lead.server.follow().await;
    let heartbeat = json!({ "vote": leader(), "prev_log_id": entry_id(9), "entries": [], "leader_commit": entry_id(9) });
    assert_eq!(
        lead.server.post(APPEND, &[], heartbeat).await["Ok"],
        "Conflict"
    );
    advance(Duration::from_millis(3_100)).await;
    for (last, want) in [(8, false), (9, true)] {
        let granted = lead.server.post(VOTE, &[], candidacy(last));
        assert_eq!(
            lead.server
                .post(PRE_VOTE, &[], json!({ "last": entry_id(last) }))
                .await,
            want
        );
        assert_eq!(granted.await["Ok"]["vote_granted"], want);
    }
}

#[tokio::test]
async fn a_gap_and_a_deposed_leader_are_refused() {
    let (_dir, lead) = follower().await;
    lead.server.follow().await;
    let probe = |vote| json!({ "vote": vote, "prev_log_id": entry_id(9), "entries": [], "leader_commit": null });
    for (vote, want) in [
        (leader(), json!("Conflict")),
        (vote(3, 2, json!(true)), json!({ "HigherVote": leader() })),
    ] {
        assert_eq!(lead.server.post(APPEND, &[], probe(vote)).await["Ok"], want);
    }
}

#[tokio::test]
async fn a_snapshot_is_installed_only_in_order_and_with_the_right_hash() {
    let (_dir, lead) = follower().await;
    let data = encode(&KnowledgeBase::default()).unwrap();
    let id = format!("T4-N1-9 sha256 {}", sha256(&data));
    let membership = json!({ "log_id": null, "membership": { "configs": [], "nodes": {} } });
    let meta =
        json!({ "last_log_id": entry_id(9), "last_membership": membership, "snapshot_id": id });
    let send = |offset: u64, data: &[u8]| {
        let chunk =
            json!({ "vote": leader(), "meta": meta, "offset": offset, "data": data, "done": true });
        lead.server.post(SNAPSHOT, &[], chunk)
    };
    for offset in [1, 0] {
        let mismatch =
            json!({ "expect": { "id": id, "offset": 0 }, "got": { "id": id, "offset": offset } });
        assert_eq!(
            send(offset, &data[1..]).await,
            json!({ "Err": { "APIError": { "SnapshotMismatch": mismatch } } })
        );
    }
    assert_eq!(send(0, &data).await, json!({ "Ok": { "vote": leader() } }));
    assert_eq!(lead.group.committed().await, Some(9));
}
