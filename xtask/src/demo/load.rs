//! Steady loads of `bookinfo load`, watched second by second; the demo's own comes from the visitor's pod.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde::Deserialize;
use serde_json::Value;
use weft_rig::{command::Process, wait::wait};

use super::{
    TIMEOUT,
    mesh::{Mesh, VISITOR},
    report::Report,
};

/// The demo's pages per second, on a machine that is fast enough.
const MAX_RATE: u64 = 250;
/// With fewer calls no move would pay.
const MIN_RATE: u64 = 5;
/// The machine could serve this many times the demo's load, so that the daemons have CPU time left.
const HEADROOM: u64 = 3;
/// The load ends by itself if nobody ends it, seconds.
const LONGEST: &str = "7200";
/// A page of the shop that takes longer counts as lost.
pub(super) const PAGE_TIMEOUT_S: usize = 20;
/// Seconds for which a load is still watched after a change.
const AFTERMATH: usize = 3;

/// A running load.
#[derive(Debug)]
pub(crate) struct Load {
    child: Process,
    file: PathBuf,
}

/// The counts that `bookinfo load` and `bookinfo client` print.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct LoadStats {
    pub(crate) ok: u64,
    pub(crate) failed: u64,
    /// The longest time without a success, milliseconds. A client reports neither this nor `slowest_ms`.
    #[serde(default)]
    pub(crate) gap_ms: u64,
    #[serde(default)]
    pub(crate) slowest_ms: u64,
    pub(crate) served: BTreeMap<String, u64>,
    pub(crate) failures: BTreeMap<String, u64>,
    /// Only a load's sum has them.
    #[serde(default)]
    first_failures: Vec<Value>,
}

/// A moment of a load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark(usize);

impl Load {
    /// Asks for the shop's pages from the visitor's pod, at a rate that a trial has shown the machine to carry.
    pub(super) fn start(mesh: &Mesh, report: &Report) -> Result<Self> {
        const TRIAL_S: usize = 2;
        let url = mesh.page("balanced", 4)?;
        let run = |rate: u64, concurrency: u64| {
            let args = [
                url.as_str(),
                &format!("--rate={rate}"),
                &format!("--concurrency={concurrency}"),
            ];
            Self::run(mesh, "demo", VISITOR, PAGE_TIMEOUT_S, &args)
        };
        // A page takes about 100 ms on the lab's WAN.
        let trial = run(HEADROOM * MAX_RATE, HEADROOM * MAX_RATE / 10)?;
        let served: u64 = trial.seconds().iter().take(TRIAL_S).map(|it| it.ok).sum();
        trial.stop()?;
        let rate = (served / TRIAL_S as u64 / HEADROOM).clamp(MIN_RATE, MAX_RATE);
        report.say(&format!(
            "from now on the visitor asks for {rate} pages/s, a rate that suits this machine"
        ));
        run(rate, rate)
    }

    /// Starts `bookinfo load` with `args` in a pod and waits until it counts. `name` is the load's own in this lab, `within`
    /// the seconds that an answer may take.
    pub(crate) fn run(
        mesh: &Mesh,
        name: &str,
        place: &str,
        within: usize,
        args: &[&str],
    ) -> Result<Self> {
        let file = std::env::temp_dir().join(format!("weft-{name}-{}.load", mesh.id()));
        let out = File::create(&file).context("failed to make the load's file")?;
        let limit = within.to_string();
        let mut all = vec!["bookinfo", "load", "--seconds", LONGEST, "--within", &limit];
        all.extend(args);
        let child = mesh
            .command(place, &all)
            .stdin(Stdio::null())
            .stdout(out)
            .spawn()
            .map(Process)
            .context("failed to start the load")?;
        let load = Self { child, file };
        wait("the load runs", TIMEOUT, || {
            ensure!(
                load.seconds().len() >= 2,
                "the load has not counted two seconds"
            );
            Ok(())
        })?;
        Ok(load)
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark(self.seconds().len())
    }

    /// Seconds recorded since a mark.
    pub(crate) fn seconds_since(&self, mark: Mark) -> usize {
        self.seconds().len().saturating_sub(mark.0)
    }

    /// Statistics since `mark`, including every request sent so far.
    pub(crate) fn since(&self, mark: Mark) -> Result<LoadStats> {
        self.until(mark, self.mark())
    }

    /// Statistics since `mark`, including every request sent before `sent`.
    pub(crate) fn until(&self, mark: Mark, sent: Mark) -> Result<LoadStats> {
        wait("the requests have ended", TIMEOUT, || {
            let ended = self
                .lines()
                .pop()
                .and_then(|it| it["ended_seconds"].as_u64());
            ensure!(ended > Some(sent.0 as u64), "some are under way");
            Ok(())
        })?;
        self.sum(mark.0, sent.0 + AFTERMATH)
    }

