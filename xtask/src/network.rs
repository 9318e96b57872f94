//! Whole meshes behind NATs and firewalls, started with no network flag; each claim is checked as the demo's are.
//!
//! Every story has a lab of its own. `every` is the short form, and `--long` runs the others.

mod calls;
mod every;
mod fleet;
mod lines;
mod paths;
mod proxy;
mod saturation;
mod shops;
mod unreachable;
mod uplinks;

use std::{fs, fs::File, path::Path, thread, time::Duration};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use nix::sched::{CloneFlags, setns};

use crate::{
    build,
    demo::{self, DemoArgs, mesh::Mesh, report::Report},
    host,
};

/// Deadline of waits that have no promised limit; it outlasts the back-off between trials of a direct path.
const DEADLINE: Duration = Duration::from_secs(90);
/// The leads' default lease. With the lab's 3 s, an agent whose NAT is renumbered would lose it.
const LEASE: [&str; 2] = ["--lease", "10"];

#[derive(Debug, Args)]
pub(crate) struct NetworkArgs {
    /// Runs the slow stories in place of `every`.
    #[arg(long, conflicts_with = "only")]
    long: bool,
    /// Runs only these stories.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<Story>,
    /// Builds a release, and fails if `every` misses a promised time, which needs an idle machine. Otherwise times are only printed.
    #[arg(long)]
    gate: bool,
    #[command(flatten)]
    seeds: lines::Seeds,
    #[command(flatten)]
    lab: DemoArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Story {
    /// Nodes in every kind of network call each other, recover from faults, and tell their paths.
    Every,
    /// Three leads keep their leader and all leases while their relays are saturated for a minute.
    Saturation,
    /// Without a relay, an unreachable pair is told and placement keeps links off it.
    Unreachable,
    /// An agent and a node get out only through an HTTP proxy.
    Proxy,
    /// Generated sites on thin, long and lossy lines under bulk traffic do as well as a twin outside the mesh.
    Lines,
    /// Services leave a full and a lossy line and stay behind a quiet one; capacities are learnt, and a limit holds.
    Uplinks,
    /// The commands of docs/fleets.md, and a standby that takes over without the leads.
    Fleet,
    /// A fleet's check undoes an nginx that fails behind TLS; Prometheus alerts; a site is pinned, and another replaced.
    Shops,
}

impl NetworkArgs {
    fn stories(&self) -> &[Story] {
        use Story::{Every, Fleet, Lines, Proxy, Saturation, Shops, Unreachable, Uplinks};
        match (self.long, &self.only[..]) {
            (true, _) => &[Saturation, Unreachable, Proxy, Lines, Uplinks, Fleet, Shops],
            (false, []) => &[Every],
            (false, only) => only,
        }
    }
}

/// Builds Weft and runs the stories; one that fails does not stop the next.
pub(crate) fn run(args: &NetworkArgs) -> Result<()> {
    host::check(host::Needs::NETFILTER)?;
    let binaries = match &args.lab.binaries {
        Some(dir) => dir.clone(),
        None if args.gate => build::release()?,
        None => build::debug()?,
    };
    let lab = Lab {
        args: &args.lab,
        binaries: &binaries,
    };
    let results = args.stories().iter().map(|story| match story {
        Story::Every if args.gate => every::run(lab, every::PROMISED),
        Story::Every => every::run(lab, every::UNTIMED),
        Story::Saturation => saturation::run(lab),
        Story::Unreachable => unreachable::run(lab),
        Story::Uplinks => uplinks::run(lab),
        Story::Fleet => fleet::run(lab),
        Story::Shops => shops::run(lab),
        Story::Proxy => proxy::run(lab),
        Story::Lines => lines::run(lab, &args.seeds),
    });
    results.collect::<Vec<_>>().into_iter().collect()
}

/// The settings of a story's lab.
#[derive(Clone, Copy, Debug)]
struct Lab<'a> {
    args: &'a DemoArgs,
    binaries: &'a Path,
}

impl Lab<'_> {
    /// Goes through `steps` in a lab of the shape that the text of a topology file gives.
    fn run(
        self,
        topology: &str,
        options: &[&str],
        steps: impl FnOnce(&Mesh, &Report) -> Result<()>,
    ) -> Result<()> {
        let file = std::env::temp_dir().join(format!("weft-topology-{}.yaml", std::process::id()));
        fs::write(&file, topology).context("failed to write the topology file")?;
        let path = file.display().to_string();
        let options = [&["-f", &path], options].concat();
        let result = demo::in_a_lab(self.args, self.binaries, &options, steps);
        // A file that stays does no harm.
        let _ = fs::remove_file(file);
        result
    }
}

/// Runs `work` on a thread of its own in the network namespace of a lab's machine.
fn on_machine<T: Send>(
    mesh: &Mesh,
    machine: &str,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    in_netns(&format!("/run/netns/weft-{}-{machine}", mesh.id()), work)
}

fn in_netns<T: Send>(path: &str, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let inside = || {
        let netns = File::open(path).with_context(|| format!("failed to open {path}"))?;
        setns(netns, CloneFlags::CLONE_NEWNET)
            .with_context(|| format!("failed to enter {path}"))?;
        work()
    };
    thread::scope(|scope| scope.spawn(inside).join()).expect("the thread returns its errors")
}
