//! The chart's value `namespaces` as all, as a selector and as a list again, in the cluster that joined.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{goals, pods, refuses, says};
use crate::kubernetes::{
    cluster::{Cluster, NODES},
    testbed::Testbed,
};

/// Made before the change, made after it, and made twice.
const OLD: &str = "ns-old";
const NEW: &str = "ns-new";
const AGAIN: &str = "ns-again";
const POLICY: &str = "networkpolicy weft-no-egress -n ns-new";

/// A cluster's release, with the values that the story found.
struct Release<'a> {
    bed: &'a Testbed,
    cluster: &'a Cluster,
    values: Value,
}

impl<'a> Release<'a> {
    fn found(bed: &'a Testbed, cluster: &'a Cluster) -> Result<Self> {
        let values = cluster.helm("get values weft -n weft-system -o json")?;
        Ok(Self {
            bed,
            cluster,
            values: serde_json::from_str(&values)?,
        })
    }

    /// Upgrades to the found values, with one change.
    fn upgrade(&self, change: impl FnOnce(&mut Value)) -> Result<()> {
        let (mut values, file) = (self.values.clone(), self.bed.folder.join("values.json"));
        change(&mut values);
        fs::write(&file, values.to_string())?;
        let line = "upgrade weft daemonset/chart -n weft-system --wait --reset-values -f";
        self.cluster
            .helm(&format!("{line} {}", file.display()))
            .map(drop)
    }
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    let leads = Release::found(bed, &bed.berlin)?;
    let joined = Release::found(bed, &bed.paris)?;
    leads.upgrade(|it| it["leads"]["share"] = json!(["*"]))?;
    // The share of its join string would hold in place of that.
    bed.berlin.weft("cluster set paris --unset share", "")?;
    let outcome = all(bed, &joined)
        .and_then(|()| selector(bed, &joined))
        .and_then(|()| list(bed, &joined));
    joined.upgrade(|_| ())?;
    bed.paris.kubectl(&format!(
        "delete namespace {OLD} {NEW} {AGAIN} --ignore-not-found --timeout=2m"
    ))?;
    bed.berlin.weft("cluster set paris --share shop", "")?;
    leads.upgrade(|_| ())?;
    outcome
}

fn namespace(name: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } })
}

fn pod(namespace: &str, name: &str) -> Value {
    let mut pod = pods::idle(name, "n1");
    pod["metadata"]["namespace"] = json!(namespace);
    pod
}

/// The annotated Service `web`, in front of the pod of that name.
fn service(namespace: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": "web", "namespace": namespace, "annotations": { "weft.dev/policies": "balanced" } },
        "spec": { "selector": { "run": "web" }, "ports": [{ "port": 80 }] } })
}

fn apply(cluster: &Cluster, items: &[Value]) -> Result<()> {
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
    cluster.apply(&list.to_string()).map(drop)
}

/// Fails unless the Service `web` has a VIP and a DNS name, or neither.
fn is_exported(cluster: &Cluster, namespace: &str, wanted: bool) -> Result<()> {
    let all = cluster.get(&format!("services -n {namespace}"))?;
    for trace in ["weft.dev/vip.balanced", "web-balanced"] {
        let is_there = all.to_string().contains(trace);
        ensure!(is_there == wanted, "{trace}: {is_there} in {all}");
    }
    Ok(())
}

fn warnings(cluster: &Cluster, namespace: &str) -> Result<String> {
    cluster.kubectl(&format!(
        "-n {namespace} get events --field-selector type=Warning"
    ))
}

