//! Pods that the stories start, count and ask.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::says;
use crate::{
    demo::{load::LoadStats, mesh::text},
    kubernetes::{cluster::Cluster, testbed::BOOKINFO},
};

/// An idle pod of namespace shop on a node.
pub(super) fn idle(name: &str, node: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "namespace": "shop", "labels": { "run": name } },
        "spec": { "nodeName": node, "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
            "containers": [{ "name": "idle", "image": BOOKINFO, "command": ["bookinfo", "idle"],
                "resources": { "requests": { "cpu": "10m" } } }] } })
}

/// An [`idle`] pod with `net1`, whatever the namespace says.
pub(super) fn attached(name: &str, node: &str) -> Value {
    let mut pod = idle(name, node);
    pod["metadata"]["annotations"] = json!({ "weft.dev/attach": "true" });
    pod
}

/// An attached nginx that answers with its hostname on ports 8080 and 8081, at `/slow` over several seconds.
pub(super) fn web(name: &str, node: &str) -> Value {
    let config = "daemon off; events {} http { access_log off; server { listen 8080; listen 8081; \
        location / { return 200 $hostname; } location /slow { limit_rate 30; return 200 $hostname; } } }";
    let mut pod = attached(name, node);
    let container = &mut pod["spec"]["containers"][0];
    container["image"] = json!("nginx:1.22");
    container["command"] = json!([
        "sh",
        "-c",
        format!("echo '{config}' >/tmp/conf; exec nginx -c /tmp/conf")
    ]);
    container["ports"] = json!([{ "name": "admin", "containerPort": 8081 }]);
    container["readinessProbe"] =
        json!({ "tcpSocket": { "port": 8080 }, "periodSeconds": 2, "timeoutSeconds": 5 });
    pod
}

/// The annotated Service of [`web`], with ports 80 and 81.
pub(super) fn web_service(name: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": name, "namespace": "shop", "annotations": { "weft.dev/policies": "balanced" } },
        "spec": { "selector": { "run": name },
            "ports": [{ "name": "web", "port": 80, "targetPort": 8080 }, { "name": "admin", "port": 81, "targetPort": 8081 }] } })
}

pub(super) fn list(items: &[Value]) -> String {
    json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string()
}

/// Runs a story while the clusters have these objects.
pub(super) fn with(
    objects: &[(&Cluster, &[Value])],
    story: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let applied = objects
        .iter()
        .try_for_each(|(cluster, items)| cluster.apply(&list(items)).map(drop));
    let seen = applied.and_then(|()| story());
    for (cluster, items) in objects {
        cluster.kubectl_with("delete --ignore-not-found --wait=false -f -", &list(items))?;
    }
    seen
}

/// A MeshApplication of namespace shop.
pub(super) fn application(name: &str, spec: &Value) -> Value {
    json!({ "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication", "metadata": { "name": name, "namespace": "shop" }, "spec": spec })
}

/// Restarts one of the chart's workloads, and waits for it.
pub(super) fn restart(cluster: &Cluster, workload: &str) -> Result<()> {
    cluster.kubectl(&format!("-n weft-system rollout restart {workload}"))?;
    cluster
        .kubectl(&format!(
            "-n weft-system rollout status --timeout=3m {workload}"
        ))
        .map(drop)
}

/// True if the first container is ready, and the pod is not being deleted.
pub(super) fn is_ready(pod: &Value) -> bool {
    pod["status"]["containerStatuses"][0]["ready"] == true
        && pod["metadata"]["deletionTimestamp"].is_null()
}

pub(super) fn has_controller(pod: &Value) -> bool {
    let owners = pod["metadata"]["ownerReferences"].as_array();
    owners.is_some_and(|all| all.iter().any(|it| it["controller"] == true))
}

/// Starts pods and waits until they are ready.
pub(super) fn start(cluster: &Cluster, pods: &[Value]) -> Result<()> {
    let list = list(pods);
    cluster.apply(&list)?;
    cluster
        .kubectl_with("wait --for=condition=Ready --timeout=150s -f -", &list)
        .map(drop)
}

/// Fails unless exactly so many pods have these labels, and all are ready; returns their names.
pub(in crate::kubernetes) fn ready(
    cluster: &Cluster,
    labels: &str,
    count: usize,
) -> Result<BTreeSet<String>> {
    let pods = cluster.list(&format!("pods -l {labels}"))?;
    let ready = pods.iter().filter(|it| is_ready(it));
    let names: BTreeSet<_> = ready
        .map(|it| text(&it["metadata"], "name").to_owned())
        .collect();
    ensure!(
        (names.len(), pods.len()) == (count, count),
        "{}: {} of {} pods with {labels} are ready, {count} wanted",
        cluster.name(),
        names.len(),
        pods.len()
    );
    Ok(names)
}

/// The different answers to 30 requests from a pod; fails where one of them does.
pub(super) fn answers(cluster: &Cluster, pod: &str, host: &str) -> Result<BTreeSet<String>> {
    let ask = |count| format!("bookinfo client --answers text --count {count} http://{host}/");
    // A first single request avoids waiting for 30 timeouts.
    let script = format!(
        "first=$({}); case $first in *'\"ok\":1'*) {};; *) echo \"$first\";; esac",
        ask(1),
        ask(30)
    );
    let stats = LoadStats::all_answered(&cluster.exec(pod, &script)?)?;
    Ok(stats.served.into_keys().collect())
}

/// Fails unless an event about the object of this name says `wanted`.
pub(super) fn event(cluster: &Cluster, name: &str, wanted: &str) -> Result<()> {
    says(
        &cluster.kubectl(&format!(
            "get events -A --field-selector involvedObject.name={name}"
        ))?,
        wanted,
    )
}

/// Runs `work` while no node but `except` has a NetManager.
pub(super) fn without_netmanagers<T>(
    cluster: &Cluster,
    except: &str,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let select = |node: Option<&str>| {
        let spec = json!({ "nodeSelector": { "kubernetes.io/hostname": node } });
        let patch = json!({ "spec": { "template": { "spec": spec } } });
        cluster.kubectl(&format!(
            "-n weft-system patch daemonset weft-netmanager -p {patch}"
        ))
    };
    select(Some(except))?;
    let result = work();
    select(None)?;
    result
}
