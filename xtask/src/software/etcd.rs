//! Three members of etcd, from `examples/etcd.yaml`, are restarted under writes.

use std::thread;

use anyhow::{Result, ensure};

use super::{
    app::{App, distinct, serves},
    ledger::{Dialect, Ledger},
    stage::{POLL_INTERVAL, Stage},
};
use crate::demo::mesh::text;

pub(super) const SERVICE: &str = "default/etcd/member";
const MEMBER: &str = "member";
const QUORUM: usize = 2;

const KEYS: Dialect = Dialect {
    name: "etcd",
    service: SERVICE,
    write: r#"etcdctl --endpoints "http://$2:2379" put "key/$number" "$number""#,
    read: r#"etcdctl --endpoints "http://$2:2379" get --prefix key/ --print-value-only"#,
};

pub(super) fn show(stage: Stage<'_>) -> Result<()> {
    let mut app = App::example(stage.mesh, "etcd", "etcd")?;
    // The cloud belongs to the story of PostgreSQL meanwhile.
    app.change(
        "replicas: 3\n",
        "replicas: 3\n      constraints: { tier: [fog, edge] }\n",
    )?;
    let formed = app.apply();
    let is_formed = formed.is_ok();
    stage.claim(
        "etcd: three members with etcd's own readiness probe form a cluster",
        || formed,
    );
    ensure!(is_formed, "there is no cluster to restart");
    let ledger = Ledger::start(stage.mesh, &KEYS)?;
    let before = distinct(&app.serving(MEMBER)?, "epoch");
    thread::scope(|scope| {
        let restart = scope.spawn(|| app.wait_for(&["restart", SERVICE])?.succeeded());
        stage
            .report
            .check("etcd: a restart never has two members down", || {
                let mut samples = 0;
                while !restart.is_finished() {
                    has_quorum(stage, &app)?;
                    samples += 1;
                    thread::sleep(POLL_INTERVAL);
                }
                Ok(format!("{samples} samples"))
            });
        stage.claim("etcd: restart --wait ends with three new members", || {
            restart.join().expect("the thread returns its errors")?;
            let after = distinct(&app.serving(MEMBER)?, "epoch");
            ensure!(
                after.len() == 3 && after.is_disjoint(&before),
                "epochs {before:?}, and then {after:?}"
            );
            Ok(())
        });
    });
    stage
        .report
        .check("etcd: no write is lost in the restart", || ledger.audit());
    Ok(())
}

/// Checks the leads' word, and the processes behind it. A member with a second instance counts as down, because two
/// processes cannot share its data.
fn has_quorum(stage: Stage<'_>, app: &App<'_>) -> Result<()> {
    let (serving, changing): (Vec<_>, Vec<_>) = app.bindings(MEMBER)?.into_iter().partition(serves);
    let up = &distinct(&serving, "slot") - &distinct(&changing, "slot");
    ensure!(up.len() >= QUORUM, "only {up:?} are up");
    let mut running = stage.mesh.processes()?;
    running.retain(|process| text(process, "command").starts_with("etcd --name"));
    let running = distinct(&running, "command");
    ensure!(running.len() >= QUORUM, "only {running:?} run");
    Ok(())
}
