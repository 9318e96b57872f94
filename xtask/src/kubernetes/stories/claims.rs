//! Volumes as claims: a slot keeps its data through everything but `weft volume delete`.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::{goals, pods, refuses};
use crate::kubernetes::{
    cluster::{NODES, wait},
    testbed::{BOOKINFO, Testbed},
};

const TIMEOUT: Duration = Duration::from_secs(60);
const PODS: &str = "app.kubernetes.io/part-of=ledger";
/// Counts its starts, and leaves a mark if its predecessor still runs. It takes 2 s to end.
const SCRIPT: &str = "mkdir /data/lock || touch /data/overlap; trap 'sleep 2; rmdir /data/lock; exit 0' TERM; \
    echo $WEFT_INSTANCE >>/data/starts; while :; do sleep 0.2; done";

fn apply(bed: &Testbed, replicas: usize, release: &str, clusters: &[&str]) -> Result<()> {
    let service = json!({
        "name": "one", "image": BOOKINFO, "entrypoint": ["sh", "-c", SCRIPT], "replicas": replicas,
        "env": { "RELEASE": release }, "minReadySeconds": 0, "constraints": { "cluster": clusters },
        "volumes": [{ "name": "data", "mountPath": "/data", "size": "64Mi", "storageClassName": "manual" }],
    });
    let goal = json!({ "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication",
        "metadata": { "name": "ledger", "namespace": "shop" }, "spec": { "services": [service] } });
    bed.berlin.apply(&goal.to_string()).map(drop)
}

/// Fails unless both slots run `release` in paris, each alone on its claim, where it has started so many times.
fn run(bed: &Testbed, release: &str, starts: [usize; 2]) -> Result<()> {
    goals::shows(&bed.berlin, "ledger", &["Running", "2/2"])?;
    for (slot, count) in starts.into_iter().enumerate() {
        let script = "echo $RELEASE; ls /data; cat /data/starts";
        let seen = bed.paris.exec(&format!("ledger-one-{slot}-0"), script)?;
        let lines = format!("{slot}\n").repeat(count);
        let wanted = format!("{release}\nlock\nstarts\n{lines}");
        ensure!(seen == wanted, "slot {slot} has {seen:?}, not {wanted:?}");
    }
    Ok(())
}

/// Fails unless the leads list so many volumes of the application, all in this state.
fn volumes(bed: &Testbed, count: usize, state: &str) -> Result<()> {
    let mut all = bed.listed("volumes")?;
    all.retain(|it| it["slot"].to_string().contains("shop/ledger/"));
    let is_so = all
        .iter()
        .all(|it| it["state"] == state && it["cluster"] == "paris" && it["bytes"] == 64 << 20);
    ensure!(all.len() == count && is_so, "{}", json!(all));
    Ok(())
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("volumes as claims");
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    apply(bed, 2, "a", &["paris"])?;
    bed.check("a pending claim shows Kubernetes' reason", || {
        let wanted = [".data is pending: ", "manual"];
        wait(TIMEOUT, || goals::shows(berlin, "ledger", &wanted)).map(|_| "")
    });
    for node in NODES {
        let there = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] });
        let volume = json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": format!("ledger-{node}") }, "spec": {
            "capacity": { "storage": "64Mi" }, "accessModes": ["ReadWriteOnce"], "storageClassName": "manual",
            "hostPath": { "path": "/var/lib/containerd/ledger", "type": "DirectoryOrCreate" },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [there] }] } },
        }});
        paris.apply(&volume.to_string())?;
    }
    bed.soon("each slot runs on its claim, and weft lists both", || {
        run(bed, "a", [1, 1])?;
        volumes(bed, 2, "in_use")
    })?;
    paris.kubectl("-n shop delete pod ledger-one-0-0 --wait=false")?;
    bed.soon("a deleted pod's successor waits for it", || {
        run(bed, "a", [2, 1])
    })?;
    apply(bed, 2, "b", &["berlin", "paris"])?;
    bed.soon("an update keeps the data, one pod at a time", || {
        run(bed, "b", [3, 2])
    })?;
    bed.check("a slot does not lose its volume", || {
        let deleted = berlin.weft("volume delete shop/ledger/one/0", "");
        refuses(deleted, "uses its volume")
    });
    apply(bed, 0, "b", &["berlin", "paris"])?;
    wait(TIMEOUT, || pods::ready(paris, PODS, 0))?;
    let delete = "-n shop delete meshapplication ledger --timeout=1m";
    berlin.kubectl(delete)?;
    wait(TIMEOUT, || volumes(bed, 2, "unused"))?;
    apply(bed, 2, "c", &["berlin", "paris"])?;
    bed.soon("the data outlives scaling to 0 and deletion", || {
        run(bed, "c", [4, 3])
    })?;
    berlin.kubectl(delete)?;
    wait(TIMEOUT, || volumes(bed, 2, "unused"))?;
    for slot in 0..2 {
        berlin.weft(&format!("volume delete shop/ledger/one/{slot}"), "")?;
    }
    bed.soon("weft volume delete removes the claims", || {
        let left = paris.list(&format!("statefulsets,persistentvolumeclaims -l {PODS}"))?;
        ensure!(left.is_empty(), "left: {}", json!(left));
        volumes(bed, 0, "")
    })?;
    paris
        .kubectl("delete persistentvolume ledger-n1 ledger-n2 --timeout=1m")
        .map(drop)
}

/// Only the cluster that the leads did not choose gets a volume.
pub(super) fn pending(bed: &Testbed) -> Result<()> {
    bed.report.step("a claim that stays pending");
    let service = json!({ "name": "one", "image": BOOKINFO, "entrypoint": ["bookinfo", "idle"], "startupSeconds": 20,
        "volumes": [{ "name": "data", "mountPath": "/data", "size": "64Mi", "storageClassName": "rare" }] });
    let volume = json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "rare" }, "spec": {
        "capacity": { "storage": "64Mi" }, "accessModes": ["ReadWriteOnce"], "storageClassName": "rare",
        "hostPath": { "path": "/var/lib/rare", "type": "DirectoryOrCreate" } } });
    let (berlin, paris, claim) = (
        &bed.berlin,
        &bed.paris,
        "persistentvolumeclaim seeker.one.0.data",
    );
    pods::with(
        &[(
            berlin,
            &[pods::application(
                "seeker",
                &json!({ "services": [service] }),
            )],
        )],
        || {
            let (other, _) = wait(TIMEOUT, || {
                berlin
                    .get(claim)
                    .map(|_| paris)
                    .or_else(|_| paris.get(claim).map(|_| berlin))
            })?;
            pods::with(&[(other, &[volume])], || {
                bed.soon("its slot starts in the other cluster", || {
                    pods::ready(other, "app.kubernetes.io/part-of=seeker", 1).map(drop)
                })
            })
        },
    )?;
    bed.clusters().into_iter().try_for_each(|cluster| {
        let delete = format!(
            "volume delete shop/seeker/one/0 --cluster {}",
            cluster.name()
        );
        wait(TIMEOUT, || berlin.weft(&delete, "")).map(drop)
    })
}
