//! A cluster that grows and shrinks under load. Its node pool has at most one node.
//!
//! The Cluster Autoscaler is no Go module that can be built here, so [`StandIn`] follows the rules of its FAQ. Like
//! it, it copies its model of a new node from a ready one. Like Karpenter, it judges a starting node by its real labels.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    chart::is_in_mesh,
    goals,
    load::{self, Load},
    pods, refuses, says,
};
use crate::{
    demo::mesh::text,
    kubernetes::{
        cluster::Cluster,
        testbed::{BOOKINFO, Testbed},
    },
};

const POOL_NODE: &str = "n2";
const STATUS_TAINT: &str = "status-taint.cluster-autoscaler.kubernetes.io/";
const PODS: &str = "app.kubernetes.io/part-of=elastic";
/// `--scale-down-unneeded-time` and `--scale-down-delay-after-add`, shortened.
const UNNEEDED: Duration = Duration::from_secs(10);
const AFTER_ADD: Duration = Duration::from_secs(45);

struct StandIn<'a> {
    cluster: &'a Cluster,
    /// The earliest removal of the pool's node; `None` while there is none.
    removable_at: Option<Instant>,
    added: usize,
    /// The pool's node when it was last ready.
    template: Value,
    /// The scans in which Karpenter would have bought a second node for a pod.
    surplus: usize,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// True if the node's labels meet the pod's required affinity, and it has no taint but Kubernetes' and the `ignored`.
fn fits(pod: &Value, node: &Value, ignored: &str) -> bool {
    let holds = |rule: &Value| {
        let label = &node["metadata"]["labels"][text(rule, "key")];
        match text(rule, "operator") {
            "DoesNotExist" => label.is_null(),
            _ => items(&rule["values"]).any(|it| it == label),
        }
    };
    let affinity = &pod["spec"]["affinity"]["nodeAffinity"];
    let terms = &affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"];
    let prefixes = ["node.kubernetes.io/", "ToBeDeleted", ignored];
    let is_ignored = |taint: &Value| prefixes.iter().any(|it| text(taint, "key").starts_with(it));
    (terms.is_null() || items(terms).any(|it| items(&it["matchExpressions"]).all(holds)))
        && items(&node["spec"]["taints"]).all(is_ignored)
}

fn milli(quantity: &Value) -> u64 {
    let text = quantity.as_str().unwrap_or("0");
    text.strip_suffix('m').map_or_else(
        || text.parse().unwrap_or(0) * 1_000,
        |it| it.parse().unwrap_or(0),
    )
}

fn cpu_milli<'a>(pods: impl Iterator<Item = &'a Value>) -> u64 {
    let containers = pods
        .flat_map(|it| it["spec"]["containers"].as_array())
        .flatten();
    containers
        .map(|it| milli(&it["resources"]["requests"]["cpu"]))
        .sum()
}

