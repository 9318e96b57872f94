//! Traefik in berlin serves an annotated Service, an import and a MeshApplication, whose pods are in paris.

use std::fs;

use anyhow::Result;
use serde_json::{Value, json};

use super::{multicluster::crd, pods, says};
use crate::{
    conda,
    debian::cache,
    kubernetes::{
        cluster::wait,
        image,
        testbed::{PATIENCE, Testbed},
    },
};

const IMAGE: &str = "localhost/traefik:1";
/// The start of each backend's hostname, and its Service.
const BACKENDS: [(&str, &str); 3] = [
    ("annotated", "annotated-balanced"),
    ("exported", "exported-clusterset"),
    ("page", "page-web-balanced"),
];

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("an Ingress in front of VIPs");
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    let (prefix, images) = (cache("traefik")?.join("3.7.1"), bed.folder.join("traefik"));
    if !prefix.join("bin/traefik").exists() {
        conda::install(&["traefik=3.7.1"], &prefix)?;
    }
    fs::create_dir_all(&images)?;
    image::write_built(
        (IMAGE, &["traefik"]),
        &prefix.join("bin"),
        &images.join("traefik.tar"),
    )?;
    berlin.import(&images)?;

    let mut exported = pods::web_service("exported");
    exported["metadata"]["annotations"] = Value::Null;
    let servers = [
        pods::web("annotated", "n1"),
        pods::web("exported", "n2"),
        exported,
    ];
    let both = [
        pods::web_service("annotated"),
        crd("ServiceExport"),
        crd("ServiceImport"),
    ];
    let web = json!({ "name": "web", "image": "nginx:1.22", "entrypoint": servers[0]["spec"]["containers"][0]["command"],
        "ports": [{ "name": "web", "port": 80, "targetPort": 8080 }], "constraints": { "cluster": ["paris"] } });
    let goal = pods::application(
        "page",
        &json!({ "services": [web], "grants": [{ "toNamespace": "shop" }] }),
    );
    pods::with(
        &[
            (paris, &servers),
            (paris, &both),
            (berlin, &both),
            (berlin, &[goal]),
            (berlin, &controller()),
        ],
        || {
            let export = json!({ "apiVersion": "multicluster.x-k8s.io/v1beta1", "kind": "ServiceExport", "metadata": { "name": "exported", "namespace": "shop" } });
            wait(PATIENCE, || paris.apply(&export.to_string()))?;
            BACKENDS.into_iter().try_for_each(|(name, service)| {
                bed.soon(
                    &format!("Traefik serves {service} from the other cluster"),
                    || {
                        says(
                            &berlin.exec(
                                "traefik",
                                &format!("timeout 5 wget -qO- http://127.0.0.1:8000/{name}"),
                            )?,
                            name,
                        )
                    },
                )
            })
        },
    )?;
    bed.soon("the names go with their objects", || {
        let left = berlin.kubectl("-n shop get services -o name")?;
        anyhow::ensure!(BACKENDS.iter().all(|it| !left.contains(it.1)), "{left}");
        Ok(())
    })
}

fn controller() -> [Value; 5] {
    let (metadata, rbac) = (
        json!({ "name": "traefik", "namespace": "shop" }),
        "rbac.authorization.k8s.io/v1",
    );
    let mut pod = pods::attached("traefik", "n1");
    pod["spec"]["serviceAccountName"] = json!("traefik");
    pod["spec"]["automountServiceAccountToken"] = json!(true);
    pod["spec"]["containers"][0]["image"] = json!(IMAGE);
    pod["spec"]["containers"][0]["command"] = json!([
        "traefik",
        "--providers.kubernetesingress",
        "--entrypoints.web.address=:8000",
        "--global.checknewversion=false"
    ]);
    let paths = BACKENDS.map(|(name, service)| json!({ "path": format!("/{name}"), "pathType": "Prefix", "backend": { "service": { "name": service, "port": { "number": 80 } } } }));
    [
        json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata }),
        json!({ "apiVersion": rbac, "kind": "ClusterRole", "metadata": metadata, "rules": [{ "apiGroups": ["*"], "resources": ["*"], "verbs": ["get", "list", "watch"] }] }),
        json!({ "apiVersion": rbac, "kind": "ClusterRoleBinding", "metadata": metadata, "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "traefik" },
            "subjects": [{ "kind": "ServiceAccount", "name": "traefik", "namespace": "shop" }] }),
        json!({ "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": metadata, "spec": { "rules": [{ "http": { "paths": paths } }] } }),
        pod,
    ]
}
