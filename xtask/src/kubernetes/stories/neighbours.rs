//! The chart's life beside other pod networks, with the values that `weft kubernetes check` gives.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    annotated,
    load::{self, Load},
    pods, published, says,
};
use crate::kubernetes::{cluster::Cluster, testbed::Testbed};

const OWN_CLIENT: &str = "client -n default";

pub(in crate::kubernetes) fn show(bed: &Testbed) -> Result<()> {
    let own = [
        own_traffic(bed, &bed.berlin)?,
        own_traffic(bed, &bed.paris)?,
    ];
    for (cluster, heading) in bed.clusters().into_iter().zip(["Install", "Join"]) {
        let report = bed.shell(&format!(
            "weft kubernetes check --kube-context {}",
            cluster.name()
        ))?;
        bed.report.say(&report);
        let values: String = report
            .lines()
            .filter(|it| it.starts_with("  --set"))
            .collect();
        let script = bed.manual.borrow_mut().take(heading)?;
        bed.shell(&script.replace("helm install", &format!("helm install {values}")))?;
        let mut started = [
            pods::web(cluster.name(), "n2"),
            pods::attached("client", "n1"),
        ];
        started[0]["metadata"]["labels"]["run"] = json!("web");
        for pod in &mut started {
            pod["metadata"]["annotations"]["k8s.v1.cni.cncf.io/networks"] = json!("weft");
        }
        pods::start(cluster, &started)?;
        cluster.apply(&pods::web_service("web").to_string())?;
    }
    bed.soon("a VIP leads from both clusters to both", || {
        for cluster in bed.clusters() {
            let answers = pods::answers(cluster, "client", "web-balanced")?;
            ensure!(answers.len() == 2, "{answers:?} answer");
        }
        Ok(())
    })?;
    bed.follow("Annotate")?;
    bed.soon("the guide's Service answers from both clusters", || {
        annotated::both_answer(bed)
    })?;
    bed.check("the guide's client is answered", || {
        says(&bed.follow("Annotate")?, "nginx-").map(|()| "")
    });
    bed.follow("Apply")?;
    bed.follow("Apply")?;
    let has_multus = bed.paris.get("network-attachment-definitions weft").is_ok();
    if has_multus {
        multus_advice(bed)?;
    }
    published::show(bed)?;
    load::under(bed, &[("shop/kubernetes/web", 5)], || {
        bed.follow("Upgrade").map(drop)
    })?;
    let output = bed.shell(&format!(
        "exec 2>&1\n{}",
        bed.manual.borrow_mut().take("Uninstall")?
    ))?;
    if has_multus {
        bed.check(
            "the uninstall names the workloads that name its network",
            || says(&output, "deployment/nginx").map(|()| ""),
        );
    }
    for (cluster, load) in bed.clusters().into_iter().zip(own) {
        bed.check(
            &format!(
                "{} starts pods afterwards, and its own traffic lost nothing",
                cluster.name()
            ),
            || {
                pods::start(cluster, &[pods::idle("later", "n1")])?;
                cluster.kubectl("-n shop delete pod -l app=nginx --timeout=2m")?;
                cluster
                    .kubectl("-n shop wait pod -l app=nginx --for=condition=Ready --timeout=2m")?;
                load.stop()?;
                load.none_failed()
            },
        );
    }
    Ok(())
}

fn multus_advice(bed: &Testbed) -> Result<()> {
    let objects = [pods::web("ignored", "n1"), pods::web_service("ignored")];
    pods::with(&[(&bed.paris, &objects)], || {
        bed.soon(
            "an event and weft diagnose advise Multus' annotation",
            || {
                pods::event(&bed.paris, "ignored", "Multus ignores weft.dev/attach")?;
                let report = bed
                    .berlin
                    .weft("diagnose", "")
                    .unwrap_or_else(|error| format!("{error:#}"));
                says(&report, "k8s.v1.cni.cncf.io/networks")
            },
        )
    })
}

/// Calls a ClusterIP across the nodes, between pods that know nothing of Weft.
fn own_traffic<'a>(bed: &Testbed, cluster: &'a Cluster) -> Result<Load<'a>> {
    let objects = [
        pods::web("own", "n2"),
        pods::idle("client", "n1"),
        pods::web_service("own"),
    ]
    .map(|mut it| {
        it["metadata"]["namespace"] = json!("default");
        it["metadata"]["annotations"] = Value::Null;
        it
    });
    cluster.apply(&pods::list(&objects))?;
    bed.soon(&format!("the network of {} works", cluster.name()), || {
        pods::answers(cluster, OWN_CLIENT, "own").map(drop)
    })?;
    Load::start(
        cluster,
        OWN_CLIENT,
        "own",
        "--answers text --rate 5 --within 10 http://own/",
    )
}
