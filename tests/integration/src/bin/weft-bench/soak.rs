//! Runs three leads under constant load for an hour to detect resource growth.
//!
//! ```text
//!  200 changes a second --> three leads --once a minute--> resident memory, descriptors, size of the database
//! ```
//!
//! In every ten changes one creates an application, one deletes it, and eight update a permanent one. This exercises
//! the quarantine of released numbers, idempotency keys, the audit log, snapshots and compaction. All are bounded and
//! reach their limits within 15 minutes, so the last quarter of the run is compared with the second.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep_until},
};
use weft_rig::leads::NAMES;
use weft_tests::leads::{
    self as weft, LeadHosts, Leads, NAMESPACE,
    client::{MemberEndpoint, request},
};

use crate::{
    control::{P99, WEFT, WRITES, disk, ms, push},
    figures::Figures,
    memory::{descriptors, memory},
};

/// Maxima over the leads: resident memory, open descriptors, database size.
const RSS: &str = "rss";
const DESCRIPTORS: &str = "descriptors";
const DATABASE: &str = "database";
/// Growth from the second quarter to the last, per cent.
pub(crate) const RSS_GROWTH: &str = "rss_growth";
/// Growth of the descriptors from the second quarter to the last, as a count.
pub(crate) const DESCRIPTORS_GROWTH: &str = "descriptors_growth";

const WRITERS: u32 = 16;
/// One create and one delete per this many changes.
const MAKES: u64 = 10;
/// Permanent applications per writer.
const STAY: u64 = 4;
/// Default time between samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum number of samples: one per quarter.
const FEWEST: u64 = 4;

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Soak {
    /// Duration, minutes; with `--millis` or `--smoke`, the number of samples.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Changes in a second.
    #[arg(long, default_value_t = 200)]
    rate: u32,
    /// Data directory of the leads, on the disk to measure.
    #[arg(long, value_name = "DIR", default_value = ".")]
    data: PathBuf,
}

/// One sample of the maxima over the leads.
#[derive(Clone, Copy, Debug, PartialEq)]
struct ResourceSample {
    rss: f64,
    descriptors: f64,
    database: f64,
}

impl Soak {
    /// Takes a sample into `figures` after each `period`; returns a description of the disk.
    pub(crate) fn measure(
        &self,
        binaries: &Path,
        period: Duration,
        figures: &mut Figures,
    ) -> Result<String> {
        ensure!(
            self.minutes >= FEWEST,
            "--minutes {}: at least {FEWEST}, so that there are quarters",
            self.minutes
        );
        ensure!(self.rate > 0, "--rate 0: nothing is changed");
        let data = weft_tests::folder_in(&self.data, "weft-bench-soak-")?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(self.soak(binaries, data.path(), period, figures))?;
        disk::of(data.path())
    }

    async fn soak(
        &self,
        binaries: &Path,
        data: &Path,
        period: Duration,
        figures: &mut Figures,
    ) -> Result<()> {
        let leads = Leads::start(binaries, data, &[], LeadHosts::here()?).await?;
        let start = Instant::now();
        let mut seen = Vec::new();
        for minute in 1..=self.minutes {
            let end = start + period * u32::try_from(minute)?;
            let mut latencies = self.write_until(&leads, minute, end).await?;
            latencies.sort();
            let held = held(&leads)?;
            let changes = latencies.len() as f64 / period.as_secs_f64();
            let p99 = latencies[latencies.len() * 99 / 100];
            eprintln!(
                "minute {minute}: {changes:.0} changes/s, p99 {:.1} ms, {:.1} MiB resident, {} descriptors, {:.1} MiB on disk",
                ms(p99),
                held.rss,
                held.descriptors,
                held.database
            );
            push(figures, (WEFT, WRITES), "1/s", changes);
            push(figures, (WEFT, P99), "ms", ms(p99));
            push(figures, (WEFT, RSS), "MiB", held.rss);
            push(figures, (WEFT, DESCRIPTORS), "", held.descriptors);
            push(figures, (WEFT, DATABASE), "MiB", held.database);
            seen.push(held);
        }
        let quarters =
            |of: fn(&ResourceSample) -> f64| quarters(&seen.iter().map(of).collect::<Vec<_>>());
        let [second, last] = quarters(|it| it.rss);
        let growth = 100.0 * (last / second - 1.0);
        push(figures, (WEFT, RSS_GROWTH), "%", growth);
        let [second, last] = quarters(|it| it.descriptors);
        push(figures, (WEFT, DESCRIPTORS_GROWTH), "", last - second);
        Ok(())
    }

