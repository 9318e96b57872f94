//! The chart's life: install, join, upgrade, uninstall.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{
    load::{self, BOOKS, NGINX, SITE},
    pods, refuses, says,
};
use crate::kubernetes::{
    cluster::{Cluster, NODES},
    testbed::{NEXT_IMAGE, Testbed},
};

const CONFLIST: &str = "cat /etc/cni/net.d/10-bridge.conflist";

/// Fails unless both nodes of a cluster are ready in the mesh and have the plugin.
pub(in crate::kubernetes) fn is_in_mesh(bed: &Testbed, cluster: &Cluster) -> Result<()> {
    let nodes = bed.listed("nodes")?;
    let ready = nodes
        .iter()
        .filter(|it| it["cluster"] == cluster.name() && it["ready"] == true)
        .count();
    ensure!(
        ready == NODES.len(),
        "{ready} nodes of {} are ready in the mesh",
        cluster.name()
    );
    NODES
        .iter()
        .try_for_each(|node| says(&cluster.on(node, CONFLIST)?, "weft-cni"))
}

pub(in crate::kubernetes) fn install(bed: &Testbed) -> Result<()> {
    bed.report.step("helm install");
    bed.follow("Install")?;
    bed.soon(
        "three leads serve, and berlin's nodes are in the mesh",
        || is_in_mesh(bed, &bed.berlin),
    )
}

pub(in crate::kubernetes) fn join(bed: &Testbed) -> Result<()> {
    bed.report.step("a second cluster joins");
    bed.follow("Join")?;
    bed.soon("the nodes of paris are in the mesh", || {
        is_in_mesh(bed, &bed.paris)
    })
}

pub(super) fn upgrade(bed: &Testbed) -> Result<()> {
    bed.report.step("helm upgrade, under load");
    bed.berlin
        .kubectl("-n weft-system delete secret weft-authority")?;
    let sessions = || {
        anyhow::Ok(
            bed.listed("clusters")?
                .iter()
                .map(|it| it["session"].clone())
                .collect::<Vec<_>>(),
        )
    };
    let before = sessions()?;
    let tunnels = || {
        let selector = "app.kubernetes.io/name=weft-tunnels -n weft-system";
        pods::ready(&bed.berlin, selector, NODES.len())
    };
    let tunnels_before = tunnels()?;
    load::under(bed, &[(SITE, 20), (NGINX, 20), (BOOKS, 5)], || {
        bed.follow("Upgrade")?;
        bed.berlin
            .kubectl("-n weft-system rollout status statefulset/weft-lead --timeout=3m")?;
        bed.soon("leads, agents and NetManagers run the new image", || {
            for cluster in bed.clusters() {
                for pod in cluster
                    .list("pods -n weft-system -l app.kubernetes.io/name!=weft-tunnels,!job-name")?
                {
                    let is_ready = pod["status"]["containerStatuses"][0]["ready"] == true;
                    ensure!(
                        is_ready && pod["spec"]["containers"][0]["image"] == NEXT_IMAGE,
                        "not {}",
                        pod["metadata"]["name"]
                    );
                }
                is_in_mesh(bed, cluster)?;
            }
            Ok(())
        })
    })?;
    bed.check("no cluster counted as lost meanwhile", || {
        ensure!(sessions()? == before, "one has another session");
        Ok("")
    });
    bed.check("the tunnels' pods were not replaced", || {
        ensure!(tunnels()? == tunnels_before, "there are others");
        Ok("")
    });
    bed.check("an upgrade to another number of leads is refused", || {
        let line = "upgrade weft daemonset/chart -n weft-system --reuse-values --dry-run=server";
        let changed = bed.berlin.helm(&format!("{line} --set leads.count=5"));
        refuses(changed, "leads.count is 5")
    });
    bed.check("Helm warns that renewal lacks the mesh's key", || {
        let notes = bed.berlin.helm("get notes weft -n weft-system")?;
        says(&notes, "weft-authority is not in the cluster").map(|()| "")
    });
    bed.check("the upgrade made no second key for the mesh", || {
        bed.berlin.kubectl(
            "-n weft-system wait --for=condition=Complete job -l app.kubernetes.io/name=weft-init",
        )?;
        refuses(
            bed.berlin.get("-n weft-system secret weft-authority"),
            "NotFound",
        )
    });
    Ok(())
}

/// Each node's other plugins, its rules, pins, and those of its links and routes that are not for pods.
pub(super) fn node_states(bed: &Testbed) -> Result<Vec<String>> {
    let script = "ls -A -I 'weft-cni*' /opt/cni/bin /etc/cni/net.d /sys/fs/bpf; ip rule; ip -6 rule
        { ls /sys/class/net; ip route show table all; } | grep -vE 'veth[0-9a-f]|cni0|fe80'";
    let mut states = Vec::new();
    for cluster in bed.clusters() {
        for node in NODES {
            let chain: Value = serde_json::from_str(&cluster.on(node, CONFLIST)?)?;
            states.push(format!("{chain}\n{}", cluster.on(node, script)?));
        }
    }
    Ok(states)
}

pub(super) fn uninstall(bed: &Testbed, before: &[String]) -> Result<()> {
    bed.report.step("helm uninstall");
    let nginx = pods::ready(&bed.berlin, "app=nginx", 1)?;
    bed.follow("Uninstall")?;
    bed.soon(
        "the nodes' plugins, links, routes, rules and pins are as before",
        || {
            for (now, before) in node_states(bed)?.iter().zip(before) {
                ensure!(now == before, "now:\n{now}before:\n{before}");
            }
            Ok(())
        },
    )?;
    bed.check(
        "pods go on, with their own Services and without net1",
        || {
            ensure!(
                pods::answers(&bed.berlin, "client", "nginx")? == nginx,
                "another pod answers"
            );
            refuses(
                bed.berlin.exec("client", "ls /sys/class/net/net1"),
                "No such file",
            )
        },
    );
    bed.check("no VIP, DNS name or finalizer of Weft is left", || {
        let all = bed
            .berlin
            .get("services,endpointslices,meshapplications")?
            .to_string();
        for trace in ["weft.dev/vip", "weft.dev/name-of", "weft.dev/instances"] {
            ensure!(!all.contains(trace), "{trace} is left");
        }
        Ok("")
    });
    bed.check("the API server takes install.yaml", || {
        bed.shell("kubectl apply --dry-run=server -f daemonset/install.yaml")
            .map(|_| "")
    });
    Ok(())
}
