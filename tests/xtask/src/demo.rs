//! The demo: the whole of Weft on this machine, each of its claims checked.
//!
//! Everything in it is the product's own binary doing its job; the lab makes the machines. One file per step;
//! a step says what it claims, and the demo succeeds only if every claim held.

mod daemon_killed;
mod interrupt;
mod leader_lost;
mod leads_stopped;
mod leftovers;
pub(crate) mod load;
mod memory;
pub(crate) mod mesh;
pub(crate) mod moves;
mod node_lost;
pub(crate) mod outcome;
mod paths;
mod placing;
mod reaching;
pub(crate) mod report;
mod watch;

use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, bail};
use clap::Args;

use self::{interrupt::Interrupt, leftovers::Machine, load::Load, mesh::Mesh, report::Report};
use crate::{build, host};

/// Options of the demo.
#[derive(Debug, Default, Args)]
pub(crate) struct DemoArgs {
    /// One JSON object on standard output; progress goes to standard error.
    #[arg(long)]
    pub(crate) json: bool,
    /// Leaves the lab up and says how to look at it.
    #[arg(long)]
    keep: bool,
    /// A live table of where everything runs.
    #[arg(long, conflicts_with = "json")]
    watch: bool,
    /// Shows these binaries instead of building Weft.
    #[arg(long, value_name = "DIR")]
    pub(crate) binaries: Option<PathBuf>,
}

/// Builds Weft and shows it.
pub(crate) fn run(args: &DemoArgs) -> Result<()> {
    host::check(host::Needs::NETFILTER)?;
    let binaries = match &args.binaries {
        Some(dir) => dir.clone(),
        None => build::demo()?,
    };
    let topology = mesh::topology("edge-nat");
    in_a_lab(args, &binaries, &["-f", &topology], steps)
}

/// Goes through `steps` in a lab of its own, and fails if one of their claims did not hold.
pub(crate) fn in_a_lab(
    args: &DemoArgs,
    binaries: &Path,
    lab_options: &[&str],
    steps: impl FnOnce(&Mesh, &Report) -> Result<()>,
) -> Result<()> {
    let report = Report::new(args.json);
    let before = Machine::look();
    let interrupt = Interrupt::heard(binaries.join("weft"))?;
    let mesh = Mesh::up(binaries, lab_options, args.keep).context("the lab did not come up")?;
    if !args.keep {
        interrupt.takes_down(mesh.id());
    }
    report.say(&format!("lab {} is up", mesh.id()));
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        if args.watch {
            scope.spawn(|| watch::draw(&mesh, &report, &over));
        }
        if let Err(error) = steps(&mesh, &report) {
            let error = format!("{error:#}");
            report.claim("every step ran to its end", Err::<&str, _>(error));
        }
        over.store(true, Ordering::Relaxed);
    });
    report.step("the end");
    if args.keep {
        mesh.keep(&report);
    } else {
        if !report.failed().is_empty() {
            report.say(&match mesh.save_logs() {
                Ok(folder) => format!("the lab's logs are in {}", folder.display()),
                Err(error) => format!("failed to save the lab's logs: {error:#}"),
            });
        }
        let own = mesh.id().to_owned();
        let down = mesh.down();
        let down = down
            .map(|()| own.clone())
            .map_err(|error| format!("{error:#}"));
        report.claim("the lab went down", down);
        report.claim("the machine is as it was before", before.compare(&own));
    }
    report.print();
    let failed = report.failed();
    if failed.is_empty() {
        return Ok(());
    }
    bail!("{} claims failed: {}", failed.len(), failed.join("; "))
}

fn steps(mesh: &Mesh, report: &Report) -> Result<()> {
    placing::show(mesh, report).context("step a")?;
    reaching::show(mesh, report).context("step b")?;
    paths::show(mesh, report);
    let load = Load::start(mesh)?;
    moves::show(mesh, report, &load).context("step c")?;
    node_lost::show(mesh, report, &load).context("step d")?;
    leader_lost::show(mesh, report, &load).context("step e")?;
    daemon_killed::show(mesh, report, &load).context("step f")?;
    leads_stopped::show(mesh, report, &load).context("step g")?;
    report.step("sums");
    memory::show(mesh, report)?;
    let sum = load.stop()?;
    report.say(&format!("the load in all: {sum}"));
    Ok(())
}

/// The sample application's goal file.
fn goal_file() -> PathBuf {
    build::root().join(Path::new("examples/bookinfo/bookinfo.yaml"))
}