    /// Writes at the configured rate until `end`; returns the latencies.
    async fn write_until(&self, leads: &Leads, minute: u64, end: Instant) -> Result<Vec<Duration>> {
        let mut writers = JoinSet::new();
        for number in 0..WRITERS {
            let writer = Writer {
                endpoint: leads.endpoints()[number as usize % NAMES.len()].clone(),
                name: format!("s{number:02}"),
                minute,
                pace: Duration::from_secs(1) * WRITERS / self.rate,
            };
            // Stagger the writers.
            let begin = Instant::now() + writer.pace * number / WRITERS;
            writers.spawn(writer.run(begin, end));
        }
        let mut latencies = Vec::new();
        while let Some(written) = writers.join_next().await {
            latencies.extend(written??);
        }
        Ok(latencies)
    }
}

struct Writer {
    endpoint: MemberEndpoint,
    name: String,
    minute: u64,
    pace: Duration,
}

impl Writer {
    async fn run(self, begin: Instant, end: Instant) -> Result<Vec<Duration>> {
        let connection = self.endpoint.open().await?;
        sleep_until(begin.into()).await;
        let mut pace = interval(self.pace);
        pace.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let mut latencies = Vec::new();
        let mut turn: u64 = 0;
        // A short period may be over already, and a sample needs a latency.
        while turn == 0 || Instant::now() < end {
            pace.tick().await;
            let passing = format!("{}-{}-{}", self.name, self.minute, turn / MAKES);
            let change = match turn % MAKES {
                0 => weft::change(&passing, 0),
                1 => {
                    let path = format!("/v1/applications/{NAMESPACE}/{passing}");
                    request("DELETE", &path, "application/json", Bytes::new())
                }
                _ => {
                    let staying = format!("{}-{}", self.name, turn % STAY);
                    weft::change(&staying, self.minute << 32 | turn)
                }
            };
            let asked = Instant::now();
            weft::check(&connection.ask(change).await?)?;
            latencies.push(asked.elapsed());
            turn += 1;
        }
        Ok(latencies)
    }
}

fn held(leads: &Leads) -> Result<ResourceSample> {
    let mut most = ResourceSample {
        rss: 0.0,
        descriptors: 0.0,
        database: 0.0,
    };
    for (pid, database) in leads.group.pids().into_iter().zip(leads.databases()) {
        let size = fs::metadata(&database)
            .with_context(|| format!("failed to look at {}", database.display()))?;
        most = ResourceSample {
            rss: most.rss.max(memory(pid, "VmRSS")?),
            descriptors: most.descriptors.max(descriptors(pid)? as f64),
            database: most.database.max(size.len() as f64 / f64::from(1 << 20)),
        };
    }
    Ok(most)
}

/// The medians of the second quarter and of the last.
fn quarters(values: &[f64]) -> [f64; 2] {
    let quarter = values.len() / 4;
    let median = |part: &[f64]| {
        let mut sorted = part.to_vec();
        sorted.sort_by(f64::total_cmp);
        sorted[sorted.len() / 2]
    };
    [quarter, values.len() - quarter].map(|from| median(&values[from..from + quarter]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_quarter_is_compared_with_the_second() {
        let flat = [10.0, 50.0, 100.0, 100.0, 100.0, 90.0, 100.0, 100.0];
        assert_eq!(quarters(&flat), [100.0, 100.0]);
        let leak: Vec<f64> = (1..=60).map(f64::from).collect();
        assert_eq!(quarters(&leak), [23.0, 53.0]);
        assert_eq!(quarters(&[1.0, 100.0, 104.0, 105.0]), [100.0, 105.0]);
    }
}
