//! Each node of a cluster is drained and rebooted, under load from the other cluster by VIP and from its other node by ClusterIP.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    chart::is_in_mesh,
    load::{self, Load},
    pods,
    slow_requests::in_paris,
};
use crate::{
    demo::{load::LoadStats, mesh::text},
    kubernetes::{
        cluster::{Cluster, NODES},
        testbed::{BOOKINFO, Testbed},
    },
};

const CLIENT: &str = "drains-client";
/// The label `drains` selects the objects that the story makes.
const OURS: &str = "drains";
const NETMANAGERS: &str = "app.kubernetes.io/name=weft-netmanager -n weft-system";
/// Each server's and client's request. A drain saturates the host, and a pod without one then gets no CPU for seconds.
const CPU: &str = "100m";

/// Two pods behind a VIP and a ClusterIP.
struct Target {
    kind: &'static str,
    /// The name of its Service and its PodDisruptionBudget.
    name: &'static str,
    /// Its name in the mesh.
    service: &'static str,
    label: (&'static str, &'static str),
}

const ANNOTATED: Target = Target {
    kind: "an annotated Service",
    name: "drained",
    service: "shop/kubernetes/drained",
    label: ("app", "drained"),
};
const GOAL: Target = Target {
    kind: "a MeshApplication",
    name: "drained-goal",
    service: "shop/drained/web",
    label: ("app.kubernetes.io/part-of", "drained"),
};
const TARGETS: [&Target; 2] = [&ANNOTATED, &GOAL];

impl Target {
    fn object(&self, (version, kind): (&str, &str), spec: &Value) -> Value {
        json!({ "apiVersion": version, "kind": kind, "spec": spec,
            "metadata": { "name": self.name, "namespace": "shop", "labels": { OURS: "true" } } })
    }

    fn labels(&self) -> Value {
        let (key, value) = self.label;
        json!({ key: value })
    }

    fn cluster_ip_service(&self) -> Value {
        let ports = json!([{ "port": 80, "targetPort": 9080 }]);
        let spec = json!({ "selector": self.labels(), "ports": ports });
        self.object(("v1", "Service"), &spec)
    }

    /// The second drain finds both pods on its node.
    fn budget(&self) -> Value {
        let spec = json!({ "minAvailable": 1, "selector": { "matchLabels": self.labels() } });
        self.object(("policy/v1", "PodDisruptionBudget"), &spec)
    }

    fn pods(&self, cluster: &Cluster) -> Result<BTreeSet<String>> {
        let (key, value) = self.label;
        pods::ready(cluster, &format!("{key}={value}"), 2)
    }

    fn vip_url(&self, bed: &Testbed) -> Result<String> {
        let address = load::address(bed, self.service)?;
        Ok(format!("http://{address}/details"))
    }

    /// By address, because the drain evicts the cluster's only DNS server.
    fn cluster_ip_url(&self, cluster: &Cluster) -> Result<String> {
        let service = cluster.get(&format!("service {}", self.name))?;
        let address = text(&service["spec"], "clusterIP");
        Ok(format!("http://{address}:80/details"))
    }
}

/// The two clusters by their part.
#[derive(Clone, Copy)]
struct Sides<'a> {
    drained: &'a Cluster,
    calling: &'a Cluster,
}

pub(super) fn of_paris(bed: &Testbed) -> Result<()> {
    let (drained, calling) = (&bed.paris, &bed.berlin);
    show(bed, Sides { drained, calling }, &in_paris("drained", 0))
}

