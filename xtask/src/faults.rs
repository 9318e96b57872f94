//! Real leads under faults (`weft_tests::faults`), as long as is wanted.

use std::{
    process::Command,
    thread,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use clap::Args;

use crate::{build, check, host};

#[derive(Debug, Args)]
pub(crate) struct FaultsArgs {
    /// Duration of fault injection, minutes.
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Seed of the fault schedule; different on each run by default.
    #[arg(long)]
    seed: Option<u64>,
    /// The round-trip time between the leads, milliseconds.
    #[arg(long, default_value_t = 0)]
    rtt: u64,
    /// Runs the tests' build, with its assertions, instead of building a release.
    #[arg(long)]
    debug: bool,
}

/// Builds the leads and runs them under faults.
pub(crate) fn run(args: &FaultsArgs) -> Result<()> {
    host::check(host::Needs::NETFILTER)?;
    let binaries = if args.debug {
        build::debug()?
    } else {
        build::beside_release("weft-tests", "weft-faults")?;
        build::release()?
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let seed = args.seed.unwrap_or(now.as_secs());
    eprintln!("seed {seed}");
    let mut command = Command::new(binaries.join("weft-faults"));
    command
        .arg("--data")
        .arg(&binaries)
        .arg("--binaries")
        .arg(&binaries)
        .args(["--seed", &seed.to_string()])
        .args(["--seconds", &(60 * args.minutes).to_string()])
        .args(["--rtt", &args.rtt.to_string()]);
    let run = move || {
        check::own_mounts().context("failed to make a mount namespace")?;
        weft_rig::command::run(&mut command)
    };
    thread::spawn(run)
        .join()
        .expect("the thread returns its errors")
}
