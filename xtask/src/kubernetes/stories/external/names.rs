//! Names in a cluster that holds no object, Services that lead out of the mesh or into it, and gRPC's round robin.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::json;

use super::{apply, exec, pods, says};
use crate::{
    demo::mesh::Mesh,
    kubernetes::{cluster::Cluster, sites::Sites},
    manual::Manual,
};

const GRPC: &str = include_str!("rpc.py");

pub(super) fn show(sites: &Sites, mesh: &Mesh, cluster: &Cluster) -> Result<()> {
    cluster.apply(&pods::attached("client", "n1").to_string())?;
    grpc(sites, mesh, cluster)?;
    services(sites, mesh, cluster)
}

fn grpc(sites: &Sites, mesh: &Mesh, cluster: &Cluster) -> Result<()> {
    sites.report.step("gRPC");
    let update = |replicas: u32, version: &str| {
        let program = |name| {
            json!({ "name": name, "command": ["/usr/bin/python3", "-u", "/run/rpc.py", name],
            "files": [{ "path": "/run/rpc.py", "content": GRPC }], "constraints": { "cluster": "office" }, "minReadySeconds": 1 })
        };
        let (mut api, mut client) = (program("api"), program("client"));
        (api["replicas"], api["env"], api["policies"]) = (
            json!(replicas),
            json!({ "V": version }),
            json!(["instance"]),
        );
        api["ports"] = json!([{ "name": "grpc", "port": 50051 }]);
        client["dependsOn"] = json!([{ "service": "api", "condition": "ready" }]);
        let spec = json!({ "services": [api, client], "links": [{ "from": "client", "to": "api" }], "grants": [{ "toNamespace": "shop" }] });
        apply(mesh, "rpc", &spec, &["--wait"])?.succeeded()
    };
    let log = |lines: &str| {
        anyhow::Ok(
            mesh.attempt(&["logs", "shop/rpc/client", "--tail", lines])?
                .succeeded()?
                .stdout,
        )
    };
    let uses_all = |version: &str| {
        let log = log("30")?;
        let answers = BTreeSet::from_iter(log.lines().filter_map(|it| it.rsplit(' ').next()));
        ensure!(
            answers.iter().copied().eq(&(0..3)
                .map(|it| format!("{version}{it}"))
                .collect::<Vec<_>>()),
            "{answers:?}"
        );
        Ok(())
    };
    update(1, "a")?;
    update(3, "a")?;
    sites.soon(
        "round_robin uses all three replicas after a scale-out",
        || uses_all("a"),
    )?;
    update(3, "b")?;
    sites.soon("and after an update", || uses_all("b"))?;
    sites.report.check("no call has failed", || {
        let log = log("100000")?;
        let failed = Vec::from_iter(log.lines().filter(|it| it.contains("failed")));
        ensure!(failed.is_empty(), "{failed:?}");
        Ok(format!("of {}", log.lines().count()))
    });
    let resolved = sites.soon(
        "a pod of another cluster gets the three addresses by one name",
        || {
            let answer = cluster.exec(
                "client",
                "nslookup -type=a rpc-api-instance.shop.svc.cluster.local",
            )?;
            ensure!(answer.matches("Name:").count() == 3, "{answer}");
            Ok(())
        },
    );
    mesh.attempt(&["delete", "shop/rpc"])?.succeeded()?;
    resolved.map(drop)
}

