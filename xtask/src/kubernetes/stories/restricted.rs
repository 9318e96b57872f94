//! Pods in a namespace that enforces Pod Security `restricted`: their files, and an update.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};

use super::{goals, pods, says};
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
const IN_BERLIN: &str = "constraints: { residency: [de] },";
/// The limit is no whole number of any unit.
const FIELDS: &str = r#"user: "1000:1000", terminationGracePeriodSeconds: 1, limits: { memory: 1.2Gi },
    secrets: [{ name: password, path: /etc/password }], files: [{ path: /etc/own, mode: "0600", content: own }],"#;

fn strict(extra: &str) -> String {
    goals::small(
        "shop",
        "strict",
        &format!("replicas: {REPLICAS}, {IN_BERLIN} {FIELDS} {extra}"),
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
    let root = format!(r#"user: "0", {IN_BERLIN}"#);
    cluster.apply(&goals::small("shop", "root", &root))?;
    wait(TIMEOUT, || goals::shows(cluster, "strict", &["Running"]))?;
    let read = cluster.exec("deployment/strict-one", "id -u; cat /etc/password /etc/own")?;
    says(&read, "1000\nhushown").map(|()| "")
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
