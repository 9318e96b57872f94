//! Step d: a node is lost, its backends are withdrawn, its instances run elsewhere.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use weft_rig::wait::wait;

use super::{
    TIMEOUT,
    load::Load,
    mesh::{Mesh, text},
    report::{Report, seconds},
};

/// Kills every process of the busiest node other than the visitor's.
pub(super) fn show(mesh: &Mesh, report: &Report, load: &Load) -> Result<()> {
    let visitor = mesh.visitor_node()?;
    let mut serving: BTreeMap<String, usize> = BTreeMap::new();
    for binding in mesh.get("bindings")? {
        let node = text(&binding, "node");
        if node != visitor {
            *serving.entry(node.to_owned()).or_default() += 1;
        }
    }
    let (victim, count) = serving
        .into_iter()
        .max_by_key(|(_, count)| *count)
        .context("every instance is on the visitor's node: there is no other to lose")?;
    report.step(&format!(
        "d. all processes of {victim} are killed, {count} instances among them"
    ));
    let mark = load.mark();
    report.say(mesh.lab("kill", &[&victim])?.trim());
    let withdrawn = wait("its instances are bound elsewhere", TIMEOUT, || {
        let left = mesh
            .get("bindings")?
            .iter()
            .filter(|one| text(one, "node") == victim)
            .count();
        ensure!(left == 0, "{left} instances are still bound to {victim}");
        Ok(())
    });
    report.claim(
        "its backends are withdrawn and its instances placed again",
        withdrawn.map(seconds).map_err(|error| format!("{error:#}")),
    );
    let ready = mesh.settled(TIMEOUT);
    let whole = ready.and_then(|first| Ok(first + load.recovered(load.mark(), TIMEOUT)?));
    report.claim(
        "every page is answered again",
        whole.map(seconds).map_err(|error| format!("{error:#}")),
    );
    let seen = load.since(mark)?.summary();
    report.say(&format!("the client saw: {seen}"));
    mesh.lab("start", &[&victim])?;
    let back = mesh.nodes_ready(TIMEOUT);
    report.claim(
        "the node comes back",
        back.map(seconds).map_err(|error| format!("{error:#}")),
    );
    Ok(())
}