/// The leads and their relays move too.
pub(super) fn of_berlin(bed: &Testbed) -> Result<()> {
    let (drained, calling) = (&bed.berlin, &bed.paris);
    let goal = in_paris("drained", 0).replace(r#""fr""#, r#""de""#);
    let outcome = show(bed, Sides { drained, calling }, &goal);
    bed.check(
        "every lead started at the first try on its new node",
        || {
            for pod in drained.list("pods -n weft-system -l app.kubernetes.io/name=weft-lead")? {
                let status = &pod["status"]["containerStatuses"][0];
                ensure!(status["restartCount"] == 0, "{status}");
            }
            Ok("")
        },
    );
    outcome.and(bed.forward_leads_to("n1"))
}

fn show(bed: &Testbed, sides: Sides<'_>, goal: &str) -> Result<()> {
    bed.report.step(&format!(
        "every node of {} is drained and rebooted, under load",
        sides.drained.name()
    ));
    let outcome = deploy(bed, sides, goal).and_then(|()| compare(bed, sides));
    outcome.and(clean(bed, sides.drained))
}

fn deploy(bed: &Testbed, Sides { drained, calling }: Sides<'_>, goal: &str) -> Result<()> {
    let labels = ANNOTATED.labels();
    let container = json!({ "name": "web", "image": BOOKINFO, "command": ["bookinfo", "details"],
        "resources": { "requests": { "cpu": CPU } },
        "readinessProbe": { "tcpSocket": { "port": 9080 }, "periodSeconds": 1 },
        "lifecycle": { "preStop": { "sleep": { "seconds": 5 } } } });
    let spec = json!({ "replicas": 2, "selector": { "matchLabels": labels }, "template": {
        "metadata": { "labels": labels, "annotations": { "weft.dev/attach": "true" } },
        "spec": { "containers": [container] } } });
    let mut annotated = ANNOTATED.cluster_ip_service();
    annotated["metadata"]["annotations"] = json!({ "weft.dev/policies": "balanced" });
    calling.apply(&annotated.to_string())?;
    let mut goal: Value = serde_json::from_str(goal)?;
    goal["spec"]["services"][0]["requests"] = json!({ "cpu": CPU });
    bed.berlin.apply(&goal.to_string())?;
    let items = [
        ANNOTATED.object(("apps/v1", "Deployment"), &spec),
        annotated,
        ANNOTATED.budget(),
        GOAL.cluster_ip_service(),
        GOAL.budget(),
    ];
    drained.apply(&json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string())?;
    start_client(calling, pods::attached(CLIENT, "n1"))
}

fn start_client(cluster: &Cluster, mut pod: Value) -> Result<()> {
    pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!(CPU);
    pods::start(cluster, &[pod])
}

fn compare(bed: &Testbed, Sides { drained, calling }: Sides<'_>) -> Result<()> {
    // Per target, the sums of the loads on its VIP and on its ClusterIP.
    let mut sums: [[Vec<LoadStats>; 2]; 2] = Default::default();
    for (node, other) in NODES.into_iter().zip(NODES.into_iter().rev()) {
        start_client(drained, pods::idle(CLIENT, other))?;
        bed.soon("VIPs and ClusterIPs answer", || {
            TARGETS.iter().try_for_each(|target| {
                target.pods(drained)?;
                load::once(calling, CLIENT, &target.vip_url(bed)?)?;
                load::once(drained, CLIENT, &target.cluster_ip_url(drained)?)
            })
        })?;
        let mut loads = Vec::new();
        for target in TARGETS {
            let name = format!("{}-{node}", target.name);
            let options = |url: String| format!("--rate 10 --within 5 {url}");
            let (vip, cluster_ip) = (target.vip_url(bed)?, target.cluster_ip_url(drained)?);
            loads.push(Load::start(calling, CLIENT, &name, &options(vip))?);
            loads.push(Load::start(drained, CLIENT, &name, &options(cluster_ip))?);
        }
        if drained.name() == bed.berlin.name() {
            bed.forward_leads_to(other)?;
        }
        drain_and_reboot(bed, drained, node)?;
        loads.iter().try_for_each(Load::stop)?;
        for (sums, load) in sums.iter_mut().flatten().zip(&loads) {
            sums.push(load.sum()?);
        }
        drained.kubectl(&format!("-n shop delete pod {CLIENT}"))?;
    }
    for (target, [vip, cluster_ip]) in TARGETS.into_iter().zip(&sums) {
        let claim = format!("{} loses no more requests than its ClusterIP", target.kind);
        bed.check(&claim, || verdict(vip, cluster_ip));
    }
    Ok(())
}

fn drain_and_reboot(bed: &Testbed, drained: &Cluster, node: &str) -> Result<()> {
    drained.kubectl(&format!(
        "drain {node} --ignore-daemonsets --delete-emptydir-data --force --timeout=150s"
    ))?;
    let netmanager = || -> Result<Value> {
        let line = format!("pods -l {NETMANAGERS} --field-selector spec.nodeName={node}");
        let pod = drained.list(&line)?.pop().context("it has no NetManager")?;
        Ok(pod["status"]["containerStatuses"][0]["containerID"].clone())
    };
    let before = netmanager()?;
    drained.reboot(node)?;
    bed.soon(&format!("{node} is in the mesh after its reboot"), || {
        ensure!(netmanager()? != before, "its NetManager has not restarted");
        pods::ready(drained, NETMANAGERS, NODES.len())?;
        is_in_mesh(bed, drained)
    })?;
    drained.kubectl(&format!("uncordon {node}"))?;
    bed.soon("the agents and the servers are ready", || {
        drained.kubectl("-n weft-system rollout status deployment/weft-agent --timeout=10s")?;
        TARGETS.iter().try_for_each(|it| it.pods(drained).map(drop))
    })
}

/// Both counts; an error unless the VIP lost at most as many.
fn verdict(vip: &[LoadStats], cluster_ip: &[LoadStats]) -> Result<String> {
    let add = |(lost, ok), it: &LoadStats| (lost + it.failed, ok + it.ok);
    let [(lost, ok), (lost_beside, ok_beside)] =
        [vip, cluster_ip].map(|sums| sums.iter().fold((0, 0), add));
    let counts = format!(
        "VIP {lost} of {}, ClusterIP {lost_beside} of {}",
        lost + ok,
        lost_beside + ok_beside
    );
    let failures = Vec::from_iter(vip.iter().map(ToString::to_string));
    ensure!(
        lost <= lost_beside && ok > 0 && ok_beside > 0,
        "{counts}; by node: {}",
        failures.join("; ")
    );
    Ok(counts)
}

fn clean(bed: &Testbed, drained: &Cluster) -> Result<()> {
    let mut result = drained.kubectl(&format!("uncordon {}", NODES.join(" ")));
    for cluster in bed.clusters() {
        for what in [
            format!("deployments,services,poddisruptionbudgets -l {OURS}"),
            format!("pod/{CLIENT} meshapplication/drained --ignore-not-found"),
        ] {
            result = result.and(cluster.kubectl(&format!("-n shop delete {what} --timeout=2m")));
        }
    }
    result.map(drop)
}
