//! A cluster of several hosts, seen from outside the mesh: a published page goes on through a drain, a move and a dead
//! host.

mod egress;
mod pulls;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_rig::wait::wait;

use super::{
    START,
    app::{App, distinct},
    catalog::NGINX,
    image_lab::{PULL_SECRET, REGISTRY},
    kills::main_process,
    stage::{Stage, eventually},
    users::WITHIN,
};
use crate::{
    demo::{
        load::Load,
        mesh::{LEADS, Mesh, find, text},
        report::seconds,
    },
    registry::Registry,
};

/// A machine that is no node, and whose lead need not run.
const OUTSIDER: &str = "agent-edge";
const CLOUD_NODE: &str = "100.64.1.11";
/// The limit for a dead host's instances to serve on another one.
const FAILOVER: Duration = Duration::from_secs(10);

/// The lines of a service `nginx` in the fog, with `fields` after them.
fn nginx(image: &str, fields: &str) -> String {
    format!(
        "
  services:
    - name: nginx
      image: {REGISTRY}/{image}
      imagePullSecrets: [{PULL_SECRET}]
      constraints: {{ cluster: [fog] }}
      {fields}
"
    )
}

fn published(port: u16) -> String {
    let publish = format!("publish: {{ port: {port}, clusters: [cloud, fog] }}");
    format!("ports: [{{ name: http, port: 80, {publish} }}]")
}

pub(super) fn show(stage: Stage<'_>, registry: &Registry) -> Result<()> {
    let Stage { mesh, report } = stage;
    report.step("a page from an image is published");
    let mut site = App::new(mesh, "site", &nginx("nginx:1.27", &published(8080)));
    site.apply()?;
    stage.claim("a cluster in which it does not run serves it", || {
        fetch(mesh, CLOUD_NODE)
    });
    stage.claim("get services shows the address", || {
        let listed = mesh.attempt(&["get", "services"])?.succeeded()?.stdout;
        ensure!(listed.contains(":8080"), "{listed}");
        Ok(())
    });
    stage.claim("the port is refused to another service, by name", || {
        let rival = App::new(mesh, "rival", &nginx("nginx:1.27", &published(8080)));
        rival.try_apply()?.exited(1)?.says(NGINX.service)
    });
    stage.claim("port-forward brings it to a machine outside", || {
        forward(mesh)
    });
    std::thread::scope(|scope| {
        scope.spawn(|| stage.unless_failed("egress", egress::show(stage)));
        scope.spawn(|| stage.unless_failed("pulls", pulls::show(stage, registry)));
    });
    planned(stage, &mut site)?;
    dead_host(stage, &site)?;
    drop(site);
    mesh.settled(START).map(drop)
}

fn fetch(mesh: &Mesh, node: &str) -> Result<()> {
    let url = format!("http://{node}:8080/");
    let page = mesh.say(OUTSIDER, &["curl", "-fsS", "--max-time", "1", &url])?;
    ensure!(page.contains("Welcome to nginx"), "the page is {page:?}");
    Ok(())
}

fn forward(mesh: &Mesh) -> Result<()> {
    let script = r#"weft port-forward "$1" 18080:http & trap "kill $!" EXIT
        curl -fsS --retry 20 --retry-delay 1 --retry-connrefused http://127.0.0.1:18080/"#;
    let page = mesh.say(OUTSIDER, &["sh", "-ec", script, "sh", NGINX.service])?;
    ensure!(page.contains("Welcome to nginx"), "it printed {page:?}");
    Ok(())
}

/// The node on which the site's one instance serves.
fn node_of(site: &App<'_>) -> Result<String> {
    let nodes = distinct(&site.serving("nginx")?, "node");
    ensure!(nodes.len() == 1, "it serves on {nodes:?}");
    nodes.into_iter().next().context("there is one")
}

/// Restarts the worker, drains the host and moves the service to another cluster and back, all under load.
fn planned(stage: Stage<'_>, site: &mut App<'_>) -> Result<()> {
    let Stage { mesh, report } = stage;
    report.step("its worker is killed, its host drained, and it moves to another cluster");
    let url = format!("http://{CLOUD_NODE}:8080/");
    let args = [&url, "--rate", "20", "--answers", "text"];
    let load = Load::run(mesh, "published", OUTSIDER, WITHIN, &args)?;
    let (mark, node) = (load.mark(), node_of(site)?);
    stage.claim("the next worker adopts the container", || {
        let before = main_process(&mesh.processes()?, &NGINX)?;
        mesh.lab("kill", &[&node, "--only", "worker"])?;
        mesh.lab("start", &[&node])?;
        let enters = || site.shell(&site.slot("nginx"), "true").map(drop);
        eventually("exec reaches it", enters)?;
        let after = main_process(&mesh.processes()?, &NGINX)?;
        ensure!(before == after, "process {before} is now {after}");
        Ok(())
    });
    stage.claim("a drain takes it to the cluster's other host", || {
        let name = format!("fog/{node}");
        let drain = mesh.attempt(&["node", "drain", &name, "--wait", "90s"])?;
        let now = drain.succeeded().and_then(|_| node_of(site));
        mesh.attempt(&["node", "undrain", &name])?.succeeded()?;
        ensure!(now? != node, "it is still on {node}");
        site.is_only_in("nginx", "fog")
    });
    stage.claim("constraints.cluster moves it there and back", || {
        for (from, to) in [("fog", "edge"), ("edge", "fog")] {
            site.change(&format!("cluster: [{from}]"), &format!("cluster: [{to}]"))?;
            site.apply()?;
            eventually("it has moved", || site.is_only_in("nginx", to))?;
        }
        Ok(())
    });
    report.claim(
        "no request to the published port failed",
        load.since(mark)?.flawless(),
    );
    load.stop().map(drop)
}

/// Kills the site's host while no lead runs.
fn dead_host(stage: Stage<'_>, site: &App<'_>) -> Result<()> {
    let Stage { mesh, report } = stage;
    report.step("all leads are killed, and then the page's host");
    let node = node_of(site)?;
    let nodes = mesh.get("nodes")?;
    let other = if node == "fog-1" { "fog-2" } else { "fog-1" };
    let address = find(&nodes, "name", other)?["underlay"][0].as_str();
    let address = address.context("the other host has no address")?;
    fetch(mesh, address)?;
    for lead in LEADS {
        mesh.lab("kill", &[lead, "--only", "lead"])?;
    }
    mesh.lab("kill", &[&node])?;
    report.check("the other host serves the page within 10 s", || {
        let took = wait("it serves", START, || fetch(mesh, address))?;
        ensure!(took < FAILOVER, "it took {}", seconds(took));
        Ok(seconds(took))
    });
    mesh.lab("start", &[&LEADS[..], &[&node]].concat())?;
    stage.all_up()?;
    stage.claim("when all are back, one copy runs", || {
        mesh.settled(START)?;
        let processes = mesh.processes()?;
        let own = processes
            .iter()
            .filter(|it| text(it, "machine").contains(".site."));
        let nodes = distinct(&own.cloned().collect::<Vec<_>>(), "node");
        ensure!(nodes.len() == 1, "it runs on {nodes:?}");
        eventually("the cloud serves it", || fetch(mesh, CLOUD_NODE))
    });
    Ok(())
}
