//! An update without room, and the wait for a move.

use anyhow::{Result, ensure};

use crate::software::{
    app::{App, distinct},
    stage::{Stage, eventually},
};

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
