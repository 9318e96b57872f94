//! The demo: the whole of Weft on this machine, each of its claims checked.
//!
//! Everything in it is the product's own binary doing its job; the lab makes the machines. One file per step;
//! a step says what it claims, and the demo succeeds only if every claim held.

mod daemon_killed;
mod data;
mod footprint;
mod interrupt;
mod leader_lost;
mod leads_stopped;
mod leftovers;
pub(crate) mod load;
mod memory;
pub(crate) mod mesh;
pub(crate) mod moves;
mod node_lost;
mod paths;
pub(crate) mod placing;
mod reaching;
pub(crate) mod report;
mod watch;

use std::{
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use clap::Args;

use self::{interrupt::Interrupt, leftovers::LabNames, load::Load, mesh::Mesh, report::Report};
use crate::{build, host};

/// The limit of every wait. It ends a demo that is stuck; the time that a step takes is only printed.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The clusters' lease, long enough that a busy machine loses none of them.
const LEASE_S: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct DemoCommand {
    #[command(flatten)]
    lab: DemoArgs,
    /// Another lab than examples/topologies/edge-nat.yaml, with the same three clusters.
    #[arg(long, value_name = "FILE")]
    topology: Option<String>,
}

/// Options of a story in a lab.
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
pub(crate) fn run(command: &DemoCommand) -> Result<()> {
    let args = &command.lab;
    if !host::is_root() {
        return run_through_sudo(args);
    }
    host::check(host::Needs::NETFILTER)?;
    let binaries = match &args.binaries {
        Some(dir) => dir.clone(),
        None => build::demo()?,
    };
    let default = mesh::topology("edge-nat");
    let options = [
        "-f",
        command.topology.as_ref().unwrap_or(&default),
        &format!("--lease={LEASE_S}s"),
    ];
    in_a_lab(args, &binaries, &options, steps)?;
    if !args.keep && !args.json {
        let (sudo, weft) = mesh::as_typed(&binaries.join("weft"));
        println!(
            "
Try next: a mesh of your own, your Compose file in it, and its console in a browser.
  {sudo}{weft} lab up
  {weft} apply -f compose.yaml --wait
  {weft} ui
  {sudo}{weft} lab down
`cargo xtask demo --keep` leaves the shop running. For real hosts, see docs/install.md."
        );
    }
    Ok(())
}

/// Checks the machine as root, builds as this user, and continues as root.
fn run_through_sudo(args: &DemoArgs) -> Result<()> {
    eprintln!(
        "The demo builds as you, and asks sudo for its network namespaces and eBPF programs."
    );
    if !host::sudo()?.arg("prepare-lab").status()?.success() {
        bail!("the demo cannot run, so nothing was built");
    }
    let mut demo = host::sudo()?;
    demo.args(std::env::args_os().skip(1));
    if args.binaries.is_none() {
        demo.arg("--binaries").arg(build::demo()?);
    }
    Err(demo.exec()).context("failed to start sudo")
}

/// Goes through `steps` in a lab of its own, and fails if one of their claims did not hold.
pub(crate) fn in_a_lab(
    args: &DemoArgs,
    binaries: &Path,
    lab_options: &[&str],
    steps: impl FnOnce(&Mesh, &Report) -> Result<()>,
) -> Result<()> {
    let report = Report::new(args.json);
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
    let mut hints = String::new();
    if args.keep {
        hints = mesh.keep();
    } else {
        if !report.failed().is_empty() {
            report.say(&match mesh.save_logs() {
                Ok(folder) => format!("the lab's logs are in {}", folder.display()),
                Err(error) => format!("failed to save the lab's logs: {error:#}"),
            });
        }
        let names = LabNames::of(&mesh);
        report.check("the lab went down", || mesh.down().map(|()| ""));
        report.check("nothing of it is left", || names?.are_gone());
    }
    report.print();
    eprint!("{hints}");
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
    let load = Load::start(mesh, report)?;
    moves::show(mesh, report, &load).context("step c")?;
    node_lost::show(mesh, report, &load).context("step d")?;
    leader_lost::show(mesh, report, &load).context("step e")?;
    daemon_killed::show(mesh, report, &load).context("step f")?;
    leads_stopped::show(mesh, report, &load).context("step g")?;
    data::show(mesh, report).context("step h")?;
    report.step("sums");
    memory::show(mesh, report)?;
    let sum = load.stop()?.summary();
    report.say(&format!("the load in all: {sum}"));
    Ok(())
}

/// The sample application's goal file.
fn goal_file() -> PathBuf {
    build::root().join(Path::new("examples/bookinfo/bookinfo.yaml"))
}
