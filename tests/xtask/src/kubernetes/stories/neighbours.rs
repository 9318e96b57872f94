//! The chart's life beside other pod networks, with the values that `weft kubernetes check` gives.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    load::{self, Load},
    pods, published,
};
use crate::kubernetes::{cluster::Cluster, testbed::Testbed};

const OWN_CLIENT: &str = "client -n default";

pub(in crate::kubernetes) fn show(bed: &Testbed) -> Result<()> {
    let own = [
        own_traffic(bed, &bed.berlin)?,
        own_traffic(bed, &bed.paris)?,
    ];
    for (cluster, heading) in bed.clusters().into_iter().zip(["Install", "Join"]) {
        let check = format!(
            "{} kubernetes check --kube-context {}",
            bed.built.join("weft").display(),
            cluster.name()
        );
        let report = bed.shell(&check)?;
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
    published::show(bed)?;
    load::under(bed, &[("shop/kubernetes/web", 5)], || {
        bed.follow("Upgrade").map(drop)
    })?;
    bed.follow("Uninstall")?;
    for (cluster, load) in bed.clusters().into_iter().zip(own) {
        bed.check(
            &format!(
                "{} starts pods afterwards, and its own traffic lost nothing",
                cluster.name()
            ),
            || {
                pods::start(cluster, &[pods::idle("later", "n1")])?;
                load.stop()?;
                load::none_failed(&load.sum()?)
            },
        );
    }
    Ok(())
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
