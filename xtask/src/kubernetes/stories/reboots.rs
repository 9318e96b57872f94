//! A pod as a reboot under Flannel leaves it: running without `net1`, and older than its node's NetManager.

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{pods, says};
use crate::{demo::mesh::text, kubernetes::testbed::Testbed};

const PODS: &str = "run=rebooted";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    berlin.kubectl("annotate --overwrite namespace shop weft.dev/attach=true")?;
    bed.soon("the namespace is attached", || {
        says(&berlin.on("n2", "cat /etc/cni/net.d/*")?, "shop")
    })?;
    let begun = begin(bed);
    berlin.kubectl("-n weft-system rollout restart daemonset/weft-netmanager")?;
    berlin.kubectl("-n weft-system rollout status daemonset/weft-netmanager --timeout=2m")?;
    end(bed, begun);
    Ok(())
}

/// Starts a Deployment and takes its pod's `net1` away; returns the pod's name. Berlin's NetManagers must restart next.
pub(super) fn begin(bed: &Testbed) -> Result<String> {
    let berlin = &bed.berlin;
    let labels = json!({ "run": "rebooted" });
    let deployment = json!({ "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": { "name": "rebooted", "namespace": "shop" },
        "spec": { "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": pods::idle("rebooted", "n2")["spec"] } } });
    berlin.apply(&deployment.to_string())?;
    berlin.kubectl("-n shop rollout status deployment/rebooted --timeout=1m")?;
    let listed = berlin.list(&format!("pods -l {PODS}"))?;
    let pod = listed.first().context("the Deployment has no pod")?;
    let container =
        text(&pod["status"]["containerStatuses"][0], "containerID").replace("containerd://", "");
    let script = format!(
        "pid=$(ctr -n k8s.io tasks ls | awk '/{container}/ {{print $2}}')
        nsenter --net=/proc/$pid/ns/net ip link delete net1"
    );
    berlin.on("n2", &script)?;
    Ok(text(&pod["metadata"], "name").to_owned())
}

/// Other stories have filled the time for which the agent waits before it evicts.
pub(super) fn end(bed: &Testbed, begun: Result<String>) {
    let berlin = &bed.berlin;
    bed.report
        .step("a pod has started before its node had Weft");
    bed.check("it is evicted, and its successor has net1", || {
        let old = begun?;
        berlin.kubectl(&format!("-n shop wait --for=delete --timeout=1m pod/{old}"))?;
        berlin.kubectl("-n shop rollout status deployment/rebooted --timeout=1m")?;
        for new in pods::ready(berlin, PODS, 1)? {
            ensure!(new != old, "{old} still runs");
            berlin.exec(&new, "ls /sys/class/net/net1")?;
        }
        pods::event(berlin, &old, "NotAttached").map(|()| "")
    });
    if let Err(error) = berlin.kubectl("-n shop delete deployment rebooted --ignore-not-found") {
        eprintln!("{error:#}");
    }
}
