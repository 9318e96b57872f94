//! Goal files by kubectl: nginx applied in berlin, Bookinfo in paris.

use std::fs;

use anyhow::{Result, ensure};

use super::{
    load::{self, BOOKS, SITE},
    pods, says,
};
use crate::{
    build,
    kubernetes::{
        cluster::Cluster,
        testbed::{BOOKINFO, Testbed},
    },
};

pub(super) const SITE_PODS: &str = "app.kubernetes.io/part-of=site";

fn example(path: &str) -> Result<String> {
    Ok(fs::read_to_string(
        build::root().join("examples").join(path),
    )?)
}

/// An application with one idle service; `extra` are more of its fields, each with a comma behind it.
pub(super) fn small(namespace: &str, name: &str, extra: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name}, namespace: {namespace} }}\n\
         spec: {{ services: [{{ name: one, image: {BOOKINFO}, {extra} command: [bookinfo, idle] }}] }}\n"
    )
}

/// Fails unless the status of a MeshApplication is about its newest generation and says all of `wanted`.
pub(super) fn shows(cluster: &Cluster, name: &str, wanted: &[&str]) -> Result<()> {
    let object = cluster.get(&format!("meshapplication {name}"))?;
    let status = &object["status"];
    ensure!(
        status["observedGeneration"] == object["metadata"]["generation"],
        "its status is old: {status}"
    );
    wanted
        .iter()
        .try_for_each(|it| says(&status.to_string(), it))
}

/// Fails unless the site runs in this cluster alone.
pub(super) fn site_is_in(bed: &Testbed, cluster: &Cluster) -> Result<()> {
    shows(
        &bed.berlin,
        "site",
        &["Running", &format!("\"{}\"", cluster.name())],
    )?;
    pods::ready(cluster, SITE_PODS, 1).map(drop)
}

pub(super) fn serves(bed: &Testbed, service: &str) -> Result<()> {
    pods::answers(&bed.berlin, "client", &load::address(bed, service)?).map(drop)
}

/// Reads the pods' rules and sends nothing. The plugin's own tests try them on a mock.
pub(super) fn only_the_site_is_kept_from_metadata(bed: &Testbed) -> Result<()> {
    let site = pods::ready(&bed.berlin, SITE_PODS, 1)?;
    for pod in site.iter().map(String::as_str).chain(["client"]) {
        let rules = bed.berlin.exec(pod, "busybox ip rule")?;
        ensure!(
            rules.contains("to 169.254.169.254") == site.contains(pod),
            "{pod}: {rules}"
        );
    }
    Ok(())
}

pub(super) fn apply(bed: &Testbed) -> Result<()> {
    bed.report.step("goal files by kubectl apply");
    // Smaller, and blind to latency: all nodes share this machine's processors, so their round trips are noise.
    let bookinfo = example("bookinfo/bookinfo.yaml")?
        .replace(
            "      command:",
            &format!("      image: {BOOKINFO}\n      command:"),
        )
        // The loads' own timeout: pods that start in an upgrade starve the relays for seconds.
        .replace(
            "bookinfo, productpage",
            "bookinfo, productpage, --within=10",
        )
        .replace("bookinfo, reviews", "bookinfo, reviews, --within=10")
        .replace("0m,", "m,")
        .replace("maxLatency: 100ms, ", "")
        .replace("latency: 1,", "latency: 0,")
        .replace("tier: [edge]", "residency: [de]")
        .replace("toHostsOf: edge", "toNamespace: shop");
    bed.paris.apply(&bookinfo)?;
    let table = bed.follow("Apply")?;
    bed.check(
        "kubectl get shows the site ready in the cheaper cluster",
        || {
            says(
                &table.split_whitespace().collect::<Vec<_>>().join(" "),
                "site True Running 1/1 berlin",
            )
            .map(|()| "")
        },
    );
    bed.soon(
        "Bookinfo, applied in paris, runs and serves its page",
        || {
            shows(&bed.paris, "bookinfo", &["Running", "9/9"])?;
            serves(bed, BOOKS)?;
            serves(bed, SITE)
        },
    )?;
    bed.check("a second apply changes nothing", || {
        let version = || {
            anyhow::Ok(
                bed.berlin.get("meshapplication site")?["metadata"]["resourceVersion"].take(),
            )
        };
        let before = version()?;
        says(
            &bed.berlin.apply(&example("kubernetes/site.yaml")?)?,
            "unchanged",
        )?;
        ensure!(version()? == before, "the object was written");
        Ok("")
    });
    Ok(())
}

pub(super) fn moves(bed: &Testbed) -> Result<()> {
    bed.report.step("moves between the clusters, under load");
    load::under(bed, &[(SITE, 100), (BOOKS, 5)], || {
        bed.berlin
            .weft("migrate shop/bookinfo/details/0 --to paris", "")?;
        bed.follow("Apply")?;
        bed.soon(
            "weft migrate moves the site, and a service of Bookinfo, to paris",
            || {
                pods::ready(&bed.paris, "app.kubernetes.io/name=details", 1)?;
                site_is_in(bed, &bed.paris)
            },
        )?;
        let site = example("kubernetes/site.yaml")?.replace("release 1", "release 2");
        bed.berlin.apply(&site)?;
        bed.soon("another configuration file takes effect", || {
            site_is_in(bed, &bed.paris)?;
            let pages = pods::answers(&bed.berlin, "client", &load::address(bed, SITE)?)?;
            ensure!(pages.iter().eq(["release 2"]), "{pages:?}");
            Ok(())
        })?;
        bed.berlin
            .apply(&site.replace("cost: 1", "cost: 9, energy: 1"))?;
        bed.soon("other weights move it back to berlin", || {
            site_is_in(bed, &bed.berlin)
        })
    })
}

pub(super) fn delete(bed: &Testbed) -> Result<()> {
    bed.report.step("kubectl delete");
    bed.paris
        .kubectl("-n shop delete meshapplication bookinfo --timeout=2m")?;
    bed.check(
        "the deletion has waited for the pods in both clusters",
        || {
            for cluster in bed.clusters() {
                pods::ready(cluster, "app.kubernetes.io/part-of=bookinfo", 0)?;
            }
            Ok("")
        },
    );
    Ok(())
}
