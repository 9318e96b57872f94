//! `cargo xtask test`: the suites, their order, and which of them CI runs.

use std::time::Instant;

use anyhow::Result;
use clap::{Args, Parser};

use crate::{
    check, command::Xtask, host, kubernetes, lint, mixed::RELEASES, package, room, tally::Tally,
};

#[derive(Debug, Args)]
pub(crate) struct TestArgs {
    /// Adds what is too slow for CI: the demo, the two scenarios, servers as host programs, outages, the installation by hand, the long
    /// network and Kubernetes stories, the MCS suite, upgrades from each release, ten minutes of faults and 1,000 seeds of the
    /// simulation.
    #[arg(long)]
    all: bool,
    /// Adds the demo.
    #[arg(long)]
    demo: bool,
}

/// A part of the tests.
#[derive(Debug)]
struct Suite {
    /// The arguments of `cargo xtask` that run it alone.
    command: String,
    /// Runs it in place of that command, with an exact count or a faster build.
    runner: Option<fn() -> Result<Tally>>,
    /// The reason not to run it.
    skip: Option<String>,
}

impl Suite {
    fn run(&self) -> Result<Tally> {
        match self.runner {
            Some(runner) => runner(),
            None => self.parse()?.run().map(|_| Tally::PASSED),
        }
    }

    fn parse(&self) -> Result<Xtask> {
        let words = ["xtask"].into_iter().chain(self.command.split(' '));
        Ok(Xtask::try_parse_from(words)?)
    }
}

/// Runs the suites that `args` select; each of the others counts as one skipped test.
pub(crate) fn run(args: &TestArgs) -> Result<Tally> {
    host::check(host::Needs::NETFILTER)?;
    host::check(host::Needs::CLOCKS)?;
    host::check(host::Needs::RUNTIME)?;
    host::check(host::Needs::SOFTWARE)?;
    host::check(host::Needs::REGISTRY)?;
    host::check(host::Needs::IMPORTS)?;
    room::make()?;
    let no_kubernetes = kubernetes::is_possible().err();
    let suites = suites(args, no_kubernetes.map(|why| format!("{why:#}")));
    let _warm_up = lint::WarmUp::start()?;
    let (tally, lines) = count(&suites, Suite::run);
    println!("{}", lines.join("\n"));
    Ok(tally)
}

fn suites(args: &TestArgs, no_kubernetes: Option<String>) -> Vec<Suite> {
    let plain = |command: &str, skip| Suite {
        command: command.to_owned(),
        runner: None,
        skip,
    };
    let special = |command: &str, runner| Suite {
        runner: Some(runner),
        ..plain(command, None)
    };
    let slow = (!args.all).then(|| "too slow for CI; --all runs it".to_owned());
    let slow_kubernetes = slow.clone().or_else(|| no_kubernetes.clone());
    let mut suites = vec![
        plain("golden", None),
        // The tests that are ignored here belong to the next suite.
        special("check", || {
            Ok(Tally {
                skipped: 0,
                ..check::unit()?
            })
        }),
        special("netns", || check::netns(None)),
        plain("network", None),
        plain("scenario", None),
        plain("console check", None),
        plain("software --only console", None),
        plain("software --only images,hosts,imports", None),
        plain("software --only trust,postgres,etcd", None),
        special("package --test --page install", || {
            package::test(package::Page::Install).map(|()| Tally::PASSED)
        }),
        plain("kubernetes test", no_kubernetes),
        special("lint", || {
            lint::run(&lint::own_target()).map(|()| Tally::PASSED)
        }),
        plain("kubernetes upgrade", slow_kubernetes.clone()),
        plain("kubernetes stories", slow_kubernetes.clone()),
        plain("kubernetes conformance", slow_kubernetes),
        plain("demo", slow.clone().filter(|_| !args.demo)),
        plain("software --only servers,outages,measured", slow.clone()),
        Suite {
            skip: slow.clone(),
            ..special("package --test --page install-manual", || {
                package::test(package::Page::InstallManual).map(|()| Tally::PASSED)
            })
        },
        plain("stories --rounds 3", slow.clone()),
        plain("network --long", slow.clone()),
        plain("sim --seeds 1000", slow.clone()),
        plain("faults --minutes 10 --debug", slow.clone()),
    ];
    for release in RELEASES {
        for command in ["mixed", "upgrade"] {
            suites.push(plain(&format!("{command} --base {release}"), slow.clone()));
        }
    }
    suites
}

/// Runs the suites and returns their sum, with one line for each. The first suite gates the others.
fn count(suites: &[Suite], run: impl Fn(&Suite) -> Result<Tally>) -> (Tally, Vec<String>) {
    let (mut sum, mut lines) = (Tally::default(), Vec::new());
    let mut gate = None;
    for suite in suites {
        let command = format!("cargo xtask {}", suite.command);
        if let Some(why) = suite.skip.as_ref().or(gate.as_ref()) {
            sum += Tally::SKIPPED;
            lines.push(format!("skipped {command}: {why}"));
            continue;
        }
        let start = Instant::now();
        let tally = run(suite).unwrap_or_else(|error| {
            println!("{command}: {error:#}");
            Tally::FAILED
        });
        if lines.is_empty() && !tally.is_green() {
            gate = Some(format!("{} failed", suite.command));
        }
        let verdict = if tally.is_green() { "ok" } else { "FAILED" };
        let took_s = start.elapsed().as_secs();
        lines.push(format!("{verdict:<7} {command}: {took_s} s"));
        sum += tally;
    }
    (sum, lines)
}

#[cfg(test)]
mod tests {
    use anyhow::ensure;

    use super::*;

    const CI: TestArgs = TestArgs {
        all: false,
        demo: false,
    };

    /// The last line of a run in which only the suite `failing` fails.
    fn last_line(args: &TestArgs, no_kubernetes: Option<&str>, failing: &str) -> String {
        let suites = suites(args, no_kubernetes.map(str::to_owned));
        let (tally, _) = count(&suites, |suite| {
            ensure!(suite.command != failing, "it fails");
            Ok(Tally::PASSED)
        });
        tally.to_string()
    }

    #[test]
    fn a_suite_that_is_not_run_counts_as_skipped() {
        let (demo, all) = (TestArgs { demo: true, ..CI }, TestArgs { all: true, ..CI });
        for (args, no_kubernetes, failing, want) in [
            (&CI, None, "", "12 passed, 0 failed, 14 skipped"),
            (
                &CI,
                Some("no cpuset"),
                "",
                "11 passed, 0 failed, 15 skipped",
            ),
            (&demo, None, "", "13 passed, 0 failed, 13 skipped"),
            (&all, None, "", "26 passed, 0 failed, 0 skipped"),
            (&all, None, "netns", "25 passed, 1 failed, 0 skipped"),
            (&all, None, "golden", "0 passed, 1 failed, 25 skipped"),
        ] {
            assert_eq!(last_line(args, no_kubernetes, failing), want);
        }
    }

    #[test]
    fn every_suite_is_a_command() {
        for suite in suites(&CI, None) {
            suite.parse().unwrap();
        }
    }
}
