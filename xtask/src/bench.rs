//! Benchmarks by name; each is a program of its own under `tests/`, built for release.

pub(crate) mod smoke;

use std::{collections::BTreeMap, ffi::OsString, fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use weft_rig::command::{self, output};

use crate::{
    build,
    checkout::Checkout,
    debian::{self, Apt},
    host, mixed,
};

/// The wireguard-go that `tunnel` compares with: a commit of 24 October 2026, which Go's checksum database verifies.
const WIREGUARD_GO: &str = "v0.0.0-20261024220952-b3bc704ef0ee";
const WEFT_BENCH: &str = "weft-bench";

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    /// The benchmark to run.
    name: Bench,
    /// One JSON object instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
    /// Interleaved rounds.
    #[arg(long, default_value_t = 15)]
    pub(crate) rounds: u32,
    /// Fail if a gate is missed.
    #[arg(long)]
    pub(crate) gate: bool,
    /// Number of times `control` kills the leader; 3 by default.
    #[arg(long)]
    kills: Option<u32>,
    /// An older version whose leads `control` runs too, or whose tunnel `tunnel` does.
    #[arg(long, value_name = "COMMIT")]
    base: Option<String>,
    /// Round-trip time between the leads of `control`, milliseconds. If set, only failover is measured.
    #[arg(long, value_name = "MS")]
    rtt: Option<u64>,
    /// Number of agents that `agents` simulates; 250 by default.
    #[arg(long)]
    agents: Option<u32>,
    /// The one mesh of small sites that `agents` measures: 10, 100, 1000, 10000, or 0 for none. By default all four.
    #[arg(long)]
    sites: Option<u32>,
    /// Nodes per agent; 40 by default.
    #[arg(long)]
    nodes: Option<u32>,
    /// Endpoints per agent, a multiple of 100; 1,000 by default.
    #[arg(long)]
    endpoints: Option<u32>,
    /// Duration of `soak` (60 by default) or `idle` (10), minutes.
    #[arg(long)]
    pub(crate) minutes: Option<u32>,
    /// Programs to measure instead of a release build, such as target/dist. `table`, `placement` and the copy of `volumes` measure code in their own process.
    #[arg(long, value_name = "DIR")]
    pub(crate) binaries: Option<PathBuf>,
    /// Recorded series for `placement` to replay; docs/benchmarks.md names the files.
    #[arg(long, value_name = "DIR")]
    series: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Bench {
    /// A VIP on one node against the direct veth route, iptables and nftables.
    Vip,
    /// A slow, hung, overloaded, lossy or failing backend behind a VIP, HAProxy and nftables; the CPU added per call.
    Balance,
    /// Nanoseconds per packet of each program, IPv6 against IPv4; small datagrams against the direct route.
    Datapath,
    /// A VIP on another node against wireguard-go and against the same tunnel without the programs; a relayed VIP; a published port against HAProxy; idle peers.
    Tunnel,
    /// 10,000 services with 100,000 backends: load, one change, bytes, nanoseconds per packet.
    Table,
    /// Changes acknowledged by three leads against a three-member etcd and older leads, and what a lost leader costs.
    Control,
    /// 250 agents with 40 nodes and 1,000 endpoints each on three leads: one endpoint's change, memory, a restart. Then 10 to 10,000 sites of one node.
    Agents,
    /// Time to rebind the instances of clusters that go silent.
    Loss,
    /// 200 changes a second on three leads for an hour, to detect resource growth.
    Soak,
    /// A real Kubernetes cluster: a pod's ADD, the containers' memory, 100 services against kubectl alone.
    Kubernetes,
    /// The start and memory of a container against the same server as a process; the memory of an idle host.
    Containers,
    /// The planner against best fit and Borda ranking; a pass and a failover with 10,000 services on 1,000 clusters.
    Placement,
    /// The console with 250 clusters and 10,000 services: first view, memory of the tab, time until a change shows.
    Console,
    /// Traffic, disk writes and CPU of idle hosts, with 2 peers and with 50; the first call afterwards.
    Idle,
    /// The final pass of a volume's copy against tuned rsync, its memory at 20 GB, and the pause of a move against a restart.
    Volumes,
    /// Throughput and connection rate of a backend outside the mesh, against HAProxy in the same place.
    External,
    /// No figures: runs the benchmarks that can be short for a moment each, with the tests' programs.
    Smoke,
}

fn console(args: &BenchArgs) -> Result<()> {
    host::check(host::Needs::NETWORK)?;
    let script = crate::console::in_a_browser("bench")?;
    let (binaries, bench) = programs(args)?;
    command::run(
        Command::new(bench)
            .args(["console", "--binaries"])
            .arg(&binaries)
            .arg("--")
            .args(script)
            .arg("--")
            .arg(binaries.join("weft"))
            .arg(args.rounds.to_string())
            .args(args.gate.then_some("--gate"))
            .args(args.json.then_some("--json")),
    )
}

/// Builds the product and the benchmark, and runs it.
pub(crate) fn run(args: &BenchArgs) -> Result<()> {
    let name = match args.name {
        Bench::Vip => "vip",
        Bench::Balance => "balance",
        Bench::Datapath => "datapath",
        Bench::Tunnel => "tunnel",
        Bench::Table => "table",
        Bench::Control => "control",
        Bench::Agents => "agents",
        Bench::Loss => "loss",
        Bench::Soak => "soak",
        Bench::Kubernetes => return crate::kubernetes::bench(args),
        Bench::Containers => return crate::software::footprint::bench(args),
        Bench::Placement => return placement(args),
        Bench::Volumes => return volumes(args),
        Bench::External => return crate::lan::bench::run(args),
        Bench::Console => return console(args),
        Bench::Idle => return crate::year::bench(args),
        Bench::Smoke => return smoke::run(args),
    };
    host::check(match args.name {
        Bench::Control | Bench::Agents | Bench::Loss | Bench::Soak => host::Needs::NETWORK,
        _ => host::Needs::NETFILTER,
    })?;
    let (binaries, bench) = programs(args)?;
    fs::create_dir_all(build::target())?;
    let own = match args.name {
        Bench::Control => control(args)?,
        Bench::Agents => on_disk(&[
            ("--agents", args.agents),
            ("--sites", args.sites),
            ("--nodes", args.nodes),
            ("--endpoints", args.endpoints),
        ]),
        Bench::Tunnel => {
            host::check(host::Needs::HAPROXY)?;
            let mut own = vec!["--wireguard-go".into(), wireguard_go()?.into()];
            own.extend(older(args, "weft-netmanager")?);
            own
        }
        Bench::Balance => {
            host::check(host::Needs::HAPROXY)?;
            vec!["--haproxy".into(), "haproxy".into()]
        }
        Bench::Loss => on_disk(&[]),
        Bench::Soak => on_disk(&[("--minutes", args.minutes)]),
        _ => Vec::new(),
    };
    command::run(
        Command::new(bench)
            .arg(name)
            .args(own)
            .arg("--binaries")
            .arg(binaries)
            .args(["--machine", &host::machine()])
            .args(["--rounds", &args.rounds.to_string()])
            .args(args.json.then_some("--json"))
            .args(args.gate.then_some("--gate")),
    )
}

/// Prints the median of each figure beside its limit.
fn volumes(args: &BenchArgs) -> Result<()> {
    const PROGRAM: &str = "weft-bench-volumes";
    const LIMITS: [(&str, f64); 5] = [
        ("postgres_cpu", 0.33),
        ("postgres_bytes", 1.2),
        ("small_files_cpu", 0.5),
        ("memory_mb", 100.0),
        ("pause", 1.5),
    ];
    host::check(host::Needs::SOFTWARE)?;
    host::check(host::Needs::VOLUMES)?;
    let (built, binaries) = (
        build::beside_release(PROGRAM, PROGRAM)?,
        args.binaries.clone().map_or_else(build::release, Ok)?,
    );
    let lines = output(Command::new(built).arg(args.rounds.to_string()))?;
    let mut figures = BTreeMap::from([(
        "pause",
        crate::software::data::pause_ratios(&binaries, args.rounds)?,
    )]);
    for (name, value) in lines.lines().filter_map(|it| it.split_once(' ')) {
        figures.entry(name).or_default().push(value.parse()?);
    }
    figures
        .values_mut()
        .for_each(|it| it.sort_by(f64::total_cmp));
    let median = |name: &str| figures[name][figures[name].len() / 2];
    match args.json {
        true => println!("{}", serde_json::json!(figures)),
        false => LIMITS.iter().for_each(|(name, limit)| {
            println!(
                "{name}: {:.2} of {:.2?}, at most {limit}",
                median(name),
                figures[name]
            )
        }),
    }
    ensure!(
        !args.gate || LIMITS.iter().all(|(name, limit)| median(name) <= *limit),
        "a gate is missed"
    );
    Ok(())
}

/// Runs the planner's benchmark, which needs only the pure core.
fn placement(args: &BenchArgs) -> Result<()> {
    const PROGRAM: &str = "weft-bench-placement";
    let mut command = Command::new(build::beside_release(PROGRAM, PROGRAM)?);
    if let Some(series) = &args.series {
        command.arg("--series").arg(series);
    }
    command::run(
        command
            .args(args.json.then_some("--json"))
            .args(args.gate.then_some("--gate")),
    )
}

/// The folder of the programs to measure, and `weft-bench`. Each is built for release unless `--binaries` has it.
fn programs(args: &BenchArgs) -> Result<(PathBuf, PathBuf)> {
    let folder = match &args.binaries {
        Some(dir) => dir
            .canonicalize()
            .with_context(|| format!("failed to find {}", dir.display()))?,
        None => build::release()?,
    };
    let mut bench = folder.join(WEFT_BENCH);
    if args.binaries.is_none() || !bench.exists() {
        bench = build::beside_release("weft-tests", WEFT_BENCH)?;
    }
    Ok((folder, bench))
}

/// wireguard-go, from the cache or built into it from the Go module proxy.
fn wireguard_go() -> Result<PathBuf> {
    let folder = debian::cache(&format!("bench/wireguard-go-{WIREGUARD_GO}"))?;
    let program = folder.join("wireguard");
    if !program.exists() {
        let module = format!("golang.zx2c4.com/wireguard@{WIREGUARD_GO}");
        eprintln!("$ go install {module}");
        let mut go = Command::new("go");
        output(go.args(["install", &module]).env("GOBIN", &folder)).context(
            "failed to build wireguard-go, which needs Go 1.23 or later: https://go.dev/dl",
        )?;
    }
    Ok(program)
}

/// Extra arguments of `control`: etcd, and a data directory on the build's disk.
fn control(args: &BenchArgs) -> Result<Vec<OsString>> {
    let mut own = on_disk(&[]);
    match args.rtt {
        Some(rtt) => own.extend(["--rtt".into(), rtt.to_string().into()]),
        None => {
            own.extend(["--etcd".into(), etcd()?.into()]);
            own.extend(older(args, "weft")?);
        }
    }
    if let Some(kills) = args.kills {
        own.extend(["--kills".into(), kills.to_string().into()]);
    }
    Ok(own)
}

/// The option that names the folder with a program of `--base`. It is built once, by that commit's release profile.
fn older(args: &BenchArgs, program: &str) -> Result<Vec<OsString>> {
    if args.base.is_none() {
        return Ok(Vec::new());
    }
    let commit = mixed::base(args.base.as_deref())?;
    let folder = debian::cache(&format!("bench/weft-{commit}"))?;
    if !folder.join(program).exists() {
        let checkout = Checkout::make(build::target().join("older"), &commit)?;
        let args = ["build", "--release", "--bin", program];
        let mut command = build::cargo(&args);
        command
            .current_dir(checkout.path())
            .env_remove("CARGO_TARGET_DIR");
        for (name, built) in build::announced_by(command, &args)? {
            // An existing file is trusted as complete.
            fs::copy(built, folder.join("part"))?;
            fs::rename(folder.join("part"), folder.join(name))?;
        }
    }
    Ok(vec!["--older".into(), folder.into()])
}

/// Extra arguments of a lead benchmark: a data directory on the build's disk, and the `sizes` that are set.
fn on_disk(sizes: &[(&str, Option<u32>)]) -> Vec<OsString> {
    let mut own: Vec<OsString> = vec!["--data".into(), build::target().into()];
    for (option, size) in sizes {
        if let Some(size) = size {
            own.extend([(*option).into(), size.to_string().into()]);
        }
    }
    own
}

/// Debian's etcd, from the cache or downloaded into it.
fn etcd() -> Result<PathBuf> {
    let cache = debian::cache("bench")?;
    let folder = cache.join("etcd-server");
    let program = folder.join("usr/bin/etcd");
    if !program.exists() {
        let apt = Apt::suite("bookworm", &debian::cache("bench/bookworm")?)?;
        apt.unpack(&["etcd-server"], &folder, "usr/bin/etcd")?;
    }
    ensure!(
        program.exists(),
        "etcd-server holds no {}",
        program.display()
    );
    Ok(program)
}
