//! Seeded edits of a Service and its pods, and restarts of Weft, two at a time. The VIP must do no worse than the ClusterIP.

use std::{
    env,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    load::{self, Load},
    pods,
};
use crate::{
    demo::mesh::text,
    kubernetes::{
        cluster::wait,
        testbed::{PATIENCE, Testbed},
    },
};

const CALLER: &str = "churn-caller";
/// Arguments of kubectl, by default in paris.
const EDITS: [&str; 14] = [
    "set selector service churn run=churn,colour=green",
    "set selector service churn run=churn,colour=blue",
    "rollout restart deployment -l run=churn",
    "scale deployment -l run=churn --replicas=2",
    "delete pods -l run=churn --wait=false",
    r#"patch service churn -p '{"spec":{"ports":[{"port":80,"targetPort":"admin"}]}}'"#,
    r#"patch service churn -p '{"spec":{"ports":[{"name":"dns","port":53,"protocol":"UDP"}]}}'"#,
    r#"patch service churn -p '{"spec":{"ports":[{"name":"renamed","port":80}]}}'"#,
    r#"patch service churn -p '{"spec":{"type":"NodePort","sessionAffinity":"ClientIP"}}'"#,
    "annotate --overwrite service churn weft.dev/policies=closest,balanced",
    "-n weft-system rollout restart deployment/weft-agent",
    "-n weft-system rollout restart daemonset/weft-netmanager",
    "--context berlin -n weft-system rollout restart deployment/weft-agent",
    "--context berlin -n weft-system delete pod weft-lead-1",
];
const KUBECTL: &str = "kubectl --context paris -n shop";

fn deployment(colour: &str) -> Value {
    let mut pod = pods::web("churn", "");
    pod["metadata"]["labels"]["colour"] = json!(colour);
    pod["spec"]["terminationGracePeriodSeconds"] = json!(30);
    pod["spec"]["containers"][0]["lifecycle"] =
        json!({ "preStop": { "sleep": { "seconds": 20 } } });
    let labels = &pod["metadata"]["labels"];
    json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": format!("churn-{colour}"), "namespace": "shop", "labels": labels },
        "spec": { "selector": { "matchLabels": labels }, "template": { "metadata": pod["metadata"], "spec": pod["spec"] } } })
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    let seed: u64 = env::var("WEFT_SEED").map_or(Ok(1), |it| it.parse())?;
    bed.report
        .step(&format!("edits and restarts, WEFT_SEED={seed}"));
    let both = [pods::attached(CALLER, "n1"), pods::web_service("churn")];
    let servers = ["blue", "green"].map(deployment);
    pods::with(
        &[
            (&bed.berlin, &both),
            (&bed.paris, &both),
            (&bed.paris, &servers),
        ],
        || tell(bed, seed),
    )
}

fn tell(bed: &Testbed, seed: u64) -> Result<()> {
    let routes = [
        (&bed.paris, "churn"),
        (&bed.paris, "churn-balanced"),
        (&bed.berlin, "churn-balanced"),
    ];
    bed.soon("ClusterIP and VIP answer", || {
        routes
            .iter()
            .try_for_each(|(cluster, host)| pods::answers(cluster, CALLER, host).map(drop))
    })?;
    // By address, so that an overloaded DNS server counts for neither.
    let (service, vip) = (
        bed.paris.get("service churn")?,
        load::address(bed, "shop/kubernetes/churn")?,
    );
    let routes = [
        (&bed.paris, text(&service["spec"], "clusterIP")),
        (&bed.paris, &vip),
        (&bed.berlin, &vip),
    ];
    let mut loads = Vec::new();
    for (path, rate) in [("quick", 10), ("slow", 2)] {
        for (cluster, host) in routes {
            let options = format!("--answers text --rate {rate} --within 30 http://{host}/{path}");
            loads.push((
                format!("{path} calls from {}", cluster.name()),
                Load::start(cluster, CALLER, &format!("{host}-{path}"), &options)?,
            ));
        }
    }
    let mut edits = EDITS;
    edits.sort_by_key(|it| BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, it)));
    for pair in edits.chunks(2) {
        for edit in pair {
            bed.report.say(edit);
            bed.shell(&format!("{KUBECTL} {edit}"))?;
        }
        for scope in [
            "-l run=churn",
            "-n weft-system",
            "--context berlin -n weft-system",
        ] {
            bed.shell(&format!(
                "{KUBECTL} {scope} rollout status --timeout=3m deployment,daemonset,statefulset"
            ))?;
        }
        // A pod that has just exited counts as serving for a moment, for kube-proxy too. Chance would decide who calls it.
        wait(PATIENCE, || {
            ensure!(
                bed.paris
                    .list("pods -l run=churn")?
                    .iter()
                    .all(pods::is_ready),
                "a pod terminates"
            );
            Ok(())
        })?;
        // A whole slow call passes before the next edit. The loads count the failures.
        bed.paris.exec(
            CALLER,
            "bookinfo client --answers text --count 1 --within 30 http://churn/slow",
        )?;
    }
    loads.iter().try_for_each(|(_, it)| it.stop())?;
    for loads in loads.chunks(routes.len()) {
        let baseline = loads[0].1.sum()?;
        for (what, load) in &loads[1..] {
            bed.check(
                &format!("{what} fail no more by VIP than by ClusterIP"),
                || {
                    let sum = load.sum()?;
                    ensure!(
                        sum["ok"] != 0 && sum["failed"].as_u64() <= baseline["failed"].as_u64(),
                        "{sum}, against {baseline}"
                    );
                    Ok(format!(
                        "{} against {}; {} answered, the slowest in {} ms",
                        sum["failed"], baseline["failed"], sum["ok"], sum["slowest_ms"]
                    ))
                },
            );
        }
    }
    Ok(())
}
