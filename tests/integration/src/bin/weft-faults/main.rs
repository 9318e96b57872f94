//! `weft-faults`: real leads under faults; started by `cargo xtask faults`.
#![forbid(unsafe_code)]

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use weft_tests::faults::Faults;

#[derive(Debug, Parser)]
struct Options {
    /// The folder with weft.
    #[arg(long, value_name = "DIR")]
    binaries: PathBuf,
    /// Data directory of the leads.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Seed of the fault schedule.
    #[arg(long)]
    seed: u64,
    /// Duration of fault injection, seconds.
    #[arg(long)]
    seconds: u64,
    /// The round-trip time between the leads, milliseconds.
    #[arg(long, default_value_t = 0)]
    rtt: u64,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let faults = Faults {
        binaries: options.binaries,
        data: options.data,
        seed: options.seed,
        time: Duration::from_secs(options.seconds),
        rtt: Duration::from_millis(options.rtt),
    };
    weft_tests::end(faults.run())
}
