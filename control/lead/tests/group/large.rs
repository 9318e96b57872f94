//! Goal files with thousands of slots.

use std::fmt::Write;

use control_api::http::{ApplyResponse, Explained};
use http::StatusCode;
use weft_testkit::wait::undisturbed;

use crate::{calls::serving, mesh::TestMesh};

/// Far below the reasons of all slots together.
const MAX_RESPONSE_BYTES: usize = 2 << 20;

/// An application of 5,000 slots that each cluster refuses with a reason of about 1 kB.
fn unplaceable() -> String {
    let regions: Vec<_> = (0..20).map(|number| format!("R{number:050}")).collect();
    let mut text = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\n".to_owned();
    text += "metadata: { name: large, namespace: shop }\nspec:\n  services:\n";
    for number in 0..5 {
        let constraints = format!("{{ residency: [{}] }}", regions.join(", "));
        let fields = format!("command: [/bin/true], replicas: 1000, constraints: {constraints}");
        writeln!(text, "    - {{ name: s{number}, {fields} }}").unwrap();
    }
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_pending_slots_are_answered_briefly_and_each_says_why_or_where_to_ask() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let _agent = serving(&mesh, "a", "edge").await?;
        for path in ["/v1/applications?dry_run=true", "/v1/applications"] {
            let (status, text) = mesh.ask("a", "POST", path, &unplaceable()).await;
            assert_eq!(status, StatusCode::OK, "{text:.500}");
            assert!(text.len() < MAX_RESPONSE_BYTES, "{} bytes", text.len());
            let answer: ApplyResponse = serde_json::from_str(&text).unwrap();
            let slots = &answer.applications[0].slots;
            assert_eq!(slots.len(), 5_000);
            assert!(slots.iter().all(|slot| !slot.pending.is_empty()));
            assert!(slots[999].pending.contains_key("*"), "{:?}", slots[999]);
        }
        let (_, explained): (_, Explained) = mesh.get("a", "/v1/explain/shop/large/s4").await;
        assert_eq!(explained.slots.len(), 1_000);
        assert!(
            explained
                .slots
                .iter()
                .all(|slot| slot.now.is_empty() == slot.is_skipped)
        );
        assert!(!explained.slots[0].is_skipped);
        mesh.end().await;
        Ok(())
    })
    .await;
}
