//! Step b: packets find the services, by the policy that is in the address.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::wait::wait;

use super::{
    TIMEOUT,
    load::PAGE_TIMEOUT_S,
    mesh::{Mesh, VISITOR, text},
    report::Report,
};

/// Pages per check.
const COUNT: u64 = 20;
/// A pod that nobody linked to anything.
const STRANGER: &str = "stranger";

/// Asks for pages in every way, and in one way that must be refused.
pub(super) fn show(mesh: &Mesh, report: &Report) -> Result<()> {
    report.step("b. the address selects the policy: any instance, or the closest");
    // One page moves to its readers, so that near and far are different places. With both of its callees in the cloud
    // it would answer later than the far page, and `closest` would spill to that one.
    for slot in ["shop/bookinfo/details/0", "shop/bookinfo/productpage/1"] {
        mesh.cli(&["migrate", slot, "--to", "edge"])?;
        mesh.settled(TIMEOUT)?;
    }
    let clusters = clusters_of_pages(mesh)?;
    let (visitor, host) = ((VISITOR, "an edge pod"), ("edge-1", "an edge host"));
    for ((place, who), policy, family) in [
        (visitor, "balanced", 4),
        (visitor, "balanced", 6),
        (visitor, "closest", 4),
        (visitor, "closest", 6),
        (host, "balanced", 4),
        (host, "closest", 6),
    ] {
        let url = mesh.page(policy, family)?;
        let wanted = match policy {
            "closest" => &["edge".to_owned()],
            _ => clusters.as_slice(),
        };
        let claim = format!("{who} gets pages by the {policy} IPv{family} VIP");
        report.check(&claim, || served_by(mesh, place, &url, wanted));
    }
    // On a node with permitted callers: it knows the address and refuses only this pod.
    mesh.lab("attach", &["--node", "edge-1", "--name", STRANGER])?;
    let page = mesh.page("balanced", 4)?;
    report.check(
        "a pod without a link is refused, on the node of one that has it",
        || {
            let answer = ask(mesh, STRANGER, &page, COUNT)?;
            // A dropped packet would end in a timeout instead.
            let reasons = answer["failures"].as_object();
            let is_refused =
                reasons.is_some_and(|it| it.keys().all(|why| why.starts_with("connect:")));
            ensure!(answer["ok"] == 0 && is_refused, "{answer}");
            let slowest_us = answer["slowest_us"].as_f64().unwrap_or_default();
            Ok(format!("within {:.1} ms", slowest_us / 1e3))
        },
    );
    Ok(())
}

/// Asks until the pages come from exactly these clusters: a node may have measured its round trips while it was busy.
/// After the first page, none may fail.
fn served_by(mesh: &Mesh, place: &str, url: &str, clusters: &[String]) -> Result<String> {
    wait("the first page", TIMEOUT, || {
        let answer = ask(mesh, place, url, 1)?;
        ensure!(answer["ok"] == 1, "{}", answer["failures"]);
        Ok(())
    })?;
    let mut answer = Value::Null;
    wait(&format!("pages from {clusters:?}"), TIMEOUT, || {
        answer = ask(mesh, place, url, COUNT)?;
        let from = from(&pages(&answer));
        ensure!(
            from == clusters || answer["ok"] != COUNT,
            "they come from {from:?}"
        );
        Ok(())
    })?;
    ensure!(answer["ok"] == COUNT, "{}", answer["failures"]);
    let pages = pages(&answer).into_iter();
    let pages: Vec<_> = pages
        .map(|(node, count)| format!("{count} by {node}"))
        .collect();
    Ok(pages.join(", "))
}

fn ask(mesh: &Mesh, place: &str, url: &str, count: u64) -> Result<Value> {
    let (count, within) = (
        format!("--count={count}"),
        format!("--within={PAGE_TIMEOUT_S}"),
    );
    mesh.exec(place, &["bookinfo", "client", url, &count, &within])
}

/// The clusters in which pages are served, in order.
fn clusters_of_pages(mesh: &Mesh) -> Result<Vec<String>> {
    let mut clusters: Vec<String> = mesh
        .get("bindings")?
        .iter()
        .filter(|binding| text(binding, "slot").starts_with("shop/bookinfo/productpage#"))
        .map(|binding| text(binding, "cluster").to_owned())
        .collect();
    clusters.sort();
    clusters.dedup();
    clusters.first().context("no page is bound")?;
    Ok(clusters)
}

/// Page counts by serving node.
fn pages(answer: &Value) -> BTreeMap<String, u64> {
    let served = answer["served"].as_object();
    let pages = served.into_iter().flatten().filter_map(|(place, count)| {
        let node = place.strip_prefix("productpage@")?;
        Some((node.to_owned(), count.as_u64()?))
    });
    pages.collect()
}

/// The clusters of nodes that are named `CLUSTER-NUMBER`.
fn from(pages: &BTreeMap<String, u64>) -> Vec<String> {
    let clusters = pages.keys().map(|node| match node.rsplit_once('-') {
        Some((cluster, _)) => cluster.to_owned(),
        None => node.clone(),
    });
    let mut clusters: Vec<String> = clusters.collect();
    clusters.dedup();
    clusters
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pages_are_counted_by_node_and_their_clusters_named_once() {
        let answer = json!({ "served": {
            "details@cloud-1": 9, "productpage@cloud-1": 3, "productpage@cloud-2": 1,
            "productpage@edge-1": 5 } });
        let pages = pages(&answer);
        assert_eq!(pages["cloud-1"], 3);
        assert_eq!(pages.len(), 3);
        assert_eq!(from(&pages), ["cloud", "edge"]);
    }
}
