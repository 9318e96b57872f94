//! A goal whose update is stuck while the chart is upgraded.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::kubernetes::{
    stories::{load, pods, standby::name},
    testbed::Testbed,
};

pub(super) const SERVICE: &str = "shop/stuck/web";
const PODS: &str = "pods -l app.kubernetes.io/part-of=stuck";
const REPLICAS: usize = 2;
const SECRET: &str = "sesame";
/// Answers with its name, its file, and its secret as file and as variable.
const SERVE: &str = r#"echo "daemon off; events {} http { access_log off; server { listen 8080;
  return 200 \"\$hostname `cat /etc/version` `cat /run/secret` $SECRET\"; } }" >/tmp/conf; exec nginx -c /tmp/conf"#;

pub(super) fn begin(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    berlin.weft("secret set shop/stuck", SECRET)?;
    berlin.apply(&goal("old", SERVE).to_string())?;
    berlin.kubectl("-n shop wait --for=condition=Ready --timeout=150s meshapplication/stuck")?;
    berlin.apply(&goal("new", "exec sleep 9999").to_string())?;
    bed.soon("a goal's update is stuck, and its old pods answer", || {
        let all = berlin.list(PODS)?;
        let is_stuck = |it: &Value| it["status"]["phase"] == "Running" && !pods::is_ready(it);
        ensure!(all.iter().any(is_stuck), "no pod of the new version runs");
        old_pods_answer(bed)
    })
}

pub(super) fn replaces_an_old_pod(bed: &Testbed) -> Result<()> {
    let all = bed.berlin.list(PODS)?;
    let old = all
        .iter()
        .find(|it| pods::is_ready(it))
        .context("no old pod is ready")?;
    bed.berlin
        .kubectl(&format!("-n shop delete pod {}", name(old)))?;
    bed.soon(
        "a deleted old pod is replaced, and answers with the old file and the secret",
        || old_pods_answer(bed),
    )
}

fn old_pods_answer(bed: &Testbed) -> Result<()> {
    let all = bed.berlin.list(PODS)?;
    let ready = all.iter().filter(|it| pods::is_ready(it));
    let wanted: BTreeSet<_> = ready
        .map(|it| format!("{} old {SECRET} {SECRET}", name(it)))
        .collect();
    ensure!(wanted.len() == REPLICAS, "{} pods are ready", wanted.len());
    let answers = pods::answers(&bed.berlin, "client", &load::address(bed, SERVICE)?)?;
    ensure!(answers == wanted, "{answers:?}, wanted {wanted:?}");
    Ok(())
}

fn goal(version: &str, script: &str) -> Value {
    // `startupSeconds` outlasts the story, so the leads never undo the update.
    let service = json!({ "name": "web", "image": "nginx:1.22", "entrypoint": ["sh", "-c", script],
        "replicas": REPLICAS, "startupSeconds": 3600, "minReadySeconds": 0, "terminationGracePeriodSeconds": 1,
        "requests": { "cpu": "10m" }, "ports": [{ "name": "web", "port": 80, "targetPort": 8080 }],
        "files": [{ "path": "/etc/version", "content": version }],
        "secrets": [{ "name": "stuck", "env": "SECRET", "path": "/run/secret" }] });
    pods::application(
        "stuck",
        &json!({ "services": [service], "grants": [{ "toNamespace": "shop" }] }),
    )
}
