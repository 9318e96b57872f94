//! `cargo xtask test`: the suites and their tiers.

use std::{
    fs::{self, File},
    process::{Command, Stdio},
    thread,
    time::Instant,
};

use anyhow::{Context, Result};
use clap::{Args, Parser};

use crate::{build, command::Xtask, host, lint, mixed::RELEASES, room, tally::Tally};

#[derive(Debug, Args)]
pub(crate) struct TestArgs {
    /// Adds the lints, more of the tests that need root, and a short story each for networks, images, the package, the console and Kubernetes, and a moment of
    /// most benchmarks. Needs root, and installs their tools.
    #[arg(long)]
    ci: bool,
    /// Runs every suite, which takes hours.
    #[arg(long)]
    all: bool,
    /// Adds the demo.
    #[arg(long)]
    demo: bool,
    /// Runs only every Nth suite, from the Kth on, so that N machines share them.
    #[arg(long, value_name = "K/N", value_parser = shard)]
    shard: Option<(usize, usize)>,
    /// Gives the simulation its Nth thousand of seeds, so that each night can try others.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "all")]
    seed_batch: u32,
}

fn shard(text: &str) -> Result<(usize, usize), String> {
    let numbers = text
        .split_once('/')
        .and_then(|(own, all)| own.parse().ok().zip(all.parse().ok()));
    numbers
        .filter(|(own, all)| (1..=*all).contains(own))
        .ok_or_else(|| "write it as 2/4, counting from 1".to_owned())
}

// A suite is named by the arguments of `cargo xtask` that run it alone.
const EBPF: &str = "netns --program programs";
const LAB: &str = "scenario";
const ROOT_TESTS: &str = "netns --program checklist,local_driver";
/// It mostly waits, so [`BESIDE`] runs meanwhile.
const SOFTWARE: &str = "software --only console,projects,data";
const PACKAGE: &str = "package --debug --test --page install";
const TAKEOVER: &str = "year --only takeover";
const SIM: &str = "sim";
const SIM_SEEDS: u64 = 1000;
/// These have namespaces or containers of their own.
const BESIDE: [&str; 3] = [ROOT_TESTS, PACKAGE, TAKEOVER];
const CI: &[&str] = &[
    "network",
    "netns --program network vanished_clients ignores_its_links",
    "lab",
    "compose",
    "console check",
    SOFTWARE,
    PACKAGE,
    TAKEOVER,
    "kubernetes smoke",
    // Not beside `software`: it fills the CPUs, and those stories have deadlines.
    "bench smoke",
    "lint",
];
const LONG: &[&str] = &[
    "ebpf --check",
    "console keycloak",
    "compose --seeds 100",
    "software --only bad-day,console-fleet",
    "software --only images,hosts,imports",
    "software --only trust,postgres,etcd,healthy,forwarders",
    "software --only servers,outages,measured",
    "software --only moves,interruptions,backups",
    "kubernetes test",
    "kubernetes readme",
    "kubernetes upgrade",
    "kubernetes leads --base 55fa3c47",
    "kubernetes stories",
    "kubernetes conformance",
    "kubernetes fleet",
    "kubernetes external",
    "kubernetes networks flannel-multus",
    "kubernetes networks cilium-calico",
    "package --debug --test --page install-manual",
    "year --only replace,faults,wear,clocks",
    "stories --rounds 3",
    "network --gate",
    "network --long",
    SIM,
    "faults --minutes 10 --debug",
    // The benchmarks and parts that `bench smoke` leaves out, without gates.
    "bench tunnel",
    "bench agents --agents 0 --sites 10",
    "bench console --rounds 1",
    "bench placement",
    "bench containers --rounds 1",
    "bench volumes --rounds 1",
    "bench external --rounds 1",
    "bench idle --minutes 1",
    "bench kubernetes --rounds 1",
    "vm --stock",
    "vm",
];

impl TestArgs {
    /// True if a suite that this machine cannot run fails, instead of being skipped.
    fn is_strict(&self) -> bool {
        self.ci || self.all
    }

