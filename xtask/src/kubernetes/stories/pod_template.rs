//! `podTemplate`: refused until an admin allows it, then merged into the pod.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};
use serde_json::json;

use super::{goals, refuses, says};
use crate::{
    demo::mesh::text,
    kubernetes::{
        cluster::{Cluster, wait},
        testbed::{BOOKINFO, Testbed},
    },
};

const TIMEOUT: Duration = Duration::from_secs(60);
const IN_PARIS: &str = "constraints: { cluster: paris }, terminationGracePeriodSeconds: 1,";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("podTemplate");
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    let is_refused = |name: &str, spec: &str, wanted: &str| {
        let fields = format!("{IN_PARIS} podTemplate: {{ spec: {{ {spec} }} }},");
        berlin.apply(&goals::small("shop", name, &fields))?;
        wait(TIMEOUT, || goals::shows(berlin, name, &["False", wanted])).map(|_| "")
    };
    bed.check(
        "a closed namespace's refusal names the chart's value",
        || is_refused("early", "hostname: a", "podTemplateNamespaces"),
    );
    bed.check("weft apply refuses hostNetwork by its name", || {
        let goal = goals::small(
            "shop",
            "bare",
            "podTemplate: { spec: { hostNetwork: true } },",
        );
        let applied = berlin.weft("apply -f -", &goal);
        refuses(applied, "podTemplate.spec.hostNetwork: is set by Weft")
    });
    berlin.kubectl("-n shop delete meshapplication early --ignore-not-found --timeout=1m")?;
    allow(paris, r#"["shop"]"#)?;
    paris.kubectl("-n shop create serviceaccount merged")?;
    bed.check(
        "a pod has its account, init container and sidecar, and weft logs shows the service",
        || merged(bed),
    );
    bed.check("a misspelt field is named in the condition", || {
        is_refused("typo", "toleration: []", "podTemplate.spec.toleration")
    });
    bed.check("a failing init container is named in the condition", || {
        let failing = format!(
            r#"initContainers: [{{ name: setup, image: "{BOOKINFO}", command: [sh, -c, "exit 3"] }}]"#
        );
        is_refused("stuck", &failing, "container setup: it ended with exit code 3")
    });
    berlin.kubectl(
        "-n shop delete meshapplication merged typo stuck --ignore-not-found --timeout=1m",
    )?;
    paris.kubectl("-n shop delete serviceaccount merged")?;
    allow(paris, "[]")
}

/// Sets the chart's value, and waits until no agent with the former one is left.
fn allow(cluster: &Cluster, namespaces: &str) -> Result<()> {
    let agents = || -> Result<BTreeSet<String>> {
        let pods = cluster.list("pods -l app.kubernetes.io/name=weft-agent -n weft-system")?;
        let names = pods.iter().map(|it| text(&it["metadata"], "name"));
        Ok(names.map(str::to_owned).collect())
    };
    let before = agents()?;
    cluster.helm(&format!(
        "upgrade weft daemonset/chart -n weft-system --reset-then-reuse-values --wait --set-json podTemplateNamespaces={namespaces}"
    ))?;
    let are_replaced = || {
        let now = agents()?;
        ensure!(now.is_disjoint(&before), "{now:?} has some of {before:?}");
        Ok(())
    };
    wait(TIMEOUT, are_replaced).map(drop)
}

fn merged(bed: &Testbed) -> Result<&'static str> {
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    let container = |name: &str, script: &str| {
        json!({ "name": name, "image": BOOKINFO, "command": ["sh", "-c", script],
            "volumeMounts": [{ "name": "scratch", "mountPath": "/in" }] })
    };
    // The sidecar's name sorts before the service's.
    let template = json!({ "metadata": { "annotations": { "team": "tea" } }, "spec": {
        "serviceAccountName": "merged",
        "tolerations": [{ "key": "mine", "operator": "Exists" }],
        "initContainers": [container("setup", "echo prepared >/in/note")],
        "containers": [
            container("aside", "echo sidecar; exec sleep 999"),
            { "name": "one", "env": [{ "name": "ACCOUNT", "valueFrom": { "fieldRef": { "fieldPath": "spec.serviceAccountName" } } }] },
        ],
    }});
    let fields = format!(
        "{IN_PARIS} volumes: [{{ name: scratch, mountPath: /scratch, emptyDir: {{}} }}], podTemplate: {template},"
    );
    berlin.apply(&goals::small("shop", "merged", &fields).replace(
        "[bookinfo, idle]",
        "[sh, -c, 'cat /scratch/note; echo $ACCOUNT; exec bookinfo idle']",
    ))?;
    wait(TIMEOUT, || {
        goals::shows(berlin, "merged", &["Running", "1/1"])?;
        let log = berlin.weft("logs shop/merged/one", "")?;
        says(&log, "one#0 | prepared\none#0 | merged\n")
    })?;
    let pods = json!(paris.list("pods -l app.kubernetes.io/part-of=merged")?).to_string();
    says(&pods, r#""team":"tea""#)?;
    says(&pods, r#""key":"mine""#)?;
    let sidecar = paris.kubectl("-n shop logs deployment/merged-one -c aside")?;
    says(&sidecar, "sidecar").map(|()| "")
}
