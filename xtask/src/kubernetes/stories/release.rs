//! `helm upgrade` from the chart and programs of the last release. One cluster suffices.

mod stuck_update;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{
    chart::is_in_mesh,
    foreign::{self, BLOG_PODS},
    goals::{self, SITE_PODS},
    load::{self, NGINX, SITE},
    pods, says, services,
};
use crate::{
    checkout::Checkout,
    demo::mesh::text,
    kubernetes::{
        cluster::NODES,
        image::{self, WEFT},
        testbed::{NEXT_IMAGE, Testbed},
    },
    mixed,
};

const TUNNELS: &str = "app.kubernetes.io/name=weft-tunnels -n weft-system";
const UPGRADE: &str =
    "helm upgrade weft daemonset/chart -n weft-system --reset-then-reuse-values --wait";

pub(in crate::kubernetes) fn upgrade_from(bed: &Testbed, commit: &str) -> Result<()> {
    install(bed, commit)?;
    stuck_update::begin(bed)?;
    let berlin = &bed.berlin;
    let vips = || -> Result<Vec<Value>> {
        let services = bed.listed("services")?;
        Ok(services.iter().map(|it| it["vips"].clone()).collect())
    };
    let running = || {
        anyhow::Ok([
            pods::ready(berlin, SITE_PODS, 1)?,
            pods::ready(berlin, "app=nginx", 1)?,
            pods::ready(berlin, TUNNELS, NODES.len())?,
            pods::ready(berlin, BLOG_PODS, 0)?,
        ])
    };
    let before = (vips()?, running()?);
    ensure!(!before.0.contains(&Value::Null), "a service lists no VIPs");
    let pods_before = users_pods(bed)?;

    bed.report.step("helm upgrade, under load");
    let loads = [(SITE, 20), (NGINX, 20), (stuck_update::SERVICE, 5)];
    load::under(bed, &loads, || {
        bed.shell(&format!("{UPGRADE} --set image={NEXT_IMAGE}"))?;
        bed.soon("the nodes are in the mesh", || is_in_mesh(bed, berlin))
    })?;
    bed.check("the leads run this version", || {
        says(&berlin.weft("--version", "")?, env!("CARGO_PKG_VERSION")).map(|()| "")
    });
    bed.check("VIPs, pods and the tunnels' pods are the same", || {
        let now = (vips()?, running()?);
        ensure!(now == before, "{now:?}, before {before:?}");
        Ok("")
    });
    bed.check("no user's pod was replaced or restarted", || {
        let now = users_pods(bed)?;
        let (gone, new) = (&pods_before - &now, &now - &pods_before);
        ensure!(now == pods_before, "{new:?}, before {gone:?}");
        Ok(format!("{} pods", now.len()))
    });
    stuck_update::replaces_an_old_pod(bed)?;
    bed.check("weft logs shows a pod's output", || services::logs(berlin));
    foreign::calico_picks_the_nodes_link(bed);
    foreign::is_refused(bed)?;
    foreign::are_intact(bed);

    bed.report.step("the tunnels get the new image");
    bed.shell(&format!("{UPGRADE} --set node.tunnelImage={NEXT_IMAGE}"))?;
    bed.soon("new pods carry the traffic", || {
        let tunnels = pods::ready(berlin, TUNNELS, NODES.len())?;
        ensure!(tunnels.is_disjoint(&before.1[2]), "an old pod is left");
        answer(bed)
    })
}

/// Installs the release, with a goal, an annotated Service and a client.
fn install(bed: &Testbed, commit: &str) -> Result<()> {
    bed.report.step("helm install of the release");
    let archive = bed.folder.join("release.tar");
    image::write_built(WEFT, &mixed::older(commit)?, &archive)?;
    for node in NODES {
        let import = format!("ctr -n k8s.io images import '{}'", archive.display());
        bed.berlin.on(node, &import)?;
        // Before Linux 6.2, a link in use is renamed only beside Calico's.
        bed.berlin.on(node, "ip link add cali0 type veth")?;
    }
    let _checkout = Checkout::make(bed.folder.join("release"), commit)?;
    bed.shell(
        r#"kubectl create namespace shop
        helm install weft release/daemonset/chart -n weft-system --create-namespace --wait \
          --set "cluster=berlin,image=$IMAGE,namespaces={shop},facts.region=de""#,
    )?;
    bed.soon("berlin's nodes are in the mesh", || {
        is_in_mesh(bed, &bed.berlin)
    })?;
    bed.berlin
        .kubectl("annotate namespace shop weft.dev/attach=true")?;
    bed.soon("the namespace is attached", || {
        let has_it = |node: &&str| says(&bed.berlin.on(node, "cat /etc/cni/net.d/*")?, "shop");
        NODES.iter().try_for_each(has_it)
    })?;
    bed.shell(
        "kubectl apply -f release/examples/kubernetes/nginx.yaml -f release/examples/kubernetes/site.yaml
        kubectl -n shop annotate service nginx weft.dev/policies=balanced",
    )?;
    foreign::make(bed)?;
    pods::start(&bed.berlin, &[pods::idle("client", "n1")])?;
    bed.soon("a goal and an annotated Service answer", || answer(bed))
}

/// The name, UID and restart count of each pod of namespace shop that is not being deleted.
fn users_pods(bed: &Testbed) -> Result<BTreeSet<String>> {
    let describe = |pod: &Value| {
        let containers = pod["status"]["containerStatuses"]
            .as_array()
            .into_iter()
            .flatten();
        let restarts: u64 = containers
            .filter_map(|it| it["restartCount"].as_u64())
            .sum();
        let [name, uid] = ["name", "uid"].map(|it| text(&pod["metadata"], it));
        format!("{name} ({uid}, {restarts} restarts)")
    };
    let pods = bed.berlin.list("pods")?;
    let staying = pods
        .iter()
        .filter(|it| it["metadata"]["deletionTimestamp"].is_null());
    Ok(staying.map(describe).collect())
}

fn answer(bed: &Testbed) -> Result<()> {
    goals::serves(bed, SITE)?;
    goals::serves(bed, NGINX)
}
