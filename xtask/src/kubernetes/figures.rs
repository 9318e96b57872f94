//! `cargo xtask bench kubernetes`: the cost of Weft in a real cluster, beside the same cluster without it.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, NODES, wait},
    stories,
    testbed::{BOOKINFO, PATIENCE, Testbed},
    tools::with_metrics_server,
    verdict,
};
use crate::{
    bench::BenchArgs,
    build,
    demo::{mesh::text, report::Report},
    host,
};

const DEPLOYMENTS: usize = 100;
/// The member cluster of the K-Oakestra thesis has so many nodes.
const THESIS_NODES: f64 = 6.0;
const TIMEOUT: Duration = Duration::from_secs(600);
const LABEL: &str = "app.kubernetes.io/part-of=many";

/// Twenty ADDs of the bridge plugin and of weft-cni behind it; a line of microseconds for each pair.
const ADDS: &str = r#"export CNI_PATH=/opt/cni/bin CNI_IFNAME=eth0
bridge='{"cniVersion":"1.0.0","name":"bench","type":"bridge","bridge":"bench0","ipam":{"type":"host-local","subnet":"192.0.2.0/24"}}'
for i in $(seq 20); do
  ip netns add bench$i
  export CNI_CONTAINERID=bench$i CNI_NETNS=/run/netns/bench$i CNI_COMMAND=ADD
  a=${EPOCHREALTIME/./}
  result=$($CNI_PATH/bridge <<<"$bridge")
  b=${EPOCHREALTIME/./}
  weft='{"cniVersion":"1.0.0","name":"bench","type":"weft-cni","ifname":"net1","prevResult":'$result'}'
  $CNI_PATH/weft-cni <<<"$weft" >/dev/null
  echo $((b - a)) $((${EPOCHREALTIME/./} - b))
  CNI_COMMAND=DEL
  $CNI_PATH/weft-cni <<<"$weft"
  $CNI_PATH/bridge <<<"$bridge"
  ip netns del bench$i
done"#;

pub(crate) fn bench(args: &BenchArgs) -> Result<()> {
    let built = args.binaries.clone().map_or_else(build::release, Ok)?;
    let bed = Testbed::up(&built, Report::new(args.json))?;
    stories::install(&bed)?;
    stories::join(&bed)?;
    let ([netmanager, tunnels, agents], _) = with_metrics_server(&bed.paris, || {
        wait(PATIENCE, || working_sets_mib(&bed.paris))
    })?;
    bed.berlin.weft("cluster drain paris", "")?;
    let Testbed {
        berlin,
        paris,
        report,
        ..
    } = bed;
    drop(paris);
    report.step(&host::machine());
    let gate = |claim: &str, holds: bool, figure: String| {
        report.claim(claim, if holds { Ok(figure) } else { Err(figure) })
    };
    let idle = THESIS_NODES * (netmanager + tunnels) + 2.0 * agents;
    gate(
        "an idle member cluster of six nodes takes less than 296 MiB",
        idle < 296.0,
        format!(
            "{idle:.0} MiB: six NetManagers of {netmanager:.1}, six tunnels of {tunnels:.1}, two agents of {agents:.1}"
        ),
    );
    let times = berlin.on("n2", ADDS)?;
    let column = |first| {
        median(
            times
                .split_whitespace()
                .skip(first)
                .step_by(2)
                .filter_map(|it| it.parse().ok())
                .collect(),
        )
    };
    let (bridge_ms, weft_ms) = (column(0)? / 1e3, column(1)? / 1e3);
    gate(
        "weft-cni adds at most 20 ms to an ADD",
        weft_ms <= 20.0,
        format!("{weft_ms:.1} ms, bridge {bridge_ms:.1} ms"),
    );
    let (manifests, mut rounds) = (manifests(), Vec::new());
    for round in 0..args.rounds as usize {
        let mut took = [[0.0; 2]; 2];
        for case in [round % 2, 1 - round % 2] {
            took[case] = deploy_and_delete_s(&berlin, &manifests[case]).with_context(|| {
                let findings = berlin
                    .weft("diagnose", "")
                    .unwrap_or_else(|it| format!("{it:#}"));
                format!(
                    "round {round}, {}: {findings}",
                    ["kubectl alone", "through Weft"][case]
                )
            })?;
        }
        report.say(&format!(
            "seconds to deploy and delete: kubectl alone {:.1?}, through Weft {:.1?}",
            took[0], took[1]
        ));
        rounds.push(took);
    }
    for (step, (verb, most)) in [("deploying", 1.2), ("deleting", 1.2)]
        .into_iter()
        .enumerate()
    {
        let ratio = median(
            rounds
                .iter()
                .map(|[plain, weft]| weft[step] / plain[step])
                .collect(),
        )?;
        gate(
            &format!(
                "{verb} {DEPLOYMENTS} services takes at most {most} times as long through Weft"
            ),
            ratio <= most,
            format!("{ratio:.2}"),
        );
    }
    for (part, most) in [("netmanager", 96), ("agent", 40)] {
        let peak = peak_mib(&berlin, part)?;
        gate(
            &format!("the {part}'s container stays under {most} MiB"),
            peak < most,
            format!("{peak} MiB"),
        );
    }
    report.print();
    if args.gate { verdict(&report) } else { Ok(()) }
}

