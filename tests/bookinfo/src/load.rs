//! A steady load: requests leave at their time whether or not earlier ones were answered (open loop), so that
//! a stall of the service shows as failures and gaps and not as a slower load.
//!
//! Standard output has one JSON object a line: one for every second, and the sum as the last. `ended_seconds` counts
//! the seconds from the start whose requests have all ended.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;
use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};

use crate::{
    fetch::RequestArgs,
    load_record::{Outcome, Record},
};

/// Limit on requests in flight; requests beyond it count as failed.
const UNDER_WAY: usize = 4096;

#[derive(Clone, Debug, Args)]
pub(crate) struct LoadArgs {
    #[command(flatten)]
    question: RequestArgs,
    /// Requests per second.
    #[arg(long, default_value_t = 250)]
    rate: u32,
    /// Duration, seconds; SIGTERM ends it earlier.
    #[arg(long, default_value_t = 300)]
    seconds: u64,
    /// Leaves requests out while this many are under way, so that a slow machine gets less load.
    #[arg(long)]
    concurrency: Option<usize>,
}

/// Loads until the time is over or SIGTERM, waits for what is under way, prints the sum.
pub(crate) async fn run(args: LoadArgs) -> Result<()> {
    anyhow::ensure!(args.rate > 0, "--rate 0 is no load: at least 1 is needed");
    let mut stop = signal(SignalKind::terminate()).context("failed to listen for SIGTERM")?;
    let started = Instant::now();
    let mut record = Record::default();
    let mut requests = JoinSet::new();
    // The requests under way, by the second in which they were sent.
    let mut pending = vec![0_usize];
    let mut pace = interval(Duration::from_secs(1) / args.rate);
    pace.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut clock = interval(Duration::from_secs(1));
    clock.tick().await;
    let end = tokio::time::sleep(Duration::from_secs(args.seconds));
    tokio::pin!(end);
    let mut is_sending = true;
    while is_sending || !requests.is_empty() {
        let second = pending.len() - 1;
        tokio::select! {
            () = &mut end, if is_sending => is_sending = false,
            _ = stop.recv() => is_sending = false,
            _ = pace.tick(), if is_sending => {
                if args.concurrency.is_none_or(|limit| requests.len() < limit) {
                    let request = request(args.question.clone(), started, requests.len());
                    requests.spawn(async move { (second, request.await) });
                    pending[second] += 1;
                }
            }
            Some(ended) = requests.join_next() => {
                let (sent_in, outcome) = ended.context("a request's task failed")?;
                pending[sent_in] -= 1;
                record.add(outcome);
            }
            _ = clock.tick() => {
                let ended = pending.iter().take_while(|count| **count == 0).count();
                let counts = record.take_second();
                println!("{}", json!({ "unix_ms": unix_ms(), "second": counts, "ended_seconds": ended }));
                pending.push(0);
            }
        }
    }
    println!(
        "{}",
        json!({ "unix_ms": unix_ms(), "sum": record.sum(started.elapsed()) })
    );
    Ok(())
}

async fn request(question: RequestArgs, started: Instant, under_way: usize) -> Outcome {
    let sent = started.elapsed();
    let result = match under_way {
        ..UNDER_WAY => question.ask().await.map_err(|failure| failure.to_string()),
        _ => Err(format!("{UNDER_WAY} requests are under way")),
    };
    Outcome {
        sent,
        ended: started.elapsed(),
        result,
    }
}

fn unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()
        .and_then(|since| u64::try_from(since.as_millis()).ok())
        .unwrap_or(0)
}
