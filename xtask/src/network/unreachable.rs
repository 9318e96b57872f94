//! Without a relay, a site that has no UDP is unreachable: every command says so, and no link crosses the break.

use anyhow::{Result, ensure};

use super::{LEASE, Lab, paths::Paths};
use crate::{
    demo::{
        mesh::Mesh,
        report::{Report, seconds},
    },
    software::app::App,
};

const TOPOLOGY: &str = "
clusters:
  - { name: cloud, lead: true }
  - { name: edge, network: tcp-443 }
default_delay: 2ms
relay: false
";
/// Only the cost counts, which is lowest in the cloud. `alone` shows that; `back` must stay with its caller.
const FREE: &str = "
  services:
    - { name: front, command: [bookinfo, idle], constraints: { tier: [edge] } }
    - { name: back, command: [bookinfo, details], ports: [{ name: http, port: 9080 }], requests: { cpu: 1 } }
    - { name: alone, command: [bookinfo, idle], requests: { cpu: 1 } }
  links: [{ from: front, to: back }]
  weights: { cost: 1, latency: 0, energy: 0, performance: 0 }
";
const SPLIT: &str = "
  services:
    - { name: front, command: [bookinfo, idle], constraints: { tier: [edge] } }
    - { name: back, command: [bookinfo, details], ports: [{ name: http, port: 9080 }], constraints: { tier: [cloud] } }
  links: [{ from: front, to: back }]
";
/// The exit code of `--wait` for a goal that cannot be met.
const CANNOT_BE_MET: i32 = 3;

pub(super) fn run(lab: Lab<'_>) -> Result<()> {
    lab.run(TOPOLOGY, &LEASE, steps)
}

fn steps(mesh: &Mesh, report: &Report) -> Result<()> {
    report.step("no UDP and no relay");
    let pair = ["edge-1", "cloud-1"];
    report.check("get nodes tells the pair as unreachable, and why", || {
        let (paths, took) = Paths::wait(mesh, &[pair], |_| "unreachable")?;
        let [reason, remedy] = ["reason", "remedy"].map(|it| paths.field(pair, it));
        ensure!(reason.contains("relay") && !remedy.is_empty(), "{paths:?}");
        mesh.attempt(&["get", "nodes"])?.says("unreachable")?;
        Ok(format!("after {}: {reason}", seconds(took)))
    });
    report.check("status names both clusters", || {
        let status = mesh.attempt(&["status"])?.says("unreachable")?;
        status.says("cloud")?.says("edge").map(|_| "")
    });
    report.check("diagnose exits with a fault", || {
        let outcome = mesh.attempt(&["diagnose"])?.failed()?;
        outcome.says("unreachable")?.says("edge").map(|_| "")
    });
    report.check("placement keeps linked services on one side", || {
        let app = App::new(mesh, "free", FREE);
        app.apply()?;
        let places = [app.cluster("back")?, app.cluster("alone")?];
        ensure!(places == ["edge", "cloud"], "back and alone: {places:?}");
        Ok("")
    });
    report.check("apply --wait exits with 3 for a link across", || {
        let outcome = App::new(mesh, "split", SPLIT).try_apply()?;
        let outcome = outcome.exited(CANNOT_BE_MET)?;
        outcome.says("which is unreachable").map(|_| "")
    });
    Ok(())
}
