//! Promises that take a drained or rebooted cluster to try. Each outage has the lab to itself.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{
    app::{App, distinct},
    stage::{Stage, eventually},
};
use crate::demo::mesh::{LEADS, vip};

/// Both start in the cloud, which is the cheapest cluster.
const STORE: &str = "
  weights: { cost: 1 }
  services:
    - { name: web, command: [sleep, infinity], requests: { cpu: 100m } }
    - name: db
      command: [sleep, infinity]
      requests: { cpu: 100m }
      volumes: [{ name: data, mountPath: /mnt }]
";

const ISLAND: &str = "
  services:
    - { name: client, command: [sleep, infinity], constraints: { tier: [edge] } }
    - name: web
      command: [weft, lab, hello]
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      constraints: { tier: [edge] }
  links: [{ from: client, to: web }]
";

pub(super) fn show(stage: Stage<'_>) -> Result<()> {
    stage.report.step("the cloud is drained");
    stage.unless_failed("drain", drain(stage));
    stage.mesh.cli(&["cluster", "undrain", "cloud"])?;
    stage.report.step("the edge reboots while no lead answers");
    stage.unless_failed("reboot", offline_reboot(stage));
    Ok(())
}

fn drain(stage: Stage<'_>) -> Result<()> {
    let (mesh, app) = (stage.mesh, App::new(stage.mesh, "store", STORE));
    let slot = app.slot("db");
    app.apply()?;
    app.is_only_in("db", "cloud")?;
    app.shell(&slot, "echo kept >/mnt/record")?;
    let has_volume = |cluster: &str, want: &[&str]| {
        let mut volumes = mesh.get("volumes")?;
        volumes.retain(|it| it["slot"] == slot && it["cluster"] == cluster);
        let states = distinct(&volumes, "state");
        ensure!(states.iter().eq(want), "in {cluster} it has {states:?}");
        Ok(())
    };
    let path = slot.replace('#', "/");
    let delete = || mesh.attempt(&["volume", "delete", &path, "--cluster", "cloud"]);
    stage.claim(
        "drain: a volume in use is listed, and cannot be deleted",
        || {
            has_volume("cloud", &["in_use"])?;
            delete()?.failed()
        },
    );
    stage.claim(
        "drain: it moves the rest, and leaves the slot with its data",
        || {
            let drained = mesh.attempt(&["cluster", "drain", "cloud"])?.succeeded()?;
            eventually("the rest has left", || app.is_only_in("web", "fog"))?;
            app.is_only_in("db", "cloud")?;
            app.shell(&slot, "grep kept /mnt/record")?;
            drained.says(&app.service("db"))?.says("--abandon-data")
        },
    );
    let starts_empty_in = |cluster: &str| {
        eventually("it has moved", || {
            let found = app.cluster("db")?;
            ensure!(found == cluster, "it serves in {found}");
            Ok(())
        })?;
        app.shell(&slot, "test ! -e /mnt/record; echo kept >/mnt/record")
    };
    stage.claim(
        "drain: with --abandon-data the slot starts empty elsewhere",
        || {
            mesh.cli(&["cluster", "drain", "cloud", "--abandon-data"])?;
            starts_empty_in("fog")?;
            eventually("the volume is abandoned", || {
                has_volume("cloud", &["abandoned"])
            })
        },
    );
    stage.claim("drain: the abandoned volume can be deleted", || {
        delete()?.succeeded()?;
        eventually("the volume is gone", || has_volume("cloud", &[]))
    });
    stage.claim("drain: migrate --abandon-data starts it empty too", || {
        mesh.cli(&["migrate", &slot, "--to", "edge", "--abandon-data"])?;
        starts_empty_in("edge")
    });
    Ok(())
}

fn offline_reboot(stage: Stage<'_>) -> Result<()> {
    let (mesh, app) = (stage.mesh, App::new(stage.mesh, "island", ISLAND));
    app.apply()?;
    let web = vip(&mesh.get("services")?, &app.service("web"), "balanced", 4)?;
    let (client, url) = (
        app.slot("client").replace('#', "/"),
        format!("http://{web}/"),
    );
    let is_reached = || {
        let answer: Value =
            mesh.exec(&client, &["bookinfo", "client", &url, "--answers", "text"])?;
        ensure!(answer["failed"] == 0, "{}", answer["failures"]);
        Ok(())
    };
    eventually("the client reaches its service", is_reached)?;
    mesh.lab("kill", &LEADS)?;
    stage.switch_off("edge")?;
    ensure!(is_reached().is_err(), "the service outlived its host");
    stage.switch_on("edge")?;
    stage.claim(
        "reboot: without any lead the edge runs its service again, and reaches it",
        || eventually("the client reaches its service", is_reached),
    );
    mesh.lab("start", &LEADS)?;
    stage.all_up()
}
