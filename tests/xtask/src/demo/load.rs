//! Steady loads of `bookinfo load`, watched second by second; the demo's own is 250 pages a second from the visitor's pod.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    path::PathBuf,
    process::{Child, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use super::mesh::{Mesh, VISITOR, wait};

/// Pages per second.
const RATE: &str = "250";
/// The load ends by itself if nobody ends it, seconds.
const LONGEST: &str = "600";
/// Seconds that a page of the shop may take.
const WITHIN: usize = 2;

/// A running load.
#[derive(Debug)]
pub(crate) struct Load {
    child: Child,
    file: PathBuf,
    /// Seconds after which all that was sent is counted: those that an answer may take, and one for the counting.
    tail: usize,
}

/// Statistics of a load over some seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LoadStats {
    pub(crate) ok: u64,
    pub(crate) failed: u64,
    /// The longest time without a success, milliseconds.
    pub(crate) gap_ms: u64,
    pub(crate) slowest_ms: u64,
    pub(crate) served: BTreeMap<String, u64>,
    pub(crate) failures: BTreeMap<String, u64>,
}

/// A moment of a load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark(usize);

impl Load {
    /// Asks for the shop's pages from the visitor's pod.
    pub(crate) fn start(mesh: &Mesh) -> Result<Self> {
        let url = mesh.page("balanced", 4)?;
        Self::run(mesh, "demo", VISITOR, WITHIN, &[&url, "--rate", RATE])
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
            .context("failed to start the load")?;
        let load = Self {
            child,
            file,
            tail: within + 1,
        };
        wait("the load runs", Duration::from_secs(20), || {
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
        self.sum(mark.0, sent.0 + self.tail)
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
        wait("the load counts on", Duration::from_secs(30), || {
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
            .find_map(|line| Some(LoadStats::of(line.get("sum")?)));
        sum.context("the load gave no sum")
    }

    fn seconds(&self) -> Vec<LoadStats> {
        let lines = self.lines();
        lines
            .iter()
            .filter_map(|line| line.get("second"))
            .map(LoadStats::of)
            .collect()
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
        // Both fail harmlessly if it has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_file(&self.file);
    }
}

impl LoadStats {
    fn of(value: &Value) -> Self {
        let number = |name: &str| value[name].as_u64().unwrap_or(0);
        let counts = |name: &str| serde_json::from_value(value[name].clone()).unwrap_or_default();
        Self {
            ok: number("ok"),
            failed: number("failed"),
            gap_ms: number("gap_ms"),
            slowest_ms: number("slowest_ms"),
            served: counts("served"),
            failures: counts("failures"),
        }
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
}

impl fmt::Display for LoadStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            ok,
            failed,
            gap_ms,
            slowest_ms,
            ..
        } = self;
        write!(
            f,
            "{ok} pages answered, {failed} failed, longest gap {gap_ms} ms, slowest {slowest_ms} ms"
        )?;
        for (reason, count) in &self.failures {
            write!(f, "; {count} x {reason}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn seconds_add_up_and_gaps_do_not() {
        let first = LoadStats::of(&json!({ "ok": 2, "gap_ms": 5, "served": { "a": 2 } }));
        let second = LoadStats::of(
            &json!({ "ok": 1, "failed": 1, "gap_ms": 3, "served": { "a": 1 },
            "failures": { "refused": 1 } }),
        );
        let sum = first.clone().plus(&second);
        assert_eq!((sum.ok, sum.failed, sum.gap_ms), (3, 1, 5));
        assert_eq!(sum.served["a"], 3);
        assert!(first.flawless().is_ok());
        assert!(sum.flawless().unwrap_err().ends_with("1 x refused"));
        assert!(LoadStats::default().flawless().is_err());
    }
}
