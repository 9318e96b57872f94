//! Promises that take a drained or lost cluster to try. Each outage has the lab to itself.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{
    app::{App, distinct},
    stage::{Stage, eventually},
    trust::{
        jobs::{JOB, has_completed},
        updates::{WEB, break_with},
    },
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

const CLOUD_ONLY: &str = "
  services:
    - { name: web, command: [weft, lab, hello], ports: [{ name: http, port: 8080 }], constraints: { tier: [cloud] } }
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
    stage.report.step("the cloud is lost");
    stage.unless_failed("lost", lost_cluster(stage));
    stage.switch_on("cloud")?;
    stage.all_up()?;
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

fn lost_cluster(stage: Stage<'_>) -> Result<()> {
    let mut release = App::new(stage.mesh, "release", WEB);
    // Cost keeps replicas in the cloud, so that its loss needs replacements.
    release.change("spec:\n", "spec:\n  weights: { cost: 1 }\n")?;
    release.change("replicas: 4", "replicas: 3\n      requests: { cpu: 100m }")?;
    release.apply()?;
    break_with(&mut release, "echo no such setting >&2; exit 1")?;
    stage.claim("lost: a version that exits at once is rolled back", || {
        release.try_apply()?.failed()?;
        eventually("the old version runs", || release.runs("web", 3, "one"))
    });
    let clusters = distinct(&release.serving("web")?, "cluster");
    ensure!(clusters.contains("cloud"), "no replica is in the cloud");
    let stranded = App::new(stage.mesh, "stranded", CLOUD_ONLY);
    stranded.apply()?;
    let mut job = App::new(stage.mesh, "done-job", JOB);
    job.change("restart:", "requests: { cpu: 100m }, restart:")?;
    let completed = job.apply().and_then(|()| job.is_only_in("job", "cloud"));

    stage.switch_off("cloud")?;
    stage.claim("lost: replacements run the version that worked", || {
        eventually("three replicas serve in the fog", || {
            let mut serving = release.serving("web")?;
            serving.retain(|binding| binding["cluster"] == "fog");
            ensure!(serving.len() == 3, "{} do", serving.len());
            for slot in distinct(&serving, "slot") {
                release.shell(&slot, "test $VERSION = one")?;
            }
            Ok(())
        })
    });
    // The leads have counted the cluster as lost by now.
    stage.claim(
        "lost: an instance there is shown as unknown, and not counted as ready",
        || {
            stranded.is_not_ready("web")?;
            let phases = distinct(&stranded.bindings("web")?, "phase");
            ensure!(phases.iter().eq(["unknown"]), "its phases are {phases:?}");
            Ok(())
        },
    );
    stage.claim("lost: apply --wait fails for it", || {
        stranded.try_apply()?.failed()
    });
    stage.claim("lost: a completed job does not run again", || {
        completed?;
        job.is_only_in("job", "cloud")?;
        has_completed(&job, 0)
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
