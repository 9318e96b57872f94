//! QONNECT's experiment on nine Kubernetes clusters of one node: the events of `examples/scenarios/nine-clusters.yaml`, under load.

use std::{fs, thread, time::Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    load::{Load, once_text},
    pods,
};
use crate::{
    demo::{
        mesh::{text, vip},
        report::seconds,
    },
    kubernetes::{image::WEFT, sites::Sites},
};

const TIERS: [&str; 3] = ["cloud", "fog", "edge"];
/// Nodes and requests have this fraction of the scenario's CPU, so that the largest node fits into two cores.
const CPU_DIVISOR: usize = 5;
/// The name, vCPUs, mW and µEUR/h of a vCPU, and the uplink, as in the scenario's topology.
const PROFILES: [(&str, usize, u32, u32, &str); 3] = [
    ("energy", 6, 2_404, 2_731_400, "52.5Gbps"),
    ("cost", 6, 2_569, 700, "5Gbps"),
    ("performance", 10, 2_734, 3_277_260, "100Gbps"),
];
const PRODUCTPAGE: &str = "shop/bookinfo/productpage";
const VISITOR: &str = "edge-energy";

/// The test bed's name of a cluster: at most 11 letters.
fn machine(cluster: &str) -> String {
    format!("{:.11}", cluster.replace('-', ""))
}

fn install(sites: &Sites) -> Result<()> {
    sites
        .report
        .step("nine clusters, with a lead in each cloud");
    let cores = thread::available_parallelism()?.get();
    for (tier, (profile, vcpus, power, price, uplink)) in TIERS
        .iter()
        .flat_map(|it| PROFILES.map(|profile| (it, profile)))
    {
        let (name, small) = (
            format!("{tier}-{profile}"),
            json!({ "requests": { "cpu": "10m" } }),
        );
        let context = machine(&name);
        let cluster = sites.up(
            &context,
            (cores * 1_000).saturating_sub(vcpus * 1_000 / CPU_DIVISOR),
        )?;
        let values = json!({
            "cluster": name, "image": WEFT.0, "namespaces": ["shop"],
            "facts": { "tier": tier, "cpu_power_mw": power, "cpu_price_ueur_h": price, "uplink": uplink, "carbon_g_kwh": 300 },
            "leads": { "lease": "10s", "resources": small }, "agent": { "replicas": 1, "resources": small },
            "node": { "resources": small, "tunnelResources": small },
        });
        fs::write(sites.folder.join("values.json"), values.to_string())?;
        let mut helm = format!(
            "helm install weft daemonset/chart --kube-context {context} -n weft-system --create-namespace --wait --wait-for-jobs -f values.json"
        );
        let mut invite = format!("weft cluster join-string {name} --share '*'");
        if *tier == "cloud" {
            helm += &format!(" --set leads.advertise=${}", context.to_uppercase());
            invite += " --as-lead --kube-context cloudenergy";
        }
        sites.shell(&match name.as_str() {
            "cloud-energy" => format!("{helm}\nweft kubernetes context --kube-context {context}"),
            _ => format!("{invite} > join\n{helm} --set-file join=join"),
        })?;
        sites.soon(&format!("{name} is in the mesh"), || {
            sites.is_in_mesh(&name)
        })?;
        if name == VISITOR {
            pods::start(&cluster, &[pods::attached("client", "n1")])?;
        }
    }
    Ok(())
}

/// The scenario's goal file for pods.
fn goal(sites: &Sites) -> Result<Value> {
    let read = "kubectl --context cloudenergy -n shop create --dry-run=client -o json -f examples/scenarios/nine-clusters/bookinfo.yaml";
    let mut goal: Value = serde_json::from_str(&sites.shell(read)?)?;
    let services = goal["spec"]["services"]
        .as_array_mut()
        .context("the goal has no services")?;
    for service in services.iter_mut().filter(|it| it["command"].is_array()) {
        service["image"] = json!(WEFT.0);
        service["requests"]["cpu"] = json!(format!("{}m", 500 / CPU_DIVISOR));
    }
    // The limit is to keep the fog's services in one cluster, and these routers add no delay.
    let links = goal["spec"]["links"].as_array_mut().into_iter().flatten();
    links
        .filter_map(|it| it.get_mut("maxLatency"))
        .for_each(|it| *it = json!("0.1ms"));
    goal["spec"]["grants"] = json!([{ "service": "productpage", "toNamespace": "shop" }]);
    Ok(goal)
}

