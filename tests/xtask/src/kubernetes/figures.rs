//! `cargo xtask bench kubernetes`: the cost of Weft in a real cluster, beside the same cluster without it.

use std::{fs, time::Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, wait},
    stories::{self, pods},
    testbed::{BOOKINFO, PATIENCE, Testbed},
    verdict,
};
use crate::{
    bench::BenchArgs,
    build,
    demo::{mesh::text, report::Report},
    host,
};

const DEPLOYMENTS: usize = 50;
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
    let bed = Testbed::up(&build::release()?, Report::new(args.json))?;
    stories::install(&bed)?;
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
    let (manifests, mut ratios) = (manifests(), Vec::new());
    for round in 0..args.rounds as usize {
        let mut took = [0.0; 2];
        for case in [round % 2, 1 - round % 2] {
            took[case] = start_s(&berlin, &manifests[case])?;
        }
        report.say(&format!(
            "kubectl alone {:.1} s, through Weft {:.1} s",
            took[0], took[1]
        ));
        ratios.push(took[1] / took[0]);
    }
    let ratio = median(ratios)?;
    gate(
        "50 Deployments take at most 1.3 times as long through Weft",
        ratio <= 1.3,
        format!("{ratio:.2}"),
    );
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

/// The same pods as plain Deployments, and as a goal file.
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

/// Seconds from `kubectl apply` until all pods are ready; leaves none behind.
fn start_s(cluster: &Cluster, manifest: &str) -> Result<f64> {
    let start = Instant::now();
    cluster.apply(manifest)?;
    wait(PATIENCE, || pods::ready(cluster, LABEL, DEPLOYMENTS))?;
    let took = start.elapsed();
    cluster.kubectl_with("delete --timeout=3m -f -", manifest)?;
    wait(PATIENCE, || pods::ready(cluster, LABEL, 0))?;
    Ok(took.as_secs_f64())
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
