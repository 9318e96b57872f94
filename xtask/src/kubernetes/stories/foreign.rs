//! Weft leaves alone what others own: objects that have names of its own, and the node's address in Calico.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{goals, pods, says};
use crate::kubernetes::{cluster::NODES, testbed::Testbed};

pub(super) const BLOG_PODS: &str = "app.kubernetes.io/part-of=blog";
const SECRET: &str = "secret blog-one";
/// The starts of the names that Calico's `first-found` skips, of those that occur here (`DEFAULT_INTERFACES_TO_EXCLUDE`).
const SKIPPED: [&str; 4] = ["lo", "veth", "cni", "cali"];

/// Makes a user's Secret and NetworkPolicy, and then a goal that needs the Secret's name.
pub(super) fn make(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    // As Helm 4 makes it: no field manager owns its key in `data`.
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "blog-one" }, "stringData": { "mine": "1" } });
    berlin.kubectl_with("-n shop apply --server-side -f -", &secret.to_string())?;
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "name": "weft-no-egress", "namespace": "shop" },
        "spec": { "podSelector": { "matchLabels": { "app": "mine" } } },
    });
    berlin.apply(&policy.to_string())?;
    let fields = "constraints: { cluster: berlin }, terminationGracePeriodSeconds: 1, files: [{ path: /etc/blog, content: x }],";
    berlin
        .apply(&goals::small("shop", "blog", fields))
        .map(drop)
}

pub(super) fn is_refused(bed: &Testbed) -> Result<()> {
    bed.soon(
        "a goal that needs the name of a user's Secret says so",
        || {
            goals::shows(&bed.berlin, "blog", &["Secret shop/blog-one"])?;
            pods::ready(&bed.berlin, BLOG_PODS, 0).map(drop)
        },
    )?;
    delete_goal(bed)
}

fn delete_goal(bed: &Testbed) -> Result<()> {
    let line = "-n shop delete meshapplication blog --timeout=2m";
    bed.berlin.kubectl(line).map(drop)
}

fn unowned_secret(bed: &Testbed) -> Result<Value> {
    let secret = bed.berlin.get(SECRET)?;
    let metadata = &secret["metadata"];
    ensure!(
        metadata["ownerReferences"].is_null() && metadata["labels"].is_null(),
        "{metadata}"
    );
    Ok(secret)
}

pub(super) fn are_intact(bed: &Testbed) {
    bed.check(
        "the user's Secret and NetworkPolicy are as they were made",
        || {
            let data = unowned_secret(bed)?["data"].take();
            ensure!(data == json!({ "mine": "MQ==" }), "{data}");
            let policy = bed.berlin.get("networkpolicy weft-no-egress")?;
            says(&policy["spec"].to_string(), "mine").map(|()| "")
        },
    );
}

pub(super) fn calico_picks_the_nodes_link(bed: &Testbed) {
    bed.check(
        "Calico would find addresses only on the node's own link",
        || {
            for node in NODES {
                let addresses = bed.berlin.on(node, "ip -o address show scope global")?;
                let links = addresses
                    .lines()
                    .filter_map(|it| it.split_whitespace().nth(1));
                let found = links.filter(|link| !SKIPPED.iter().any(|it| link.starts_with(it)));
                ensure!(found.eq(["eth0"]), "{node}:\n{addresses}");
            }
            Ok("")
        },
    );
}
