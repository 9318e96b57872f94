//! Pods in a namespace that enforces Pod Security `restricted`: their files, an autoscaler, and an update.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};
use serde_json::json;

use super::{goals, pods, refuses, says};
use crate::{
    demo::mesh::text,
    kubernetes::{
        cluster::{Cluster, wait},
        testbed::Testbed,
    },
};

const TIMEOUT: Duration = Duration::from_secs(45);
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";
const PODS: &str = "app.kubernetes.io/part-of=strict";
const REPLICAS: usize = 3;
/// The limit is no whole number of any unit.
const FIELDS: &str = r#"user: "1000:1000", terminationGracePeriodSeconds: 1, limits: { memory: 1.2Gi },
    secrets: [{ name: password, path: /etc/password }], files: [{ path: /etc/own, mode: "0600", content: own }],"#;

fn strict(extra: &str) -> String {
    goals::small(
        "shop",
        "strict",
        &format!("replicas: {REPLICAS}, {FIELDS} {extra}"),
    )
}

pub(super) fn show(bed: &Testbed) {
    bed.report.step("a namespace with Pod Security restricted");
    let berlin = &bed.berlin;
    bed.check(
        "a user other than root runs, and reads its secret and its file",
        || start(berlin),
    );
    bed.check("the status quotes the refusal of root", || {
        let is_quoted = || goals::shows(berlin, "root", &["violates PodSecurity"]);
        wait(TIMEOUT, is_quoted).map(|_| "")
    });
    bed.check("an autoscaler is refused with the way out", || {
        autoscale(berlin)
    });
    bed.check(
        "all old pods serve while an update's first pod is not ready",
        || update(berlin),
    );
    bed.check("its applications can be deleted", || {
        berlin.kubectl(&format!("label namespace shop {ENFORCE}-"))?;
        berlin.kubectl(
            "-n shop delete meshapplication strict root --ignore-not-found --timeout=1m",
        )?;
        berlin.weft("secret delete shop/password", "").map(|_| "")
    });
}

fn start(cluster: &Cluster) -> Result<&'static str> {
    cluster.kubectl(&format!("label namespace shop {ENFORCE}=restricted"))?;
    cluster.weft("secret set shop/password", "hush")?;
    cluster.apply(&strict(""))?;
    cluster.apply(&goals::small("shop", "root", r#"user: "0","#))?;
    wait(TIMEOUT, || goals::shows(cluster, "strict", &["Running"]))?;
    let read = cluster.exec("deployment/strict-one", "id -u; cat /etc/password /etc/own")?;
    says(&read, "1000\nhushown").map(|()| "")
}

fn autoscale(cluster: &Cluster) -> Result<&'static str> {
    let create = |target: &str| {
        let autoscaler = json!({
            "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": { "name": "strict", "namespace": "shop" },
            "spec": { "maxReplicas": 5, "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": target } },
        });
        cluster.kubectl_with("create --dry-run=server -f -", &autoscaler.to_string())
    };
    create("nginx")?;
    refuses(create("strict-one"), "set replicas in its MeshApplication")?;
    // The write of an autoscaler that is older than the Deployment.
    let scale = json!({
        "apiVersion": "autoscaling/v1", "kind": "Scale",
        "metadata": { "name": "strict-one", "namespace": "shop" }, "spec": { "replicas": 5 },
    });
    let line = "replace --raw /apis/apps/v1/namespaces/shop/deployments/strict-one/scale?dryRun=All -f - \
                --as system:serviceaccount:kube-system:horizontal-pod-autoscaler";
    refuses(
        cluster.kubectl_with(line, &scale.to_string()),
        "delete the autoscaler",
    )
}

fn update(cluster: &Cluster) -> Result<&'static str> {
    let old = pods::ready(cluster, PODS, REPLICAS)?;
    cluster.apply(&strict(r#"readiness: { exec: { command: ["false"] } },"#))?;
    let (staying, _) = wait(TIMEOUT, || {
        let pods = cluster.list(&format!("pods -l {PODS}"))?;
        let staying: BTreeSet<_> = pods
            .iter()
            .filter(|it| it["metadata"]["deletionTimestamp"].is_null())
            .map(|it| text(&it["metadata"], "name").to_owned())
            .collect();
        ensure!(!staying.is_subset(&old), "there is no new pod");
        Ok(staying)
    })?;
    ensure!(staying.is_superset(&old), "{staying:?} are left of {old:?}");
    Ok("")
}
