//! nginx, Tomcat, redis and PostgreSQL as programs of the host, or all but Tomcat as images.
//!
//! A client in another cluster keeps them under load while they are updated, moved, scaled and killed. The
//! stateless ones must answer every request through all that their owner asks for. The databases have one writer and
//! storage that every cluster sees, so they are away for a moment, but must end cleanly and keep every write that they
//! acknowledged.

use std::fs;

use anyhow::{Context, Result};
use nix::unistd::{User, chown};

use super::{
    START, busy,
    catalog::{Goal, Packaging},
    changes, ending, kills, reaching,
    users::{self, HOME, Users},
};
use crate::demo::{
    mesh::{Mesh, text},
    report::{Report, seconds},
};

pub(super) fn show(mesh: &Mesh, report: &Report, packaging: Packaging) -> Result<()> {
    let mut goals = start(mesh, report, packaging).context("the start")?;
    reaching::show(mesh, report, packaging).context("reaching")?;
    busy::show(mesh, report).context("the client limit")?;
    ending::show(mesh, report, packaging).context("the slow request")?;
    let users = Users::start(mesh, packaging).context("the load")?;
    changes::update(mesh, report, &users, &mut goals).context("the update")?;
    changes::move_all(mesh, report, &users).context("the move")?;
    changes::scale(mesh, report, &users, &mut goals).context("scaling")?;
    kills::processes(mesh, report, &users).context("killed processes")?;
    kills::nodes(mesh, report, &users).context("killed nodes")?;
    report.step("sums");
    users.leave(mesh, report)
}

/// Starts each from its goal file, then the pod of their users.
fn start(mesh: &Mesh, report: &Report, packaging: Packaging) -> Result<Vec<Goal>> {
    report.step("each starts from its goal file");
    let mut goals = Vec::new();
    let all = packaging.all();
    for of in all {
        if let Some(owner) = of.owner {
            let storage = of.storage(mesh);
            fs::create_dir_all(&storage)
                .with_context(|| format!("failed to make {}", storage.display()))?;
            // An image's entrypoint does this itself.
            if packaging == Packaging::Programs {
                let user = User::from_name(owner)?.with_context(|| format!("no user {owner}"))?;
                chown(&storage, Some(user.uid), Some(user.gid))?;
            }
        }
        let goal = Goal::read(of, packaging, mesh)?;
        goal.apply(mesh)?;
        goals.push(goal);
    }
    users::admit(mesh, &Vec::from_iter(all.iter().map(|of| of.service)))?;
    let ready = mesh.settled(START);
    report.claim(
        "each is ready",
        ready.map(seconds).map_err(|error| format!("{error:#}")),
    );
    for binding in mesh.get("bindings")? {
        let (slot, node) = (text(&binding, "slot"), text(&binding, "node"));
        report.say(&format!("{slot} runs on {node}"));
        // The users call from another cluster.
        let is_service = all.iter().any(|of| of.slot() == slot);
        if is_service && text(&binding, "cluster") == HOME {
            changes::migrate(mesh, slot, "fog")?;
        }
    }
    mesh.settled(START)?;
    Ok(goals)
}
