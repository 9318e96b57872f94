//! A ServiceExport in paris, and calls to its import in berlin. The conformance suite covers the rest, and DNS.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    pods::{self, list},
    refuses,
};
use crate::kubernetes::{
    cluster::{Cluster, wait},
    testbed::Testbed,
};

const TIMEOUT: Duration = Duration::from_secs(40);
const GROUP: &str = "multicluster.x-k8s.io";
const CALLER: &str = "mcs-caller";
const SERVERS: [&str; 2] = ["mcs-0", "mcs-1"];
const NGINX: &str = "echo 'events {} http { server { listen 8080; access_log off; return 200 \"$hostname\\n\"; } }' > /tmp/nginx.conf; exec nginx -c /tmp/nginx.conf -g 'daemon off;'";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("ServiceExport and ServiceImport");
    let crds = list(&["ServiceExport", "ServiceImport"].map(crd));
    let mut servers = SERVERS.map(server).to_vec();
    servers.extend([service("mcs", None), service("mcs-headless", Some("None"))]);
    let (servers, caller) = (list(&servers), list(&[attached(CALLER)]));
    let seen = (|| {
        for cluster in bed.clusters() {
            cluster.apply(&crds)?;
        }
        bed.paris.apply(&servers)?;
        bed.berlin.apply(&caller)?;
        tell(bed)
    })();
    let delete = "delete --ignore-not-found --wait=false -f -";
    bed.paris.kubectl_with(delete, &servers)?;
    bed.berlin.kubectl_with(delete, &caller)?;
    for cluster in bed.clusters() {
        cluster.kubectl_with(delete, &crds)?;
    }
    seen
}

fn tell(bed: &Testbed) -> Result<()> {
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    let exports = list(&["mcs", "mcs-headless"].map(|name| {
        json!({ "apiVersion": format!("{GROUP}/v1beta1"), "kind": "ServiceExport", "metadata": { "name": name, "namespace": "shop" } })
    }));
    // The CRD takes a moment to be served.
    wait(TIMEOUT, || paris.apply(&exports))?;
    let mut address = String::new();
    bed.soon(
        "a cluster that exports nothing calls the import's address",
        || {
            address = import_address(berlin)?;
            let answers = pods::answers(berlin, CALLER, &address)?;
            ensure!(answers.iter().eq(SERVERS), "{answers:?} answer");
            Ok(())
        },
    )?;
    bed.soon("the export is valid, ready and without conflict", || {
        let conditions = paris.get("serviceexport mcs")?["status"]["conditions"].take();
        let states = conditions.as_array().into_iter().flatten();
        let states: Vec<_> = states.map(|it| json!([it["type"], it["status"]])).collect();
        let wanted = json!([["Valid", "True"], ["Ready", "True"], ["Conflict", "False"]]);
        ensure!(json!(states) == wanted, "{conditions}");
        Ok(())
    })?;
    bed.soon(
        "each pod of a headless Service answers at its own address, also on its real port",
        || {
            let slice = berlin.get("endpointslice mcs-headless.paris.weft-ipv4")?;
            for name in SERVERS {
                let mut endpoints = slice["endpoints"].as_array().into_iter().flatten();
                let endpoint = endpoints.find(|it| it["hostname"] == name);
                let address = endpoint.and_then(|it| it["addresses"][0].as_str());
                let address = address.with_context(|| format!("no {name} in {slice}"))?;
                for port in [80, 8080] {
                    let answers = pods::answers(berlin, CALLER, &format!("{address}:{port}"))?;
                    ensure!(answers.iter().eq([name]), "{answers:?} answer for {name}");
                }
            }
            Ok(())
        },
    )?;
    paris.kubectl_with("delete -f -", &exports)?;
    bed.soon("imports, slices and the address go with the export", || {
        for cluster in bed.clusters() {
            let mut left = cluster.list("serviceimports")?;
            left.extend(cluster.list("endpointslices -l weft.dev/import-of")?);
            ensure!(left.is_empty(), "{} has {left:?}", cluster.name());
        }
        refuses(pods::answers(berlin, CALLER, &address), "").map(drop)
    })
}

fn import_address(cluster: &Cluster) -> Result<String> {
    let spec = cluster.get("serviceimport mcs")?["spec"].take();
    let address = spec["ips"][0].as_str();
    Ok(address
        .with_context(|| format!("no address in {spec}"))?
        .to_owned())
}

/// A CRD without a schema. A group below x-k8s.io needs no approval.
pub(super) fn crd(kind: &str) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    json!({ "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": format!("{plural}.{GROUP}") },
        "spec": { "group": GROUP, "scope": "Namespaced", "names": { "kind": kind, "plural": plural },
            "versions": [{ "name": "v1beta1", "served": true, "storage": true, "subresources": { "status": {} },
                "schema": { "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } } }] } })
}

fn attached(name: &str) -> Value {
    let mut pod = pods::idle(name, "n1");
    pod["metadata"]["annotations"] = json!({ "weft.dev/attach": "true" });
    pod
}

/// A pod that answers with its hostname.
fn server(name: &str) -> Value {
    let mut pod = attached(name);
    pod["metadata"]["labels"]["app"] = json!("mcs");
    pod["spec"]["hostname"] = json!(name);
    pod["spec"]["subdomain"] = json!("mcs-headless");
    pod["spec"]["containers"][0]["image"] = json!("nginx:1.22");
    pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", NGINX]);
    pod
}

fn service(name: &str, cluster_ip: Option<&str>) -> Value {
    let mut service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name, "namespace": "shop" },
        "spec": { "selector": { "app": "mcs" }, "ports": [{ "port": 80, "targetPort": 8080 }] } });
    if let Some(cluster_ip) = cluster_ip {
        service["spec"]["clusterIP"] = json!(cluster_ip);
    }
    service
}