    fn suites(&self) -> Vec<String> {
        let mut suites = match self.all {
            true => vec!["unit --long", "netns", LAB],
            false => vec!["unit", EBPF, LAB],
        };
        suites.extend((self.ci && !self.all).then_some(ROOT_TESTS));
        suites.extend(CI.iter().filter(|_| self.is_strict()));
        suites.extend((self.demo || self.all).then_some("demo"));
        let mut suites: Vec<_> = suites.into_iter().map(String::from).collect();
        if self.all {
            let first = u64::from(self.seed_batch) * SIM_SEEDS;
            suites.extend(LONG.iter().map(|&suite| match suite {
                SIM => format!("{SIM} --seeds {SIM_SEEDS} --from {first}"),
                _ => suite.to_owned(),
            }));
            suites.push("mixed".to_owned());
            suites.extend(RELEASES.map(|it| format!("upgrade --base {it}")));
        }
        let (own, all) = self.shard.unwrap_or((1, 1));
        suites.into_iter().skip(own - 1).step_by(all).collect()
    }
}

pub(crate) fn run(args: &TestArgs) -> Result<Tally> {
    if args.is_strict() || args.demo {
        host::check(host::Needs::NETFILTER)?;
    }
    room::make()?;
    let mut warm_up = args.is_strict().then(lint::WarmUp::start).transpose()?;
    let start = Instant::now();
    build::test_programs()?;
    let built_s = start.elapsed().as_secs();
    let is_possible = |suite: &str| match suite {
        _ if args.is_strict() => Ok(()),
        EBPF => host::check_privileges(),
        LAB => host::has(host::Needs::LAB),
        _ => Ok(()),
    };
    let mut suites = args.suites();
    let has_software = suites.iter().any(|it| it == SOFTWARE);
    let beside =
        Vec::from_iter(suites.extract_if(.., |it| has_software && BESIDE.contains(&&**it)));
    let (mut meanwhile, mut root_tests) = ((Tally::default(), Vec::new()), 0);
    let run = |suite: &str| Ok(parse(suite)?.count()?.unwrap_or(Tally::PASSED));
    let (mut tally, lines) = count(&suites, is_possible, |suite| match suite {
        "lint" => {
            // On a busy machine it would hold cargo's lock and never run.
            drop(warm_up.take());
            lint::all(&lint::own_target()).map(|()| Tally::PASSED)
        }
        SOFTWARE => thread::scope(|scope| {
            scope.spawn(|| {
                meanwhile = count(&beside, is_possible, |suite| {
                    run_apart(suite)
                        .inspect(|it| root_tests += if suite == ROOT_TESTS { it.passed } else { 0 })
                });
            });
            run(suite)
        }),
        _ => run(suite),
    });
    tally += meanwhile.0;
    // `unit` has counted them as skipped.
    tally.skipped = tally.skipped.saturating_sub(root_tests);
    let beside = meanwhile
        .1
        .into_iter()
        .map(|it| format!("{it}, beside software"));
    let lines = Vec::from_iter(lines.into_iter().chain(beside));
    let times = format!("ok      the build: {built_s} s\n{}\n", lines.join("\n"));
    print!("\n{times}");
    let path = build::target().join("test-times.txt");
    fs::write(&path, times).with_context(|| format!("failed to write {}", path.display()))?;
    Ok(tally)
}

/// Runs a suite in a process of its own, and prints its output afterwards.
fn run_apart(suite: &str) -> Result<Tally> {
    // A daemon that a failed story leaves behind would keep a pipe open.
    let path = build::target().join("beside.log");
    let log = File::create(&path).with_context(|| format!("failed to make {}", path.display()))?;
    // The file of this program may have been built anew.
    let status = Command::new("/proc/self/exe")
        .args(suite.split(' '))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .status()
        .context("failed to start the suite")?;
    let output = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
    print!("\n$ cargo xtask {suite}\n{output}");
    anyhow::ensure!(status.success(), "{status}");
    let counted = output.lines().last().and_then(|it| {
        Tally::parse(&format!(
            "test result: {}",
            it.replace(',', ";").replace("skipped", "ignored")
        ))
    });
    Ok(counted.unwrap_or(Tally::PASSED))
}

