//! Slow requests from berlin to a MeshApplication in paris, whose pods Kubernetes replaces.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{
    load::{self, Load},
    pods,
};
use crate::kubernetes::testbed::{BOOKINFO, Testbed};

const PODS: &str = "app.kubernetes.io/part-of=slow";
const CLIENT: &str = "slow-client";
/// Longer than a pod's preStop sleep, so that requests are under way at its SIGTERM.
const DELAY_MS: u32 = 6_000;

/// An application of two replicas of `details` in paris, for the pods of namespace shop.
pub(super) fn in_paris(name: &str, delay_ms: u32) -> String {
    let web = json!({ "name": "web", "image": BOOKINFO, "replicas": 2,
        "command": ["bookinfo", "details", format!("--delay-ms={delay_ms}")],
        "ports": [{ "name": "http", "port": 80, "targetPort": 9080 }],
        "constraints": { "residency": ["fr"] } });
    json!({ "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication",
        "metadata": { "name": name, "namespace": "shop" },
        "spec": { "services": [web], "grants": [{ "toNamespace": "shop" }] } })
    .to_string()
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report
        .step("a rollout and an eviction, under slow requests");
    let outcome = replace_pods(bed);
    let line =
        format!("-n shop delete meshapplication/slow pod/{CLIENT} --ignore-not-found --timeout=2m");
    outcome.and(bed.berlin.kubectl(&line).map(drop))
}

fn replace_pods(bed: &Testbed) -> Result<()> {
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    berlin.apply(&in_paris("slow", DELAY_MS))?;
    pods::start(berlin, &[pods::attached(CLIENT, "n1")])?;
    berlin.kubectl("-n shop wait --for=condition=Ready --timeout=2m meshapplication/slow")?;
    let url = format!("http://{}/details", load::address(bed, "shop/slow/web")?);
    bed.soon("a slow request is answered", || {
        load::once(berlin, CLIENT, &url)
    })?;

    let options = format!("--rate 10 --within 20 {url}");
    let load = Load::start(berlin, CLIENT, "slow", &options)?;
    let are_gone = |old: &BTreeSet<String>| {
        let now = pods::ready(paris, PODS, 2)?;
        ensure!(now.is_disjoint(old), "{now:?} run");
        Ok(())
    };
    let old = pods::ready(paris, PODS, 2)?;
    paris.kubectl("-n shop rollout restart deployment/slow-web")?;
    bed.soon("a rollout replaces both pods", || are_gone(&old))?;

    let name = pods::ready(paris, PODS, 2)?.pop_first();
    let name = name.context("there is no pod")?;
    let eviction =
        json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
    paris.kubectl_with(
        &format!("create --raw /api/v1/namespaces/shop/pods/{name}/eviction -f -"),
        &eviction.to_string(),
    )?;
    let evicted = BTreeSet::from([name]);
    bed.soon("an evicted pod has a successor", || are_gone(&evicted))?;

    load.stop()?;
    bed.check("every slow request was answered", || load.none_failed());
    Ok(())
}
