//! Commands that run to completion.

use anyhow::{Result, ensure};

use crate::software::{app::App, stage::Stage};

/// A job that succeeds, in the cheapest cluster.
const JOB: &str = "
  weights: { cost: 1 }
  services:
    - { name: job, restart: onFailure, command: [sh, -c, sleep 1; echo migrated; exit 0] }
";

pub(super) fn exit_codes(stage: Stage<'_>) -> Result<()> {
    let good = App::new(stage.mesh, "good-job", JOB);
    stage.claim("jobs: apply --wait ends when one has completed", || {
        good.try_apply()?.succeeded()?.says("exited with code 0")?;
        has_completed(&good, 0)
    });
    let mut bad = App::new(stage.mesh, "bad-job", JOB);
    bad.change("onFailure", "never")?;
    bad.change("exit 0", "exit 3")?;
    stage.claim(
        "jobs: apply --wait fails with the exit code of one that failed",
        || {
            bad.try_apply()?.failed()?.says("exited with code 3")?;
            has_completed(&bad, 3)
        },
    );
    // The second job took longer than the back-off before a restart of the first.
    stage.claim("jobs: one that has completed ran once", || {
        let logs = stage
            .mesh
            .attempt(&["logs", &good.service("job")])?
            .succeeded()?;
        ensure!(logs.stdout.matches("migrated").count() == 1, "{logs}");
        Ok(())
    });
    Ok(())
}

/// Checks that the job has one binding, which has completed with this exit code.
fn has_completed(app: &App<'_>, code: i32) -> Result<()> {
    let bindings = app.bindings("job")?;
    let is_so =
        matches!(&bindings[..], [it] if it["phase"] == "completed" && it["exit_code"] == code);
    ensure!(is_so, "its bindings are {}", serde_json::json!(bindings));
    Ok(())
}