    /// Statistics of the seconds that began after `mark`; waits for at least `count` of them.
    pub(crate) fn after(&self, mark: Mark, count: usize) -> Result<LoadStats> {
        // The second under way at the mark began before it.
        let first = mark.0 + 1;
        self.sum(first, first + count)
    }

    /// Waits for three seconds in a row, all after `mark`, in which pages were served and none failed.
    pub(crate) fn recovered(&self, mark: Mark, within: Duration) -> Result<Duration> {
        wait("three seconds without a failure", within, || {
            let seconds = self.seconds();
            let after = seconds.get(mark.0 + 1..).unwrap_or_default();
            let last = after.last_chunk::<3>().context("too few are counted")?;
            let last = last.iter().fold(LoadStats::default(), LoadStats::plus);
            last.flawless().map(drop).map_err(anyhow::Error::msg)
        })
    }

    /// Waits until `counted` seconds are recorded, and sums all from `first` on.
    fn sum(&self, first: usize, counted: usize) -> Result<LoadStats> {
        wait("the load counts on", TIMEOUT, || {
            ensure!(
                self.seconds().len() >= counted,
                "the load does not count any more"
            );
            Ok(())
        })?;
        Ok(self.seconds()[first..]
            .iter()
            .fold(LoadStats::default(), LoadStats::plus))
    }

    /// Stops the load and returns its totals.
    pub(crate) fn stop(mut self) -> Result<LoadStats> {
        let pid = i32::try_from(self.child.id()).context("a process number is an i32")?;
        kill(Pid::from_raw(pid), Signal::SIGTERM).context("failed to end the load")?;
        let status = self.child.wait().context("failed to wait for the load")?;
        ensure!(status.success(), "the load ended with {status}");
        let sum = self
            .lines()
            .into_iter()
            .find_map(|line| LoadStats::deserialize(line.get("sum")?).ok());
        sum.context("the load gave no sum")
    }

    fn seconds(&self) -> Vec<LoadStats> {
        let second = |line: &Value| LoadStats::deserialize(line.get("second")?).ok();
        self.lines().iter().filter_map(second).collect()
    }

    fn lines(&self) -> Vec<Value> {
        let text = fs::read_to_string(&self.file).unwrap_or_default();
        text.lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.file);
    }
}

impl LoadStats {
    /// The counts of a line, which a load wraps in `sum`.
    pub(crate) fn parse(line: &str) -> Result<Self> {
        let json: Value = serde_json::from_str(line)?;
        Ok(Self::deserialize(json.get("sum").unwrap_or(&json))?)
    }

    /// The counts of a line, if pages were served and none failed.
    pub(crate) fn all_answered(line: &str) -> Result<Self> {
        let stats = Self::parse(line)?;
        stats.flawless().map_err(anyhow::Error::msg)?;
        Ok(stats)
    }

    fn plus(mut self, other: &Self) -> Self {
        self.ok += other.ok;
        self.failed += other.failed;
        self.gap_ms = self.gap_ms.max(other.gap_ms);
        self.slowest_ms = self.slowest_ms.max(other.slowest_ms);
        for (place, count) in &other.served {
            *self.served.entry(place.clone()).or_default() += count;
        }
        for (reason, count) in &other.failures {
            *self.failures.entry(reason.clone()).or_default() += count;
        }
        self
    }

    /// Checks that pages were served and none failed.
    pub(crate) fn flawless(&self) -> Result<String, String> {
        if self.failed == 0 && self.ok > 0 {
            Ok(self.to_string())
        } else {
            Err(self.to_string())
        }
    }

    /// The figures without the reasons of failures.
    pub(super) fn summary(&self) -> String {
        format!(
            "{} pages answered, {} failed, longest gap {} ms, slowest {} ms",
            self.ok, self.failed, self.gap_ms, self.slowest_ms
        )
    }
}

impl fmt::Display for LoadStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
        for (reason, count) in &self.failures {
            write!(f, "; {count} x {reason}")?;
        }
        let first = self.first_failures.first();
        first.map_or(Ok(()), |it| write!(f, "; first {it}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_add_up_and_gaps_do_not() {
        let first =
            r#"{ "ok": 2, "failed": 0, "gap_ms": 5, "served": { "a": 2 }, "failures": {} }"#;
        let second = r#"{ "sum": { "ok": 1, "failed": 1, "gap_ms": 3, "served": { "a": 1 }, "failures": { "refused": 1 } } }"#;
        assert!(LoadStats::all_answered(second).is_err() && LoadStats::parse("{}").is_err());
        let [first, second] = [first, second].map(|it| LoadStats::parse(it).unwrap());
        let sum = first.clone().plus(&second);
        assert_eq!((sum.ok, sum.failed, sum.gap_ms), (3, 1, 5));
        assert_eq!(sum.served["a"], 3);
        assert!(first.flawless().is_ok());
        assert!(sum.flawless().unwrap_err().ends_with("1 x refused"));
        assert!(LoadStats::default().flawless().is_err());
    }
}
