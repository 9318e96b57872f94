//! An update of ten replicas, which Kubernetes' Deployment controller must not scale down to the first new ones.

use anyhow::{Result, ensure};

use super::{goals, pods};
use crate::kubernetes::testbed::Testbed;

const PODS: &str = "app.kubernetes.io/part-of=ten";
const REPLICAS: usize = 10;

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("an update of ten replicas");
    let outcome = update(bed);
    let line = "-n shop delete meshapplication ten --ignore-not-found --timeout=2m";
    outcome.and(bed.berlin.kubectl(line).map(drop))
}

fn update(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    // A file adds the write of a Secret to the update's steps, which gives the controller more time.
    let apply = |content: &str| {
        let fields = format!(
            "replicas: {REPLICAS}, minReadySeconds: 0, constraints: {{ residency: [de] }}, \
             files: [{{ path: /etc/ten, content: {content} }}],"
        );
        berlin.apply(&goals::small("shop", "ten", &fields))
    };
    apply("first")?;
    berlin.kubectl("-n shop wait --for=condition=Ready --timeout=2m meshapplication/ten")?;
    let old = pods::ready(berlin, PODS, REPLICAS)?;
    apply("second")?;
    let mut fewest = usize::MAX;
    bed.soon("all ten are replaced", || {
        let listed = berlin.list(&format!("pods -l {PODS}"))?;
        fewest = fewest.min(listed.iter().filter(|it| pods::is_ready(it)).count());
        let now = pods::ready(berlin, PODS, REPLICAS)?;
        ensure!(now.is_disjoint(&old), "old pods are left");
        Ok(())
    })?;
    bed.check("ten were ready whenever they were counted", || {
        ensure!(fewest >= REPLICAS, "once only {fewest}");
        Ok("")
    });
    Ok(())
}
