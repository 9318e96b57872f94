//! nginx, Tomcat, redis and PostgreSQL as Debian packages them, each started from its goal file in `examples/`.
//!
//! A client in another cluster keeps all four under load while they are updated, moved, scaled and killed. The
//! stateless ones must answer every request through all that their owner asks for. The databases have one writer and
//! storage that every cluster sees, so they are away for a moment, but must end cleanly and keep every write that they
//! acknowledged.

use std::fs;

use anyhow::{Context, Result};
use nix::unistd::{User, chown};

use super::{
    START, busy,
    catalog::{ALL, Goal},
    changes, ending, kills, reaching,
    users::{self, HOME, Users},
};
use crate::demo::{
    mesh::{Mesh, text},
    report::{Report, seconds},
};

pub(super) fn show(mesh: &Mesh, report: &Report) -> Result<()> {
    let mut goals = start(mesh, report).context("the start")?;
    reaching::show(mesh, report).context("reaching")?;
    busy::show(mesh, report).context("the client limit")?;
    ending::show(mesh, report).context("the slow request")?;
    let users = Users::start(mesh).context("the load")?;
    changes::update(mesh, report, &users, &mut goals).context("the update")?;
    changes::move_all(mesh, report, &users).context("the move")?;
    changes::scale(mesh, report, &users, &mut goals).context("scaling")?;
    kills::processes(mesh, report, &users).context("killed processes")?;
    kills::nodes(mesh, report, &users).context("killed nodes")?;
    report.step("sums");
    users.leave(mesh, report)
}

/// Starts each from its goal file, then the pod of their users.
fn start(mesh: &Mesh, report: &Report) -> Result<Vec<Goal>> {
    report.step("each starts from its goal file");
    let mut goals = Vec::new();
    for of in ALL {
        if let Some(owner) = of.owner {
            let storage = of.storage(mesh);
            fs::create_dir_all(&storage)
                .with_context(|| format!("failed to make {}", storage.display()))?;
            let user = User::from_name(owner)?.with_context(|| format!("no user {owner}"))?;
            chown(&storage, Some(user.uid), Some(user.gid))?;
        }
        let goal = Goal::read(of, mesh)?;
        goal.apply(mesh)?;
        goals.push(goal);
    }
    users::admit(mesh, &ALL.map(|of| of.service))?;
    let ready = mesh.settled(START);
    report.claim(
        "nginx, Tomcat, redis and PostgreSQL are ready",
        ready.map(seconds).map_err(|error| format!("{error:#}")),
    );
    for binding in mesh.get("bindings")? {
        let (slot, node) = (text(&binding, "slot"), text(&binding, "node"));
        report.say(&format!("{slot} runs on {node}"));
        // The users call from another cluster.
        let is_service = ALL.iter().any(|of| of.slot() == slot);
        if is_service && text(&binding, "cluster") == HOME {
            changes::migrate(mesh, slot, "fog")?;
        }
    }
    mesh.settled(START)?;
    Ok(goals)
}
