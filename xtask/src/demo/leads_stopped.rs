//! Step g: all leads are stopped, traffic goes on, and they come back with nothing lost.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_rig::wait::wait;

use super::{
    LEASE_S, TIMEOUT,
    load::Load,
    mesh::{LEADS, Mesh, text},
    report::{Report, seconds},
};

/// Seconds without any lead; longer than a lease.
const ALONE: usize = LEASE_S + 2;

/// Each application's generation, and each slot's epoch, cluster and node.
type StateSummary = BTreeMap<String, String>;

/// Kills every lead, lets the mesh go on alone, and starts them again.
pub(super) fn show(mesh: &Mesh, report: &Report, load: &Load) -> Result<()> {
    report.step("g. all leads are killed, and come back");
    let mut before = known(mesh)?;
    let mark = load.mark();
    mesh.lab("kill", &LEADS)?;
    let alone = load.mark();
    wait("the mesh is alone for a while", TIMEOUT, || {
        ensure!(load.seconds_since(alone) >= ALONE, "not yet");
        Ok(())
    })?;
    mesh.lab("start", &LEADS)?;
    let back = wait("the leads have a leader", TIMEOUT, || {
        mesh.leader().map(drop)
    });
    report.claim(
        "the leads come back",
        back.map(seconds).map_err(|error| format!("{error:#}")),
    );
    mesh.nodes_ready(TIMEOUT)?;
    mesh.settled(TIMEOUT)?;
    let seen = load.since(mark)?;
    let mut after = known(mesh)?;
    forget_spread(&mesh.get("migrations")?, [&mut before, &mut after]);
    report.claim(
        "nothing was lost",
        if after == before {
            Ok(format!(
                "{} applications and bindings as they were",
                after.len()
            ))
        } else {
            Err(difference(&before, &after))
        },
    );
    report.claim("no request failed without any lead", seen.flawless());
    Ok(())
}

fn known(mesh: &Mesh) -> Result<StateSummary> {
    let mut known = StateSummary::new();
    for app in mesh.get("applications")? {
        known.insert(text(&app, "name").to_owned(), app["generation"].to_string());
    }
    for binding in mesh.get("bindings")? {
        let place = format!(
            "epoch {} on {}/{}",
            binding["epoch"],
            text(&binding, "cluster"),
            text(&binding, "node")
        );
        known.insert(text(&binding, "slot").to_owned(), place);
    }
    Ok(known)
}

/// Leaves out the replicas that the leads have spread. Those that the dead node of step d left on one host are due
/// two minutes after their start, which can be during this step.
fn forget_spread(migrations: &[Value], summaries: [&mut StateSummary; 2]) {
    for summary in summaries {
        for migration in migrations.iter().filter(|it| it["reason"] == "spread") {
            summary.remove(text(migration, "slot"));
        }
    }
}

fn difference(before: &StateSummary, after: &StateSummary) -> String {
    let names: Vec<&String> = before.keys().chain(after.keys()).collect();
    let mut lines: Vec<String> = names
        .into_iter()
        .filter(|name| before.get(*name) != after.get(*name))
        .map(|name| format!("{name}: {:?} is {:?}", before.get(name), after.get(name)))
        .collect();
    lines.dedup();
    lines.join("; ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_replica_that_was_spread_may_have_another_place() {
        let on = |node: &str| StateSummary::from(["a", "b"].map(|it| (it.into(), node.into())));
        let (mut before, mut after) = (on("1"), on("2"));
        let migrations = [
            json!({ "slot": "a", "reason": "spread" }),
            json!({ "slot": "b", "reason": "not_ready" }),
        ];
        forget_spread(&migrations, [&mut before, &mut after]);
        assert_eq!(difference(&before, &after), r#"b: Some("1") is Some("2")"#);
    }

    #[test]
    fn lost_and_new_entries_are_named() {
        let known = |entries: &[(&str, &str)]| -> StateSummary {
            entries
                .iter()
                .map(|(name, place)| ((*name).into(), (*place).into()))
                .collect()
        };
        let text = difference(
            &known(&[("a", "1"), ("b", "2")]),
            &known(&[("b", "2"), ("c", "3")]),
        );
        assert_eq!(text, r#"a: Some("1") is None; c: None is Some("3")"#);
    }
}