impl StandIn<'_> {
    fn free_milli(&self, pods: &[Value]) -> Result<u64> {
        let all = milli(&self.cluster.get("node n1")?["status"]["allocatable"]["cpu"]);
        Ok(all.saturating_sub(cpu_milli(
            pods.iter().filter(|it| it["spec"]["nodeName"] == "n1"),
        )))
    }

    fn pods(&self) -> Result<Vec<Value>> {
        self.cluster
            .list("pods -A --field-selector status.phase!=Succeeded,status.phase!=Failed")
    }

    /// Adds the node for an unschedulable pod, and removes it once its pods have long fitted on the other.
    fn scan(&mut self) -> Result<()> {
        let pods = self.pods()?;
        let is_movable =
            |pod: &&Value| pod["metadata"]["ownerReferences"][0]["kind"] != "DaemonSet";
        let mut movable = pods.iter().filter(is_movable);
        let on_pool = movable
            .clone()
            .filter(|it| it["spec"]["nodeName"] == POOL_NODE);
        let pending = movable.find(|it| it["status"]["conditions"][0]["reason"] == "Unschedulable");
        let Some(removable_at) = self.removable_at else {
            let helped = pending.filter(|it| fits(it, &self.template, STATUS_TAINT));
            return helped.map_or(Ok(()), |it| self.add_for(it));
        };
        for node in self
            .cluster
            .list(&format!("nodes -l kubernetes.io/hostname={POOL_NODE}"))?
        {
            if items(&node["status"]["conditions"])
                .any(|it| it["type"] == "Ready" && it["status"] == "True")
            {
                self.template = node;
            } else if pending.is_some_and(|it| !fits(it, &node, "karpenter.sh/")) {
                self.surplus += 1;
            }
        }
        let is_kept = |pod: &Value| {
            !pods::has_controller(pod)
                || pod["metadata"]["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict"]
                    == "false"
        };
        if pending.is_some()
            || on_pool.clone().any(is_kept)
            || cpu_milli(on_pool) > self.free_milli(&pods)?
        {
            self.removable_at = Some(removable_at.max(Instant::now() + UNNEEDED));
        } else if Instant::now() >= removable_at {
            self.cluster.kubectl(&format!(
                "taint --overwrite node {POOL_NODE} ToBeDeletedByClusterAutoscaler=1:NoSchedule"
            ))?;
            self.cluster.kubectl(&format!(
                "drain {POOL_NODE} --ignore-daemonsets --delete-emptydir-data --timeout=2m"
            ))?;
            self.cluster.power_off(POOL_NODE)?;
            self.removable_at = None;
            self.cluster.kubectl(&format!("delete node {POOL_NODE}"))?;
        }
        Ok(())
    }

    fn add_for(&mut self, pod: &Value) -> Result<()> {
        let [name, namespace, uid] =
            ["name", "namespace", "uid"].map(|it| text(&pod["metadata"], it));
        let event = json!({ "apiVersion": "v1", "kind": "Event", "metadata": { "name": uid, "namespace": namespace },
            "involvedObject": { "kind": "Pod", "name": name, "namespace": namespace, "uid": uid },
            "type": "Normal", "reason": "TriggeredScaleUp", "message": "pod triggered scale-up: [{pool 0->1 (max: 1)}]" });
        self.cluster.apply(&event.to_string())?;
        (self.removable_at, self.added) = (Some(Instant::now() + AFTER_ADD), self.added + 1);
        self.cluster.provision(POOL_NODE)
    }
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("a stand-in for the Cluster Autoscaler");
    let paris = &bed.paris;
    let mut scaler = StandIn {
        cluster: paris,
        removable_at: Some(Instant::now()),
        added: 0,
        template: Value::Null,
        surplus: 0,
    };
    let budget = json!({ "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": { "name": "elastic", "namespace": "shop" },
        "spec": { "minAvailable": 1, "selector": { "matchLabels": { "app.kubernetes.io/part-of": "elastic" } } } });
    let objects = [
        (paris, &[budget][..]),
        (&bed.berlin, &[pods::attached("elastic-client", "n1")]),
    ];
    let outcome = pods::with(&objects, || grow_and_shrink(bed, &mut scaler));
    bed.berlin
        .kubectl("-n shop delete meshapplication elastic --ignore-not-found --timeout=2m")?;
    if scaler.removable_at.is_none() {
        paris.provision(POOL_NODE)?;
    }
    bed.soon("paris has both nodes again", || is_in_mesh(bed, paris))?;
    bed.check("the agent may change nothing else of a node", || {
        // kubectl patch would first get the node, which the agent may not.
        let line = "--as system:serviceaccount:weft-system:weft-agent apply --server-side --validate=false -f -";
        let taint = json!({ "taints": [{ "key": format!("{STATUS_TAINT}weft-unattachable"), "effect": "NoSchedule" }] });
        for (labels, spec) in [(json!({ "a": "b" }), json!({})), (json!({}), json!({ "unschedulable": true })), (json!({}), taint)] {
            let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "n1", "labels": labels }, "spec": spec });
            refuses(paris.kubectl_with(line, &node.to_string()), "only the label")?;
        }
        Ok("")
    });
    outcome
}

fn grow_and_shrink(bed: &Testbed, scaler: &mut StandIn<'_>) -> Result<()> {
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    let shrink = |scaler: &mut StandIn<'_>| {
        bed.soon("the node that is not needed is drained and removed", || {
            scaler.scan()?;
            ensure!(scaler.removable_at.is_none(), "it is still there");
            Ok(())
        })
    };
    pods::without_netmanagers(paris, "n1", || {
        bed.soon("the node without a NetManager is marked", || {
            says(
                &paris.get(&format!("node {POOL_NODE}"))?.to_string(),
                "unattachable",
            )
        })?;
        shrink(scaler)
    })?;
    paris.kubectl("-n weft-system rollout status daemonset/weft-netmanager --timeout=2m")?;
    // Two fit on the node that stays, also beside an agent that is being replaced.
    let cpu = format!("{}m", scaler.free_milli(&scaler.pods()?)? * 2 / 5);
    let run = |scaler: &mut StandIn<'_>, claim: &str, (replicas, version, added)| {
        let service = json!({ "name": "web", "image": BOOKINFO, "command": ["bookinfo", "details"], "ports": [{ "name": "http", "port": 80, "targetPort": 9080 }],
            "replicas": replicas, "requests": { "cpu": cpu }, "env": { "VERSION": version }, "constraints": { "cluster": ["paris"] } });
        berlin.apply(
            &pods::application(
                "elastic",
                &json!({ "grants": [{ "toNamespace": "shop" }], "services": [service] }),
            )
            .to_string(),
        )?;
        bed.soon(claim, || {
            scaler.scan()?;
            goals::shows(berlin, "elastic", &["Running"])?;
            ensure!(scaler.added == added, "{} nodes were added", scaler.added);
            pods::ready(paris, PODS, replicas).map(drop)
        })
    };
    run(scaler, "two replicas fill the cluster", (2, "one", 0))?;
    let url = format!("http://{}/details", load::address(bed, "shop/elastic/web")?);
    let load = Load::start(
        berlin,
        "elastic-client",
        "elastic",
        &format!("--answers text --rate 10 --within 10 {url}"),
    )?;
    run(scaler, "a third gets a new node", (3, "one", 1))?;
    run(scaler, "it is scaled down again", (2, "one", 1))?;
    shrink(scaler)?;
    run(scaler, "an update gets a new node too", (2, "two", 2))?;
    shrink(scaler)?;
    run(
        scaler,
        "both replicas run on the node that is left",
        (2, "two", 2),
    )?;
    load.stop()?;
    bed.check("no call failed", || load.none_failed());
    bed.check("each pod fitted the node that was starting for it", || {
        ensure!(scaler.surplus == 0, "not in {} scans", scaler.surplus);
        Ok("")
    });
    Ok(())
}
