//! Mistakes and missing permissions: each is named where its author looks, and nothing is lost.

use anyhow::{Result, ensure};

use super::{goals, pods, refuses, says};
use crate::kubernetes::testbed::Testbed;

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("mistakes and permissions");
    of_goals(bed)?;
    of_annotations(bed)?;
    bed.check("no ServiceAccount may do more than its job", || rights(bed));
    Ok(())
}

fn of_goals(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    berlin
        .kubectl("-n shop create deployment taken-one --image=localhost/busybox:1 --replicas=0")?;
    for (what, namespace, name, extra, wanted) in [
        (
            "somebody else's Deployment",
            "shop",
            "taken",
            "",
            "is not managed by Weft",
        ),
        (
            "a closed namespace",
            "default",
            "closed",
            "",
            "value namespaces",
        ),
        ("one writer", "shop", "db", "writers: one,", "writers: one"),
        (
            "a wrong unit",
            "shop",
            "unit",
            "requests: { memory: 1MB },",
            "spec.services[0].requests.memory",
        ),
    ] {
        berlin.apply(&goals::small(namespace, name, extra))?;
        let name = format!("{name} -n {namespace}");
        bed.soon(&format!("{what} is named in the condition"), || {
            goals::shows(berlin, &name, &["False", wanted])
        })?;
        berlin.kubectl(&format!("delete meshapplication {name} --timeout=1m"))?;
    }
    berlin.kubectl("-n shop delete deployment taken-one")?;
    berlin.weft("apply -f -", &goals::small("default", "closed", ""))?;
    bed.soon("weft explain names a closed namespace", || {
        says(
            &berlin.weft("explain default/closed/one", "")?,
            "value namespaces",
        )
    })?;
    berlin.weft("delete default/closed", "")?;
    bed.check("kubectl refuses an unknown field", || {
        refuses(
            berlin.apply(&goals::small("shop", "typo", "replica: 2,")),
            "replica",
        )
    });
    bed.check(
        "weft delete leaves a cluster's application to kubectl",
        || refuses(berlin.weft("delete shop/site", ""), "in cluster berlin"),
    );
    bed.check("the CRD takes every example", || {
        bed.shell("kubectl apply --dry-run=server -f examples/")
            .map(|_| "")
    });
    Ok(())
}

fn of_annotations(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    let annotate = |words: &str| berlin.kubectl(&format!("-n shop annotate --overwrite {words}"));
    annotate("service nginx weft.dev/policies=closet")?;
    annotate("pod plain weft.dev/atach=true")?;
    bed.soon(
        "typos in annotations are events, and the Service keeps its VIPs",
        || {
            pods::event(berlin, "nginx", "\"closet\" is not a policy")?;
            pods::event(berlin, "plain", "weft.dev/atach is not recognised")?;
            pods::answers(berlin, "client", "nginx-closest").map(drop)
        },
    )?;
    annotate("service nginx weft.dev/policies=closest,balanced,sticky weft.dev/allow-hosts=true")?;
    berlin.kubectl("-n shop wait --for=create service/nginx-sticky")?;
    bed.soon("allow-hosts lets a masqueraded pod call", || {
        pods::answers(berlin, "plain", "nginx-balanced").map(drop)
    })?;
    annotate("service nginx weft.dev/policies=closest,balanced weft.dev/allow-hosts-")?;
    bed.soon("a name and a permission go with their annotations", || {
        refuses(berlin.get("service nginx-sticky"), "NotFound")?;
        refuses(pods::answers(berlin, "plain", "nginx-balanced"), "refused").map(drop)
    })
}

fn rights(bed: &Testbed) -> Result<&'static str> {
    for (account, action, may) in [
        ("agent", "create deployments -n shop", true),
        ("agent", "create deployments -n kube-system", false),
        ("agent", "patch services -n default", false),
        ("agent", "list secrets -n shop", false),
        ("agent", "patch secret/weft-leads -n weft-system", false),
        ("agent", "delete nodes", false),
        ("agent", "get pods --subresource=exec -n weft-system", false),
        ("renew", "patch secret/weft-leads -n weft-system", true),
        ("renew", "patch secret/weft-authority -n weft-system", false),
        ("netmanager", "list pods -n weft-system", false),
        ("netmanager", "get nodes", false),
        ("init", "create secrets -n weft-system", true),
        ("init", "get secrets -n shop", false),
        (
            "leave",
            "patch daemonset/weft-netmanager -n weft-system",
            true,
        ),
        ("leave", "delete deployments -n shop", false),
        ("leave", "get secrets -n weft-system", false),
    ] {
        let answer = bed.shell(&format!("kubectl auth can-i {action} --as system:serviceaccount:weft-system:weft-{account} || true"))?;
        ensure!(
            answer.starts_with(if may { "yes" } else { "no" }),
            "may weft-{account} {action}: {answer}"
        );
    }
    // RBAC lets the agent patch nodes, and a policy holds it to Weft's label and taint.
    let apply = "apply --server-side --dry-run=server --as system:serviceaccount:weft-system:weft-agent -f -";
    let node =
        r#"{"apiVersion":"v1","kind":"Node","metadata":{"name":"n1","labels":{"other":"label"}}}"#;
    refuses(bed.berlin.kubectl_with(apply, node), "weft-node-label")
}