/// Fails unless each service runs, ready and alone, in its tier's cluster with the given profile.
fn runs_in(sites: &Sites, profiles: [&str; 3]) -> Result<()> {
    let bindings = sites.listed("get bindings")?;
    let live = Vec::from_iter(
        bindings
            .iter()
            .filter(|it| sites.cluster(&machine(text(it, "cluster"))).is_ok()),
    );
    let is_placed = |binding: &&Value| {
        let mut wanted = TIERS
            .iter()
            .zip(profiles)
            .map(|(tier, profile)| format!("{tier}-{profile}"));
        binding["state"] == "active"
            && binding["phase"] == "ready"
            && wanted.any(|it| it == text(binding, "cluster"))
    };
    ensure!(
        live.len() == 6 && live.iter().all(is_placed),
        "{}",
        sites.shell("weft get bindings")?
    );
    Ok(())
}

pub(in crate::kubernetes) fn show(sites: &Sites) -> Result<()> {
    install(sites)?;
    let (mut goal, visitor) = (goal(sites)?, sites.cluster(&machine(VISITOR))?);
    let mut apply = |weight: &str| {
        goal["spec"]["weights"] = json!({ weight: 1 });
        fs::write(sites.folder.join("goal.json"), goal.to_string())?;
        sites.shell("weft apply -f goal.json").map(drop)
    };
    sites.report.step("the goal is energy");
    apply("energy")?;
    sites.soon("all services run in the energy clusters", || {
        runs_in(sites, ["energy"; 3])
    })?;
    let url = format!(
        "http://{}:8080",
        vip(&sites.listed("get services")?, PRODUCTPAGE, "balanced", 4)?
    );
    sites.soon("the page is served", || once_text(&visitor, "client", &url))?;

    // Runs an event under load, and says how long it takes until the services are in their places.
    let event = |title: &str, act: &mut dyn FnMut() -> Result<()>, profiles: [&str; 3]| {
        sites.report.step(title);
        let load = Load::start(
            &visitor,
            "client",
            "visitors",
            &format!("--answers text --rate 10 --within 10 '{url}'"),
        )?;
        let start = Instant::now();
        act()?;
        sites.soon(
            &format!("the services run in the clusters for {profiles:?}"),
            || runs_in(sites, profiles),
        )?;
        let took = start.elapsed();
        sites.soon("the page is served", || once_text(&visitor, "client", &url))?;
        load.stop()?;
        let sum = load.sum()?;
        sites.report.say(&format!(
            "after {}: {} answered, {} failed, longest gap {} ms",
            seconds(took),
            sum.ok,
            sum.failed,
            sum.gap_ms
        ));
        anyhow::Ok(sum)
    };
    for weight in ["performance", "cost"] {
        let sum = event(
            &format!("the goal is {weight}"),
            &mut || apply(weight),
            [weight; 3],
        )?;
        sites.report.claim("no request fails", sum.flawless());
    }
    event(
        "edge-cost is destroyed",
        &mut || sites.destroy("edgecost"),
        ["cost", "cost", "energy"],
    )?;

    // That cluster runs productpage too.
    sites.soon("cloud-cost has the leader", || {
        ensure!(
            sites.leader()? == "cloud-cost",
            "{}",
            sites.shell("weft lead drain")?
        );
        Ok(())
    })?;
    let mut lose_leader = || {
        let start = Instant::now();
        sites.cluster("cloudcost")?.set_uplink("down")?;
        sites.soon("another lead takes over", || {
            let status: Value =
                serde_json::from_str(&sites.shell("weft status -o json 2>/dev/null")?)?;
            ensure!(
                status["leader"]
                    .as_str()
                    .is_some_and(|it| it != "cloud-cost"),
                "{status}"
            );
            Ok(())
        })?;
        sites
            .report
            .say(&format!("elected after {}", seconds(start.elapsed())));
        sites.destroy("cloudcost")
    };
    event(
        "the leader's whole cluster is destroyed",
        &mut lose_leader,
        ["energy", "cost", "energy"],
    )?;
    let sum = event(
        "the goal is performance, under the new leader",
        &mut || apply("performance"),
        ["performance"; 3],
    )?;
    sites.report.claim("no request fails", sum.flawless());
    Ok(())
}
