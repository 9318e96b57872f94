//! Faults in berlin: parts that die, and changes by hand.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    chart, goals,
    load::{self, NGINX, SITE},
    pods, says, standby,
};
use crate::kubernetes::testbed::Testbed;

const LATE: &str = "app.kubernetes.io/part-of=late";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("parts die, under load");
    load::under(bed, &[(SITE, 20), (NGINX, 20)], || killed(bed))?;
    bed.report
        .step("the API server is away for a minute, in the middle of an apply");
    load::under(bed, &[(SITE, 20), (NGINX, 20)], || api_server(bed))?;
    by_hand(bed)
}

fn killed(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    let is_back = |part: &str, count| {
        pods::ready(
            berlin,
            &format!("app.kubernetes.io/name=weft-{part} -n weft-system"),
            count,
        )?;
        chart::is_in_mesh(bed, berlin)
    };
    for (part, count) in [("agent", 2), ("netmanager", 2)] {
        let pod = match part {
            "agent" => standby::active(berlin)?,
            _ => berlin.get(&format!(
                "pods -n weft-system -l app.kubernetes.io/name=weft-{part}"
            ))?["items"][0]
                .take(),
        };
        let current = || berlin.get(&format!("-n weft-system pod {}", standby::name(&pod)));
        let container = pod["status"]["containerStatuses"][0]["containerID"].to_string();
        let kill = format!(
            "ctr -n k8s.io tasks kill -s KILL {}",
            container.replace("containerd://", "")
        );
        berlin.on(pod["spec"]["nodeName"].as_str().unwrap_or_default(), &kill)?;
        bed.soon(&format!("a killed {part} is back"), || {
            says(
                &current()?["status"]["containerStatuses"][0]["lastState"].to_string(),
                &container,
            )?;
            is_back(part, count)
        })?;
    }
    for name in pods::ready(
        berlin,
        "app.kubernetes.io/name=weft-netmanager -n weft-system",
        2,
    )? {
        let eviction =
            json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
        berlin.kubectl_with(
            &format!("create --raw /api/v1/namespaces/weft-system/pods/{name}/eviction -f -"),
            &eviction.to_string(),
        )?;
    }
    bed.soon("evicted NetManagers are back", || is_back("netmanager", 2))?;
    berlin.kubectl("-n weft-system delete pods -l app.kubernetes.io/name=weft-lead --now")?;
    bed.soon("all three leads serve again, at other addresses", || {
        is_back("lead", 3)
    })?;
    berlin.on("n2", "pkill -x containerd")?;
    pods::start(berlin, &[pods::idle("after", "n2")])?;
    bed.soon(
        "a node whose containerd was restarted attaches pods",
        || pods::answers(berlin, "after", "nginx-balanced").map(drop),
    )
}

fn api_server(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    berlin.weft(
        "apply -f -",
        &goals::small(
            "shop",
            "late",
            "replicas: 2, files: [{ path: /etc/late, content: x }],",
        ),
    )?;
    let agent = standby::active(berlin)?;
    // With leader election the controllers would end by themselves meanwhile. Both are started again.
    berlin.on(
        "cp",
        "pids=$(pgrep 'kube-(api|controller)'); kill -STOP $pids; sleep 60; kill -KILL $pids",
    )?;
    bed.soon("the apply comes to its end", || {
        pods::ready(berlin, LATE, 2)?;
        let applications = bed.listed("applications")?;
        ensure!(
            applications
                .iter()
                .any(|it| it["name"] == "shop/late" && it["ready"] == 2),
            "the leads do not know it"
        );
        Ok(())
    })?;
    bed.check("the same agent has stayed active", || {
        let container = |pod: &Value| pod["status"]["containerStatuses"][0]["containerID"].clone();
        let (now, before) = (container(&standby::active(berlin)?), container(&agent));
        ensure!(now == before, "{now}, before {before}");
        Ok("")
    });
    bed.check("the agent has backed off meanwhile", || {
        let log = berlin.kubectl(&format!("-n weft-system logs {}", standby::name(&agent)))?;
        let tries = log.lines().filter(|it| it.contains("API server")).count();
        // Seven watches and one service, each some ten times.
        ensure!(tries < 100, "{tries} failed calls");
        Ok(format!("{tries} failed calls"))
    });
    Ok(())
}

fn by_hand(bed: &Testbed) -> Result<()> {
    bed.report.step("changes by hand");
    let berlin = &bed.berlin;
    let spec = || anyhow::Ok(berlin.get("deployment late-one")?["spec"].take());
    let repairs = || {
        anyhow::Ok(
            berlin
                .list("events --field-selector reason=Repaired")?
                .len(),
        )
    };
    let wanted = spec()?;
    for (what, line) in [
        ("scaled", "scale deployment/late-one --replicas=4"),
        (
            "edited",
            "set image deployment/late-one one=localhost/busybox:1",
        ),
        ("deleted", "delete deployment/late-one"),
    ] {
        let before = repairs()?;
        berlin.kubectl(&format!("-n shop {line}"))?;
        bed.soon(
            &format!("a Deployment that was {what} is put back, with an event"),
            || {
                ensure!(repairs()? > before, "there is no event");
                ensure!(spec()? == wanted, "it differs");
                pods::ready(berlin, LATE, 2).map(drop)
            },
        )?;
    }
    berlin.kubectl(&format!("-n shop delete pods -l {}", goals::SITE_PODS))?;
    bed.soon("a deleted pod has a successor that serves", || {
        goals::serves(bed, SITE)
    })?;
    berlin.weft("delete shop/late", "").map(drop)
}
