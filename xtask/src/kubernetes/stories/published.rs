//! A container with `args` and a read-only root, reached through published ports and `weft port-forward`.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{refuses, says};
use crate::kubernetes::{
    cluster::{Cluster, NODES, wait},
    testbed::{PATIENCE, Testbed},
};

const SERVICE: &str = "shop/public/web";
const PAGE: &str = "published-page";
const NODE_PORT: u16 = 30_080;
/// The chart's port of the leads in berlin.
const TAKEN_PORT: u16 = 30_700;

fn goal(node_port: u16) -> String {
    let server = |port| format!("server {{ listen {port}; return 200 \"{PAGE}\\n\"; }}");
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|it| format!("{it}_temp_path /scratch/{it};"));
    let config = format!(
        "daemon off; master_process off; user root; pid /scratch/pid; events {{}} http {{ access_log off; {} {} {} }}",
        temporary.concat(),
        server(8080),
        server(8081)
    );
    let goal = json!({ "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication",
    "metadata": { "name": "public", "namespace": "shop" },
    "spec": { "services": [{
        "name": "web", "image": "nginx:1.22", "entrypoint": ["nginx"],
        "args": ["-e", "stderr", "-c", "/etc/page.conf"], "readOnlyRoot": true,
        "files": [{ "path": "/etc/page.conf", "content": config }],
        "volumes": [{ "name": "scratch", "mountPath": "/scratch", "emptyDir": {} }],
        "constraints": { "cluster": ["paris"] },
        "ports": [
            { "name": "far", "port": 80, "targetPort": 8080, "publish": { "port": node_port, "clusters": ["berlin"] } },
            { "name": "near", "port": 81, "targetPort": 8081, "publish": true },
        ],
    }]}});
    format!("{goal:#}")
}

/// A script that fetches the page from `HOST:PORT` with bash alone.
fn fetch(address: &str) -> String {
    let socket = address.replace(':', "/");
    format!(
        "timeout 5 bash -c 'exec 3<>/dev/tcp/{socket}; printf \"GET / HTTP/1.0\\r\\n\\r\\n\" >&3; cat <&3'"
    )
}

/// The addresses that `weft get services` shows for a cluster.
fn addresses(bed: &Testbed, cluster: &Cluster) -> Result<Vec<String>> {
    let services = bed.listed("services")?;
    let service = services.iter().find(|it| it["name"] == SERVICE);
    let ports = service.and_then(|it| it["published"].as_array());
    let mut ports = ports.into_iter().flatten();
    let port = ports.find(|it| it["cluster"] == cluster.name());
    let addresses: &Value = &port.context("no such published port")?["addresses"];
    Ok(serde_json::from_value(addresses.clone())?)
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("published ports");
    let berlin = &bed.berlin;
    let apply = |port| berlin.weft("apply --wait --no-trial -f -", &goal(port));
    bed.check("a namespace publishes only once an admin allows it", || {
        refuses(apply(NODE_PORT), "weft publish allow shop")
    });
    berlin.weft("publish allow shop", "")?;
    apply(NODE_PORT)?;
    for cluster in bed.clusters() {
        let claim = format!("each node of {} serves the page from paris", cluster.name());
        bed.soon(&claim, || {
            let addresses = addresses(bed, cluster)?;
            ensure!(addresses.len() == NODES.len(), "{addresses:?}");
            let fetched = |it: &String| says(&cluster.on("plain", &fetch(it))?, PAGE);
            addresses.iter().try_for_each(fetched)
        })?;
    }
    let shown = addresses(bed, berlin)?;
    bed.check("weft port-forward reaches the pod", || {
        let lead = "kubectl --context berlin -n weft-system";
        let script = format!(
            "{lead} exec weft-lead-0 -- weft port-forward --address 0.0.0.0 {SERVICE} 18080:far >/dev/null 2>&1 & echo $!"
        );
        let pid = bed.shell(&script)?;
        let pod = berlin.get("pod weft-lead-0 -n weft-system")?;
        let address = format!("{}:18080", pod["status"]["podIP"].as_str().unwrap_or_default());
        let page = wait(PATIENCE, || {
            says(&berlin.on(NODES[0], &fetch(&address))?, PAGE)
        });
        bed.shell(&format!("kill {}", pid.trim()))?;
        page.map(|_| "")
    });
    bed.check("a node port that is taken fails the wait", || {
        refuses(apply(TAKEN_PORT), "already allocated")
    });
    berlin.weft("delete shop/public", "")?;
    bed.soon("a port closes with its service", || {
        let page = berlin.on(NODES[0], &fetch(&shown[0]));
        ensure!(page.is_err(), "{page:?}");
        Ok(())
    })
}
