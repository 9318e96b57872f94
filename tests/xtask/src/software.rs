//! Other people's software on Weft: nginx, Tomcat, redis and PostgreSQL as Debian packages them, each started from its
//! goal file in `examples/`.
//!
//! A client in another cluster keeps all four under load while they are updated, moved, scaled and killed. The
//! stateless ones must answer every request through all that their owner asks for; the databases have one writer, so
//! they are away for a moment, but must end cleanly and keep every write that they acknowledged.

mod busy;
mod catalog;
mod changes;
mod ending;
mod journal;
mod kills;
mod reaching;
mod users;
mod writes;

use std::{fs, time::Duration};

use anyhow::{Context, Result};
use nix::unistd::{User, chown};

use self::{
    catalog::{ALL, Goal},
    users::{HOME, Users},
};
use crate::{
    build,
    demo::{
        self, DemoArgs,
        mesh::{Mesh, text},
        report::{Report, seconds},
    },
    host,
};

/// Startup timeout for all four, on two processors shared with Weft.
const START: Duration = Duration::from_secs(180);

/// Installs the software, builds Weft as the tests do, and runs the one on the other.
pub(crate) fn run(args: &DemoArgs) -> Result<()> {
    host::check(host::Needs::SOFTWARE)?;
    let binaries = match &args.binaries {
        Some(dir) => dir.clone(),
        None => build::debug()?,
    };
    // The leads' default lease. With the lab's 3 s, a stall while two JVMs start can count as a lost cluster.
    demo::in_a_lab(args, &binaries, &["--lease", "10"], steps)
}

fn steps(mesh: &Mesh, report: &Report) -> Result<()> {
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
    users::admit(mesh)?;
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