fn all(bed: &Testbed, release: &Release<'_>) -> Result<()> {
    bed.report.step("all namespaces, with every pod attached");
    let paris = &bed.paris;
    let old = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "old", "namespace": OLD },
        "spec": { "selector": { "matchLabels": { "run": "old" } },
            "template": { "metadata": { "labels": { "run": "old" } }, "spec": pod(OLD, "old")["spec"] } } });
    apply(paris, &[namespace(OLD), old])?;
    paris.kubectl(&format!(
        "-n {OLD} rollout status deployment/old --timeout=2m"
    ))?;
    let old_pods = || pods::ready(paris, &format!("run=old -n {OLD}"), 1);
    let before = old_pods()?;
    release.upgrade(|it| {
        it["namespaces"] = json!("all");
        it["attachByDefault"] = json!(true);
    })?;
    bed.soon("the nodes attach all but system namespaces", || {
        NODES.iter().try_for_each(|node| {
            let chain = paris.on(node, "cat /etc/cni/net.d/*.conflist")?;
            says(&chain, "\"*\"").and(says(&chain, "\"!weft-system\""))
        })
    })?;

    // The default ServiceAccount comes later than its namespace.
    let account = json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": { "name": "own", "namespace": NEW } });
    let (mut web, mut out) = (pod(NEW, "web"), pod(NEW, "out"));
    web["spec"]["serviceAccountName"] = json!("own");
    out["spec"]["serviceAccountName"] = json!("own");
    out["metadata"]["annotations"] = json!({ "weft.dev/attach": "false" });
    let first = [namespace(NEW), account, web.clone(), service(NEW)];
    apply(paris, &first)?;
    pods::start(paris, &[web, out, pod("kube-public", "system")])?;
    let net1 = |pod: &str| paris.exec(pod, "ls /sys/class/net/net1");
    bed.check(
        "a plain pod that is made with its namespace has net1",
        || net1(&format!("web -n {NEW}")).map(|_| ""),
    );
    bed.check("a pod that opts out has none, nor has a system pod", || {
        refuses(net1(&format!("out -n {NEW}")), "No such file")?;
        refuses(net1("system -n kube-public"), "No such file")
    });
    paris.kubectl("-n kube-public delete pod system --wait=false")?;
    bed.soon("a Service of the new namespace is exported", || {
        is_exported(paris, NEW, true)
    })?;

    let fields = "constraints: { cluster: paris }, egress: none, terminationGracePeriodSeconds: 1,";
    paris.apply(&goals::small(NEW, "alone", fields))?;
    paris.apply(&goals::small("kube-public", "system", ""))?;
    bed.soon("a goal runs there, under the policy of its egress", || {
        goals::shows(paris, &format!("alone -n {NEW}"), &["Running"])?;
        paris.get(POLICY).map(drop)
    })?;
    bed.soon("a goal in a system namespace is refused", || {
        goals::shows(paris, "system -n kube-public", &["system namespace"])
    })?;
    paris.kubectl("-n kube-public delete meshapplication system")?;
    paris.kubectl(&format!(
        "-n {NEW} delete meshapplication alone --timeout=1m"
    ))?;
    bed.soon("a pod from before the change is left to its owner", || {
        says(&warnings(paris, OLD)?, "; replace it")?;
        let now = old_pods()?;
        ensure!(now == before, "{now:?} has replaced {before:?}");
        Ok(())
    })
}

fn selector(bed: &Testbed, release: &Release<'_>) -> Result<()> {
    bed.report.step("namespaces by their labels");
    let paris = &bed.paris;
    let term = json!({ "key": "closed", "operator": "DoesNotExist" });
    release.upgrade(|it| it["namespaces"] = json!({ "matchExpressions": [term] }))?;
    paris.kubectl(&format!("label namespace {NEW} closed=yes"))?;
    bed.soon(
        "a label closes a namespace, and its Service says so",
        || {
            is_exported(paris, NEW, false)?;
            says(&warnings(paris, NEW)?, "is not open to Weft")
        },
    )?;
    paris.kubectl(&format!("label namespace {NEW} closed-"))?;
    bed.soon("without the label it is open again", || {
        is_exported(paris, NEW, true)
    })
}

fn list(bed: &Testbed, release: &Release<'_>) -> Result<()> {
    bed.report
        .step("a list, and a namespace that is made again");
    let paris = &bed.paris;
    let upgrade = || release.upgrade(|it| it["namespaces"] = json!(["shop", AGAIN]));
    apply(paris, &[namespace(AGAIN)])?;
    upgrade()?;
    bed.check("the hook has cleaned the namespaces off the list", || {
        is_exported(paris, NEW, false)?;
        refuses(paris.get(POLICY), "NotFound")
    });
    bed.check("no cluster-wide right to write is left", || {
        let bindings = paris.kubectl("get clusterrolebindings -o name")?;
        for name in ["weft-services", "weft-withdraw", "weft-closed"] {
            ensure!(!bindings.contains(name), "{name} is left");
        }
        Ok("")
    });
    paris.kubectl(&format!("delete namespace {AGAIN} --timeout=2m"))?;
    apply(paris, &[namespace(AGAIN), service(AGAIN)])?;
    bed.soon("a Service there names the way to the lost rights", || {
        says(&warnings(paris, AGAIN)?, "helm upgrade")
    })?;
    upgrade()?;
    bed.soon("after that upgrade it is exported", || {
        is_exported(paris, AGAIN, true)
    })
}
