//! A HorizontalPodAutoscaler on a Deployment of Weft's.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{goals, pods, says};
use crate::kubernetes::testbed::Testbed;

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("an autoscaler on Weft's Deployment");
    let berlin = &bed.berlin;
    let fields = "terminationGracePeriodSeconds: 1, constraints: { residency: [de] },";
    berlin.apply(&goals::small("shop", "scaled", fields))?;
    bed.soon("the service runs", || {
        goals::shows(berlin, "scaled", &["Running"])
    })?;
    let generation =
        || anyhow::Ok(berlin.get("deployment scaled-one")?["metadata"]["generation"].take());
    let before = generation()?;
    for (name, target) in [("refused", "scaled-one"), ("unrelated", "other")] {
        let autoscaler = json!({
            "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": { "name": name, "namespace": "shop" },
            "spec": { "minReplicas": 2, "maxReplicas": 3, "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": target } },
        });
        berlin.apply(&autoscaler.to_string())?;
    }
    bed.soon("the autoscaler's status says that it cannot scale", || {
        let status = berlin.get("hpa refused")?["status"].to_string();
        says(&status, "FailedGetScale")?;
        says(&status, "scaled-one.scaled-by-weft")
    })?;
    bed.check("one event has the way out", || {
        let events = berlin.list("events --field-selector reason=AutoscalerRefused")?;
        ensure!(events.len() == 1, "{events:?}");
        let way_out = "set autoscale or replicas of shop/scaled/one";
        pods::event(berlin, "refused", way_out).map(|()| "")
    });
    bed.check("the Deployment was never scaled", || {
        let now = generation()?;
        ensure!(now == before, "its generation went from {before} to {now}");
        Ok("")
    });
    bed.check("another autoscaler keeps its target", || {
        let target = berlin.get("hpa unrelated")?["spec"]["scaleTargetRef"].take();
        ensure!(target["name"] == "other", "{target}");
        Ok("")
    });
    berlin
        .kubectl("-n shop delete hpa/refused hpa/unrelated meshapplication/scaled --timeout=1m")?;
    Ok(())
}
