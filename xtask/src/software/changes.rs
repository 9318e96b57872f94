//! Planned changes: update, move, scale up and down.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::wait::wait;

use super::{
    catalog::{Goal, Software},
    reaching,
    users::Users,
};
use crate::demo::{
    mesh::{Mesh, find, text},
    report::{Report, seconds},
};

/// Timeout for changing all services once.
const CHANGE: Duration = Duration::from_secs(180);

/// Changes each goal file as an owner would for a new version.
pub(super) fn update(
    mesh: &Mesh,
    report: &Report,
    users: &Users,
    goals: &mut [Goal],
) -> Result<()> {
    report.step("each is updated");
    let moment = users.now(mesh)?;
    let before = mesh.get("bindings")?;
    for goal in &mut *goals {
        let [old, new] = goal.of.update;
        goal.change(old, new)?;
        goal.apply(mesh)?;
    }
    report.check("apply --wait succeeds for each", || {
        let waited = goals.iter().try_for_each(|goal| goal.rolled_out(mesh));
        waited.map(|()| "")
    });
    done(mesh, report, "each runs in its new version", |bindings| {
        for of in users.packaging.all() {
            let epoch = |bindings: &[Value]| {
                let binding = find(bindings, "slot", &of.slot())?;
                binding["epoch"].as_u64().context("no epoch")
            };
            let (old, new) = (epoch(&before)?, epoch(bindings)?);
            ensure!(new > old, "{} still runs as before", of.name);
        }
        Ok(())
    });
    let updated = users.now(mesh)?;
    users.judge(mesh, report, "the update", &moment)?;
    for (of, answers) in users.answers_after(&updated)? {
        let new = of.update[1];
        let all = !answers.is_empty() && answers.iter().all(|line| line.ends_with(new));
        let claim = format!("{}: users see {new}", of.name);
        let seen = answers.join(", ");
        report.claim(&claim, if all { Ok(seen) } else { Err(seen) });
    }
    Ok(())
}

/// Moves each to another cluster.
pub(super) fn move_all(mesh: &Mesh, report: &Report, users: &Users) -> Result<()> {
    report.step("each moves to another cluster");
    let moment = users.now(mesh)?;
    let before = mesh.get("bindings")?;
    let mut targets = Vec::new();
    for of in users.packaging.all() {
        let slot = of.slot();
        let from = text(find(&before, "slot", &slot)?, "cluster").to_owned();
        let to = ["cloud", "fog"].into_iter().find(|to| *to != from);
        let to = to.context("there is no other cluster")?;
        migrate(mesh, &slot, to)?;
        targets.push((slot, to));
    }
    done(mesh, report, "each runs in its new cluster", |bindings| {
        for (slot, to) in &targets {
            let cluster = text(find(bindings, "slot", slot)?, "cluster");
            ensure!(cluster == *to, "{slot} is in {cluster}, not in {to}");
        }
        Ok(())
    });
    users.judge(mesh, report, "the move", &moment)
}

/// Orders a move.
pub(super) fn migrate(mesh: &Mesh, slot: &str, to: &str) -> Result<()> {
    mesh.cli(&["migrate", slot, "--to", to]).map(drop)
}

/// Scales each and back again.
pub(super) fn scale(mesh: &Mesh, report: &Report, users: &Users, goals: &mut [Goal]) -> Result<()> {
    report.step("the web servers scale to 3 and back to 1, the databases to 0 and back to 1");
    let moment = users.now(mesh)?;
    for goal in &mut *goals {
        goal.change("replicas: 1\n", &format!("replicas: {}\n", goal.of.scaled))?;
        goal.apply(mesh)?;
    }
    done(
        mesh,
        report,
        "each has as many instances as asked for",
        |bindings| {
            users
                .packaging
                .all()
                .iter()
                .try_for_each(|of| counted(bindings, of, of.scaled))
        },
    );
    for of in users.packaging.stateless() {
        reaching::policies(mesh, report, of)?;
    }
    for goal in &mut *goals {
        goal.change(&format!("replicas: {}\n", goal.of.scaled), "replicas: 1\n")?;
        goal.apply(mesh)?;
    }
    done(mesh, report, "each has one instance again", |bindings| {
        users
            .packaging
            .all()
            .iter()
            .try_for_each(|of| counted(bindings, of, 1))
    });
    users.judge(mesh, report, "scaling", &moment)
}

fn counted(bindings: &[Value], of: &Software, want: u32) -> Result<()> {
    let own = format!("{}#", of.service);
    let found = bindings
        .iter()
        .filter(|binding| text(binding, "slot").starts_with(&own));
    let found = found.count();
    ensure!(
        u32::try_from(found) == Ok(want),
        "{} has {found} instances, not {want}",
        of.name
    );
    Ok(())
}

/// Claims that a change is carried out, with nothing under way any more.
fn done(mesh: &Mesh, report: &Report, claim: &str, is_so: impl Fn(&[Value]) -> Result<()>) {
    let begun = wait(claim, CHANGE, || is_so(&mesh.get("bindings")?));
    let ended = begun.and_then(|first| {
        let then = mesh.settled(CHANGE)?;
        is_so(&mesh.get("bindings")?)?;
        Ok(first + then)
    });
    report.claim(
        claim,
        ended.map(seconds).map_err(|error| format!("{error:#}")),
    );
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::software::catalog::NGINX;

    #[test]
    fn only_instances_of_the_service_itself_are_counted() {
        let slots = [
            "default/site/nginx#0",
            "default/site/nginx#1",
            "default/site/nginx-b#0",
        ];
        let bindings = slots.map(|slot| json!({ "slot": slot }));
        assert!(counted(&bindings, &NGINX, 2).is_ok());
        assert!(counted(&bindings, &NGINX, 3).is_err());
    }
}
