//! Edits of a live Service, and restarts of Weft, that the callers of a ClusterIP would not notice.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    chart::is_in_mesh,
    pods::{self, list},
    says, standby,
};
use crate::kubernetes::{
    cluster::{Cluster, wait},
    testbed::{PATIENCE, Testbed},
};

/// The servers of paris, and their nodes.
const SERVERS: [(&str, &str); 2] = [("blue", "n1"), ("green", "n2")];
const CALLER: &str = "edits-caller";
/// Answers with its name at once, and with `done` after the caller's first line.
const SERVE: &str = "exec nc -ll -p 8080 -e sh -c 'hostname; read line; echo done'";
/// A new agent reports without a silent node after 25 s.
const WATCHED: Duration = Duration::from_secs(40);

pub(super) fn show(bed: &Testbed) -> Result<()> {
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    let mut servers = SERVERS.map(|(name, node)| server(name, node)).to_vec();
    servers.push(pods::attached(CALLER, "n2"));
    pods::start(paris, &servers)?;
    pods::start(berlin, &[pods::attached(CALLER, "n1")])?;
    let mut on_host = pods::attached("on-host", "n1");
    on_host["spec"]["hostNetwork"] = json!(true);
    let objects = [
        service("colour", "blue"),
        service("blue", "blue"),
        service("on-host", "on-host"),
        on_host,
    ];
    paris.apply(&list(&objects))?;

    let seen = move_selector(bed)
        .and_then(|()| warnings(bed))
        .and_then(|()| change_agent(bed));
    paris.kubectl_with(
        "delete --wait=false -f -",
        &list(&[&servers[..], &objects].concat()),
    )?;
    berlin.kubectl(&format!("-n shop delete pod {CALLER} --wait=false"))?;
    seen
}

fn move_selector(bed: &Testbed) -> Result<()> {
    bed.report.step("a selector moves from blue to green");
    let (vip, _) = wait(PATIENCE, || vip(&bed.paris, "colour"))?;
    let in_both = |script: &str, wanted| {
        let clusters = bed.clusters().into_iter();
        clusters
            .map(|it| it.exec(CALLER, script))
            .try_for_each(|output| says(&output?, wanted))
    };
    bed.soon("blue answers in both clusters", || {
        in_both(&call(&vip), "blue")
    })?;
    in_both(
        &format!("mkfifo /tmp/go; nc {vip} 80 <>/tmp/go >/tmp/long 2>&1 &"),
        "",
    )?;
    bed.soon("a long call is open in both", || {
        in_both("cat /tmp/long", "blue")
    })?;
    bed.paris
        .kubectl("-n shop set selector service colour run=green")?;
    bed.soon("new calls go to green", || in_both(&call(&vip), "green"))?;
    in_both("echo 1<>/tmp/go", "")?;
    bed.soon("the long calls finish", || in_both("cat /tmp/long", "done"))?;
    bed.soon(
        "the DNS name's Service and slice have the port, for an Ingress",
        || {
            let service = bed.paris.get("service colour-balanced")?;
            let slice = bed.paris.get("endpointslice colour-balanced-weft-ipv4")?;
            let has_port = |it: &Value| it[0]["name"] == "web" && it[0]["port"] == 80;
            ensure!(
                has_port(&service["spec"]["ports"]) && has_port(&slice["ports"]),
                "{service} {slice}"
            );
            Ok(())
        },
    )
}

fn warnings(bed: &Testbed) -> Result<()> {
    bed.soon(
        "the owner learns that a hostNetwork pod is no backend",
        || pods::event(&bed.paris, "on-host", "pods with hostNetwork"),
    )
}

fn change_agent(bed: &Testbed) -> Result<()> {
    bed.report
        .step("the agent changes while a NetManager is down");
    let paris = &bed.paris;
    let vips = [
        (vip(paris, "blue")?, "blue"),
        (vip(paris, "colour")?, "green"),
    ];
    let all_answer = || {
        for cluster in bed.clusters() {
            for (vip, name) in &vips {
                says(&cluster.exec(CALLER, &call(vip))?, name)?;
            }
        }
        Ok(())
    };
    bed.soon("the servers of both nodes answer", all_answer)?;
    paris.kubectl("-n weft-system set image daemonset/weft-netmanager *=localhost/weft:typo")?;
    let seen = bed.soon("a node is not ready", || {
        let nodes = bed.listed("nodes")?;
        ensure!(nodes.iter().any(|it| it["ready"] == false), "all are");
        Ok(())
    });
    bed.check("its traffic goes on under the next agent", || {
        let active = standby::active(paris)?;
        paris.kubectl(&format!(
            "-n weft-system delete pod {}",
            standby::name(&active)
        ))?;
        let start = Instant::now();
        while start.elapsed() < WATCHED {
            all_answer()?;
        }
        Ok("")
    });
    paris.kubectl("-n weft-system rollout undo daemonset/weft-netmanager")?;
    bed.soon("the node is back", || is_in_mesh(bed, paris))
        .and(seen)
}

fn call(vip: &str) -> String {
    format!("echo | nc -w 3 {vip} 80")
}

fn vip(cluster: &Cluster, service: &str) -> Result<String> {
    let slice = cluster.get(&format!("endpointslice {service}-balanced-weft-ipv4"))?;
    let address = slice["endpoints"][0]["addresses"][0].as_str();
    Ok(address.context("the slice has no address")?.to_owned())
}

fn server(name: &str, node: &str) -> Value {
    let mut pod = pods::attached(name, node);
    pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", SERVE]);
    pod
}

fn service(name: &str, pod: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": name, "namespace": "shop", "annotations": { "weft.dev/policies": "balanced" } },
        "spec": { "selector": { "run": pod }, "ports": [{ "name": "web", "port": 80, "targetPort": 8080 }] } })
}
