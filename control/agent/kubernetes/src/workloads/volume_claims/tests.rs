use kube::runtime::watcher;
use serde_json::Value;

use super::*;
use crate::api::fake_api;

fn service() -> ServiceName {
    "shop/db/main".parse().unwrap()
}

fn wanted(gibibytes: u64, class: &str) -> Claim {
    Claim {
        name: "db.main.2.data".to_owned(),
        volume: "data".parse().unwrap(),
        size: Some(Bytes::new(gibibytes << 30)),
        class: Some(class.to_owned()),
        has_data: false,
        is_incoming: false,
        copy: None,
    }
}

fn pending() -> Value {
    let mut claim = wanted(2, "fast").object(&service(), 2);
    claim["metadata"]["uid"] = json!("u");
    claim
}

fn bound() -> Value {
    let mut claim = pending();
    claim["spec"]["volumeName"] = json!("pv");
    claim["status"] = json!({ "capacity": { "storage": "3Gi" } });
    claim
}

fn parsed(claim: Value) -> PersistentVolumeClaim {
    serde_json::from_value(claim).unwrap()
}

#[test]
fn only_a_claim_without_a_volume_is_replaced() {
    for (found, wanted, expected) in [
        (pending(), wanted(2, "fast"), Some(Change::Label)),
        (pending(), wanted(2, "slow"), Some(Change::Replace)),
        (bound(), wanted(1, "fast"), Some(Change::Label)),
        (bound(), wanted(3, "fast"), Some(Change::Label)),
        (bound(), wanted(4, "fast"), Some(Change::Grow)),
        (bound(), wanted(2, "slow"), None),
    ] {
        assert_eq!(change(&wanted, &parsed(found)).ok(), expected, "{wanted:?}");
    }
}

#[tokio::test]
async fn a_used_claim_that_is_missing_is_not_made_anew() {
    let client = fake_api::client(|path| {
        assert!(path.contains("/db.main.2.data"), "{path}");
        (404, "not found".to_owned())
    });
    let used = Claim {
        has_data: true,
        ..wanted(2, "fast")
    };
    let failure = provide(client, (&service(), 2), &used, &PatchParams::default())
        .await
        .unwrap_err();
    assert!(failure.to_string().contains("--abandon-data"), "{failure}");
}

#[test]
fn a_claim_is_reported_by_its_slot_and_a_pending_one_says_why() {
    let read = |claim: Value| cached(&parsed(claim)).1;
    let mut events = Mirror::default();
    for (uid, about, kind) in [
        ("a", "u", "Warning"),
        ("b", "u", "Normal"),
        ("c", "v", "Warning"),
    ] {
        let object = json!({ "metadata": { "uid": uid }, "involvedObject": { "uid": about }, "type": kind, "message": uid });
        let object: Event = serde_json::from_value(object).unwrap();
        events.take(watcher::Event::Apply(object), event);
    }
    let [waiting, used] = [pending(), bound()].map(|it| read(it).unwrap());
    let why = waiting.pending(&events);
    assert_eq!(why.as_deref(), Some("claim db.main.2.data is pending: a"));
    assert_eq!(used.pending(&events), None);
    assert_eq!((waiting.report().bytes, used.report().bytes), (0, 3 << 30));
    assert_eq!(used.id.slot(), Some(service().slot(2)));
    let mut copy = bound();
    copy["metadata"]["name"] = json!("backup");
    assert!(read(copy).is_none());
}

#[tokio::test]
async fn a_claim_that_a_user_prepared_is_neither_expanded_nor_deleted() {
    let mut prepared = parsed(bound());
    prepared.metadata.annotations = None;
    assert!(matches!(
        change(&wanted(4, "fast"), &prepared),
        Err(Failure::Denied(_))
    ));
    for (claim, method) in [(prepared, "PATCH"), (parsed(bound()), "DELETE")] {
        let client = fake_api::by_request(move |request| {
            assert_eq!(request.method(), method);
            (200, bound().to_string())
        });
        cached(&claim).1.unwrap().delete(client).await.unwrap();
    }
}

#[tokio::test]
async fn a_pod_starts_on_no_other_claim_than_the_ordered_one() {
    use control_model::{
        copy::{Mark, Stamp},
        copy_order::Expected,
    };
    let order = CopyOrder {
        volume: VolumeId::of(&service().slot(2), &"data".parse().unwrap()),
        stamp: Stamp {
            id: 7,
            generation: 3,
            replaces: Vec::new(),
        },
        expected: Expected::Generation(2),
        transfer: None,
    };
    for (stamp, mark, refusal) in [
        (Some((7, 2)), None, ""),
        (Some((7, 1)), None, "is older"),
        (Some((7, 2)), Some(Mark::Replaced(0)), "has been replaced"),
        (Some((8, 2)), None, "is another copy"),
        (None, None, "is another copy"),
    ] {
        let stamp = stamp.map(|(id, generation)| Stamp {
            id,
            generation,
            replaces: Vec::new(),
        });
        let mut claim = bound();
        stamps::write(
            &mut claim,
            &CopyFacts {
                stamp,
                mark,
                ..CopyFacts::default()
            },
        );
        let known = cached(&parsed(claim.clone())).1.unwrap();
        let due = known.due_facts(Some(&order), &[]).and_then(|it| it.stamp);
        assert_eq!(due, refusal.is_empty().then(|| order.stamp.clone()));
        let client = fake_api::client(move |_| (200, claim.to_string()));
        let wanted = Claim {
            copy: Some(order.clone()),
            has_data: true,
            ..wanted(2, "fast")
        };
        let failure = provide(client, (&service(), 2), &wanted, &PatchParams::default())
            .await
            .err()
            .map(|it| it.to_string());
        assert_eq!(failure.is_none(), refusal.is_empty(), "{failure:?}");
        assert!(failure.unwrap_or_default().contains(refusal));
    }
    let mut prepared = bound();
    prepared["metadata"]["annotations"] = json!({});
    let client = fake_api::client(move |_| (200, prepared.to_string()));
    let wanted = Claim {
        copy: Some(order),
        ..wanted(2, "fast")
    };
    provide(client, (&service(), 2), &wanted, &PatchParams::default())
        .await
        .unwrap();
}

#[test]
fn a_claim_that_is_being_deleted_is_reported_so() {
    let mut claim = bound();
    claim["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z");
    assert!(
        cached(&parsed(claim))
            .1
            .unwrap()
            .report()
            .copy
            .is_terminating
    );
}