fn median(mut values: Vec<f64>) -> Result<f64> {
    values.sort_by(f64::total_cmp);
    values
        .get(values.len() / 2)
        .copied()
        .context("nothing was measured")
}

/// One set of pods in two forms: as plain Deployments, and as a goal file.
fn manifests() -> [String; 2] {
    let (mut plain, mut services) = (String::new(), Vec::new());
    for number in 0..DEPLOYMENTS {
        let name = format!("s{number}");
        let mut container =
            json!({ "name": name, "image": BOOKINFO, "command": ["bookinfo", "details"] });
        let mut service = container.clone();
        service["ports"] = json!([{ "name": "http", "port": 9080 }]);
        services.push(service);
        container["readinessProbe"] = json!({ "tcpSocket": { "port": 9080 }, "periodSeconds": 1 });
        let labels = json!({ "app.kubernetes.io/part-of": "many", "app": name });
        plain += &json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name, "namespace": "shop" }, "spec": {
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": { "containers": [container] } },
        }}).to_string();
    }
    let goal = json!({ "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication",
        "metadata": { "name": "many", "namespace": "shop" }, "spec": { "services": services } });
    [plain, goal.to_string()]
}

/// Seconds from `kubectl apply` until all pods are ready, and from `kubectl delete` until all are gone.
fn deploy_and_delete_s(cluster: &Cluster, manifest: &str) -> Result<[f64; 2]> {
    let time = |command: &str, wanted: usize| {
        let start = Instant::now();
        cluster.kubectl_with(command, manifest)?;
        wait(TIMEOUT, || {
            // The server's table costs far less than the pods' JSON.
            let pods = cluster.kubectl(&format!("-n shop get pods --no-headers -l {LABEL}"))?;
            let counts = [pods.lines().count(), pods.matches(" 1/1 ").count()];
            ensure!(counts == [wanted; 2], "{counts:?} pods exist and are ready");
            Ok(())
        })
        .with_context(|| format!("after kubectl {command}"))?;
        anyhow::Ok(start.elapsed().as_secs_f64())
    };
    Ok([
        time("apply -f -", DEPLOYMENTS)?,
        time("delete --timeout=10m -f -", 0)?,
    ])
}

/// The mean working sets of the NetManagers, the tunnels and the two agents. A NetManager's includes its eBPF maps.
fn working_sets_mib(cluster: &Cluster) -> Result<[f64; 3]> {
    let mean = |part: &str, count: usize| {
        let pods = cluster.list(&format!(
            "podmetrics -n weft-system -l app.kubernetes.io/name=weft-{part}"
        ))?;
        let sizes = pods.iter().filter_map(|pod| {
            let memory = text(&pod["containers"][0]["usage"], "memory");
            let number = |unit| memory.strip_suffix(unit)?.parse::<f64>().ok();
            number("Mi").or_else(|| Some(number("Ki")? / 1024.0))
        });
        let sizes: Vec<f64> = sizes.collect();
        ensure!(
            sizes.len() == count,
            "not all pods of weft-{part} are measured"
        );
        Ok(sizes.iter().sum::<f64>() / count as f64)
    };
    Ok([
        mean("netmanager", NODES.len())?,
        mean("tunnels", NODES.len())?,
        mean("agent", 2)?,
    ])
}

/// The highest charge of a part's pods since their start: processes, eBPF maps and page cache.
fn peak_mib(cluster: &Cluster, part: &str) -> Result<u64> {
    let peak = |pod: &Value| {
        let (node, uid) = (
            text(&pod["spec"], "nodeName"),
            text(&pod["metadata"], "uid"),
        );
        let path = format!(
            "/sys/fs/cgroup/memory/k8s-{}-{node}/kubepods/burstable/pod{uid}/memory.max_usage_in_bytes",
            cluster.name()
        );
        Ok(fs::read_to_string(&path)
            .context(path)?
            .trim()
            .parse::<u64>()?
            >> 20)
    };
    let pods = cluster.list(&format!(
        "pods -n weft-system -l app.kubernetes.io/name=weft-{part}"
    ))?;
    let peaks: Result<Vec<u64>> = pods.iter().map(peak).collect();
    peaks?.into_iter().max().context("there is no such pod")
}
