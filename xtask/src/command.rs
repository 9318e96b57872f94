//! The subcommands.

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::{
    advisories, bench, build, check, compose, console, demo, ebpf, faults, fixtures, fuzz, host,
    imports, kubernetes, lab, lint, mixed, network, package, release, sim, software, stories,
    suites, tally::Tally, upgrade, vm, year,
};

/// Builds, tests, measures and shows Weft.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
pub(crate) struct Xtask {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Checks a change quickly: format, lints, rustdoc and the tests that need no root.
    Check(check::CheckArgs),
    /// The tests that need no root.
    Unit {
        /// Adds the planner's large meshes, and runs 32 seeds of the simulation instead of 8.
        #[arg(long)]
        long: bool,
    },
    /// The tests that need only cargo; with root also the eBPF programs and a lab. The last line is the count.
    Test(suites::TestArgs),
    /// Format, lints, rustdoc, golden files and the dependency rule; never writes into the source.
    Verify,
    /// Checks that this machine can run a lab, and installs its tools.
    #[command(hide = true)]
    PrepareLab,
    /// Format, lints and rustdoc, and actionlint for the workflows.
    Lint,
    /// Golden files and the dependency rule.
    Golden,
    /// Fixes format, lints and golden files where a tool can.
    Fix,
    /// The tests that need root, each in network namespaces of its own.
    Netns(check::NetnsArgs),
    /// The tests that need root, and those of kernel WireGuard, under Debian's older kernels; or the package under systemd. Emulated: slow.
    Vm(vm::VmArgs),
    /// Looks for inputs that break a decoder or the kernel programs' rules.
    Fuzz(fuzz::FuzzArgs),
    /// Rebuilds the kernel programs' object, and the toolchain for it where it is missing.
    Ebpf {
        /// Compares a fresh build with the committed object instead.
        #[arg(long)]
        check: bool,
    },
    /// Builds or checks the console's TypeScript.
    #[command(subcommand)]
    Console(console::Console),
    /// Builds Weft and shows it whole on this machine, each claim checked.
    Demo(demo::DemoCommand),
    /// Runs nginx, Tomcat, redis, PostgreSQL and etcd on Weft through updates and faults, each claim checked.
    Software(software::SoftwareArgs),
    /// Installs the package on a fresh host and runs the scenarios of `examples/scenarios` from it.
    Stories(stories::StoriesArgs),
    /// Leaves three fresh hosts unattended: dead hosts, damaged files, full disks, and three years on moved clocks.
    Year(year::YearArgs),
    /// Uses a lab from its host: commands, images, published ports and `--internet`.
    Lab(stories::Binaries),
    /// Checks `weft lab run` itself with a small scenario: events, a false claim, the report and the cleanup.
    Scenario(stories::Binaries),
    /// Converts a folder of other systems' applications, and tries each on a lead.
    Imports(imports::ImportsArgs),
    /// Runs generated Compose projects under Docker and in a lab, and compares what their containers see.
    Compose(compose::ComposeArgs),
    /// Runs meshes behind NATs and firewalls, with no network flag, each claim checked.
    Network(network::NetworkArgs),
    /// Runs Weft on a real Kubernetes cluster of this machine.
    #[command(subcommand)]
    Kubernetes(kubernetes::Kubernetes),
    /// Builds the image that the Helm chart installs, and pushes it or writes it as an OCI archive.
    Image(kubernetes::ImageArgs),
    /// Writes a .deb and a tar.gz for hosts.
    Package(package::PackageArgs),
    /// Writes all files of a release to target/publish: packages, image, chart, OpenAPI document, bills of materials and checksums.
    Release(release::ReleaseArgs),
    /// Checks the locked crates against RustSec's advisories; needs the internet.
    Advisories(advisories::AdvisoriesArgs),
    /// Measures against peers in one run.
    Bench(bench::BenchArgs),
    /// Runs the deterministic simulation of leads and agents.
    Sim(sim::SimArgs),
    /// Runs real leads under faults, decided by a seed, and checks what their clients saw.
    Faults(faults::FaultsArgs),
    /// Upgrades real leads one after the other from an older version, and checks what their clients saw.
    Mixed(mixed::MixedArgs),
    /// Upgrades a whole mesh from an older version under load: program by program from the last release, else all at once.
    Upgrade(upgrade::UpgradeArgs),
    /// Records a release's stored data in tests/fixtures, which the tests replay.
    Fixtures(fixtures::FixturesArgs),
}

impl Xtask {
    pub(crate) fn run(self) -> Result<ExitCode> {
        host::add_sbin_to_path()?;
        Ok(self.count()?.map_or(ExitCode::SUCCESS, finish))
    }

    /// Runs the command; those that run tests return their count.
    pub(crate) fn count(self) -> Result<Option<Tally>> {
        let done = match self.command {
            Command::Check(args) => return check::quick(&args).map(Some),
            Command::Unit { long: false } => return check::unit().map(Some),
            Command::Unit { long: true } => return check::unit_long().map(Some),
            Command::Test(args) => return suites::run(&args).map(Some),
            Command::Netns(args) => return check::netns(&args).map(Some),
            Command::Vm(args) => return vm::run(&args).map(Some),
            Command::PrepareLab => host::check(host::Needs::NETFILTER),
            Command::Verify => check::verify(),
            Command::Lint => lint::all(&build::target()),
            Command::Golden => check::sources(),
            Command::Fix => check::fix(),
            Command::Fuzz(args) => fuzz::run(&args),
            Command::Ebpf { check: false } => ebpf::rebuild(),
            Command::Ebpf { check: true } => ebpf::verify(),
            Command::Console(console) => console.run(),
            Command::Demo(args) => demo::run(&args),
            Command::Software(args) => software::run(&args),
            Command::Stories(args) => stories::run(&args),
            Command::Year(args) => year::run(&args),
            Command::Lab(args) => lab::run(&args),
            Command::Scenario(args) => stories::check_runner(&args),
            Command::Imports(args) => imports::run(&args),
            Command::Compose(args) => compose::run(&args),
            Command::Network(args) => network::run(&args),
            Command::Kubernetes(kubernetes) => kubernetes.run(),
            Command::Image(args) => kubernetes::release_image(&args),
            Command::Package(args) => package::run(&args),
            Command::Release(args) => release::run(&args),
            Command::Advisories(args) => advisories::run(&args),
            Command::Bench(args) => bench::run(&args),
            Command::Sim(args) => sim::run(&args),
            Command::Faults(args) => faults::run(&args),
            Command::Mixed(args) => mixed::run(&args),
            Command::Upgrade(args) => upgrade::run(&args),
            Command::Fixtures(args) => fixtures::run(&args),
        };
        done.map(|()| None)
    }
}

/// Prints the count as the last line.
fn finish(tally: Tally) -> ExitCode {
    println!("{tally}");
    if tally.is_green() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