fn services(sites: &Sites, mesh: &Mesh, cluster: &Cluster) -> Result<()> {
    sites.report.step("Services");
    let web = json!({ "name": "web", "command": ["weft", "lab", "mock", "web"], "constraints": { "cluster": "office" },
        "ports": [{ "name": "http", "port": 80, "targetPort": 8080 }], "minReadySeconds": 0 });
    apply(
        mesh,
        "site",
        &json!({ "services": [web], "grants": [{ "toNamespace": "shop" }] }),
        &["--wait"],
    )?
    .succeeded()?;
    cluster.apply(
        &Manual::in_language("docs/kubernetes/services.md", "yaml")?
            .take("Keep an existing name")?,
    )?;
    for host in ["site-web-balanced", "web"] {
        sites.soon(&format!("a pod calls a host's service as {host}"), || {
            says(
                &cluster.exec("client", &format!("timeout 5 wget -qO- http://{host}"))?,
                "web on office-1",
            )
        })?;
    }

    let start = format!(
        "setsid -f '{}' lab mock machine &>/dev/null; ip -4 -br address show eth0",
        mesh.program().display()
    );
    let line = cluster.on("plain", &start)?;
    let address = line
        .split([' ', '/'])
        .find(|it| it.contains('.'))
        .unwrap_or_default();
    let manual = Manual::in_language("docs/external.md", "yaml")?.take("On Kubernetes")?;
    cluster.apply(
        &manual
            .replace("192.168.1.20", address)
            .replace("db.plant.internal", "machine.shop.svc.cluster.local"),
    )?;
    let caller = json!({ "name": "host", "command": ["sleep", "infinity"], "constraints": { "cluster": "office" }, "minReadySeconds": 0 });
    let links = ["machine", "named"]
        .map(|it| json!({ "from": "host", "to": format!("shop/kubernetes/{it}") }));
    let own = |name, port: u16| {
        json!({ "name": name, "addresses": [address], "ports": [{ "name": "http", "port": 80, "targetPort": port }],
        "constraints": { "cluster": cluster.name() } })
    };
    let links = [&links[..], &[json!({ "from": "host", "to": "open" })]].concat();
    let spec =
        json!({ "services": [caller, own("open", 8080), own("closed", 81)], "links": links });
    apply(mesh, "far", &spec, &[])?.succeeded()?;
    for (what, host) in [
        (
            "a Service with hand-written slices",
            "machine.kubernetes:80",
        ),
        ("a Service of type ExternalName", "named.kubernetes:8080"),
        ("a goal's forwarder in a pod", "open:80"),
    ] {
        sites.soon(
            &format!("a host reaches the cluster's LAN by {what}"),
            || {
                says(
                    &exec(
                        mesh,
                        "far/host",
                        &["curl", "-fsS", "-m", "5", &format!("http://{host}/")],
                    )?,
                    "machine on",
                )
            },
        )?;
    }
    retarget(sites, cluster, address)?;
    sites.soon("a pod's condition says that its target refuses", || {
        says(
            &json!(mesh.get("bindings")?).to_string(),
            ":81 refuses connections",
        )
    })?;
    cluster.kubectl("-n shop annotate service machine named weft.dev/policies-")?;
    mesh.attempt(&["delete", "shop/site"])?.succeeded()?;
    sites
        .soon(
            "forwarders go with the annotation, and names with their goal",
            || {
                let left = cluster.kubectl("-n shop get deployments,services -o name")?;
                ensure!(
                    !left.contains("-weft-forwarder") && !left.contains("-balanced"),
                    "{left}"
                );
                Ok(())
            },
        )
        .map(drop)
}

/// Adds an address to the hand-written slice.
fn retarget(sites: &Sites, cluster: &Cluster, address: &str) -> Result<()> {
    const PODS: &str = "-n shop get pods -l weft.dev/forwarder-of=machine -o name";
    let before = cluster.kubectl(PODS)?;
    let added = format!("{}.99", address.rsplit_once('.').unwrap_or_default().0);
    let slice = json!({ "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": { "name": "machine-1", "namespace": "shop", "labels": { "kubernetes.io/service-name": "machine" } },
        "ports": [{ "name": "http", "port": 8080 }], "endpoints": [{ "addresses": [address] }, { "addresses": [added] }] });
    cluster.apply(&slice.to_string())?;
    let followed = sites.soon("the same pods take another address", || {
        says(
            &cluster.kubectl("-n shop logs deployment/machine-weft-forwarder")?,
            &added,
        )?;
        ensure!(cluster.kubectl(PODS)? == before, "the pods were replaced");
        Ok(())
    });
    followed.map(drop)
}
