//! A MeshApplication in paris scales with the calls of a pod in berlin, or with its CPU use.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    load::{self, Load},
    pods,
    slow_requests::in_paris,
};
use crate::{
    demo::report::seconds,
    kubernetes::{cluster::wait, testbed::Testbed, tools::with_metrics_server},
};

const CLIENT: &str = "autoscale-client";
const PODS: &str = "app.kubernetes.io/part-of=elastic";
/// Longer than the autoscaler's five minutes of stabilisation.
const SCALE_DOWN: Duration = Duration::from_secs(420);

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report
        .step("four times the load on a service with autoscale");
    let outcome = scale(bed);
    let line = format!("-n shop delete pod/{CLIENT} meshapplication/elastic --ignore-not-found");
    outcome.and(bed.berlin.kubectl(&line).map(drop))
}

fn scale(bed: &Testbed) -> Result<()> {
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    let mut goal: Value = serde_json::from_str(&in_paris("elastic", 0))?;
    let web = &mut goal["spec"]["services"][0];
    web["replicas"] = json!(1);
    web["autoscale"] = json!({ "min": 1, "max": 2, "callsPerInstance": 8 });
    berlin.apply(&goal.to_string())?;
    pods::start(berlin, &[pods::attached(CLIENT, "n1")])?;
    let url = || {
        anyhow::Ok(format!(
            "http://{}/details",
            load::address(bed, "shop/elastic/web")?
        ))
    };
    bed.soon("one replica answers", || {
        load::once(berlin, CLIENT, &url()?)
    })?;
    let start = |name, rate: u32| {
        let options = format!("--rate {rate} --within 10 {}", url()?);
        Load::start(berlin, CLIENT, name, &options)
    };
    let (base, extra) = (start("base", 4)?, start("extra", 12)?);
    bed.soon("a second replica serves", || {
        pods::ready(paris, PODS, 2).map(drop)
    })?;
    bed.check("a sync of the same object changes nothing", || {
        let applied = berlin.apply(&goal.to_string())?;
        ensure!(applied.contains("unchanged"), "{applied}");
        pods::ready(paris, PODS, 2).map(|_| "")
    });
    extra.stop()?;
    bed.check("it scales down again", || {
        let (_, took) = wait(SCALE_DOWN, || pods::ready(paris, PODS, 1))?;
        Ok(seconds(took))
    });
    base.stop()?;
    bed.check("no request failed", || base.none_failed());
    Ok(())
}

pub(super) fn by_cpu(bed: &Testbed) -> Result<()> {
    bed.report
        .step("a busy service, measured by metrics-server");
    let mut goal: Value = serde_json::from_str(&in_paris("elastic", 0))?;
    let web = &mut goal["spec"]["services"][0];
    web["replicas"] = json!(1);
    web["requests"] = json!({ "cpu": "100m" });
    web["limits"] = json!({ "cpu": "200m" });
    web["autoscale"] = json!({ "min": 1, "max": 2, "cpu": "50%" });
    let paris = &bed.paris;
    let story = || {
        let (names, _) = wait(SCALE_DOWN, || pods::ready(paris, PODS, 1))?;
        for pod in names {
            paris.exec(&pod, "timeout 420 yes >/dev/null 2>&1 &")?;
        }
        bed.check("a second replica serves", || {
            // The first two minutes count as warm-up.
            Ok(seconds(wait(SCALE_DOWN, || pods::ready(paris, PODS, 2))?.1))
        });
        Ok(())
    };
    pods::with(&[(&bed.berlin, &[goal])], || {
        with_metrics_server(paris, story)
    })
}
