//! Updates that fail, have no room or are taken back, and what `--wait` says of them.

use anyhow::{Result, ensure};

use crate::software::{
    app::{App, distinct},
    stage::{Stage, eventually},
};

/// The first version of a web server, outside the edge.
pub(in crate::software) const WEB: &str = "
  services:
    - name: web
      replicas: 4
      command: [weft, lab, hello]
      env: { VERSION: one }
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      constraints: { tier: [cloud, fog] }
      startupSeconds: 30
";

/// Each replica takes three of the four CPUs of an edge node.
const BIG: &str = "
  services:
    - name: big
      replicas: 2
      command: [sleep, infinity]
      env: { VERSION: one }
      requests: { cpu: 3 }
      constraints: { tier: [edge] }
";

const SLOW_WRITER: &str = "
  weights: { cost: 1 }
  services:
    - name: db
      writers: one
      requests: { cpu: 100m }
      command: [sh, -c, sleep 8; exec weft lab hello]
      ports: [{ name: http, port: 8080 }]
";

/// Changes [`WEB`] to a second version, which is this shell script.
pub(in crate::software) fn break_with(app: &mut App<'_>, script: &str) -> Result<()> {
    app.change("[weft, lab, hello]", &format!("[sh, -c, {script:?}]"))?;
    app.change("VERSION: one", "VERSION: two")
}

pub(super) fn late_crash(stage: Stage<'_>) -> Result<()> {
    let mut app = App::new(stage.mesh, "late-crash", WEB);
    app.apply()?;
    let before = distinct(&app.serving("web")?, "epoch");
    break_with(&mut app, "timeout 5 weft lab hello; exit 1")?;
    stage.claim(
        "late crash: apply --wait fails for a version that dies after 5 s",
        || app.try_apply()?.failed(),
    );
    stage.claim(
        "late crash: it replaced one replica at most, and the old version is back",
        || {
            let untouched = (&before & &distinct(&app.serving("web")?, "epoch")).len();
            ensure!(untouched >= 3, "{untouched} of 4 replicas are untouched");
            eventually("the old version runs", || app.runs("web", 4, "one"))?;
            app.has_failed_revision("web")
        },
    );
    Ok(())
}

pub(super) fn rollback(stage: Stage<'_>) -> Result<()> {
    let mut app = App::new(stage.mesh, "rollback", WEB);
    app.change("replicas: 4", "replicas: 1")?;
    app.apply()?;
    app.change("VERSION: one", "VERSION: two")?;
    app.apply()?;
    stage.claim(
        "rollback: weft rollback --wait brings the version before back",
        || {
            app.wait_for(&["rollback", &app.service("web")])?
                .succeeded()?;
            let version = app.shell(&app.slot("web"), "echo $VERSION")?;
            ensure!(version == "one", "it runs version {version}");
            Ok(())
        },
    );
    Ok(())
}

pub(super) fn no_room(stage: Stage<'_>) -> Result<()> {
    let mut app = App::new(stage.mesh, "no-room", BIG);
    app.apply()?;
    app.change("VERSION: one", "VERSION: two")?;
    stage.claim(
        "no room: an update completes without room for a second copy",
        || {
            app.apply()?;
            eventually("the new version runs", || app.runs("big", 2, "two"))
        },
    );
    Ok(())
}

pub(super) fn migrate_waits(stage: Stage<'_>) -> Result<()> {
    let app = App::new(stage.mesh, "slow-writer", SLOW_WRITER);
    app.apply()?;
    app.is_only_in("db", "cloud")?;
    stage.claim(
        "migrate: --wait ends when a single writer is ready in its new cluster",
        || {
            app.wait_for(&["migrate", &app.slot("db"), "--to", "fog"])?
                .succeeded()?;
            let ready = distinct(&app.serving("db")?, "cluster");
            ensure!(ready.iter().eq(["fog"]), "it is ready in {ready:?}");
            Ok(())
        },
    );
    Ok(())
}