fn parse(suite: &str) -> Result<Xtask> {
    let words = ["xtask"].into_iter().chain(suite.split(' '));
    Ok(Xtask::try_parse_from(words)?)
}

/// Runs the suites and returns their sum, with one line for each.
fn count(
    suites: &[String],
    is_possible: impl Fn(&str) -> Result<()>,
    mut run: impl FnMut(&str) -> Result<Tally>,
) -> (Tally, Vec<String>) {
    let (mut sum, mut lines) = (Tally::default(), Vec::new());
    for suite in suites {
        let command = format!("cargo xtask {suite}");
        if let Err(why) = is_possible(suite) {
            sum += Tally::SKIPPED;
            lines.push(format!("skipped {command}: {why:#}"));
            continue;
        }
        let start = Instant::now();
        let mut tally = run(suite).unwrap_or_else(|error| {
            println!("{command}: {error:#}");
            Tally::FAILED
        });
        if suite.starts_with("netns") {
            // `unit` has counted these tests as skipped.
            sum.skipped = sum.skipped.saturating_sub(tally.passed + tally.failed);
        }
        let verdict = if tally.is_green() { "ok" } else { "FAILED" };
        // A suite that ran no test has failed.
        tally.failed = tally.failed.max(u32::from(!tally.is_green()));
        let took_s = start.elapsed().as_secs();
        lines.push(format!("{verdict:<7} {command}: {took_s} s"));
        sum += tally;
    }
    (sum, lines)
}

#[cfg(test)]
mod tests {
    use anyhow::{bail, ensure};
    use clap::ValueEnum;

    use super::*;
    use crate::bench::{Bench, smoke::LANES};

    #[test]
    fn an_impossible_suite_is_skipped_and_an_empty_one_fails() {
        let suites = ["impossible", "broken", "empty", "good"].map(String::from);
        let is_possible = |suite: &str| {
            ensure!(suite != "impossible");
            Ok(())
        };
        let (tally, _) = count(&suites, is_possible, |suite| match suite {
            "broken" => bail!("it fails"),
            "empty" => Ok(Tally::default()),
            _ => Ok(Tally::PASSED),
        });
        assert_eq!(tally.to_string(), "1 passed, 2 failed, 1 skipped");
    }

    #[test]
    fn every_suite_is_a_command() {
        for all in [false, true] {
            let (ci, demo, shard) = (true, true, None);
            for suite in (TestArgs {
                ci,
                all,
                demo,
                shard,
                seed_batch: 0,
            })
            .suites()
            {
                parse(&suite).unwrap();
            }
        }
    }

    #[test]
    fn every_benchmark_runs_in_ci_or_among_the_long_suites() {
        let suites = CI.iter().chain(LONG);
        let mut lines = LANES.concat();
        lines.extend(suites.filter_map(|it| it.strip_prefix("bench ")));
        for bench in Bench::value_variants() {
            let value = bench.to_possible_value().unwrap();
            let name = value.get_name();
            let is_run = lines.iter().any(|it| it.split(' ').next() == Some(name));
            assert!(is_run, "no suite runs bench {name}");
        }
    }

    #[test]
    fn the_shards_have_each_suite_once() {
        let suites = |shard| {
            TestArgs {
                ci: false,
                all: true,
                demo: false,
                shard,
                seed_batch: 7,
            }
            .suites()
        };
        let mut shared = ["1/3", "2/3", "3/3"]
            .map(|it| suites(shard(it).ok()))
            .concat();
        let mut all = suites(None);
        shared.sort();
        all.sort();
        assert_eq!(shared, all);
        assert!(all.contains(&"sim --seeds 1000 --from 7000".to_owned()));
        assert!(["0/3", "4/3", "3"].iter().all(|it| shard(it).is_err()));
    }
}
