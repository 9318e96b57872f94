//! Step g: all leads are stopped, traffic goes on, and they come back with nothing lost.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use super::{
    LEASE_S, TIMEOUT,
    load::Load,
    mesh::{LEADS, Mesh, text, wait},
    report::{Report, seconds},
};

/// Seconds without any lead; longer than a lease.
const ALONE: usize = LEASE_S + 2;

/// Each application's generation, and each slot's epoch, cluster and node.
type StateSummary = BTreeMap<String, String>;

/// Kills every lead, lets the mesh go on alone, and starts them again.
pub(super) fn show(mesh: &Mesh, report: &Report, load: &Load) -> Result<()> {
    report.step("g. all leads are killed, and come back");
    let before = known(mesh)?;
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
    let after = known(mesh)?;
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
    use super::*;

    #[test]
    fn what_is_lost_and_what_is_new_is_named() {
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
