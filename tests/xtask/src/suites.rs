//! `cargo xtask test`: the suites and their tiers.

use std::time::Instant;

use anyhow::Result;
use clap::{Args, Parser};

use crate::{build, command::Xtask, host, lint, mixed::RELEASES, room, tally::Tally};

#[derive(Debug, Args)]
pub(crate) struct TestArgs {
    /// Adds the lints, and a short story each for networks, images, the package, the console and Kubernetes. Needs root, and
    /// installs their tools.
    #[arg(long)]
    ci: bool,
    /// Runs every suite, which takes hours.
    #[arg(long)]
    all: bool,
    /// Adds the demo.
    #[arg(long)]
    demo: bool,
}

// A suite is named by the arguments of `cargo xtask` that run it alone.
const EBPF: &str = "netns --program programs";
const LAB: &str = "scenario";
const CI: &[&str] = &[
    "network",
    "lab",
    "console check",
    "software --only console,projects,data",
    "package --debug --test --page install",
    "year --only takeover",
    "kubernetes smoke",
    "lint",
];
const LONG: &[&str] = &[
    "ebpf --check",
    "console keycloak",
    "software --only bad-day",
    "software --only images,hosts,imports",
    "software --only trust,postgres,etcd",
    "software --only servers,outages,measured",
    "software --only moves,interruptions,backups",
    "kubernetes test",
    "kubernetes upgrade",
    "kubernetes stories",
    "kubernetes conformance",
    "kubernetes networks flannel-multus",
    "kubernetes networks cilium-calico",
    "package --debug --test --page install-manual",
    "year --only replace,faults,wear,clocks",
    "stories --rounds 3",
    "network --gate",
    "network --long",
    "sim --seeds 1000",
    "faults --minutes 10 --debug",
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
        suites.extend(CI.iter().filter(|_| self.is_strict()));
        suites.extend((self.demo || self.all).then_some("demo"));
        let mut suites: Vec<_> = suites.into_iter().map(String::from).collect();
        if self.all {
            suites.extend(LONG.iter().copied().map(String::from));
            for release in RELEASES {
                suites.extend(["mixed", "upgrade"].map(|it| format!("{it} --base {release}")));
            }
        }
        suites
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
    let (tally, lines) = count(&args.suites(), is_possible, |suite| match suite {
        "lint" => {
            // On a busy machine it would hold cargo's lock and never run.
            drop(warm_up.take());
            lint::run(&lint::own_target()).map(|()| Tally::PASSED)
        }
        _ => Ok(parse(suite)?.count()?.unwrap_or(Tally::PASSED)),
    });
    println!("\nok      the build: {built_s} s\n{}", lines.join("\n"));
    Ok(tally)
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

    use super::*;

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
            let (ci, demo) = (true, true);
            for suite in (TestArgs { ci, all, demo }).suites() {
                parse(&suite).unwrap();
            }
        }
    }
}
